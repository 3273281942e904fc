"""A store whose finished records are in segments behaves like one that keeps everything in memory.

Changes, rollbacks, checkpoints, the steps of the snapshot thread and crashes are interleaved at random.
"""

from pathlib import Path
from random import Random
from typing import Any

import pytest

from runstate_cluster.storage.segments import layout
from runstate_statemachine.machine import Machine
from runstate_statemachine.primitives.once import state as once_state
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import FAILED, READY, SUCCEEDED
from runstate_statemachine.schema.log_entry import decode_entry
from runstate_statemachine.store.tables import Store, Table
from tests.cluster.support.segments import SegmentedNode, assert_equal, in_segments, new_machine, once, task
from tests.cluster.support.snapshots import history, loaded

pytestmark = pytest.mark.slow

Change = tuple[Table[Any], Any, bool]  # the table, a record, and whether to delete its key instead of putting it


def random_change(random: Random, deleting: float) -> Change:
    number, result = random.randrange(1, 150), b"%d" % random.getrandbits(random.choice((8, 2000)))
    if random.random() < 0.6:
        record: Any = task(number, random.choice((READY, FAILED, SUCCEEDED, SUCCEEDED)), result)
    else:
        record = once(number, random.choice((once_state.OPEN, once_state.DONE, once_state.DONE)), result)
    return MESSAGES if hasattr(record, "task") else once_state.ONCE, record, random.random() < deleting


def apply(store: Store, changes: list[Change], kept: int) -> list[Any]:
    """Make the changes, roll back all but the first `kept`, and return the records that they replaced."""
    replaced = []
    for table, record, delete in changes:
        rows = store.rows(table)
        replaced.append(rows.get(table.key(record)))
        if not delete:
            rows.put(record)
        elif replaced[-1] is not None:
            rows.delete(table.key(record))
    store.undo(kept, 0)
    store.commit()
    return replaced


@pytest.mark.parametrize("seed", range(4))
def test_random_changes_give_the_same_records_and_indexes(
    tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    if seed % 2:
        monkeypatch.setattr(layout, "SEGMENT_BYTES", 5000)  # segments then fill up in the middle of transactions
    random, plain = Random(seed), new_machine().store
    node = SegmentedNode(tmp_path, reorganize_bytes=4000)
    node.settle()
    log: dict[int, tuple[list[Change], int]] = {}
    most = 0
    for turn in range(900):
        action = random.random()
        if action < 0.25:
            changes = [random_change(random, 0.7 if turn // 150 % 2 else 0.1) for _ in range(random.randrange(25))]
            node.machine.index += 1
            entry = log[node.machine.index] = changes, random.choice((0, 3, 25, 25))
            assert apply(node.machine.store, *entry) == apply(plain, *entry)
            if random.random() < 0.1:
                node.writer.checkpoint(node.machine.index, 1)
        elif action < 0.97:
            node.step()
        elif action < 0.98:
            node.has_room = random.random() < 0.7
        elif action < 0.99:
            assert_equal(node.machine.store, plain)
        else:
            node.restart()
            while node.machine.index + 1 in log:
                node.machine.index += 1
                apply(node.machine.store, *log[node.machine.index])
            assert_equal(node.machine.store, plain)
        most = max(most, in_segments(node.machine.store))
    node.has_room = True
    node.change()
    node.settle()
    assert_equal(node.machine.store, plain)
    assert_equal(loaded(node.snapshot).store, plain)
    assert in_segments(node.machine.store) == node.metrics.image_segment_records
    assert most > 50
    node.close()


@pytest.mark.parametrize("seed", [1, 2])
def test_random_operations_give_the_same_outcomes(tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(layout, "SEGMENT_BYTES", 1)  # these logs finish few records
    random, plain, log = Random(seed), Machine(), history(seed, 150)
    node = SegmentedNode(tmp_path, Machine())
    node.machine.freeze()
    most = 0
    for index, data in log:
        result, expected = node.machine.apply(index, decode_entry(data)), plain.apply(index, decode_entry(data))
        assert (result, node.machine.chain) == (expected, plain.chain)
        for _ in range(random.randrange(4)):
            node.step()
        most = max(most, in_segments(node.machine.store))
        if random.random() < 0.04:
            node.settle()
            node.restart()
            assert_equal(node.machine.store, plain.store)
    assert most > 0
    node.close()
