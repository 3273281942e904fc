"""During a busy leader's background WAL sync, callers are served and all Raft input is held."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Callable, Sequence

import pytest

from runstate_cluster.node import OutcomeUnknown, Unavailable
from runstate_cluster.raft.messages import (
    AppendEntries,
    HashMismatch,
    InstallProgress,
    PreVote,
    ProposalRejection,
    Propose,
    RequestVote,
    TimeoutNow,
    Vote,
)
from runstate_cluster.raft.proposal_queue import QUEUE_FULL
from runstate_cluster.raft.proposer import MAX_FRAME_BYTES
from runstate_cluster.replica.disk_monitor import MIB
from runstate_cluster.replica.inbox import LATE_S, MAX_HELD_BYTES, RECEIVED
from runstate_cluster.replica.sync_policy import BUSY_CALLERS
from runstate_cluster.runtime.failpoints import Failpoints
from runstate_statemachine.machine import Outcome
from tests.cluster.support.snapshot_offers import Offer
from tests.cluster_simulation.harness.cluster import SimulatedCluster
from tests.cluster_simulation.harness.single_node import SingleNode, alone

Calls = list["asyncio.Task[Outcome]"]


def call(node: SingleNode, names: Sequence[str]) -> Calls:
    return [
        asyncio.ensure_future(
            node.replica.propose(SimulatedCluster.operation(name.encode()), urgent=False, deadline=node.clocks.now + 5)
        )
        for name in names
    ]


def give_up(calls: Calls) -> None:
    for one in calls:
        one.cancel()


def many(letter: str, number: int = BUSY_CALLERS) -> list[str]:
    return [f"{letter}{count}" for count in range(number)]


async def busy(node: SingleNode) -> Calls:
    """Make the node a leader with enough callers to start a background sync."""
    await node.lead()
    node.acknowledge("n3")
    await node.turn()
    node.take()
    node.syncs.behind = True
    calls = call(node, many("a"))
    await node.turn()
    assert node.syncs.under_way
    return calls


def entries_sent(node: SingleNode) -> list[AppendEntries]:
    return [frame for _, frame in node.take() if isinstance(frame, AppendEntries) and frame.entries]


def test_entries_are_sent_before_the_sync_and_committed_after_it() -> None:
    async def scenario(node: SingleNode) -> None:
        calls = await busy(node)
        engine = node.core.state
        assert len(entries_sent(node)) == 2, "the leader and its followers must sync in parallel"
        index, before = engine.last_index, engine.commit_index
        assert engine.wal.durable_index == before < index
        node.acknowledge("n2")
        node.acknowledge("n3")
        await node.turn()
        assert engine.commit_index == before, "incoming frames must be held"
        assert not any(one.done() for one in calls)
        node.syncs.finish()
        await node.turn()
        assert engine.wal.durable_index == engine.commit_index == index
        assert [one.result().status for one in calls] == [201] * len(calls)

    alone(scenario)


def test_proposals_during_a_sync_form_the_next_entry() -> None:
    async def scenario(node: SingleNode) -> None:
        first = await busy(node)
        node.take()
        second = call(node, many("b", 3))
        await asyncio.sleep(0.04)
        assert entries_sent(node) == []
        node.acknowledge("n2")
        node.syncs.finish()
        await node.turn()
        assert all(one.done() for one in first)
        assert node.syncs.under_way, "the next iteration must write them"
        assert [len(frame.entries) for frame in entries_sent(node)] == [1, 1]
        node.acknowledge("n2")
        node.syncs.finish()
        await node.turn()
        assert [one.result().status for one in second] == [201] * 3

    alone(scenario)


def test_vote_request_is_held_until_the_sync_ends() -> None:
    async def scenario(node: SingleNode) -> None:
        calls = await busy(node)
        term = node.core.state.term
        node.take()
        node.give("n3", RequestVote(term + 5, 99, term, 1003, node.clocks.wall_ms()))
        node.transport.disconnect("n2")
        node.transport.connect("n2")
        await node.turn()
        assert (node.core.state.term, node.take()) == (term, [])
        node.syncs.finish()
        await node.turn()
        sent = [frame for _, frame in node.take()]
        assert not any(isinstance(frame, Vote) and frame.granted and frame.term > node.disk.term for frame in sent)
        assert node.core.state.wal.durable_term == node.core.state.term
        give_up(calls)

    alone(scenario)


def test_timeouts_are_checked_after_held_input() -> None:
    """The sync takes seconds, but the followers responded throughout, so the leader must not step down."""

    async def scenario(node: SingleNode) -> None:
        calls = await busy(node)
        term = node.core.state.term
        for _ in range(40):
            await asyncio.sleep(0.1)
            node.acknowledge("n2")
        node.take()
        node.syncs.finish()
        await asyncio.sleep(0.1)
        assert node.core.state.is_leader
        assert node.core.state.term == term
        assert not any(isinstance(frame, PreVote) for _, frame in node.take())
        assert all(one.result().status == 201 for one in calls)

    alone(scenario)


def test_forwarded_proposals_are_held_until_the_sync_ends() -> None:
    async def scenario(node: SingleNode) -> None:
        calls = await busy(node)
        node.take()
        operation = SimulatedCluster.operation(b"theirs")
        node.give("n2", Propose(node.core.state.term, 7, 0, [(0, False, operation)]))
        await node.turn()
        assert node.take() == []
        node.syncs.finish()
        await node.turn()
        sent = [frame for _, frame in node.take()]
        assert not any(isinstance(frame, ProposalRejection) for frame in sent)
        assert any(
            operation in command for frame in sent if isinstance(frame, AppendEntries) for _, command in frame.entries
        )
        give_up(calls)

    alone(scenario)


def test_failed_sync_stops_the_node_without_acknowledging() -> None:
    async def scenario(node: SingleNode) -> None:
        calls = await busy(node)
        node.acknowledge("n2")
        node.take()

        def refuse() -> None:
            raise OSError(errno.EIO, "Input/output error")

        node.disk.fault = refuse
        node.syncs.finish()
        await node.turn()
        assert node.ended is not None
        assert "Input/output error" in node.ended
        assert node.take() == []
        assert not any(one.done() and one.exception() is None for one in calls)
        give_up(calls)

    alone(scenario, may_end=True)


def test_no_iteration_runs_after_close_during_a_sync() -> None:
    async def scenario(node: SingleNode) -> None:
        calls = await busy(node)
        node.core.close()
        node.take()
        node.syncs.finish()
        await node.turn()
        assert node.take() == []
        assert all(isinstance(one.exception(), Unavailable | OutcomeUnknown) for one in calls)

    alone(scenario)


def test_compaction_during_a_sync_gets_its_own_sync() -> None:
    async def scenario(node: SingleNode) -> None:
        calls = await busy(node)
        engine = node.core.state
        node.acknowledge("n2")
        syncs = node.disk.syncs
        node.wal.deleteEntriesTo(1)
        assert engine.wal.dirty
        node.syncs.finish()
        await node.turn()
        assert node.disk.syncs == syncs + 2
        assert not engine.wal.dirty
        assert all(one.result().status == 201 for one in calls)

    alone(scenario)


def test_syncs_in_the_foreground_with_few_callers_and_a_fast_disk() -> None:
    async def scenario(node: SingleNode) -> None:
        await node.lead()
        node.syncs.behind = True
        calls = call(node, many("a", BUSY_CALLERS - 1))
        await node.turn()
        assert not node.syncs.under_way
        assert node.core.state.wal.durable_index == node.core.state.last_index
        node.acknowledge("n2")
        await node.turn()
        assert all(one.done() for one in calls)

    alone(scenario)


def test_disk_check_runs_between_back_to_back_syncs() -> None:
    """A busy leader on a slow disk syncs back to back, and must still notice that the disk is full."""

    async def scenario(node: SingleNode) -> None:
        calls = await busy(node)
        node.disk.free_bytes = MIB
        flushes = 0
        while node.core.proposal_queue.exhausted is None:
            assert node.syncs.under_way, "the syncs must run back to back"
            assert flushes < 30, "the disk space was never checked"
            calls += call(node, many(f"b{flushes} "))
            await asyncio.sleep(0.07)
            node.acknowledge("n2")
            node.syncs.finish()
            flushes += 1
            for _ in range(20):
                await asyncio.sleep(0)
        assert "disk_low_mib" in node.core.proposal_queue.exhausted
        give_up(calls)

    alone(scenario)


def test_deadlines_expire_during_back_to_back_syncs() -> None:
    async def scenario(node: SingleNode) -> None:
        calls = await busy(node)
        late = asyncio.ensure_future(node.replica.read(node.clocks.now + 1))
        for number in range(60):
            calls += call(node, many(f"b{number} "))
            await asyncio.sleep(0.05)
            node.acknowledge("n2", round=1)  # no round that began with the read is ever confirmed
            node.syncs.finish()
            while not node.syncs.under_way:
                await asyncio.sleep(0)
            if late.done():
                break
        assert isinstance(late.exception() if late.done() else None, Unavailable)
        assert number < 30
        give_up(calls)

    alone(scenario)


def test_stall_during_a_sync_reads_input_before_checking_timeouts() -> None:
    """The timer fires and the process stalls. The followers' responses arrive as the sync ends."""

    async def scenario(node: SingleNode) -> None:
        calls = await busy(node)
        await asyncio.sleep(0.2)
        node.loop.now += 30.0
        node.syncs.finish()
        await asyncio.sleep(0)
        node.acknowledge("n2")
        await node.turn()
        await node.turn()
        assert node.core.state.is_leader
        give_up(calls)

    alone(scenario)


