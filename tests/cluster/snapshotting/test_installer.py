"""Snapshot installation is atomic and never loses committed or acknowledged entries."""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec
import pytest

from runstate_cluster.node import OutcomeUnknown
from runstate_cluster.raft.messages import AppendEntries, AppendResponse, InstallChunk, InstallProgress
from runstate_cluster.runtime.interfaces import LogRecord, MemoryReading, Pressure
from runstate_cluster.storage.snapshot_settings import SnapshotSettings
from runstate_statemachine.machine import Machine
from tests.cluster.support.snapshot_offers import Offer, run
from tests.cluster.support.snapshots import same
from tests.cluster_simulation.harness.single_node import SingleNode, alone, command


async def pass_by(node: SingleNode, turns: int = 20) -> None:
    """Run the snapshot thread's jobs and their callbacks without advancing time."""
    for _ in range(turns):
        await node.turn()


async def offered(node: SingleNode, offer: Offer, **how: Any) -> None:
    progress = await node.answer("n2", offer.install(**how), InstallProgress)
    assert (progress.received, progress.loaded) == (0, 0)


async def installed(node: SingleNode, offer: Offer, **how: Any) -> AppendResponse:
    """Install the snapshot on the node and return its acknowledgement."""
    await offered(node, offer, **how)
    term, transfer = how.get("term", 4), how.get("transfer", 1)
    for number, chunk in enumerate(offer.chunks(term, transfer), start=1):
        node.give("n2", chunk)
        await pass_by(node)
        sent = [frame for to, frame in node.take() if to == "n2"]
        assert any(isinstance(f, InstallProgress) and (f.transfer, f.received) == (transfer, number) for f in sent)
    (acknowledged,) = [frame for frame in sent if isinstance(frame, AppendResponse)]
    return acknowledged


def state(node: SingleNode) -> tuple[int, int, int, int]:
    engine = node.core.state
    return engine.first_index, engine.last_index, engine.commit_index, engine.applied_index


def follow(node: SingleNode, log: list[LogRecord], term: int = 4, commit: int | None = None) -> AppendEntries:
    """Deliver these consecutive entries from the leader."""
    index = log[0][1]
    previous = (index - 1, 1 if index == 2 else log[0][2])
    return node.append(term, previous, [(entry[2], entry[0]) for entry in log], commit or log[-1][1])


def test_install_replaces_the_state_and_replication_continues() -> None:
    async def scenario(node: SingleNode) -> None:
        offer = Offer()
        acknowledged = await installed(node, offer)
        assert (acknowledged.success, acknowledged.match_index, acknowledged.round) == (True, 50, 7)
        assert state(node) == (50, 50, 50, 50)
        assert same(node.replica.machine, run_to(offer, 50))
        assert node.disk.records == [offer.log[49]]
        assert node.disk.mark is None
        assert list(node.disk.images) == [node.disk.current_image] == ["image-2"]
        answer = await node.answer("n2", follow(node, offer.log[50:]), AppendResponse)
        assert answer.match_index == 60
        assert same(node.replica.machine, run_to(offer, 60))
        await node.restart()
        assert state(node)[:2] == (50, 60)
        assert node.replica.machine.index >= 50

    alone(scenario)


def test_snapshot_too_large_for_memory_is_installed_by_a_restart() -> None:
    async def scenario(node: SingleNode) -> None:
        offer = Offer()
        await node.tell("n2", follow(node, offer.log[1:10]))
        node.memory.reading = MemoryReading(450 << 20, 512 << 20, Pressure.FULL, "RLIMIT_DATA")
        await offered(node, offer)
        for chunk in offer.chunks():
            node.give("n2", chunk)
            await pass_by(node, 60)
        assert "restart the node to finish installing" in str(node.ended)
        await node.restart()
        assert state(node) == (50, 50, 50, 50)
        assert same(node.replica.machine, run_to(offer, 50))

    alone(scenario, may_end=True)


def run_to(offer: Offer, index: int) -> Machine:
    return run(Machine(), offer.log[:index])


def test_responds_only_after_the_install_mark_is_durable() -> None:
    async def scenario(node: SingleNode) -> None:
        offer = Offer()
        node.give("n2", offer.install())
        assert node.disk.mark is None
        assert node.transport.sent == []
        await node.turn()
        mark = node.disk.mark
        assert mark is not None
        assert (mark.index, mark.term, mark.content, mark.folder) == (50, 3, offer.meta.content, "image-2")
        assert "image-2" not in node.disk.images

    alone(scenario)


