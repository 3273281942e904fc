"""Leases across failovers: renewed ones survive, others expire on all nodes, and mass expiry stalls no request."""

import threading
import time
from contextlib import suppress
from typing import Any

import pytest

from chaos.harness.cluster import Cluster, Node, Space
from chaos.harness.http import NO_RESPONSE
from chaos.harness.waiting import eventually
from tests.integration.support.shared import cluster as cluster

pytestmark = pytest.mark.slow

CLAIMS = 2_000
BATCH = 200
LEASE_SECONDS = 5
FAILOVERS = 6
LENGTH_SECONDS, SHORT_SECONDS = 12, 5
# A new leader pauses lease time for a second, and may have missed its predecessor's last heartbeat.
STANDSTILL_SECONDS = 1.1
TOLERANCE_SECONDS = 20.0  # for a busy machine; the simulation checks the exact bound


def _batch(space: Space, node: Node, operations: list[dict[str, Any]]) -> list[dict[str, Any]]:
    results: list[dict[str, Any]] = space.do(node, "POST", "/batch", {"operations": operations})["results"]
    assert {result["status"] for result in results} <= {200, 201}, results[:3]
    return [result["body"] for result in results]


def _acquire(scope: str, key: str) -> dict[str, Any]:
    body = {"key": key, "scopeId": scope, "holder": "h", "holderSession": "s", "leaseSeconds": LEASE_SECONDS}
    return {"method": "POST", "path": "/claims", "body": body}


@pytest.mark.timeout(600)
def test_renewed_leases_survive_mass_expiry_during_failover(cluster: Cluster, space: Space) -> None:
    leader = cluster.leader()
    first, second = (node for node in cluster.nodes if node is not leader)
    scope = space.do(first, "PUT", "/runs/leases", {})["id"]
    kept = _batch(space, first, [_acquire(scope, f"kept-{number}") for number in range(BATCH)])
    renewals = [
        {"method": "POST", "path": f"/claims/{claim['key']}/renew", "body": {"token": claim["token"]}} for claim in kept
    ]
    for start in range(0, CLAIMS, BATCH):
        _batch(space, second, [_acquire(scope, f"lapses-{number}") for number in range(start, start + BATCH)])
        _batch(space, first, renewals)
    leader.program.kill()

    def only_the_kept_are_left() -> bool:
        # Renewals wait for the next leader, but not for the expiries. A renewal delayed too long would be rejected.
        assert {one["generation"] for one in _batch(space, first, renewals)} == {1}
        left = space.do(second, "GET", f"/claims?scopeId={scope}&limit=1000")["claims"]
        return {claim["key"] for claim in left} == {claim["key"] for claim in kept}

    eventually(only_the_kept_are_left, within_seconds=40, what="the leases that nobody renews have lapsed")
    cluster.restart([leader])
    lapsed = 0
    cursor = ""
    while events := (page := space.do(leader, "GET", f"/events?limit=1000{cursor}"))["events"]:
        # The renewed leases may have expired too by now, because their renewals have stopped.
        lapsed += sum(
            event["type"] == "claim.lapsed" and event["payload"]["key"].startswith("lapses") for event in events
        )
        cursor = f"&cursor={page['nextCursor']}"
    assert lapsed == CLAIMS
    assert len(set(cluster.digests().values())) == 1


@pytest.mark.timeout(600)
def test_only_unrenewed_lease_expires_across_repeated_failovers(cluster: Cluster, space: Space) -> None:
    scope = space.do(cluster.nodes[0], "PUT", "/runs/failovers", {})["id"]
    owner = {"scopeId": scope, "holder": "h", "holderSession": "s"}
    kept = space.do(cluster.nodes[0], "POST", "/claims", {**owner, "key": "kept", "leaseSeconds": SHORT_SECONDS})
    done = threading.Event()
    renewals: list[int] = []
    refusals: list[object] = []

    def renew(node: Node) -> None:
        while not done.wait(0.5):
            with suppress(*NO_RESPONSE):
                reply = space.call(node, "POST", "/claims/kept/renew", {"token": kept["token"]})
                if reply.status == 200:
                    renewals.append(reply.body["generation"])
                elif reply.status != 503:  # 503 means definitely not applied
                    refusals.append(reply)

    # Query each node separately. A starting node holds requests until it knows the leader.
    renewing = [threading.Thread(target=renew, args=(node,)) for node in cluster.nodes]
    for renewer in renewing:
        renewer.start()
    try:
        first_term = cluster.leader().readiness()["term"]
        asked_at = time.monotonic()
        space.do(cluster.leader(), "POST", "/claims", {**owner, "key": "lapses", "leaseSeconds": LENGTH_SECONDS})
        granted_at = time.monotonic()
        outages = 0.0
        for _ in range(FAILOVERS):
            leader = cluster.leader()
            others = [node for node in cluster.nodes if node is not leader]
            died_at = time.monotonic()
            leader.program.kill()
            cluster.leader(others)
            outages += time.monotonic() - died_at
            cluster.restart([leader])

        def lapsed() -> bool:
            (claim,) = space.do(cluster.nodes[0], "GET", f"/claims?scopeId={scope}&key=lapses")["claims"]
            return bool(claim["state"] == "LAPSED")

        eventually(lapsed, within_seconds=60, what="the unrenewed lease ends")
        lapsed_at = time.monotonic()
        standstills = (cluster.leader().readiness()["term"] - first_term) * STANDSTILL_SECONDS
    finally:
        done.set()
        for renewer in renewing:
            renewer.join()
    assert not refusals
    assert len(renewals) > FAILOVERS
    assert set(renewals) == {kept["generation"]}
    assert asked_at + LENGTH_SECONDS <= lapsed_at
    assert lapsed_at <= granted_at + LENGTH_SECONDS + outages + standstills + TOLERANCE_SECONDS
    assert len(set(cluster.digests().values())) == 1