def test_pending_commit_notification_does_not_spin_during_a_sync() -> None:
    async def scenario(node: SingleNode) -> None:
        calls = await busy(node)
        node.acknowledge("n2")
        node.acknowledge("n3")
        node.syncs.finish()
        calls += call(node, many("b"))
        await node.turn()
        assert node.syncs.under_way
        pulse, asked = node.core._ticker, 0

        def counted() -> float:
            nonlocal asked
            asked += 1
            return node.clocks.now  # a follower has not been notified

        pulse._deferred_at = counted
        await asyncio.sleep(3.0)
        assert asked < 50
        give_up(calls)

    alone(scenario)


def test_held_input_is_bounded_and_ordered() -> None:
    """Proposals from peers that keep reconnecting accumulate until the loop blocks on the sync."""

    async def scenario(node: SingleNode) -> None:
        calls = await busy(node)
        term, size = node.core.state.term, MAX_FRAME_BYTES // 4
        sequence = 0
        while not node.syncs.waits:
            operations = [(sequence + place, False, bytes(size)) for place in range(4)]
            node.give("n2", Propose(term, 7, 0, operations))
            sequence += 4
            assert sequence * size <= MAX_HELD_BYTES + MAX_FRAME_BYTES
        assert sequence * size > MAX_HELD_BYTES - MAX_FRAME_BYTES
        node.give("n2", Propose(term, 7, 0, [(sequence, False, b"x")]))
        assert node.syncs.waits == 2, "the loop must block again for each frame already read"
        node.syncs.finish()
        (session,) = node.core.proposal_queue._sessions.values()
        assert session.highest == sequence
        taken = [origin[2] for origin, _ in node.core.proposal_queue._normal if origin[0] == "n2"]
        assert taken == sorted(taken)
        refused = [frame for _, frame in node.core.outbox._waiting if isinstance(frame, ProposalRejection)]
        assert {frame.reason for frame in refused} <= {QUEUE_FULL}
        node.core.outbox._waiting.clear()
        node.core.close()
        give_up(calls)

    alone(scenario)


