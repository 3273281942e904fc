"""Node and Python workers on three real nodes, while nodes and workers are killed or paused."""

from collections import Counter
from datetime import datetime, timedelta
from decimal import Decimal
from pathlib import Path

import pytest

from chaos.harness import members
from chaos.harness.cluster import Cluster, Space
from chaos.harness.waiting import HANG_SECONDS, eventually
from runstate import Runstate
from tests.cluster.support.certificates import Authority
from tests.integration.conftest import pytest_runtest_makereport as pytest_runtest_makereport
from tests.typescript.peers import Peer
from tests.typescript.peers import peers as peers

pytestmark = pytest.mark.slow

OTHER = {"python": "node", "node": "python"}
FIRST_ID, TEXT = 1234567890123456789, "Zoë 東京 🚀\u2028"


def client(space: Space) -> Runstate:
    return Runstate(api_key=space.key, space_id=space.id, endpoints=space.cluster.urls)


def set_up(space: Space) -> None:
    with client(space) as rs:
        rs.setup(limits={"search": {"max": 100_000, "per": "day"}}, budgets={"llm": {"limit": 50}})


def listed(space: Space, collection: str, query: str = "") -> list[dict]:
    """Return the resources of a collection, as a running node sees them."""
    node = next(node for node in space.cluster.nodes if node.alive)
    reply = space.retry_while_unavailable(lambda: space.call(node, "GET", f"/{collection}{query}"))
    assert reply.status == 200, reply
    return reply.body[collection]


def key(report: dict) -> tuple[str, int, str]:
    return report["what"], report["item"]["id"], report["item"]["text"]


def test_both_languages_share_results_limits_and_queues_while_the_leader_and_workers_die(crashable_cluster, peers):
    space = crashable_cluster.space("swarm")
    set_up(space)
    leader = crashable_cluster.leader()
    victims = [peers.swarm_worker(space.environ(leader), language, "victim") for language in OTHER]
    for victim in victims:
        victim.wait_for("ran", 2)
    survivors = {language: peers.swarm_worker(space.environ(leader), language, "survivor") for language in OTHER}
    for survivor in survivors.values():
        survivor.wait_for("asked", 5)

    crashable_cluster.leader().program.kill()
    for victim in victims:
        victim.kill()
    for survivor in survivors.values():
        survivor.wait_for("finished")
    # The last charge may still be in flight. The reservations of killed workers end with their jobs' leases.
    eventually(
        lambda: Decimal(listed(space, "budgets")[0]["reserved"]) == 0,
        within_seconds=HANG_SECONDS,
        what=lambda: f"no reservation remains: {listed(space, 'budgets')}",
    )
    with client(space) as rs:
        rs.finish()
    for survivor in survivors.values():
        assert survivor.wait(HANG_SECONDS) == 0, survivor.log_tail()

    # The survivors ran each key and each job once.
    executions = [(language, one) for language, peer in survivors.items() for one in peer.reports("ran")]
    assert [work for work, count in Counter(key(one) for _, one in executions).items() if count > 1] == []
    results = {key(one): {"item": one["item"], "by": language, "usd": 0.0007} for language, one in executions}

    # Each language received that result for everything that it requested, with the ID and text intact.
    requested, asked = set(), 0
    for peer in survivors.values():
        rounds = len(peer.reports("asked"))
        expected = {
            (what, FIRST_ID + number, TEXT)
            for what in ("research", "python-jobs", "node-jobs")
            for number in range(rounds)
        }
        expected |= {
            (what, FIRST_ID, f"abandoned by {language}")
            for language, other in OTHER.items()
            for what in ("research", f"{other}-jobs")
        }
        assert {key(one): one["result"] for one in peer.reports("saw")} == {work: results[work] for work in expected}
        requested, asked = requested | expected, asked + rounds
    assert results.keys() == requested

    # The other language took over the work of each victim.
    attempts = {key(one): one["attempt"] for _, one in executions}
    for language, other in OTHER.items():
        text = f"abandoned by {language}"
        assert results["research", FIRST_ID, text]["by"] == other
        assert (results[f"{other}-jobs", FIRST_ID, text]["by"], attempts[f"{other}-jobs", FIRST_ID, text]) == (other, 2)

    # A victim's attempt took a unit, and was charged its reservation.
    jobs = sum(what != "research" for what, _, _ in results)
    assert listed(space, "allowances")[0]["consumed"] == 3 * asked + jobs + len(victims)
    spent = asked * Decimal("0.0004") + jobs * Decimal("0.0007") + len(victims) * Decimal("0.002")
    assert Decimal(listed(space, "budgets")[0]["spent"]) == spent


