"""Snapshots load in small steps, and corrupt ones are rejected."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any, TypeVar

import msgspec
import pytest

from runstate_cluster.runtime.disk_thread import DiskThread
from runstate_cluster.runtime.interfaces import SnapshotFile
from runstate_cluster.storage.snapshot import Snapshot
from runstate_cluster.storage.snapshot_directory import SnapshotDirectory
from runstate_cluster.storage.snapshot_format import META_KEY, SnapshotError, decode_meta, encode_meta, seal
from runstate_cluster.storage.snapshot_loader import STEP_RECORDS, drop_store, load_snapshot
from runstate_statemachine.machine import Machine
from runstate_statemachine.schema.log_entry import FEATURE_LEVEL
from runstate_statemachine.store.tables import Store
from tests.cluster.support.snapshots import OWNER, history, run, same
from tests.statemachine.support.specimens import Specimen, declared

T = TypeVar("T")


def no_end(reason: str, error: BaseException | None = None) -> Any:
    raise AssertionError(reason) from error


def threaded(scenario: Callable[[DiskThread], Coroutine[Any, Any, T]]) -> T:
    async def run() -> T:
        worker = DiskThread(no_end)
        try:
            return await scenario(worker)
        finally:
            worker.close()

    return asyncio.run(run())


@pytest.fixture
def file(tmp_path: Path) -> SnapshotFile:
    machine, file = Machine(), SnapshotDirectory(tmp_path).open("image-1")
    machine.freeze()
    Snapshot("image-1", file, OWNER).write(run(machine, history()).freeze(), machine.index, 2)
    return file


def test_loaded_store_equals_the_original(file: SnapshotFile) -> None:
    async def scenario(worker: DiskThread) -> Machine:
        meta, store = await load_snapshot(Snapshot("image-1", file, OWNER), worker)
        machine = Machine()
        machine.restore(meta.values, store)
        return machine

    assert same(threaded(scenario), run(Machine(), history()))


def change(file: SnapshotFile, key: bytes, value: bytes | None) -> None:
    with file.transaction() as transaction:
        transaction.pop(key)
        if value is not None:
            transaction.replace(key, value)


def a_record(file: SnapshotFile) -> tuple[bytes, bytes]:
    snapshot = file.reader()
    (record,) = snapshot.after(b"organizations\x00", 1)
    snapshot.close()
    return record


def refusal(file: SnapshotFile) -> str:
    async def scenario(worker: DiskThread) -> str:
        with pytest.raises(SnapshotError) as raised:
            await load_snapshot(Snapshot("image-1", file, OWNER), worker)
        return str(raised.value)

    return threaded(scenario)


def test_error_names_the_corrupt_record(file: SnapshotFile) -> None:
    name, stored = a_record(file)
    change(file, name, stored[:-1] + bytes([stored[-1] ^ 1]))
    assert refusal(file).startswith(("snapshot record b'organizations", "snapshot record b'"))


def test_detects_missing_and_duplicate_records(file: SnapshotFile) -> None:
    name, stored = a_record(file)
    change(file, name, None)
    assert "records with digest" in refusal(file)
    change(file, name, stored)
    _, another = seal(name + b"2", bytes(stored[16:]))
    change(file, name + b"2", another)
    assert "duplicate key" in refusal(file)


def test_newer_feature_level_asks_for_a_newer_build(file: SnapshotFile) -> None:
    snapshot = file.reader()
    meta = decode_meta(snapshot.meta() or b"")
    snapshot.close()
    values = msgspec.structs.replace(meta.values, feature_level=FEATURE_LEVEL + 1)
    change(file, META_KEY, encode_meta(msgspec.structs.replace(meta, values=values)))
    assert "start a newer build" in refusal(file)


def test_loading_and_dropping_a_store_yield_to_the_event_loop(tmp_path: Path) -> None:
    count = 20 * STEP_RECORDS

    async def turns(work: Coroutine[Any, Any, T]) -> tuple[int, T]:
        task, turned = asyncio.ensure_future(work), 0
        while not task.done():
            await asyncio.sleep(0)
            turned += 1
        return turned, task.result()

    with declared() as specimens:
        machine = Machine()
        machine.freeze()
        for number in range(count):
            machine.store.rows(specimens.table).put(Specimen(id=f"s{number}", group="g", rank=number))
        machine.store.commit()
        image = Snapshot("image-1", SnapshotDirectory(tmp_path).open("image-1"), OWNER)
        image.write(machine.freeze(), 1, 1)
        told: list[int] = []

        async def scenario(worker: DiskThread) -> tuple[int, int, Store]:
            loading, (_, store) = await turns(load_snapshot(image, worker, told.append))
            dropping, _ = await turns(drop_store(store))
            return loading, dropping, store

        loading, dropping, store = threaded(scenario)
        assert loading > 15
        assert dropping > 3
        assert told[-1] == count
        assert len(store.rows(specimens.table)) == 0
