"""A replica that computes different outcomes is detected within a heartbeat and stops."""

from typing import NoReturn

import pytest

from runstate_cluster.raft.messages import DivergenceReport
from runstate_cluster.raft.quorum import Quorum
from runstate_cluster.replica.divergence_check import HISTORY_ENTRIES, DivergenceCheck
from runstate_cluster.runtime.metrics import Metrics
from runstate_statemachine.machine import ApplyResult, Machine
from runstate_statemachine.schema.log_entry import Entry
from tests.cluster_simulation.harness.cluster import SimulatedCluster, simulate

ONE, OTHER = b"1" * 32, b"2" * 32


class _Ended(Exception):
    pass


def _end(reason: str, error: BaseException | None = None) -> NoReturn:
    raise _Ended(reason)


class Told:
    def __init__(self) -> None:
        self.calls: list[tuple[str, int, bytes]] = []
        quorum = Quorum(lambda: {"n1": 1, "n2": 2, "n3": 3}, "n1", 1)
        self.metrics = Metrics()
        self.digests = DivergenceCheck(quorum, self.metrics, _end, lambda *call: self.calls.append(call[:3]))


def test_equal_digests_are_not_reported() -> None:
    told = Told()
    for index in range(1, 10):
        told.digests.on_leader_digest("n2", index, ONE)
        told.digests.on_applied(index, ONE)
        told.digests.on_leader_digest("n2", index, ONE)
    assert told.calls == []
    assert told.metrics.digest_index == 9


@pytest.mark.parametrize("ahead", [True, False])
def test_detects_a_mismatch_whichever_node_is_ahead(ahead: bool) -> None:
    told = Told()
    if ahead:
        told.digests.on_leader_digest("n2", 5, OTHER)
    for index in range(1, 10):
        told.digests.on_applied(index, ONE)
    if not ahead:
        told.digests.on_leader_digest("n2", 5, OTHER)
    assert told.calls == [("n2", 5, ONE)]


def test_digests_older_than_the_history_are_ignored() -> None:
    told = Told()
    for index in range(1, HISTORY_ENTRIES + 2):
        told.digests.on_applied(index, ONE)
    told.digests.on_leader_digest("n2", 1, OTHER)
    assert told.calls == []
    told.digests.on_leader_digest("n2", 2, OTHER)
    assert told.calls == [("n2", 2, ONE)]


def test_digests_before_an_installed_snapshot_are_ignored() -> None:
    told = Told()
    for index in range(1, 10):
        told.digests.on_applied(index, ONE)
    told.digests.on_restored(50, ONE)
    assert told.digests.latest == (50, ONE)
    told.digests.on_leader_digest("n2", 5, OTHER)
    assert told.calls == []
    told.digests.on_leader_digest("n2", 50, OTHER)
    assert told.calls == [("n2", 50, ONE)]


def test_a_leader_stops_when_a_majority_has_another_digest() -> None:
    told = Told()
    told.digests.on_applied(5, ONE)
    told.digests.on_report("n2", DivergenceReport(2, 5, ONE))
    told.digests.on_report("n2", DivergenceReport(2, 5, OTHER))
    told.digests.on_report("n2", DivergenceReport(2, 5, OTHER))
    told.digests.on_report("n3", DivergenceReport(2, 5, b"3" * 32))
    with pytest.raises(_Ended, match="n2, n3 agree"):
        told.digests.on_report("n3", DivergenceReport(2, 5, OTHER))


def test_divergent_replica_stops_and_recovers_on_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        wrong = next(node for node in cluster.nodes.values() if node is not leader)
        cluster.may_end = {wrong.id}
        machine, original = wrong.running.machine, Machine.apply

        def apply(self: Machine, index: int, entry: Entry) -> ApplyResult:
            applied = original(self, index, entry)
            if self is machine:
                self.chain = OTHER
            return applied

        monkeypatch.setattr(Machine, "apply", apply)
        wrong.running._subscribers.clear()  # the simulation would notice it first
        await cluster.write(leader.id, b"x")
        await cluster.until(lambda: wrong.ended is not None, 1.0)
        assert "differ after entry 3" in (wrong.ended or "")
        await cluster.write(leader.id, b"the others go on")
        await wrong.start()
        await cluster.until(cluster.settled)
        cluster.check_log()

    simulate(scenario)