@pytest.mark.slow
def test_held_small_messages_are_bounded() -> None:
    async def scenario(node: SingleNode) -> None:
        calls = await busy(node)
        given = 0
        while not node.syncs.waits:
            node.acknowledge("n2", index=1, round=1)
            given += 1
            assert given < 100_000
        give_up(calls)
        node.core.close()

    alone(scenario)


def test_delayed_frame_is_held_until_the_sync_ends() -> None:
    async def scenario(node: SingleNode) -> None:
        await node.lead()
        term = node.core.state.term
        node.core._inbox._failpoints = points = Failpoints([f"{RECEIVED['request_vote']}=late"])
        assert points.enabled
        node.give("n3", RequestVote(term + 1, 99, term, 1003, transfer=5))
        node.syncs.behind = True
        calls = call(node, many("a"))
        await node.turn()
        assert node.syncs.under_way
        await asyncio.sleep(LATE_S + 0.1)
        assert node.ended is None
        assert node.core.state.term == term
        node.syncs.finish()
        await node.turn()
        assert node.core.state.term == term + 1
        give_up(calls)

    alone(scenario)


def test_failed_install_is_aborted_after_a_new_leaders_sync() -> None:
    """The leader dies during an install. This node is then elected while its WAL still has the install mark."""

    async def scenario(node: SingleNode) -> None:
        offer = Offer()
        await node.answer("n2", offer.install(), InstallProgress)
        *chunks, last = offer.chunks()
        for chunk in chunks[:-1]:  # a chunk is missing, so the snapshot fails verification
            node.give("n2", chunk)
            for _ in range(20):
                await node.turn()
        loading = asyncio.Event()
        load = node.thread.run

        async def slow(job: Callable[[], object]) -> object:
            await loading.wait()
            return await load(job)

        node.thread.run = slow  # type: ignore[assignment, method-assign]
        node.give("n2", type(last)(last.term, last.transfer, len(chunks) - 1, last.records, True))
        for _ in range(20):
            await node.turn()
        await node.lead()
        assert node.disk.mark is not None
        node.syncs.behind = True
        calls = call(node, many("a"))
        await node.turn()
        assert node.syncs.under_way
        loading.set()
        for _ in range(40):
            await node.turn()
        assert node.ended is None
        node.acknowledge("n2")
        node.syncs.finish()
        for _ in range(40):
            await node.turn()
            if node.syncs.under_way:
                node.syncs.finish()
        assert node.disk.mark is None
        assert all(one.result().status == 201 for one in calls)

    alone(scenario)


