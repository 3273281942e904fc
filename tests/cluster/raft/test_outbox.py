"""Votes and acknowledgements are sent only once durable, and never for a past term."""

import pytest

from runstate_cluster.raft.messages import AppendResponse, RequestVote, Vote
from runstate_cluster.raft.outbox import check_barrier
from runstate_cluster.runtime.fatal import InvariantViolation
from tests.cluster_simulation.harness.single_node import SingleNode, alone, command


def acknowledgement(term: int, match_index: int, round: int = 1, success: bool = True) -> AppendResponse:
    return AppendResponse(term, round, 1, success, match_index, 0, match_index, 0)


def test_consecutive_acknowledgements_are_coalesced() -> None:
    async def scenario(node: SingleNode) -> None:
        outbox = node.core.outbox
        refusal = acknowledgement(1, 0, round=2, success=False)
        outbox.put("n2", acknowledgement(1, 1, round=1))
        outbox.put("n2", refusal)
        outbox.put("n2", acknowledgement(1, 1, round=3))
        outbox.put("n3", acknowledgement(1, 1, round=1))
        outbox.put("n2", acknowledgement(1, 1, round=4))
        outbox.flush()
        assert node.take() == [
            ("n2", acknowledgement(1, 1, round=1)),
            ("n2", refusal),
            ("n2", acknowledgement(1, 1, round=4)),
            ("n3", acknowledgement(1, 1, round=1)),
        ]

    alone(scenario)


def test_coalescing_keeps_the_highest_match_index() -> None:
    async def scenario(node: SingleNode) -> None:
        await node.tell("n2", node.append(1, (1, 1), [(1, command("x"))] * 4))
        node.take()
        node.core.outbox.put("n2", acknowledgement(1, 5, round=1))
        node.core.outbox.put("n2", acknowledgement(1, 0, round=3))
        node.core.outbox.flush()
        ((_, sent),) = node.take()
        assert isinstance(sent, AppendResponse)
        assert (sent.match_index, sent.round) == (5, 3)

    alone(scenario)


def test_drops_votes_and_acknowledgements_of_a_past_term() -> None:
    async def scenario(node: SingleNode) -> None:
        node.core.outbox.put("n2", acknowledgement(1, 1))
        node.core.outbox.put("n3", Vote(1, True, 1, 0))
        node.core.state.adopt_term(2)
        node.wal.sync()
        node.core.outbox.flush()
        assert node.take() == []

    alone(scenario)


@pytest.mark.parametrize(
    ("to", "frame"),
    [("n2", acknowledgement(1, 2)), ("n2", Vote(1, True, 1, 0)), ("n2", RequestVote(1, 1, 1, 1, 0))],
)
def test_sending_a_non_durable_vote_or_acknowledgement_is_fatal(
    to: str, frame: AppendResponse | Vote | RequestVote
) -> None:
    async def scenario(node: SingleNode) -> None:
        node.core.outbox.put(to, frame)
        with pytest.raises(InvariantViolation, match="more than is durable"):
            node.core.outbox.flush()

    alone(scenario)


def test_sync_barrier_checks_every_outgoing_message() -> None:
    async def scenario(node: SingleNode) -> None:
        engine = node.core.state
        engine.wal.add(command("x"), 2, 1)
        check_barrier(engine, {"type": "append_entries"})
        check_barrier(engine, {"type": "pre_vote"})
        for kind in ("appended", "vote", "propose", "read_answer"):
            with pytest.raises(InvariantViolation, match=f"cannot send {kind} before"):
                check_barrier(engine, {"type": kind})
        node.wal.sync()
        check_barrier(engine, {"type": "vote"})
        assert node.transport.before_send({"type": "vote"}) is None

    alone(scenario)