def assert_keeps_its_claim(space: Space, holder: Peer, lease_seconds: int, unblock: Path) -> None:
    """Keep the holder's event loop blocked for longer than its lease. It must then release the same claim."""
    [granted] = holder.wait_for("blocking")
    query = f"?scopeId={granted['runId']}"

    def expiry() -> datetime:
        [claim] = listed(space, "claims", query)
        assert (claim["state"], claim["generation"]) == ("HELD", granted["generation"])
        return datetime.fromisoformat(claim["leaseExpiresAt"])

    outlived = expiry() + timedelta(seconds=lease_seconds)
    eventually(lambda: expiry() > outlived, within_seconds=HANG_SECONDS, what="a renewal after a whole lease")
    unblock.touch()
    assert holder.outcome() == {"result": "kept"}
    assert listed(space, "claims", query) == []


def test_a_blocked_node_process_keeps_its_claim_when_the_leader_dies(crashable_cluster, peers, tmp_path):
    space, leader, unblock = crashable_cluster.space("blocked"), crashable_cluster.leader(), tmp_path / "unblock"
    holder = peers.node(space.environ(leader), "block", leaseSeconds=8, untilFile=str(unblock))
    holder.wait_for("blocking")
    leader.program.kill()
    assert_keeps_its_claim(space, holder, 8, unblock)


def test_only_a_client_with_discovery_keeps_its_claim_when_its_only_node_is_replaced(peers, tmp_path):
    with Cluster(tmp_path / "cluster") as cluster:
        cluster.start()
        old, unblock = cluster.followers()[0], tmp_path / "unblock"
        spaces = {setting: cluster.space(f"discover-{setting}") for setting in "01"}
        holders = {}
        for setting, space in spaces.items():
            environ = {**space.environ(), "RUNSTATE_ENDPOINTS": old.url, "RUNSTATE_DISCOVER_NODES": setting}
            holders[setting] = peers.node(environ, "block", leaseSeconds=8, untilFile=str(unblock))
            holders[setting].wait_for("blocking")

        members.add(cluster, cluster.spare("n4"))
        members.remove(cluster, old)
        members.wait_for_exit(old)
        assert_keeps_its_claim(spaces["1"], holders["1"], 8, unblock)
        lost = holders["0"].outcome()
        assert lost["error"] == "LeaseLostError"
        assert "removed from the cluster" in lost["message"]
        assert cluster.nodes[0].url in lost["message"]


def test_a_node_process_fails_over_from_a_paused_leader_and_no_write_counts_twice(crashable_cluster, peers, tmp_path):
    space, leader, paused = crashable_cluster.space("paused"), crashable_cluster.leader(), tmp_path / "paused"
    set_up(space)
    taker = peers.node(space.environ(leader), "takeLater", count=20, afterFile=str(paused))
    taker.wait_for("connected")
    leader.program.pause()
    paused.touch()
    assert taker.outcome() == {"result": None}

    # The first attempts are still in the old leader's socket buffer.
    crashable_cluster.heal()
    [quota] = space.retry_while_unavailable(lambda: space.call(leader, "GET", "/allowances")).body["allowances"]
    assert quota["consumed"] == 21


def test_requests_and_renewals_use_the_private_ca_of_the_cluster(peers, tmp_path, monkeypatch):
    trusted, options = Authority.for_clients(tmp_path / "ca")
    monkeypatch.setenv("SSL_CERT_FILE", str(trusted))  # for the test's own requests
    with Cluster(tmp_path / "cluster", options=options) as cluster:
        space, unblock = cluster.start().space(), tmp_path / "unblock"

        refused = peers.node(space.environ(), "once", name="research").outcome()
        assert refused["error"] == "UnavailableError"
        assert "RUNSTATE_CA_FILE" in refused["message"]

        environ = {**space.environ(), "RUNSTATE_CA_FILE": str(trusted)}
        assert_keeps_its_claim(space, peers.node(environ, "block", leaseSeconds=4, untilFile=str(unblock)), 4, unblock)
