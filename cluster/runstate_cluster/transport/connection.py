"""One peer connection: sends and receives frames, and reports why it closed.

The first frame in an event loop iteration is written immediately. Later ones are written together, in order, on the
next iteration. Nothing is read or sent after `close`. The owner limits the send buffer using `buffered_bytes`, and
handles the handshake and all Raft messages.
"""

import asyncio
import socket
from contextlib import suppress
from typing import Any, Protocol, cast

from runstate_cluster.tls.contexts import CertificateInfo, peer_certificate
from runstate_cluster.transport.framing import FrameReader, FramingError
from runstate_cluster.transport.handshake import PeerInfo

OTHER_SIDE_CLOSED = "closed by the peer"


class Owner(Protocol):
    """Receives a connection's events on the event loop. `on_lost` is called exactly once, after all `on_frames`."""

    def on_open(self, connection: Connection) -> None: ...
    def on_frames(self, connection: Connection, frames: list[object]) -> None: ...
    def on_lost(self, connection: Connection, reason: str) -> None: ...


class Connection(asyncio.Protocol):
    """A framed TCP or TLS connection.

    Args:
        owner: Receives the connection's events.
        dialled: The ID of the node that this side dialled, or None for an inbound connection.
        limit_bytes: Maximum size of a received frame.
    """

    def __init__(self, owner: Owner, dialled: str | None, limit_bytes: int) -> None:
        self._owner = owner
        self.dialled = dialled
        self.reader = FrameReader(limit_bytes)
        self.info: PeerInfo | None = None  # the peer's handshake, once accepted
        self.last_promise: dict[str, Any] | None = None
        self.host = self.remote = "unknown"
        self.certificate: CertificateInfo | None = None  # the peer's certificate; None without TLS
        self.closed = asyncio.Event()
        self.opened_at = self.heard_at = self.sent_at = 0.0
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._batch: list[bytes] = []
        self._batch_bytes = 0
        self._batching = False

    # ------------------------------------------------------------------ asyncio callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self.opened_at = self.heard_at = self.sent_at = self._loop.time()
        connected: socket.socket | None = transport.get_extra_info("socket")
        if connected is not None and connected.family in (socket.AF_INET, socket.AF_INET6):
            with suppress(OSError):  # macOS rejects options on a connection that the peer has already reset
                connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        address: Any = transport.get_extra_info("peername")
        if isinstance(address, tuple):
            self.host, self.remote = address[0], f"{address[0]}:{address[1]}"
        encrypted = transport.get_extra_info("ssl_object")
        self.certificate = None if encrypted is None else peer_certificate(encrypted)
        self._owner.on_open(self)

    def data_received(self, data: bytes) -> None:
        if self.closed.is_set():
            return
        self.heard_at = self._loop.time()
        try:
            frames = self.reader.feed(data)
        except FramingError as error:
            self.close(str(error))
            return
        if frames:
            self._owner.on_frames(self, frames)

    def connection_lost(self, error: Exception | None) -> None:
        self.close(OTHER_SIDE_CLOSED if error is None else str(error))

    # ------------------------------------------------------------------ called by the owner

    def send(self, frame: bytes) -> None:
        """Send an encoded frame without blocking. Frames sent on a closed connection are dropped."""
        if self._batching:
            self._batch.append(frame)
            self._batch_bytes += len(frame)
            return
        self._batching = True
        self._loop.call_soon(self.flush)
        self._write(frame)

    def flush(self) -> None:
        """Write the batched frames."""
        self._batching = False
        if self._batch:
            frames, self._batch, self._batch_bytes = self._batch, [], 0
            self._write(b"".join(frames))

    def _write(self, data: bytes) -> None:
        if self._transport is not None and not self.closed.is_set():
            self.sent_at = self._loop.time()
            self._transport.write(data)

    @property
    def buffered_bytes(self) -> int:
        """Bytes sent that the kernel has not yet accepted."""
        if self._transport is None or self.closed.is_set():
            return 0
        return self._batch_bytes + self._transport.get_write_buffer_size()

    def close(self, reason: str, last_frame: bytes | None = None) -> None:
        """Abort the connection and notify the owner. With `last_frame`, flush the pending frames and that one first."""
        if self.closed.is_set():
            return
        if self._transport is not None:
            if last_frame is None:
                self._transport.abort()
            else:
                self.flush()
                self._transport.write(last_frame)
                self._transport.close()
        self.closed.set()
        self._owner.on_lost(self, reason)
