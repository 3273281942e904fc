"""Every caller gets its own node's outcome, Unavailable or OutcomeUnknown."""

import asyncio
from typing import Any
from unittest.mock import Mock

import pytest

from runstate_cluster.node import OutcomeUnknown, Unavailable
from runstate_cluster.raft.messages import AppendEntries, ProposalRejection, Propose
from runstate_cluster.raft.proposal_queue import MAX_QUEUED_OPERATIONS, NOT_LEADER, QUEUE_FULL
from runstate_cluster.raft.proposer import MAX_HELD_OPERATIONS, MAX_OPERATION_BYTES, MAX_PENDING_BYTES
from runstate_cluster.runtime.interfaces import Message
from runstate_cluster.transport.peers import BUFFER_MAX_BYTES
from runstate_statemachine.machine import Outcome
from runstate_statemachine.schema.log_entry import decode_entry, encode_entry
from tests.cluster_simulation.harness.cluster import SimulatedCluster, attempt, simulate
from tests.cluster_simulation.harness.single_node import SingleNode, alone

OPERATION = SimulatedCluster.operation(b"x")


def propose(node: SingleNode, seconds: float = 5.0) -> asyncio.Task[Outcome]:
    deadline = node.loop.now + seconds
    return asyncio.ensure_future(node.replica.propose(OPERATION, urgent=False, deadline=deadline))


async def follow(node: SingleNode, leader: str = "n2", term: int = 3) -> None:
    await node.tell(leader, node.append(term, (1, 1), [(term, b"\x01")], commit=2))


def proposals(node: SingleNode, leader: str = "n2") -> list[tuple[int, list[int]]]:
    """(term, sequences) of the frames that went to the leader."""
    sent = [frame for to, frame in node.take() if to == leader and isinstance(frame, Propose)]
    return [(frame.term, [sequence for sequence, _, _ in frame.operations]) for frame in sent]


def entry_of(node: SingleNode, sequence: int, wall_now_ms: int = 1) -> bytes:
    origins = [("n1", node.core.proposer._session, sequence)]
    return b"\x20" + encode_entry(0, wall_now_ms, bytes(16), [OPERATION], origins)


def test_proposals_are_batched_and_complete_on_local_apply() -> None:
    async def scenario(node: SingleNode) -> None:
        await follow(node)
        waiting = [propose(node) for _ in range(3)]
        await node.turn()
        assert proposals(node) == [(3, [0, 1, 2])]
        await node.tell("n2", node.append(3, (2, 3), [(3, entry_of(node, 1))], commit=2))
        assert not waiting[1].done()
        await node.tell("n2", node.append(3, (3, 3), [], commit=3))
        assert (await waiting[1]).index == 3
        assert not waiting[0].done()
        for task in waiting:
            task.cancel()

    alone(scenario)


def test_timeout_without_a_leader_raises_unavailable() -> None:
    async def scenario(node: SingleNode) -> None:
        waiting = propose(node, 2.0)
        begun = node.loop.now
        with pytest.raises(Unavailable):
            await waiting
        assert 2.0 <= node.loop.now - begun < 2.1

    alone(scenario)


def test_timeout_after_sending_raises_outcome_unknown() -> None:
    async def scenario(node: SingleNode) -> None:
        await follow(node)
        with pytest.raises(OutcomeUnknown):
            await propose(node, 0.2)

    alone(scenario)


def test_proposal_is_resent_after_an_entry_of_a_later_term_is_applied() -> None:
    async def scenario(node: SingleNode) -> None:
        await follow(node)
        waiting = propose(node)
        await node.turn()
        assert proposals(node) == [(3, [0])]
        await node.tell("n3", node.append(4, (2, 3), [], commit=2))
        assert proposals(node, "n3") == []  # it may still be in an in-flight entry of term 3
        await node.tell("n3", node.append(4, (2, 3), [(4, b"\x01")], commit=2))
        await node.turn()
        assert proposals(node, "n3") == []  # not applied yet
        node.give("n3", node.append(4, (3, 4), [], commit=3))
        await node.turn()
        node.core.schedule()
        await node.turn()
        assert proposals(node, "n3") == [(4, [1])]
        await node.tell("n3", node.append(4, (3, 4), [(4, entry_of(node, 1))], commit=4))
        assert (await waiting).index == 4

    alone(scenario)