def test_serves_the_old_state_until_the_install_completes() -> None:
    async def scenario(node: SingleNode) -> None:
        offer = Offer()
        await node.tell("n2", follow(node, offer.log[1:10]))
        await offered(node, offer)
        chunks = offer.chunks()
        assert len(chunks) > 3
        for chunk in chunks[:-1]:
            node.give("n2", chunk)
            await pass_by(node)
            assert state(node) == (1, 10, 10, 10)
            assert same(node.replica.machine, run_to(offer, 10))
        node.give("n2", chunks[-1])
        await pass_by(node)
        assert state(node) == (50, 50, 50, 50)

    alone(scenario)


# ---------------------------------------------------------------------- rejected snapshots


def test_skips_a_snapshot_at_or_below_the_commit_index() -> None:
    async def scenario(node: SingleNode) -> None:
        offer = Offer()
        await node.tell("n2", follow(node, offer.log[1:60], commit=55))
        answer = await node.answer("n2", offer.install(), AppendResponse)
        assert (answer.success, answer.match_index) == (True, 55)
        assert state(node) == (1, 60, 55, 55)
        assert node.disk.mark is None

    alone(scenario)


def test_skips_a_snapshot_whose_last_entry_is_in_the_log() -> None:
    async def scenario(node: SingleNode) -> None:
        offer = Offer()
        await node.tell("n2", follow(node, offer.log[1:60], commit=20))
        answer = await node.answer("n2", offer.install(), AppendResponse)
        assert (answer.success, answer.match_index) == (True, 50)
        assert state(node) == (1, 60, 20, 20)

    alone(scenario)


def test_install_replaces_a_conflicting_log() -> None:
    async def scenario(node: SingleNode) -> None:
        offer = Offer()
        other = [(command(f"never-{at}"), at, 2) for at in range(2, 70)]
        await node.tell("n3", follow(node, other, term=2, commit=1))
        assert state(node) == (1, 69, 1, 1)
        await installed(node, offer)
        assert state(node) == (50, 50, 50, 50)
        assert node.disk.records == [offer.log[49]]

    alone(scenario)


def test_rejects_an_offer_from_an_earlier_term() -> None:
    async def scenario(node: SingleNode) -> None:
        offer = Offer()
        await node.tell("n3", node.append(5, (1, 1), []))
        answer = await node.answer("n2", offer.install(term=4), InstallProgress)
        assert (answer.term, answer.received) == (5, -1)
        await node.tell("n2", offer.chunks(term=4)[0])
        assert node.disk.mark is None

    alone(scenario)


def test_rejects_a_corrupt_snapshot() -> None:
    async def scenario(node: SingleNode) -> None:
        offer = Offer()
        name = max(offer.records)
        offer.records[name] = offer.records[name][:-1] + bytes([offer.records[name][-1] ^ 1])
        await offered(node, offer)
        for chunk in offer.chunks():
            node.give("n2", chunk)
        await pass_by(node)
        refusals = [f for _, f in node.take() if isinstance(f, InstallProgress) and f.received < 0]
        assert len(refusals) == 1
        assert state(node) == (1, 1, 1, 1)
        assert (node.disk.mark, list(node.disk.images), node.disk.current_image) == (None, ["image-1"], "image-1")
        assert (await installed(node, Offer(), transfer=2)).match_index == 50

    alone(scenario)


def test_rejects_unreadable_metadata() -> None:
    async def scenario(node: SingleNode) -> None:
        install = msgspec.structs.replace(Offer().install(), meta=b"what is this")
        assert (await node.answer("n2", install, InstallProgress)).received == -1
        assert node.disk.mark is None

    alone(scenario)


def test_snapshot_of_another_cluster_stops_the_node() -> None:
    async def scenario(node: SingleNode) -> None:
        offer = Offer()
        offer.meta = msgspec.structs.replace(
            offer.meta, owner=msgspec.structs.replace(offer.meta.owner, cluster_id="another")
        )
        await node.tell("n2", offer.install())
        assert node.ended is not None
        assert "a snapshot of another cluster or entry" in node.ended

    alone(scenario, may_end=True)


def test_snapshot_conflicting_with_acknowledged_entries_stops_the_node() -> None:
    async def scenario(node: SingleNode) -> None:
        offer = Offer()
        await offered(node, offer)
        *chunks, last = offer.chunks()
        for chunk in chunks:
            node.give("n2", chunk)
        await pass_by(node)
        # The same leader replicates a different entry 50 meanwhile, which contradicts the snapshot.
        others = [(command(f"x{at}"), at, 4) for at in range(2, 60)]
        await node.tell("n2", follow(node, others, commit=1))
        node.give("n2", last)
        await pass_by(node)
        assert node.ended is not None
        assert "acknowledged a different entry there" in node.ended

    alone(scenario, may_end=True)


# ---------------------------------------------------------------------- late, duplicate, superseded, aborted