def test_final_message_is_sent_after_the_sync() -> None:
    async def scenario(node: SingleNode) -> None:
        calls = await busy(node)
        node.take()
        node.core._final_message.send_and_exit(["n2", "n3"], HashMismatch(node.core.state.term, 5, b""), "nobody knows")
        await asyncio.sleep(0.5)
        assert (node.ended, node.take()) == (None, [])
        node.syncs.finish()
        await node.turn()
        assert [(to, type(frame)) for to, frame in node.take()] == [("n2", HashMismatch), ("n3", HashMismatch)]
        await asyncio.sleep(0.2)
        assert node.ended == "nobody knows"
        give_up(calls)

    alone(scenario, may_end=True)


def test_stopping_leader_transfers_leadership_after_a_long_sync() -> None:
    async def scenario(node: SingleNode) -> None:
        calls = await busy(node)
        term = node.core.state.term
        await asyncio.sleep(1.5)  # longer than a follower's timeout, but the follower did respond
        node.acknowledge("n2")
        node.take()
        stopping = asyncio.ensure_future(node.replica.stop(5.0))
        await asyncio.sleep(0.1)
        assert not stopping.done()
        node.syncs.finish()
        await node.turn()
        asked = [(to, frame) for to, frame in node.take() if isinstance(frame, TimeoutNow)]
        assert [to for to, _ in asked] == ["n2"]
        node.syncs.behind = False
        node.give("n2", RequestVote(term + 1, node.core.state.last_index, term, 1002, asked[0][1].nonce))
        await asyncio.wait_for(stopping, 10)
        assert all(one.result().status == 201 for one in calls)

    alone(scenario)