def test_proposal_completes_if_the_new_leader_kept_its_entry() -> None:
    async def scenario(node: SingleNode) -> None:
        await follow(node)
        waiting = propose(node)
        await node.turn()
        await node.tell("n3", node.append(4, (2, 3), [(3, entry_of(node, 0)), (4, b"\x01")], commit=4))
        assert (await waiting).index == 3
        assert proposals(node, "n3") == []

    alone(scenario)


def test_not_leader_rejection_waits_for_the_next_leader() -> None:
    async def scenario(node: SingleNode) -> None:
        await follow(node)
        waiting = propose(node, 1.0)
        await node.turn()
        node.take()
        session = node.core.proposer._session
        await node.tell("n2", ProposalRejection(4, 3, session, [0], NOT_LEADER))
        await asyncio.sleep(0.5)
        assert proposals(node) == []
        with pytest.raises(Unavailable):
            await waiting

    alone(scenario)


def test_queue_full_rejection_is_retried_on_the_next_tick() -> None:
    async def scenario(node: SingleNode) -> None:
        await follow(node)
        waiting = propose(node)
        await node.turn()
        node.take()
        await node.tell("n2", ProposalRejection(3, 3, node.core.proposer._session, [0], QUEUE_FULL))
        assert proposals(node) == []
        await asyncio.sleep(0.06)
        assert proposals(node) == [(3, [1])]
        waiting.cancel()

    alone(scenario)


def test_reconnect_resends_pending_proposals_once_and_in_order() -> None:
    async def scenario(node: SingleNode) -> None:
        await follow(node)
        waiting = [propose(node) for _ in range(2)]
        await node.turn()
        assert proposals(node) == [(3, [0, 1])]
        node.transport.disconnect("n2")
        waiting.append(propose(node))
        await node.turn()
        assert proposals(node) == []
        node.transport.connect("n2")
        await node.turn()
        assert proposals(node) == [(3, [0, 1, 2])]
        node.core.schedule()
        await node.turn()
        assert proposals(node) == []
        for task in waiting:
            task.cancel()

    alone(scenario)


def test_rejection_of_a_resent_copy_leaves_the_proposal_pending() -> None:
    """The leader accepts the first copy, loses its leadership, and rejects the resent copy."""

    async def scenario(node: SingleNode) -> None:
        await follow(node)
        waiting = propose(node)
        await node.turn()
        node.transport.disconnect("n2")
        node.transport.connect("n2")
        await node.turn()
        assert proposals(node) == [(3, [0]), (3, [0])]
        await node.tell("n2", ProposalRejection(4, 3, node.core.proposer._session, [0], NOT_LEADER))
        await node.tell("n3", node.append(4, (2, 3), [], commit=2))
        assert proposals(node, "n3") == []
        await node.tell("n3", node.append(4, (2, 3), [(3, entry_of(node, 0)), (4, b"\x01")], commit=4))
        assert (await waiting).index == 3

    alone(scenario)


def test_ignores_rejections_for_another_session_term_or_sequence() -> None:
    async def scenario(node: SingleNode) -> None:
        await follow(node)
        waiting = propose(node, 0.3)
        await node.turn()
        session = node.core.proposer._session
        await node.tell("n2", ProposalRejection(3, 3, session + 1, [0], QUEUE_FULL))
        await node.tell("n2", ProposalRejection(3, 2, session, [0], QUEUE_FULL))
        await node.tell("n2", ProposalRejection(3, 3, session, [7], QUEUE_FULL))
        with pytest.raises(OutcomeUnknown):
            await waiting

    alone(scenario)


def test_entry_from_before_a_restart_completes_no_new_proposal() -> None:
    async def scenario(node: SingleNode) -> None:
        await follow(node)
        old = entry_of(node, 0)
        await node.restart()
        await node.tell("n2", node.append(3, (2, 3), []))
        waiting = propose(node, 0.3)
        await node.turn()
        await node.tell("n2", node.append(3, (2, 3), [(3, old)], commit=3))
        assert node.core.state.applied_index == 3
        with pytest.raises(OutcomeUnknown):
            await waiting

    alone(scenario)


