"""A backup of the state that a node has, read from its image while it goes on.

The image is what the node has on its disk anyway; a snapshot of it is consistent and disturbs nobody. Records are read,
checked and compressed in the image thread, one part after the other and only as fast as they are taken away, so that a
backup takes a few hundred KiB of memory and none of the loop's time.

LMDB keeps every page that an open snapshot sees, so the image's file grows while a backup is taken, for good. So
whoever takes one must give it up when its reader stands still, and one that only creeps is ended after LONGEST_S.
"""

import asyncio
from collections.abc import AsyncGenerator, Iterator
from functools import partial

from runstate_cluster.backup.format import BackupError, Writer, make_header
from runstate_cluster.runtime import failpoints
from runstate_cluster.runtime.interfaces import SnapshotReader
from runstate_cluster.snapshotting.coordinator import SnapshotCoordinator
from runstate_cluster.storage.crash_recovery import SnapshotResources
from runstate_cluster.storage.snapshot_format import SnapshotError, seal
from runstate_statemachine.machine import Machine
from runstate_statemachine.store.snapshot import ContentDigest, content_of, records_of

PART = failpoints.declare("backup.part", "a part of a backup is about to be read")
STALLED_S = 30.0
MAX_DURATION_S = 3600.0
PART_BYTES = 256 << 10


async def back_up(
    imaging: SnapshotCoordinator, ground: SnapshotResources, index: int, node_id: str, now_ms: int
) -> AsyncGenerator[bytes, None]:
    """The bytes of a backup that has everything up to this entry at least, in parts.

    index: applied by this node. now_ms: the cluster's wall time. Raises BackupError when the disk has damaged the
    image, or when another one took its place meanwhile. Must be closed when it is not read to its end.
    """
    worker, now = ground.worker, asyncio.get_running_loop().time
    ends_at = now() + MAX_DURATION_S
    try:
        async with asyncio.timeout(STALLED_S):
            image = await imaging.wait_for_index(index)
    except TimeoutError:
        raise BackupError(f"the image of this node is more than {STALLED_S:.0f} s behind: is its disk slow?") from None
    try:
        meta, snapshot = await worker.run(image.reader)
    except SnapshotError as error:
        raise BackupError(str(error)) from error
    try:
        content = ContentDigest(meta.content, meta.records)
        writer = Writer(make_header(meta.values, content, meta.index, meta.term, node_id, now_ms))
        yield writer.begin()
        name: bytes | None = None
        while True:
            name, part = await worker.run(partial(_read_part, ground, snapshot, writer, name))
            yield part
            if name is None:
                return
            if now() > ends_at:
                raise BackupError(
                    f"it was taken away too slowly: after {MAX_DURATION_S / 60:.0f} minutes it was not whole"
                )
    except (SnapshotError, OSError) as error:
        raise BackupError(f"{error}; perhaps the leader's image took its place: try again") from error
    finally:
        worker.submit(snapshot.close)


def back_up_machine(machine: Machine, node_id: str) -> Iterator[bytes]:
    """The same of a machine that is in memory alone, and therefore small."""
    values = machine.values
    writer = Writer(make_header(values, content_of(machine.store), values.index, 1, node_id, machine.read_wall_ms()))
    yield writer.begin()
    part, size = list[tuple[bytes, bytes]](), 0
    for name, data in sorted(records_of(machine.store)):
        part.append((name, seal(name, data)[1]))
        size += len(data)
        if size >= PART_BYTES:
            yield writer.add(part)
            part, size = [], 0
    yield writer.add(part)
    yield writer.end()


def _read_part(
    ground: SnapshotResources, snapshot: SnapshotReader, writer: Writer, name: bytes | None
) -> tuple[bytes | None, bytes]:
    """In the image thread: the next part, and the name of its last record; None with the end."""
    ground.points.reach(PART)
    records = snapshot.after(name, ground.limits.chunk_bytes)
    return (records[-1][0], writer.add(records)) if records else (None, writer.end())
