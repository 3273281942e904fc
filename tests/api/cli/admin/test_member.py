"""`runstate member` against real nodes. `tests/integration` covers membership changes under load and faults."""

import json

import pytest

from chaos.harness.cli import operator_flags
from chaos.harness.cluster import Cluster
from chaos.harness.ports import free_addresses
from chaos.harness.waiting import HANG_SECONDS, eventually
from runstate_api.cli.core.errors import EXIT_REMOVED, EXIT_USAGE
from tests.api.support.cli import run

pytestmark = [pytest.mark.slow, pytest.mark.real_time("starts real nodes")]


def test_a_learner_that_never_starts_is_shown_and_can_be_removed(tmp_path):
    with Cluster(tmp_path / "cluster", count=1) as cluster:
        cluster.start()
        flags, (address,) = operator_flags(cluster), free_addresses(1)

        for arguments, cause in ((("n 2", address), "not a valid node ID"), (("n2", "http://x"), "write HOST:PORT")):
            invalid = run(tmp_path, "member", "add", *arguments, *flags)
            assert (invalid.status, cause in invalid.err) == (EXIT_USAGE, True)
        assert "is not loopback: set tls_ca" in run(tmp_path, "member", "add", "n2", "n2.invalid:7080", *flags).err

        added = run(tmp_path, "member", "add", "n2", address, "--wait", "1", *flags)
        assert f'n1 = "{cluster.addresses(cluster.nodes[0])["n1"]}"\n  n2 = "{address}"' in added.out
        assert "n2 is still a learner: it is not connected" in added.err
        listed = run(tmp_path, "member", "list", *flags).out.splitlines()
        assert listed[2].split()[:4] == ["n2", "learner", "unreachable", address]
        status = run(tmp_path, "status", *flags)
        assert (status.status, "n2 is a learner, and becomes a voter when it is running" in status.out) == (1, True)

        assert run(tmp_path, "member", "remove", "n2", *flags).out.startswith("Removed n2. Voters: n1.")
        members = json.loads(run(tmp_path, "member", "list", "--json", *flags).out)["members"]
        assert [(member["id"], member["membership"]) for member in members] == [("n1", "voter")]


def test_a_learner_with_a_wrong_address_is_promoted_only_when_it_is_corrected(tmp_path):
    with Cluster(tmp_path / "cluster", count=1) as cluster:
        cluster.start()
        flags, (wrong,), (leader,) = operator_flags(cluster), free_addresses(1), cluster.nodes
        node = cluster.spare("n2")
        assert run(tmp_path, "member", "add", node.id, wrong, *flags).status == 0
        node.start()
        eventually(
            lambda: f"does not respond at {wrong}" in leader.program.output() and node.readiness().get("learner"),
            what="a learner that has caught up",
        )
        assert (
            "still a learner: it is connected"
            in run(tmp_path, "member", "add", node.id, wrong, "--wait", "2", *flags).err
        )
        corrected = run(
            tmp_path, "member", "add", node.id, cluster.member_address(node), "--wait", str(HANG_SECONDS), *flags
        )
        assert corrected.out.endswith(f"{node.id} is a voter.\n")


def test_removal_keeps_the_quorum_and_works_through_the_removed_node(tmp_path):
    with Cluster(tmp_path / "cluster") as cluster:
        cluster.start()
        leader, (dead, other) = cluster.leader(), cluster.followers()
        flags = (*operator_flags(cluster), "--endpoints", leader.url)
        dead.program.kill()
        eventually(lambda: "unreachable" in run(tmp_path, "member", "list", *flags).out, what="a lost node")
        refused = run(tmp_path, "member", "remove", other.id, *flags)
        assert f"cannot count on {dead.id}; start, admit or remove {dead.id} first" in refused.err

        assert "add or remove one more" in run(tmp_path, "member", "remove", dead.id, *flags).out
        removed = run(tmp_path, "member", "remove", leader.id, "--json", *flags)
        assert json.loads(removed.out) == {"nodeId": leader.id, "voters": [other.id]}
        dead.start()
        for node in (leader, dead):
            assert node.program.wait(HANG_SECONDS) == EXIT_REMOVED
            assert f"{node.id} was removed from the cluster" in node.program.log_tail()
        assert cluster.leader() is other
        assert (
            "take nodes that are not members out of the endpoints"
            in run(tmp_path, "status", *operator_flags(cluster)).out
        )