def test_cancelled_proposal_is_not_sent() -> None:
    async def scenario(node: SingleNode) -> None:
        waiting = propose(node)
        await node.turn()
        waiting.cancel()
        await follow(node)
        await node.turn()
        assert proposals(node) == []
        assert node.core.proposer._held_capacity.operations == 0

    alone(scenario)


def test_expired_proposal_is_withdrawn_from_the_leaders_queue() -> None:
    async def scenario(node: SingleNode) -> None:
        await node.lead()
        node.core.proposal_queue.paused = True
        with pytest.raises(Unavailable):
            await propose(node, 0.1)
        node.core.proposal_queue.paused = False
        last = node.core.state.last_index
        node.core.schedule()
        await node.turn()
        assert node.core.state.last_index == last

    alone(scenario)


def fill_the_leader(node: SingleNode, term: int) -> None:
    """Fill the leader's proposal queue with new work from n3."""
    node.core.proposal_queue.paused = True
    usual = [(number, False, OPERATION) for number in range(MAX_QUEUED_OPERATIONS * 2 // 3 + 1)]
    node.give("n3", Propose(term, 5, 0, usual))


def test_urgent_proposal_bypasses_a_full_queue_on_the_leader() -> None:
    async def scenario(node: SingleNode) -> None:
        fill_the_leader(node, await node.lead())
        usual = propose(node)
        await node.turn()
        assert node.core.proposer._paused
        urgent = asyncio.ensure_future(node.replica.propose(OPERATION, urgent=True, deadline=node.loop.now + 5))
        await asyncio.sleep(0.1)
        node.core.proposal_queue.paused = False
        node.core.schedule()
        await node.turn()
        (entry,) = [decode_entry(command[1:]) for command, _, _ in node.wal.entries(3, 1)]
        assert entry.origins[0][0] == "n1"
        node.acknowledge("n2")
        await node.turn()
        assert urgent.done()
        assert not usual.done()
        usual.cancel()

    alone(scenario)


def test_expired_proposals_are_withdrawn_in_one_batch() -> None:
    async def scenario(node: SingleNode) -> None:
        term = await node.lead()
        node.core.proposal_queue.paused = True
        waiting = [propose(node, 0.2) for _ in range(2000)]
        node.give("n3", Propose(term, 5, 0, [(number, False, OPERATION) for number in range(19_000)]))
        await node.turn()
        assert node.core.proposer._pending
        withdraw = node.core.proposal_queue.withdraw = Mock(wraps=node.core.proposal_queue.withdraw)
        await asyncio.wait(waiting)
        assert {str(task.exception()) for task in waiting} == {"the operation timed out in the leader's queue"}
        assert node.core.proposal_queue._capacity.operations == 19_000
        assert [len(call.args[0]) for call in withdraw.call_args_list if call.args[0]] == [2000]

    alone(scenario)


def test_pending_bytes_fit_the_connection_buffer_after_a_reconnect() -> None:
    """Sending all pending proposals at once would overflow the connection, which would be closed repeatedly."""

    async def scenario(node: SingleNode) -> None:
        large = OPERATION + bytes(1 << 20)
        waiting = [
            asyncio.ensure_future(node.replica.propose(large, urgent=False, deadline=node.loop.now + 5))
            for _ in range(42)
        ]

        def sent() -> list[int]:
            frames = [frame for to, frame in node.take() if to == "n2" and isinstance(frame, Propose)]
            operations = [operation for frame in frames for operation in frame.operations]
            assert sum(len(data) for _, _, data in operations) <= MAX_PENDING_BYTES < BUFFER_MAX_BYTES * 2 // 3
            return [sequence for sequence, _, _ in operations]

        await node.turn()
        node.give("n2", node.append(3, (1, 1), [(3, b"\x01")], commit=2))
        await node.turn()
        first = sent()
        assert len(first) > 10
        node.transport.disconnect("n2")
        node.transport.connect("n2")
        await node.turn()
        assert sent() == first
        node.give("n2", node.append(3, (2, 3), [(3, entry_of(node, 0)), (3, entry_of(node, 1))], commit=4))
        await node.turn()
        assert [task.done() for task in waiting[:3]] == [True, True, False]
        await node.turn()
        assert sent() == [first[-1] + 1, first[-1] + 2]
        for task in waiting:
            task.cancel()

    alone(scenario)


def test_held_proposals_are_bounded() -> None:
    async def scenario(node: SingleNode) -> None:
        waiting = [propose(node) for _ in range(MAX_HELD_OPERATIONS)]
        await node.turn()
        turned_away = [task for task in waiting if task.done()]
        assert len(turned_away) == MAX_HELD_OPERATIONS - (MAX_HELD_OPERATIONS * 2 // 3 + 1)
        assert all(isinstance(task.exception(), Unavailable) for task in turned_away)
        urgent = node.replica.propose(OPERATION, urgent=True, deadline=node.loop.now + 5)
        waiting.append(asyncio.ensure_future(urgent))
        await node.turn()
        assert not waiting[-1].done()
        for task in waiting:
            task.cancel()
        with pytest.raises(ValueError, match="at most"):
            await node.replica.propose(bytes(MAX_OPERATION_BYTES + 1), urgent=True, deadline=node.loop.now + 5)

    alone(scenario)


@pytest.mark.slow
def test_many_maximum_size_operations_complete() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.elected()
        big = bytes(MAX_OPERATION_BYTES - 200)

        async def write(node_id: str) -> Outcome:
            from runstate_statemachine.schema.log_entry import OPERATOR, encode_operation

            operation = encode_operation("organizations.create", "", OPERATOR, 0, None, b'"' + big + b'"')
            return await cluster[node_id].running.propose(operation, urgent=False, deadline=cluster.loop.now + 30)

        outcomes = await asyncio.gather(*(write(node_id) for node_id in cluster.ids * 20))
        assert {outcome.code for outcome in outcomes} == {"VALIDATION_FAILED"}

    simulate(scenario)


def test_write_is_applied_locally_before_it_returns() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.elected()
        for number in range(30):
            node = cluster[cluster.ids[number % 3]]
            outcome = await cluster.write(node.id, b"w%d" % number)
            assert node.running.machine.index >= outcome.index

    simulate(scenario)


def test_stopping_fails_all_waiting_proposals() -> None:
    async def scenario(node: SingleNode) -> None:
        await follow(node)
        sent = propose(node)
        await node.turn()
        node.core.proposer._deposed_term = 3
        unsent = propose(node)
        await node.turn()
        node.replica.crash()
        with pytest.raises(OutcomeUnknown):
            await sent
        with pytest.raises(Unavailable):
            await unsent

    alone(scenario)


def test_writes_complete_exactly_once_across_leader_crashes() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        sent = 0

        def kill(sender: str, receiver: str, message: object) -> None:
            """The leader dies right after its first entry of a term went to one follower."""
            nonlocal sent
            leader = cluster.leader()
            if leader is not None and sender == leader.id and isinstance(message, dict) and message.get("entries"):
                sent += 1
                if sent % 25 == 0:
                    cluster.loop.call_soon(leader.crash)

        cluster.network.watchers.append(kill)
        for number in range(40):
            await cluster.elected()
            alive = [node.id for node in cluster.alive]
            await asyncio.gather(
                *(attempt(cluster.write(node_id, b"%s-%d" % (node_id.encode(), number))) for node_id in alive)
            )
            for node in cluster.nodes.values():
                if node.replica is None:
                    await node.start()
        cluster.network.watchers.remove(kill)
        await cluster.until(cluster.settled)
        cluster.check_log()
        assert len(cluster.acknowledged) > 100

    simulate(scenario)


def test_entries_are_sent_before_the_leaders_own_sync() -> None:
    async def scenario(node: SingleNode) -> None:
        await node.lead()
        durable: list[int] = []
        original = node.transport.send

        def send(peer: Any, message: Message) -> bool:
            if message["type"] == "append_entries" and message["entries"]:
                durable.append(node.disk.records[-1][1])
            return original(peer, message)

        node.transport.send = send  # type: ignore[method-assign,assignment]
        waiting = propose(node, 0.1)
        await node.turn()
        assert durable == [node.core.state.last_index - 1]
        assert node.disk.records[-1][1] == node.core.state.last_index
        assert [frame for _, frame in node.take() if isinstance(frame, AppendEntries)]
        with pytest.raises(OutcomeUnknown):
            await waiting

    alone(scenario)
