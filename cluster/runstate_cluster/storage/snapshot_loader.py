"""A store made of an image, in steps between which the loop runs, with every record and the whole digest checked.

The image is read in the image thread, and the records become objects on the loop, a few at a time: another thread
would hold the interpreter for as long, and longer at a stretch.
"""

import asyncio
from collections.abc import Callable
from functools import partial

from runstate_cluster.runtime.interfaces import Worker
from runstate_cluster.storage.snapshot import Snapshot
from runstate_cluster.storage.snapshot_format import NewerSnapshotError, SnapshotError, SnapshotMeta, data_of, hash_of
from runstate_statemachine.store.snapshot import LOADED_AT_ONCE, Loader, SnapshotStateError, check_values, drop
from runstate_statemachine.store.tables import Store

READ_BYTES = 512 << 10
STEP_RECORDS = LOADED_AT_ONCE  # about 5 ms
INDEX_STEP_RECORDS = 8_192  # records, at the end; about as long


async def load_snapshot(
    image: Snapshot, worker: Worker, progress: Callable[[int], None] = lambda _: None
) -> tuple[SnapshotMeta, Store]:
    """The store that the image holds. progress: called now and then with the number of records that are done.

    Raises ImageError for an image that is damaged or of another release.
    """
    meta, snapshot = await worker.run(image.reader)
    loader = Loader()
    try:
        _check_release(meta)
        name: bytes | None = None
        while records := await worker.run(partial(snapshot.after, name, READ_BYTES)):
            for place, (name, stored) in enumerate(records, start=1):
                if loader.add(name, data_of(stored)) != hash_of(stored):
                    raise SnapshotError(f"record {name[:80]!r} is damaged: its hash does not match")
                if place % STEP_RECORDS == 0:
                    await asyncio.sleep(0)
            progress(loader.content.records)
        done = 0
        for records_done in loader.finish():
            done += records_done
            if done >= INDEX_STEP_RECORDS:
                done = 0
                await asyncio.sleep(0)
    except SnapshotStateError as error:
        raise SnapshotError(str(error)) from error
    finally:
        worker.submit(snapshot.close)
    if (loader.content.digest, loader.content.records) != (meta.content, meta.records):
        raise SnapshotError(
            f"it holds {loader.content.records} records with the digest {loader.content.digest.hex()[:16]}, but "
            f"{meta.records} with {meta.content.hex()[:16]} were written"
        )
    return meta, loader.store


def _check_release(meta: SnapshotMeta) -> None:
    try:
        check_values(meta.values)
    except SnapshotStateError as error:
        raise NewerSnapshotError(f"the image is of a later release: {error}") from None


async def drop_store(store: Store) -> None:
    """Free a store that nobody uses any more, in steps between which the loop runs."""
    for _ in drop(store):
        await asyncio.sleep(0)