def test_ignores_duplicate_and_stale_chunks() -> None:
    async def scenario(node: SingleNode) -> None:
        offer = Offer()
        await offered(node, offer, transfer=2)
        chunks = offer.chunks(transfer=2)
        node.give("n2", offer.chunks(transfer=1)[0])  # from an aborted transfer
        node.give("n3", msgspec.structs.replace(chunks[0], term=3))  # from a former leader
        node.give("n2", chunks[1])  # out of order
        for chunk in chunks:
            node.give("n2", chunk)
            node.give("n2", chunk)
        node.give("n2", InstallChunk(4, 2, len(chunks), b"\x90", True))
        await pass_by(node)
        assert state(node) == (50, 50, 50, 50)
        assert same(node.replica.machine, run_to(offer, 50))

    alone(scenario)


def test_newer_offer_replaces_an_incomplete_one() -> None:
    async def scenario(node: SingleNode) -> None:
        early, late = Offer(40), Offer(50)
        await offered(node, early)
        node.give("n2", early.chunks()[0])
        await pass_by(node)
        node.take()
        await installed(node, late, transfer=2)
        assert state(node) == (50, 50, 50, 50)
        assert list(node.disk.images) == [node.disk.current_image]

    alone(scenario)


def test_new_offer_does_not_interrupt_a_fully_received_snapshot() -> None:
    async def scenario(node: SingleNode) -> None:
        offer = Offer()
        await offered(node, offer)
        for chunk in offer.chunks():
            node.give("n2", chunk)
        node.give("n2", Offer(55).install(transfer=2))
        await pass_by(node)
        assert state(node) == (50, 50, 50, 50)
        answer = await node.answer("n2", follow(node, offer.log[50:55]), AppendResponse)
        assert answer.match_index == 55

    alone(scenario)


def test_acknowledgement_to_a_new_leader_does_not_echo_the_old_round() -> None:
    async def scenario(node: SingleNode) -> None:
        offer = Offer()
        await offered(node, offer)
        for chunk in offer.chunks():
            node.give("n2", chunk)
        await node.turn()
        await node.tell("n3", node.append(5, (200, 4), [], round=1))
        node.take()
        await pass_by(node)
        told = [(to, f.term, f.round, f.match_index) for to, f in node.take() if isinstance(f, AppendResponse)]
        assert told == [("n3", 5, 0, 50)]

    alone(scenario)


@pytest.mark.parametrize("how", ["stalled", "connection", "log"])
def test_aborted_install_is_cleaned_up(how: str) -> None:
    async def scenario(node: SingleNode) -> None:
        node.limits = SnapshotSettings(stalled_s=0.4)
        await node.restart()
        offer = Offer()
        await offered(node, offer)
        *chunks, last = offer.chunks()
        for chunk in chunks:
            node.give("n2", chunk)
        await pass_by(node)
        assert set(node.disk.images) == {"image-1", "image-2"}
        if how == "connection":
            node.transport.disconnect("n2")
        elif how == "log":  # the leader of the next term has all the entries
            node.give("n2", last)
            await node.tell("n3", follow(node, offer.log[1:], term=5))
        else:
            for _ in range(20):
                await node.tell("n2", node.append(4, (1, 1), []))
                await asyncio.sleep(0.05)
        await pass_by(node)
        assert (node.disk.mark, list(node.disk.images), node.disk.current_image) == (None, ["image-1"], "image-1")
        assert state(node) == ((1, 60, 60, 60) if how == "log" else (1, 1, 1, 1))
        if how != "log":
            node.transport.connect("n2")
            await installed(node, offer, transfer=2)
            assert state(node) == (50, 50, 50, 50)

    alone(scenario)


# ---------------------------------------------------------------------- callers waiting on this node


def test_install_fails_only_the_proposals_that_it_may_cover() -> None:
    async def scenario(node: SingleNode) -> None:
        offer = Offer()
        await node.tell("n2", node.append(3, (1, 1), []))
        operation = b"an operation of this node"
        deadline = node.loop.now + 60
        sent = asyncio.ensure_future(node.replica.propose(operation, urgent=False, deadline=deadline))
        await node.turn()
        await node.tell("n2", node.append(4, (1, 1), []))  # resent to the next leader
        later = node.core.proposer._pending
        assert [proposal.term for proposal in later.values()] == [3]
        of_this_term = asyncio.ensure_future(node.replica.propose(operation, urgent=False, deadline=deadline))
        await node.turn()
        jumps: list[int] = []
        node.replica.subscribe_jumps(jumps.append)
        await installed(node, offer)
        assert jumps == [50]
        with pytest.raises(OutcomeUnknown, match="caught up from a snapshot"):
            await sent
        assert not of_this_term.done()  # term 4 follows the snapshot, so its outcome will be seen
        assert not node.replica.ready  # 60 was committed when the snapshot was offered
        await node.tell("n2", follow(node, offer.log[50:]))
        assert node.replica.ready
        of_this_term.cancel()

    alone(scenario)
