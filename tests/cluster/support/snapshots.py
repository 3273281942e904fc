"""State machines with sample data, and their snapshots."""

from __future__ import annotations

from collections import deque
from functools import cache

from runstate_cluster.storage.snapshot import Snapshot
from runstate_cluster.storage.snapshot_format import data_of, hash_of
from runstate_cluster.wal.records import WalIdentity
from runstate_statemachine.machine import Machine
from runstate_statemachine.schema.log_entry import decode_entry
from runstate_statemachine.store.snapshot import Loader, record_hash
from tests.statemachine.invariants.test_properties import happen

OWNER = WalIdentity("cls_test", "n1", 101)


@cache
def history(seed: int = 1, entries: int = 60) -> list[tuple[int, bytes]]:
    """Return a varied log as (index, entry) pairs. The result is shared, so callers must not modify it."""
    log = happen(seed, steps=2 * entries).log[:entries]
    assert len(log) == entries
    return log


def run(machine: Machine, log: list[tuple[int, bytes]]) -> Machine:
    for index, data in log:
        machine.apply(index, decode_entry(data))
    return machine


def loaded(image: Snapshot) -> Machine:
    """Load and verify a snapshot, and return its state machine."""
    meta, snapshot = image.reader()
    loader = Loader()
    try:
        while records := snapshot.take(1000):
            for name, stored in records:
                assert hash_of(stored) == record_hash(name, data_of(stored))
                loader.add(name, data_of(stored))
    finally:
        snapshot.close()
    deque(loader.finish(), 0)
    assert (loader.content.digest, loader.content.records) == (meta.content, meta.records)
    machine = Machine()
    machine.restore(meta.values, loader.store)
    return machine


def same(one: Machine, other: Machine) -> bool:
    """Return whether two state machines are equal in everything that a snapshot stores."""
    return (one.index, one.chain, one.lease_now_ms, one.wall_now_ms, one.store.dump()) == (
        other.index,
        other.chain,
        other.lease_now_ms,
        other.wall_now_ms,
        other.store.dump(),
    )
