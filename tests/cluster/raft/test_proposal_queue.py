"""The leader's proposal queue: batching, limits, priority and deduplication."""

import asyncio

import pytest

from runstate_cluster.raft.messages import ProposalRejection, Propose
from runstate_cluster.raft.proposal_queue import (
    MAX_ENTRY_BYTES,
    MAX_ENTRY_OPERATIONS,
    MAX_QUEUED_OPERATIONS,
    NOT_LEADER,
    QUEUE_FULL,
    Capacity,
)
from runstate_statemachine.schema.log_entry import OPERATOR, Entry, decode_entry, decode_operation, encode_operation
from tests.cluster_simulation.harness.single_node import SingleNode, alone


def entries(node: SingleNode) -> list[Entry]:
    """Return the log entries after genesis, without no-ops."""
    records = [command for command, _, _ in node.wal.entries(2, 1 << 30)]
    return [decode_entry(command[1:]) for command in records if command[0] == 0x20]


def named(name: str) -> bytes:
    """Build an operation that the state machine rejects, identified by its arguments."""
    return encode_operation("organizations.create", "", OPERATOR, 0, None, name.encode())


def names(entry: Entry) -> list[str]:
    return [decode_operation(operation).arguments.decode() for operation in entry.operations]


def sized(size: int) -> bytes:
    return next(op for op in (named("x" * (size - 60 + more)) for more in range(60)) if len(op) == size)


def proposal(term: int, *operations: tuple[int, bool, bytes], session: int = 5, floor: int = 0) -> Propose:
    return Propose(term, session, floor, list(operations))


async def refused(node: SingleNode, frame: Propose) -> list[ProposalRejection]:
    return [sent for _, sent in await node.tell("n3", frame) if isinstance(sent, ProposalRejection)]


def test_batches_an_iteration_into_one_entry_with_urgent_operations_first() -> None:
    async def scenario(node: SingleNode) -> None:
        term = await node.lead()
        operations = [(number, number % 3 == 2, named(str(number))) for number in range(9)]
        node.give("n3", proposal(term, *operations[:5]))
        node.give("n3", proposal(term, *operations[5:]))
        node.core.proposal_queue.offer(0, True, named("own"))
        await node.turn()
        (entry,) = entries(node)
        assert names(entry) == ["2", "5", "8", "own", "0", "1", "3", "4", "6", "7"]
        assert entry.origins[0] == ("n3", 5, 2)
        assert entry.origins[3] == ("n1", node.core.proposal_queue._session, 0)

    alone(scenario)


def test_entries_are_bounded_and_a_large_operation_goes_alone() -> None:
    async def scenario(node: SingleNode) -> None:
        term = await node.lead()
        await node.tell(
            "n3", proposal(term, *((number, False, named("x")) for number in range(MAX_ENTRY_OPERATIONS + 1)))
        )
        assert [len(entry.operations) for entry in entries(node)] == [MAX_ENTRY_OPERATIONS, 1]
        node.acknowledge("n2")
        await node.turn()
        sizes = (MAX_ENTRY_BYTES + 1, 100, MAX_ENTRY_BYTES - 100, 99)
        await node.tell("n3", proposal(term, *((1000 + n, False, sized(size)) for n, size in enumerate(sizes))))
        node.acknowledge("n2")
        await node.turn()
        assert [[len(op) for op in e.operations] for e in entries(node)[2:]] == [
            [MAX_ENTRY_BYTES + 1],
            [100, MAX_ENTRY_BYTES - 100],
            [99],
        ]

    alone(scenario)


def test_at_most_two_entries_are_in_flight() -> None:
    async def scenario(node: SingleNode) -> None:
        term = await node.lead()
        for number in range(5):
            await node.tell("n3", proposal(term, (number, False, named(str(number)))))
        assert [names(entry) for entry in entries(node)] == [["0"], ["1"]]
        node.acknowledge("n2")
        await node.turn()
        assert [names(entry) for entry in entries(node)][2:] == [["2", "3", "4"]]

    alone(scenario)


def test_resent_operation_is_appended_once() -> None:
    async def scenario(node: SingleNode) -> None:
        term = await node.lead()
        await node.tell("n3", proposal(term, (0, False, named("a")), (1, False, named("b"))))
        assert (
            await refused(node, proposal(term, (0, False, named("a")), (1, False, named("b")), (2, False, named("c"))))
            == []
        )
        node.acknowledge("n2")
        await node.turn()
        assert await refused(node, proposal(term, (0, False, named("a")))) == []
        assert [name for entry in entries(node) for name in names(entry)] == ["a", "b", "c"]
        await node.tell("n3", proposal(term, (0, False, named("of another process")), session=6))
        node.acknowledge("n2")
        await node.turn()
        assert names(entries(node)[-1]) == ["of another process"]

    alone(scenario)


