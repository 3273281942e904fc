"""Background snapshot writes: periodic, one at a time, and each at exactly its recorded entry."""

from __future__ import annotations

import asyncio
import random

import pytest

from runstate_cluster.runtime.fatal import Fatal
from runstate_cluster.snapshotting.writer import SnapshotWriter
from runstate_cluster.storage.snapshot_format import SnapshotMeta
from runstate_statemachine.membership.genesis import CHECKPOINT
from runstate_statemachine.schema.log_entry import encode_entry
from runstate_statemachine.store.snapshot import content_of
from tests.cluster.snapshotting.test_installer import follow, pass_by
from tests.cluster.support.snapshot_offers import Offer
from tests.cluster_simulation.harness import single_node
from tests.cluster_simulation.harness.single_node import SingleNode, alone
from tests.cluster_simulation.harness.snapshots import SimulatedThread


def writer(node: SingleNode) -> SnapshotWriter:
    return node.core.snapshots.writer


def written(node: SingleNode) -> list[int]:
    """Record the index of each snapshot that becomes durable from now on."""
    indexes: list[int] = []
    before = writer(node)._on_written

    def note(meta: SnapshotMeta, marked: bool) -> None:
        indexes.append(meta.index)
        before(meta, marked)

    writer(node)._on_written = note
    return indexes


def test_writes_twice_a_second_and_only_after_changes() -> None:
    async def scenario(node: SingleNode) -> None:
        offer, indexes = Offer(), written(node)
        for at in range(2, 52):
            await node.tell("n2", follow(node, [offer.log[at - 1]]))
            await asyncio.sleep(0.05)
        assert 4 <= len(indexes) <= 6
        assert indexes == sorted(set(indexes))
        await asyncio.sleep(1.0)
        assert indexes[-1] == 51
        images = node.replica.metrics.images
        await asyncio.sleep(5.0)
        assert node.replica.metrics.images == images  # nothing was applied since
        assert node.replica.metrics.image_index == 51

    alone(scenario)


def test_metadata_has_the_index_and_digest_of_the_state() -> None:
    async def scenario(node: SingleNode) -> None:
        offer = Offer()
        await node.tell("n2", follow(node, offer.log[1:50]))
        await asyncio.sleep(0.6)
        meta = writer(node).snapshot.meta
        assert meta is not None
        assert (meta.index, meta.term, meta.content, meta.records) == (50, 3, offer.meta.content, offer.meta.records)
        assert meta.content == content_of(node.replica.machine.store).digest

    alone(scenario)


@pytest.fixture
def slow_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    def slow(end: Fatal, rng: random.Random) -> SimulatedThread:
        return SimulatedThread(end, rng, (0.3, 0.3))

    monkeypatch.setattr(single_node, "SimulatedThread", slow)


def test_every_checkpoint_entry_gets_its_own_snapshot(slow_thread: None) -> None:
    async def scenario(node: SingleNode) -> None:
        offer, indexes = Offer(), written(node)
        mark = b"\x20" + encode_entry(9, 9, bytes(16), [CHECKPOINT], [("", 0, 0)])
        log = [(mark, at, 3) if at in (20, 21, 33) else (data, at, 3) for data, at, _ in offer.log[1:50]]
        await node.tell("n2", follow(node, log))
        await asyncio.sleep(3.0)
        assert indexes[:3] == [20, 21, 33]
        assert indexes[-1] == 50

    alone(scenario)


def test_pause_waits_for_the_current_write_and_blocks_new_ones(slow_thread: None) -> None:
    async def scenario(node: SingleNode) -> None:
        offer = Offer()
        await node.tell("n2", follow(node, offer.log[1:20]))
        await asyncio.sleep(0.55)
        assert writer(node).busy
        assert not writer(node).pause()
        await node.tell("n2", follow(node, offer.log[20:40]))
        await asyncio.sleep(2.0)
        assert writer(node).pause()
        assert writer(node).snapshot.index == 20
        writer(node).resume()
        await asyncio.sleep(1.0)
        assert writer(node).snapshot.index == 40
        await pass_by(node)

    alone(scenario)


def test_failed_write_stops_the_node() -> None:
    async def scenario(node: SingleNode) -> None:
        def refuse(what: str) -> None:
            if what == "before image":
                raise OSError("no space left on device")

        node.disk.passed = refuse
        await node.tell("n2", follow(node, Offer().log[1:20]))
        await asyncio.sleep(1.0)
        assert node.ended is not None
        assert "the snapshot thread failed: OSError: no space left on device" in node.ended

    alone(scenario, may_end=True)
