"""The state hash check finds nodes whose records differ and stops the minority."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, NoReturn, cast

import msgspec
import pytest

from runstate_cluster.raft.messages import AnyFrame, HashMismatch, HashReport
from runstate_cluster.raft.quorum import Quorum
from runstate_cluster.snapshotting.hash_check import MAX_CHECKPOINTS, HashCheck
from runstate_statemachine.membership.genesis import CHECKPOINT
from runstate_statemachine.tenancy.organizations import ORGANIZATIONS
from tests.cluster_simulation.harness.cluster import SimulatedCluster, SimulatedNode, simulate
from tests.cluster_simulation.test_random import EARLY

ONE, OTHER, THIRD = b"1" * 16, b"2" * 16, b"3" * 16


class _Ended(Exception):
    pass


class Node:
    """Node n1 with its `HashCheck`. Sent messages and proposals are recorded."""

    def __init__(self, leader_id: str | None = "n1") -> None:
        self.sent: list[tuple[str, AnyFrame]] = []
        self.proposed: list[bytes] = []
        self.condemned: list[str] = []
        self.connected = {"n2", "n3"}
        self.last_words: tuple[list[str], HashMismatch, str] | None = None
        self.engine = SimpleNamespace(
            node_id="n1",
            term=4,
            is_leader=leader_id == "n1",
            leader_id=leader_id,
            is_connected=lambda node_id: node_id in self.connected,
        )
        self.intake = SimpleNamespace(paused=False, append_alone=self.proposed.append)
        context = SimpleNamespace(
            state=self.engine,
            outbox=SimpleNamespace(put=lambda *sent: self.sent.append(sent)),
            quorum=Quorum(lambda: {"n1": 1, "n2": 2, "n3": 3}, "n1", 1),
            clocks=SimpleNamespace(monotonic=lambda: 1000.0),
            fatal=self.end,
            is_active_leader=lambda: bool(self.engine.is_leader),
        )
        self.contents = HashCheck(
            cast(Any, context), cast(Any, self.intake), self.condemned.append, self.tell_and_end, 60.0
        )

    def end(self, reason: str, error: BaseException | None = None) -> NoReturn:
        raise _Ended(reason)

    def tell_and_end(self, *words: Any) -> None:
        self.last_words = words  # type: ignore[assignment]

    def hears(self, node_id: str, digest: bytes, index: int = 9, incarnation: int | None = None) -> None:
        self.contents.on_content(node_id, HashReport(4, index, digest, incarnation or int(node_id[1])))


# ---------------------------------------------------------------------- the checkpoint entry


def test_leader_proposes_a_checkpoint_a_minute_after_the_last() -> None:
    node = Node()
    for now in (1000.0, 1059.9):
        node.contents.propose_if_due(now)
    assert node.proposed == []
    node.contents.propose_if_due(1060.0)
    node.contents.propose_if_due(1060.1)
    assert node.proposed == [CHECKPOINT]
    node.contents.on_checkpoint(1100.0)
    node.contents.propose_if_due(1159.0)
    assert len(node.proposed) == 1
    node.intake.paused = True  # as during a leadership transfer
    node.contents.propose_if_due(1160.0)
    assert len(node.proposed) == 1
    node.intake.paused = False
    node.contents.propose_if_due(1160.0)
    assert len(node.proposed) == 2


def test_follower_proposes_no_checkpoint() -> None:
    node = Node(leader_id="n2")
    node.contents.propose_if_due(5000.0)
    assert node.proposed == []


# ---------------------------------------------------------------------- finding the divergent node


def test_equal_digests_are_not_reported() -> None:
    node = Node()
    node.hears("n2", ONE)
    node.contents.on_digest(9, ONE)
    node.hears("n3", ONE)
    assert node.sent == []
    assert node.last_words is None


def test_leader_notifies_a_follower_that_differs_from_the_majority() -> None:
    node = Node()
    node.hears("n3", OTHER)
    node.contents.on_digest(9, ONE)
    assert node.sent == []  # one against one
    node.hears("n2", ONE)
    assert node.sent == [("n3", HashMismatch(4, 9, ONE))]


def test_a_leader_that_differs_from_the_majority_stops() -> None:
    node = Node()
    node.contents.on_digest(9, ONE)
    node.hears("n2", OTHER)
    with pytest.raises(_Ended, match="state hash mismatch at entry 9: this leader differs from the majority"):
        node.hears("n3", OTHER)
    assert len(node.condemned) == 1


def test_without_a_majority_all_stop() -> None:
    node = Node()
    node.contents.on_digest(9, ONE)
    node.hears("n2", OTHER)
    node.hears("n3", THIRD)
    assert node.last_words is not None
    to, frame, reason = node.last_words
    assert (to, frame) == (["n2", "n3"], HashMismatch(4, 9, b""))
    assert "no majority agrees" in reason


def test_ignores_digests_of_other_checkpoints_and_non_voters() -> None:
    node = Node()
    node.contents.on_digest(9, ONE)
    node.hears("n2", OTHER, incarnation=77)
    node.hears("n3", OTHER, index=8)
    node.hears("n3", OTHER, index=10)
    assert node.sent == []


def test_digest_history_is_bounded() -> None:
    node = Node()
    for index in range(1, 5 * MAX_CHECKPOINTS):
        node.hears("n2", ONE, index)
    assert len(node.contents._digests) == MAX_CHECKPOINTS


# ---------------------------------------------------------------------- a follower


def test_follower_reports_its_digest_once_a_leader_is_connected() -> None:
    node = Node(leader_id=None)
    node.contents.on_digest(9, ONE)
    node.contents.tick()
    assert node.sent == []
    node.engine.leader_id = "n2"
    node.connected.clear()
    node.contents.tick()
    assert node.sent == []
    node.connected.add("n2")
    node.contents.tick()
    node.contents.tick()
    assert node.sent == [("n2", HashReport(4, 9, ONE, 1))]


@pytest.mark.parametrize(("right", "said"), [(ONE, "differs from the majority"), (b"", "no majority agrees")])
def test_follower_stops_on_a_mismatch_from_its_leader(right: bytes, said: str) -> None:
    node = Node(leader_id="n2")
    node.contents.on_differs("n3", HashMismatch(4, 9, right))
    node.contents.on_differs("n2", HashMismatch(3, 9, right))
    with pytest.raises(_Ended, match=said):
        node.contents.on_differs("n2", HashMismatch(4, 9, right))
    assert len(node.condemned) == len(right[:1]), "without a majority, every node must be allowed to restart"


# ---------------------------------------------------------------------- a whole cluster


def spoil(node: SimulatedNode, note: str = "") -> None:
    """Change a record outside the log, as memory corruption or a bug would. No outcome reveals it."""
    rows = node.running.machine.store.rows(ORGANIZATIONS)
    key = next(iter(rows._records))
    rows._records[key] = spoiled = msgspec.structs.replace(rows[key], name=f"spoiled{note}")
    dirty = node.running.machine.store.dirty
    assert dirty is not None
    dirty[(ORGANIZATIONS.name, key)] = spoiled


@pytest.mark.parametrize("who", ["follower", "leader", "all"])
def test_next_checkpoint_detects_divergent_records(who: str) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        await cluster.write(leader.id, b"one")
        others = [node for node in cluster.nodes.values() if node is not leader]
        wrong = {"follower": others[:1], "leader": [leader], "all": [leader, others[0]]}[who]
        for number, node in enumerate(wrong):
            spoil(node, str(number))
        stopping = {node.id for node in (cluster.nodes.values() if who == "all" else wrong)}
        cluster.may_end = stopping
        await cluster.until(lambda: {node_id for node_id, _ in cluster.ends} == stopping, 5.0)
        assert all("the data director" in reason for _, reason in cluster.ends)
        assert [node.id for node in wrong if node.disk.condemned] == ([] if who == "all" else [wrong[0].id])
        if who != "all":
            await wrong[0].start()  # its snapshot contains the corruption
            assert "cannot start: " in cluster.ends[-1][1]
            await cluster.elected()
            await cluster.write(others[1].id, b"the others go on")

    simulate(scenario, limits=EARLY)
