"""A lost disk is replaced in two steps, so the old and the new disk never both count towards a quorum."""

import asyncio
import json

import pytest

from runstate_cluster.raft.messages import AppendResponse, PreVote, PreVoteResponse, RequestVote
from runstate_statemachine.membership.replacement import promote_operation
from runstate_statemachine.schema.log_entry import OPERATOR, decode_entry, encode_entry, encode_operation
from tests.cluster_simulation.harness.cluster import ELECTION_TIMEOUT_MS, WALL_MS
from tests.cluster_simulation.harness.single_node import INCARNATIONS, SingleNode, alone, command

OLD, NEW = INCARNATIONS["n3"], 5003
LONGEST_S = ELECTION_TIMEOUT_MS[1] / 1000


def admission(node_id: str = "n3", incarnation: int = NEW) -> bytes:
    arguments = json.dumps({"nodeId": node_id, "incarnation": incarnation}).encode()
    return encode_operation("cluster.admit-node", "", OPERATOR, 0, None, arguments)


def entry(operation: bytes) -> bytes:
    return b"\x20" + encode_entry(0, WALL_MS, bytes(16), [operation], [("", 0, 0)])


def acknowledge(node: SingleNode, index: int, incarnation: int) -> None:
    """n3 acknowledges the log up to index, with this disk."""
    engine, round_ = node.core.state, node.core.replication.round
    frame = AppendResponse(engine.term, round_, incarnation, True, index, index + 1, index, node.clocks.wall_ms())
    node.give("n3", frame)


async def admitted(node: SingleNode) -> int:
    """n1 leads with n2, and the admission of n3's new disk is committed. Returns its index."""
    await node.lead()
    proposal = asyncio.ensure_future(node.replica.propose(admission(), urgent=True, deadline=node.loop.now + 5))
    await node.turn()
    node.acknowledge("n2")
    outcome = await proposal
    assert json.loads(outcome.body)["counts"] is False
    return outcome.index


def proposed(node: SingleNode) -> list[bytes]:
    """The operations in the last entry of the log."""
    engine = node.core.state
    ((last, _, _),) = engine.records(engine.last_index, 1, 1 << 20)
    return list(decode_entry(last[1:]).operations)


# ------------------------------------------------------------------ at the leader


def test_new_disk_is_promoted_once_it_catches_up(caplog: pytest.LogCaptureFixture) -> None:
    """F13: an empty disk votes."""

    async def scenario(node: SingleNode) -> None:
        index = await admitted(node)
        for behind in (1, index - 1):
            acknowledge(node, behind, NEW)
            await asyncio.sleep(0.1)
            assert node.core.state.last_index == index
        acknowledge(node, index, NEW)
        await node.turn()
        assert node.core.state.last_index == index + 1
        assert proposed(node) == [promote_operation("n3", NEW)]
        await asyncio.sleep(0.1)
        assert node.core.state.last_index == index + 1  # proposed only once while in flight
        assert "n3" not in node.replica.machine.members()
        node.acknowledge("n2")
        await node.turn()
        assert node.replica.machine.members() == {**INCARNATIONS, "n3": NEW}

    alone(scenario)


def test_neither_disk_counts_before_the_promotion() -> None:
    """F13: membership changes are unsafe over a restart."""

    async def scenario(node: SingleNode) -> None:
        index = await admitted(node)
        writing = asyncio.ensure_future(_write(node))
        await node.turn()
        last = node.core.state.last_index
        assert last > index
        for incarnation in (OLD, NEW):
            acknowledge(node, last, incarnation)
            await node.turn()
            assert node.core.state.commit_index == index
        node.acknowledge("n2")
        await node.turn()
        assert (await writing).status == 201

    alone(scenario)


async def _write(node: SingleNode) -> object:
    operation = encode_operation("organizations.create", "", OPERATOR, 0, None, b'{"name":"x"}')
    return await node.replica.propose(operation, urgent=False, deadline=node.loop.now + 5)


def test_old_disk_is_never_promoted() -> None:
    async def scenario(node: SingleNode) -> None:
        index = await admitted(node)
        acknowledge(node, index, OLD)
        await asyncio.sleep(0.2)
        assert node.core.state.last_index == index

    alone(scenario)


def test_next_leader_completes_a_pending_promotion() -> None:
    async def scenario(node: SingleNode) -> None:
        await node.tell("n2", node.append(2, (1, 1), [(2, entry(admission()))], commit=2))
        assert node.replica.machine.learners().keys() == {"n3"}
        await node.lead()
        acknowledge(node, node.core.state.last_index, NEW)
        await node.turn()
        assert proposed(node) == [promote_operation("n3", NEW)]

    alone(scenario)


# ------------------------------------------------------------------ at a node that missed the change


async def supported_by(node: SingleNode, incarnation: int) -> bool:
    """Return whether a pre-vote from n3 with this disk is enough to make this node campaign."""
    node.take()
    ends_at = node.loop.now + 4 * LONGEST_S
    while node.loop.now < ends_at:
        await asyncio.sleep(0.01)
        for to, frame in node.take():
            if to == "n3" and isinstance(frame, PreVote):
                node.give("n3", PreVoteResponse(frame.term - 1, frame.nonce, True, incarnation))
            if isinstance(frame, RequestVote):
                return True
    return False


@pytest.mark.parametrize("knows", [False, True])
def test_logged_promotion_invalidates_pre_votes_of_the_old_disk(knows: bool) -> None:
    """This holds across a restart, and before the node knows that the second entry is committed.

    Otherwise this node and a still running old disk would form a quorum of the old member list, while the new disk and
    the third node form one of the new list.
    """

    async def scenario(node: SingleNode) -> None:
        entries = [(2, entry(admission()))]
        await node.tell("n2", node.append(2, (1, 1), entries, commit=1))
        if knows:
            frame = node.append(2, (2, 2), [(2, entry(promote_operation("n3", NEW)))], commit=2, round=2)
            await node.tell("n2", frame)
        await node.restart()
        assert node.core.state.last_index == (3 if knows else 2)
        assert await supported_by(node, OLD) is not knows

    alone(scenario)


def test_campaigns_only_after_applying_committed_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    """Until then, its member list may be outdated."""

    async def scenario(node: SingleNode) -> None:
        await node.tell("n2", node.append(2, (1, 1), [(2, command("a")), (2, command("b"))], commit=1))
        slices = node.core.applier.apply_slice
        monkeypatch.setattr(node.core.applier, "apply_slice", lambda: False)
        await node.tell("n2", node.append(2, (3, 2), [], commit=3, round=2))
        assert (node.core.state.applied_index, node.core.state.commit_index) == (1, 3)
        assert not await supported_by(node, OLD)
        monkeypatch.setattr(node.core.applier, "apply_slice", slices)
        assert await supported_by(node, OLD)

    alone(scenario)
