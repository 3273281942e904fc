"""Send snapshots to followers that need entries which have been compacted (Raft paper, section 7).

The leader offers its current snapshot. Once the follower accepts, the snapshot thread reads chunks from a consistent
reader, with a bounded number unacknowledged. The log after the snapshot is retained during the transfer, so that the
follower can continue from there. If the log grows too much or the transfer stalls, it restarts with a newer snapshot.

A transfer succeeds when the follower acknowledges the snapshot's last entry with an ordinary append response (see
`raft.replication`).
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import msgspec

from runstate_cluster.raft.context import RaftContext
from runstate_cluster.raft.messages import InstallChunk, InstallProgress, InstallSnapshot
from runstate_cluster.raft.replication import Replication
from runstate_cluster.runtime import failpoints
from runstate_cluster.storage.crash_recovery import SnapshotResources
from runstate_cluster.storage.record_reader import RecordReader
from runstate_cluster.storage.snapshot import Snapshot
from runstate_cluster.storage.snapshot_format import SnapshotMeta, encode_meta

CHUNK = failpoints.declare("transfer.chunk", "the leader is about to read a snapshot chunk for a follower")

log = logging.getLogger("cluster.transfers")

_encode = msgspec.msgpack.Encoder().encode


@dataclass
class _Transfer:
    number: int
    meta: SnapshotMeta
    reader: RecordReader | None  # None after the last chunk is read
    log_bytes: int  # at the start of the transfer
    progress_at: float
    accepted: bool = False  # by the follower
    reading: bool = False
    sent: int = 0  # chunks
    received: int = 0
    loaded: int = 0  # records


class SnapshotSender:
    """The leader's side of snapshot transfers, at most one per follower.

    Args:
        snapshot: Returns the current snapshot.
        log_bytes: Returns the total size of the commands applied since startup.
    """

    def __init__(
        self,
        context: RaftContext,
        replication: Replication,
        snapshot: Callable[[], Snapshot],
        resources: SnapshotResources,
        log_bytes: Callable[[], int],
    ) -> None:
        self._state = context.state
        self._outbox = context.outbox
        self._replication = replication
        self._snapshot = snapshot
        self._worker = resources.worker
        self._clocks = context.clocks
        self._limits = resources.limits
        self._points = context.failpoints
        self._log_bytes = log_bytes
        self._schedule = context.schedule
        self._running: dict[str, _Transfer] = {}
        self._opening: dict[str, int] = {}  # node ID -> transfer number, while its reader is being opened
        self._not_before: dict[str, float] = {}
        self._number = 0

    def needed_index(self) -> int | None:
        """Return the index from which the log must be retained, or None if no transfer is running."""
        return min((transfer.meta.index for transfer in self._running.values()), default=None)

    # ------------------------------------------------------------------ starting

    def begin(self, node_id: str, now: float) -> None:
        """Start a transfer to a follower, unless one is running or its retry delay has not passed."""
        if node_id in self._running or node_id in self._opening or now < self._not_before.get(node_id, 0.0):
            return
        self._number += 1
        self._opening[node_id] = number = self._number
        self._worker.submit(self._snapshot().reader, lambda found: self._offer(node_id, number, *found))

    def _offer(self, node_id: str, number: int, meta: SnapshotMeta, reader: RecordReader) -> None:
        if self._opening.get(node_id) != number:
            self._worker.submit(reader.close)
            return
        del self._opening[node_id]
        now = self._clocks.monotonic()
        self._running[node_id] = _Transfer(number, meta, reader, self._log_bytes(), now)
        log.info("sending %s the snapshot at index %d (%d records)", node_id, meta.index, meta.records)
        (command, _, _), state = self._state.records(meta.index, 1, 1)[0], self._state
        self._outbox.put(
            node_id,
            InstallSnapshot(
                state.term,
                number,
                self._replication.next_round(),
                meta.index,
                meta.term,
                command,
                encode_meta(meta),
                state.commit_index,
            ),
        )
        self._schedule()

    # ------------------------------------------------------------------ chunks

    def on_progress(self, node_id: str, frame: InstallProgress, now: float) -> None:
        """Handle a follower's progress report of the current term. A negative `received` rejects the snapshot."""
        transfer = self._running.get(node_id)
        if transfer is None or frame.transfer != transfer.number:
            return
        if frame.received < 0:
            self._end(node_id, f"{node_id} rejected it", retry_at=now + self._limits.retry_s)
            return
        if not transfer.accepted or (frame.received, frame.loaded) > (transfer.received, transfer.loaded):
            transfer.progress_at = now
        transfer.accepted = True
        transfer.received = min(max(transfer.received, frame.received), transfer.sent)
        transfer.loaded = max(transfer.loaded, frame.loaded)
        self._read(node_id, transfer)

    def _read(self, node_id: str, transfer: _Transfer) -> None:
        unconfirmed = transfer.sent - transfer.received
        if transfer.reading or transfer.reader is None or unconfirmed >= self._limits.window_chunks:
            return
        transfer.reading = True
        self._worker.submit(partial(self._chunk, transfer.reader), lambda chunk: self._send(node_id, transfer, *chunk))

    def _chunk(self, reader: RecordReader) -> tuple[bytes, bool]:
        """Read a chunk in the snapshot thread. Returns its encoding, and whether it is the last one, which is empty."""
        self._points.reach(CHUNK)
        records = reader.take(self._limits.chunk_bytes)
        return _encode(records), not records

    def _send(self, node_id: str, transfer: _Transfer, records: bytes, last: bool) -> None:
        transfer.reading = False
        if self._running.get(node_id) is not transfer:
            return
        frame = InstallChunk(self._state.term, transfer.number, transfer.sent, records, last)
        self._outbox.put(node_id, frame)
        transfer.sent += 1
        if last:
            self._close(transfer)
        self._read(node_id, transfer)
        self._schedule()

    # ------------------------------------------------------------------ ending

    def end_completed(self) -> None:
        """End the transfers whose followers have acknowledged the snapshot or no longer need it."""
        for node_id in [node for node in self._running if not self._replication.needs_snapshot(node)]:
            log.info("%s has caught up with the snapshot at index %d", node_id, self._running[node_id].meta.index)
            self._end(node_id)

    def tick(self, now: float) -> None:
        """Abort transfers that have stalled or that retain too much of the log."""
        limits = self._limits
        for node_id, transfer in list(self._running.items()):
            if now - transfer.progress_at > limits.stalled_s:
                self._end(node_id, f"no progress for {limits.stalled_s:.0f} s", retry_at=now + limits.retry_s)
            elif self._log_bytes() - transfer.log_bytes > limits.transfer_log_bytes:
                self._end(node_id, "the log grew too much during the transfer")

    def on_disconnected(self, node_id: str) -> None:
        self._opening.pop(node_id, None)
        if node_id in self._running:
            self._end(node_id, "the connection was closed")

    def stop(self) -> None:
        """Abort all transfers, because this node is no longer the leader."""
        self._opening.clear()
        self._not_before.clear()
        for node_id in list(self._running):
            self._end(node_id, "this node is no longer the leader")

    def _end(self, node_id: str, reason: str = "", retry_at: float = 0.0) -> None:
        transfer = self._running.pop(node_id)
        self._not_before[node_id] = retry_at
        if reason:
            log.warning("aborted sending the snapshot at index %d to %s: %s", transfer.meta.index, node_id, reason)
        self._close(transfer)

    def _close(self, transfer: _Transfer) -> None:
        if transfer.reader is not None:
            self._worker.submit(transfer.reader.close)
            transfer.reader = None
