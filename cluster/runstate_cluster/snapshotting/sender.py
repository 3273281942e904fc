"""Images on their way from the leader to followers whose place in the log is gone (Raft paper, section 7).

A transfer offers the current image, and once the follower wants it sends it in chunks, a bounded number of which may be
unconfirmed; it is read in the image thread from a snapshot that nothing disturbs. From the image's entry on the log is
kept while the transfer runs, so that the follower can go on from there; if the log grows too much meanwhile, or nothing
moves for too long, the transfer is given up and a new one begins with a newer image.

It has succeeded when the follower acknowledges the image's entry as it acknowledges any (`runstate_cluster.raft.replication`).
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import msgspec

from runstate_cluster.raft.messages import InstallChunk, InstallProgress, InstallSnapshot
from runstate_cluster.raft.outbox import Outbox
from runstate_cluster.raft.replication import Replication
from runstate_cluster.raft.state import RaftState
from runstate_cluster.runtime import failpoints
from runstate_cluster.runtime.interfaces import Clocks, SnapshotReader, Worker
from runstate_cluster.storage.snapshot import Snapshot
from runstate_cluster.storage.snapshot_format import SnapshotMeta, encode_meta
from runstate_cluster.storage.snapshot_settings import SnapshotSettings

CHUNK = failpoints.declare("transfer.chunk", "the leader is about to read a chunk of an image for a follower")

log = logging.getLogger("cluster.transfers")

_encode = msgspec.msgpack.Encoder().encode


@dataclass
class _Transfer:
    number: int
    meta: SnapshotMeta
    reader: SnapshotReader | None  # None once everything was read
    log_bytes: int  # when it began
    progress_at: float
    accepted: bool = False  # by the follower
    reading: bool = False
    name: bytes | None = None  # of the last record read
    sent: int = 0  # chunks
    received: int = 0
    loaded: int = 0  # records


class SnapshotSender:
    """image: the current one. log_bytes: how much was logged since the start. kick: takes a turn soon."""

    def __init__(
        self,
        engine: RaftState,
        outbox: Outbox,
        replication: Replication,
        image: Callable[[], Snapshot],
        worker: Worker,
        clocks: Clocks,
        limits: SnapshotSettings,
        points: failpoints.Failpoints,
        log_bytes: Callable[[], int],
        kick: Callable[[], None],
    ) -> None:
        self._state = engine
        self._outbox = outbox
        self._replication = replication
        self._snapshot = image
        self._worker = worker
        self._clocks = clocks
        self._limits = limits
        self._points = points
        self._log_bytes = log_bytes
        self._schedule = kick
        self._running: dict[str, _Transfer] = {}
        self._opening: dict[str, int] = {}  # node to the number that its transfer will have
        self._not_before: dict[str, float] = {}
        self._number = 0

    def needed_index(self) -> int | None:
        """From where the log must be kept; None when no transfer runs."""
        return min((transfer.meta.index for transfer in self._running.values()), default=None)

    # ------------------------------------------------------------------ begin

    def begin(self, node_id: str, now: float) -> None:
        """The follower needs an image. Does nothing while one is on its way to it."""
        if node_id in self._running or node_id in self._opening or now < self._not_before.get(node_id, 0.0):
            return
        self._number += 1
        self._opening[node_id] = number = self._number
        self._worker.submit(self._snapshot().reader, lambda found: self._offer(node_id, number, *found))

    def _offer(self, node_id: str, number: int, meta: SnapshotMeta, snapshot: SnapshotReader) -> None:
        if self._opening.get(node_id) != number:
            self._worker.submit(snapshot.close)
            return
        del self._opening[node_id]
        now = self._clocks.monotonic()
        self._running[node_id] = _Transfer(number, meta, snapshot, self._log_bytes(), now)
        log.info("%s needs an image: that of entry %d, %d records", node_id, meta.index, meta.records)
        (command, _, _), engine = self._state.records(meta.index, 1, 1)[0], self._state
        self._outbox.put(
            node_id,
            InstallSnapshot(
                engine.term,
                number,
                self._replication.next_round(),
                meta.index,
                meta.term,
                command,
                encode_meta(meta),
                engine.commit_index,
            ),
        )
        self._schedule()

    # ------------------------------------------------------------------ chunks

    def on_progress(self, node_id: str, frame: InstallProgress, now: float) -> None:
        """An answer of the current term."""
        transfer = self._running.get(node_id)
        if transfer is None or frame.transfer != transfer.number:
            return
        if frame.received < 0:
            self._end(node_id, f"{node_id} could not take it", again_at=now + self._limits.retry_s)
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
        self._worker.submit(
            partial(self._chunk, transfer.reader, transfer.name),
            lambda chunk: self._send(node_id, transfer, *chunk),
        )

    def _chunk(self, snapshot: SnapshotReader, name: bytes | None) -> tuple[bytes | None, bytes]:
        """In the image thread: the next records, encoded, and the name of the last one; None when there are no more."""
        self._points.reach(CHUNK)
        records = snapshot.after(name, self._limits.chunk_bytes)
        return (records[-1][0] if records else None), _encode(records)

    def _send(self, node_id: str, transfer: _Transfer, name: bytes | None, records: bytes) -> None:
        transfer.reading = False
        if self._running.get(node_id) is not transfer:
            return
        frame = InstallChunk(self._state.term, transfer.number, transfer.sent, records, name is None)
        self._outbox.put(node_id, frame)
        transfer.sent += 1
        transfer.name = name
        if name is None:
            self._close(transfer)
        self._read(node_id, transfer)
        self._schedule()

    # ------------------------------------------------------------------ the end

    def end_completed(self) -> None:
        """End what is done: the follower acknowledged the image's entry, or does not need it any more."""
        for node_id in [node for node in self._running if not self._replication.needs_snapshot(node)]:
            log.info("%s is caught up by the image of entry %d", node_id, self._running[node_id].meta.index)
            self._end(node_id)

    def tick(self, now: float) -> None:
        """Give up what stands still, and what makes the log too long."""
        limits = self._limits
        for node_id, transfer in list(self._running.items()):
            if now - transfer.progress_at > limits.stalled_s:
                self._end(node_id, f"no progress for {limits.stalled_s:.0f} s", again_at=now + limits.retry_s)
            elif self._log_bytes() - transfer.log_bytes > limits.transfer_log_bytes:
                self._end(node_id, "the log grew too much meanwhile")

    def on_disconnected(self, node_id: str) -> None:
        self._opening.pop(node_id, None)
        if node_id in self._running:
            self._end(node_id, "the connection ended")

    def stop(self) -> None:
        """This node leads no more."""
        self._opening.clear()
        self._not_before.clear()
        for node_id in list(self._running):
            self._end(node_id, "this node leads no more")

    def _end(self, node_id: str, why: str = "", again_at: float = 0.0) -> None:
        transfer = self._running.pop(node_id)
        self._not_before[node_id] = again_at
        if why:
            log.warning("the transfer of the image of entry %d to %s ends: %s", transfer.meta.index, node_id, why)
        self._close(transfer)

    def _close(self, transfer: _Transfer) -> None:
        if transfer.reader is not None:
            self._worker.submit(transfer.reader.close)
            transfer.reader = None
