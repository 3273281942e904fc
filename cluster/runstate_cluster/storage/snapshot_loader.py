"""Load a snapshot into a new store, verifying every record and the overall digest.

The snapshot thread reads the file. Records are decoded on the event loop in small steps, because a decoding thread
would hold the GIL just as long in total, and for longer at a time. Records in segments are verified by checksum and
stay on disk: the store takes only their locators and columns.
"""

import asyncio
from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice

from runstate_cluster.runtime.interfaces import SnapshotReader, Worker
from runstate_cluster.storage.segments.format import (
    BUILD,
    SLOTS,
    Head,
    live_records,
    read_body,
    read_columns,
    read_heads,
)
from runstate_cluster.storage.snapshot import Snapshot
from runstate_cluster.storage.snapshot_format import (
    NewerSnapshotError,
    SnapshotError,
    SnapshotMeta,
    data_of,
    hash_of,
    seal,
)
from runstate_statemachine.store.locators import attach
from runstate_statemachine.store.snapshot import (
    LOADED_AT_ONCE,
    ContentDigest,
    Loader,
    SnapshotStateError,
    check_values,
    drop,
)
from runstate_statemachine.store.tables import Store

READ_BYTES = 512 << 10
READ_SEGMENTS = 16
STEP_RECORDS = LOADED_AT_ONCE  # about 5 ms
INDEX_STEP_RECORDS = 8_192  # records per step when sorting the indexes; also about 5 ms


async def load_snapshot(
    snapshot: Snapshot, worker: Worker, progress: Callable[[int], object] = lambda _: None
) -> tuple[SnapshotMeta, Store]:
    """Return the snapshot's metadata and a store with its records, which reads from `snapshot.source`.

    `progress` is called periodically with the number of records loaded. Raises SnapshotError if the snapshot is corrupt
    or from another release.
    """
    meta, reader = await worker.run(snapshot.reader)
    loader = Loader()
    try:
        _check_release(meta)
        await _load_segments(reader.file, loader, worker, progress)
        await _load_loose(reader.file, loader, worker, progress)
        done = 0
        for records_done in loader.finish():
            done += records_done
            if done >= INDEX_STEP_RECORDS:
                done = 0
                await asyncio.sleep(0)
    except SnapshotStateError as error:
        raise SnapshotError(str(error)) from error
    finally:
        worker.submit(reader.close)
    _check_digest(loader.content, meta)
    await worker.run(snapshot.release_pages)
    snapshot.source.refresh()
    attach(loader.store, snapshot.source.read)
    return meta, loader.store


async def verify_snapshot(snapshot: Snapshot, worker: Worker, progress: Callable[[int], object]) -> None:
    """Check a snapshot's release, hashes and digest like `load_snapshot`, but keep no record in memory."""
    meta, reader = await worker.run(snapshot.reader)
    content = ContentDigest()
    try:
        _check_release(meta)
        while records := await worker.run(partial(reader.take, READ_BYTES)):
            for name, stored in records:
                if seal(name, data_of(stored))[0] != hash_of(stored):
                    raise _corrupt(name)
                content.add(hash_of(stored))
            progress(content.records)
    finally:
        worker.submit(reader.close)
    _check_digest(content, meta)


def _corrupt(name: bytes) -> SnapshotError:
    return SnapshotError(f"snapshot record {name[:80]!r} is corrupt: hash mismatch")


def _check_digest(content: ContentDigest, meta: SnapshotMeta) -> None:
    if (content.digest, content.records) != (meta.content, meta.records):
        raise SnapshotError(
            f"the snapshot is corrupt: it has {content.records} records with digest "
            f"{content.digest.hex()[:16]}, expected {meta.records} with digest {meta.content.hex()[:16]}"
        )


async def _load_loose(
    reader: SnapshotReader, loader: Loader, worker: Worker, progress: Callable[[int], object]
) -> None:
    name: bytes | None = None
    while records := await worker.run(partial(reader.after, name, READ_BYTES)):
        for place, (name, stored) in enumerate(records, start=1):
            if loader.add(name, data_of(stored)) != hash_of(stored):
                raise _corrupt(name)
            if place % STEP_RECORDS == 0:
                await asyncio.sleep(0)
        progress(loader.content.records)


async def _load_segments(
    reader: SnapshotReader, loader: Loader, worker: Worker, progress: Callable[[int], object]
) -> None:
    segments = _verified_segments(reader)
    while batch := await worker.run(lambda: list(islice(segments, READ_SEGMENTS))):
        for head, columns, body in batch:
            first = head.number * SLOTS
            locators = {slot: first + slot for slot in head.live_slots}
            if columns:
                loader.add_columns(head.table, locators, columns)
            else:
                contents = [data_of(stored) for _, stored in live_records(head, body)]
                loader.add_located(head.table, list(locators.values()), contents)
            loader.content.merge(ContentDigest(head.content, len(locators)))
            await asyncio.sleep(0)
        progress(loader.content.records)


def _verified_segments(reader: SnapshotReader) -> Iterator[tuple[Head, bytes, bytes]]:
    """Yield each segment's head with its columns if this build can use them, and otherwise with its body."""
    for head in read_heads(reader):
        body = read_body(reader, head)
        columns = read_columns(reader, head) if head.build == BUILD else b""
        yield head, columns, b"" if columns else body


def _check_release(meta: SnapshotMeta) -> None:
    try:
        check_values(meta.values)
    except SnapshotStateError as error:
        raise NewerSnapshotError(f"the snapshot is from a later release: {error}") from None


async def drop_store(store: Store) -> None:
    """Free an unused store in small steps, yielding to the event loop between them."""
    for _ in drop(store):
        await asyncio.sleep(0)