@pytest.mark.slow
def test_queue_full_rejection_also_applies_to_a_resent_copy() -> None:
    async def scenario(node: SingleNode) -> None:
        term = await node.lead()
        node.core.proposal_queue.paused = True
        last = MAX_QUEUED_OPERATIONS * 2 // 3 + 1
        many = [(number, False, named("x")) for number in range(last + 1)]
        assert [frame.sequences for frame in await refused(node, proposal(term, *many))] == [[last]]
        assert await refused(node, proposal(term, (last + 1, True, named("urgent")))) == []
        node.core.proposal_queue.paused = False
        (again,) = await refused(node, proposal(term, (last, False, named("x")), (last + 1, True, named("urgent"))))
        assert (again.sequences, again.reason, again.proposed_term) == ([last], QUEUE_FULL, term)
        for _ in range(100):
            node.acknowledge("n2")
            await node.turn()
        assert sum(len(entry.operations) for entry in entries(node)) == last + 1
        await node.tell("n3", proposal(term, (last + 2, False, named("y")), floor=last + 2))
        assert node.core.proposal_queue._sessions["n3", 5].rejected == set()

    alone(scenario)


def test_rejects_proposals_unless_it_leads_their_term() -> None:
    async def scenario(node: SingleNode) -> None:
        (frame,) = await refused(node, proposal(1, (3, False, named("a")), (4, True, named("b"))))
        assert (frame.sequences, frame.reason, frame.session) == ([3, 4], NOT_LEADER, 5)
        term = await node.lead()
        for other in (term - 1, term + 1):
            assert len(await refused(node, proposal(other, (5, False, named("a"))))) == 1
        assert entries(node) == []

    alone(scenario)


def test_queued_operations_are_rejected_on_step_down() -> None:
    async def scenario(node: SingleNode) -> None:
        term = await node.lead()
        node.core.proposal_queue.paused = True
        mine = asyncio.ensure_future(node.replica.propose(named("own"), urgent=False, deadline=node.loop.now + 5))
        await node.tell("n3", proposal(term, (0, False, named("a"))))
        await node.tell("n3", proposal(term, (1, False, named("b")), session=6))
        sent = await node.tell("n2", node.append(term + 1, (2, term), [], commit=2))
        back = [
            (frame.session, frame.sequences, frame.proposed_term)
            for _, frame in sent
            if isinstance(frame, ProposalRejection)
        ]
        assert back == [(5, [0], term), (6, [1], term)]
        forwarded = [frame for to, frame in sent if to == "n2" and isinstance(frame, Propose)]
        assert [[op for _, _, op in frame.operations] for frame in forwarded] == [[named("own")]]
        assert entries(node) == []
        mine.cancel()

    alone(scenario)


@pytest.mark.parametrize(("urgent", "fits"), [(False, 6), (True, 9)])
def test_third_of_the_capacity_is_reserved_for_urgent_operations(urgent: bool, fits: int) -> None:
    room = Capacity(9, 1000)
    assert [room.try_add(1, urgent) for _ in range(10)] == [number < fits for number in range(10)]
    room = Capacity(1000, 9)
    assert [room.try_add(1, urgent) for _ in range(10)] == [number < fits for number in range(10)]


def test_empty_queue_accepts_an_oversized_operation() -> None:
    room = Capacity(9, 9)
    assert room.try_add(100, False)
    assert not room.try_add(1, True)
    room.remove(100)
    assert room.try_add(1, False)
    assert (room.operations, room.bytes) == (1, 1)


def test_low_disk_space_rejects_all_but_urgent_operations() -> None:
    async def scenario(node: SingleNode) -> None:
        term = await node.lead()
        node.core.proposal_queue.exhausted = "the disk is full"
        operations = ((0, False, named("new")), (1, True, named("urgent")), (2, False, named("newer")))
        (answer,) = await refused(node, proposal(term, *operations))
        assert (answer.sequences, answer.reason, answer.exhausted) == ([0, 2], "the disk is full", True)
        assert [names(entry) for entry in entries(node)] == [["urgent"]]
        node.core.proposal_queue.exhausted = None  # a resent copy is still rejected
        (answer,) = await refused(node, proposal(term, *operations))
        assert (answer.sequences, answer.exhausted) == ([0, 2], False)
        assert len(entries(node)) == 1

    alone(scenario)


def test_low_disk_space_does_not_reject_a_copy_of_an_accepted_operation() -> None:
    async def scenario(node: SingleNode) -> None:
        term = await node.lead()
        frame = proposal(term, (0, False, named("taken")))
        assert await refused(node, frame) == []
        node.core.proposal_queue.exhausted = "the disk is full"
        assert await refused(node, frame) == []  # a rejection would wrongly report it as not applied
        assert len(entries(node)) == 1

    alone(scenario)
