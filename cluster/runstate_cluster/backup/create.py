"""Stream a backup from a running node's snapshot.

A consistent reader of the snapshot does not block writes. The snapshot thread reads, verifies and compresses one part
at a time, only as fast as the consumer takes them. A backup therefore needs a few hundred KiB of memory and does not
stall the event loop.

LMDB retains every page that an open reader can see, so the snapshot file grows during a backup and never shrinks. The
caller must abort a backup whose consumer stalls, and a slow one is aborted after `MAX_DURATION_S`.
"""

import asyncio
from collections.abc import AsyncGenerator, Iterator
from functools import partial

from runstate_cluster.backup.format import BackupError, Writer, make_header
from runstate_cluster.runtime import failpoints
from runstate_cluster.snapshotting.coordinator import SnapshotCoordinator
from runstate_cluster.storage.crash_recovery import SnapshotResources
from runstate_cluster.storage.record_reader import RecordReader
from runstate_cluster.storage.snapshot_format import SnapshotError, seal
from runstate_statemachine.machine import Machine
from runstate_statemachine.store.snapshot import ContentDigest, content_of, records_of

PART = failpoints.declare("backup.part", "a part of a backup is about to be read")
STALLED_S = 30.0
MAX_DURATION_S = 3600.0
PART_BYTES = 256 << 10


async def back_up(
    coordinator: SnapshotCoordinator, resources: SnapshotResources, index: int, node_id: str, now_ms: int
) -> AsyncGenerator[bytes]:
    """Yield the parts of a backup. Close the generator if it is not read to the end.

    Args:
        index: An applied entry that the backup must include.
        now_ms: The cluster's wall time.

    Raises:
        BackupError: The snapshot is corrupt, lags too far or was replaced, or the consumer is too slow.
    """
    worker, now = resources.worker, asyncio.get_running_loop().time
    deadline = now() + MAX_DURATION_S
    try:
        async with asyncio.timeout(STALLED_S):
            snapshot = await coordinator.wait_for_index(index)
    except TimeoutError:
        raise BackupError(
            f"this node's snapshot did not catch up within {STALLED_S:.0f} s; check whether its disk is slow"
        ) from None
    try:
        meta, reader = await worker.run(snapshot.reader)
    except SnapshotError as error:
        raise BackupError(str(error)) from error
    try:
        content = ContentDigest(meta.content, meta.records)
        writer = Writer(make_header(meta.values, content, meta.index, meta.term, node_id, now_ms))
        yield writer.begin()
        while True:
            part, last = await worker.run(partial(_read_part, resources, reader, writer))
            yield part
            if last:
                return
            if now() > deadline:
                raise BackupError(
                    f"the backup was read too slowly and did not finish within {MAX_DURATION_S / 60:.0f} minutes"
                )
    except (SnapshotError, OSError) as error:
        raise BackupError(
            f"{error}; a snapshot from the leader may have replaced this node's, so retry the backup"
        ) from error
    finally:
        worker.submit(reader.close)


def back_up_machine(machine: Machine, node_id: str) -> Iterator[bytes]:
    """Yield the parts of a backup of a small state machine that exists only in memory."""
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


def _read_part(resources: SnapshotResources, reader: RecordReader, writer: Writer) -> tuple[bytes, bool]:
    """Read a part in the snapshot thread. Returns the part, and whether it is the last one."""
    resources.points.reach(PART)
    records = reader.take(resources.limits.chunk_bytes)
    return (writer.add(records), False) if records else (writer.end(), True)
