"""Log compaction retains what crash recovery needs, and a bounded amount for lagging followers."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, cast

import pytest
from hypothesis import given
from hypothesis import strategies as st

from runstate_cluster.runtime.fatal import InvariantViolation
from runstate_cluster.snapshotting.log_compaction import LogCompactor
from runstate_cluster.storage.snapshot_settings import SnapshotSettings


@dataclass
class Log:
    """A substitute for `RaftState`."""

    first_index: int = 1
    applied_index: int = 0
    trims: list[int] = field(default_factory=list)

    def compact_to(self, index: int) -> None:
        assert self.first_index < index <= self.applied_index
        self.first_index = index
        self.trims.append(index)


class Node:
    def __init__(self, limits: SnapshotSettings, first_index: int = 1, image_index: int = 0) -> None:
        self.log = Log(first_index, image_index)
        self.needed: int | None = None
        self.trimming = LogCompactor(cast(Any, self.log), limits, image_index, lambda: self.needed)

    def apply(self, count: int, size: int = 100) -> None:
        self.log.applied_index += count
        self.trimming.log_bytes += count * size

    def image(self) -> int:
        """Freeze a snapshot. It becomes durable when it is passed to `durable`."""
        self.trimming.on_frozen(self.log.applied_index)
        return self.log.applied_index

    def whole_image(self) -> None:
        self.trimming.on_durable(self.image())


NOTHING_KEPT = SnapshotSettings(kept_entries=0)


def test_compacts_to_the_previous_durable_snapshot() -> None:
    node = Node(NOTHING_KEPT)
    for expected in ([], [100], [100, 200], [100, 200, 300]):
        node.apply(100)
        node.whole_image()
        assert node.log.trims == expected


def test_compacts_only_after_the_snapshot_is_durable() -> None:
    node = Node(NOTHING_KEPT)
    node.apply(100)
    node.whole_image()
    node.apply(100)
    index = node.image()
    assert node.log.first_index == 1
    node.apply(100)
    node.trimming.on_durable(index)
    assert node.log.first_index == 100


def test_retains_the_configured_entry_count() -> None:
    node = Node(SnapshotSettings(kept_entries=1000))
    for _ in range(50):
        node.apply(100)
        node.whole_image()
    assert node.log.first_index == 5000 - 1000


def test_retains_the_configured_bytes() -> None:
    node = Node(SnapshotSettings(kept_bytes=1000 * 100))
    for _ in range(50):
        node.apply(100)
        node.whole_image()
    assert node.log.first_index == 5000 - 1000
    node.apply(10, size=100 * 100)
    node.whole_image()
    assert node.log.first_index == 5000


def test_retains_the_entries_that_a_transfer_needs() -> None:
    node = Node(NOTHING_KEPT)
    for _ in range(5):
        node.apply(100)
        node.whole_image()
    node.needed = 500
    for _ in range(5):
        node.apply(100)
        node.whole_image()
    assert node.log.first_index == 500
    node.needed = None
    node.apply(100)
    node.whole_image()
    assert node.log.first_index == 1000


def test_snapshot_loaded_at_startup_counts_as_durable() -> None:
    node = Node(NOTHING_KEPT, first_index=400, image_index=700)
    node.apply(100)
    assert node.log.trims == []
    node.whole_image()
    assert node.log.trims == [700]


def test_entries_from_before_a_restart_are_compacted_after_the_retention() -> None:
    node = Node(SnapshotSettings(kept_entries=1000), first_index=400, image_index=700)
    for _ in range(7):
        node.apply(100)
        node.whole_image()
    assert node.log.first_index == 400
    node.apply(100)
    node.whole_image()
    assert node.log.first_index == 800


def test_compaction_restarts_from_an_installed_snapshot() -> None:
    node = Node(NOTHING_KEPT)
    node.apply(100)
    node.whole_image()
    node.log.first_index = node.log.applied_index = 5000
    node.trimming.on_installed(5000)
    node.apply(100)
    node.whole_image()
    assert node.log.trims == []
    node.apply(100)
    node.whole_image()
    assert node.log.trims == [5100]


def test_rejects_a_snapshot_index_out_of_range() -> None:
    node = Node(NOTHING_KEPT)
    node.apply(100)
    node.whole_image()
    for index in (99, 101):
        with pytest.raises(InvariantViolation, match=f"the durable snapshot at index {index}"):
            node.trimming.on_durable(index)


@given(
    st.lists(st.tuples(st.integers(0, 400), st.integers(1, 5000), st.booleans(), st.booleans()), max_size=30),
    st.integers(0, 800),
    st.integers(0, 500_000),
)
def test_log_always_reaches_the_previous_durable_snapshot(
    steps: list[tuple[int, int, bool, bool]], kept_entries: int, kept_bytes: int
) -> None:
    node = Node(SnapshotSettings(kept_entries=kept_entries, kept_bytes=kept_bytes))
    durable, frozen, transfers = [0, 0], [0], []
    for count, size, written, transfer in steps:
        node.apply(count, size)
        if written:
            node.trimming.on_durable(frozen[-1])
            durable.append(frozen[-1])
            if transfer:
                transfers.append(durable[-1])
                node.needed = min(transfers)
        else:
            frozen.append(node.image())
        assert node.log.first_index <= max(durable[-2], 1)
        assert node.needed is None or node.log.first_index <= max(node.needed, 1)
