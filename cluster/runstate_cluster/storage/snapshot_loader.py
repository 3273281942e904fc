"""A store made of an image, in steps between which the loop runs, with every record and the whole digest checked.

The image is read in the image thread, and the records become objects on the loop, a few at a time: another thread
would hold the interpreter for as long, and longer at a stretch.
"""

import asyncio
from collections.abc import Callable
from functools import partial

from runstate_cluster.runtime.interfaces import Worker
from runstate_cluster.storage.snapshot import Image
from runstate_cluster.storage.snapshot_format import ImageError, ImageMeta, LaterImage, data_of, hash_of
from runstate_statemachine.store.snapshot import LOADED_AT_ONCE, ImageStateError, Loader, check_values, drop
from runstate_statemachine.store.tables import Store

READ_BYTES = 512 << 10
STEP_RECORDS = LOADED_AT_ONCE  # about 5 ms
PUT_IN_ORDER = 8_192  # records, at the end; about as long


async def load_image(
    image: Image, worker: Worker, progress: Callable[[int], None] = lambda _: None
) -> tuple[ImageMeta, Store]:
    """The store that the image holds. progress: called now and then with the number of records that are done.

    Raises ImageError for an image that is damaged or of another release.
    """
    meta, snapshot = await worker.run(image.snapshot)
    loader = Loader()
    try:
        _check_release(meta)
        name: bytes | None = None
        while records := await worker.run(partial(snapshot.after, name, READ_BYTES)):
            for place, (name, stored) in enumerate(records, start=1):
                if loader.add(name, data_of(stored)) != hash_of(stored):
                    raise ImageError(f"record {name[:80]!r} is damaged: its hash does not match")
                if place % STEP_RECORDS == 0:
                    await asyncio.sleep(0)
            progress(loader.content.records)
        done = 0
        for records_done in loader.finish():
            done += records_done
            if done >= PUT_IN_ORDER:
                done = 0
                await asyncio.sleep(0)
    except ImageStateError as error:
        raise ImageError(str(error)) from error
    finally:
        worker.do(snapshot.close)
    if (loader.content.digest, loader.content.records) != (meta.content, meta.records):
        raise ImageError(
            f"it holds {loader.content.records} records with the digest {loader.content.digest.hex()[:16]}, but "
            f"{meta.records} with {meta.content.hex()[:16]} were written"
        )
    return meta, loader.store


def _check_release(meta: ImageMeta) -> None:
    try:
        check_values(meta.values)
    except ImageStateError as error:
        raise LaterImage(f"the image is of a later release: {error}") from None


async def drop_store(store: Store) -> None:
    """Free a store that nobody uses any more, in steps between which the loop runs."""
    for _ in drop(store):
        await asyncio.sleep(0)
