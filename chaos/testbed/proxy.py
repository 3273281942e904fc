"""A TCP proxy that can partition, delay and simulate packet loss in each direction separately.

A partition behaves as it does under TCP: data is held back, and arrives after healing if both ends kept the connection
open. No bytes are lost from the middle of a stream. A link that carries HTTP can also stall whole requests.
"""

import asyncio
import ctypes
import random
import re
import socket
import struct
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress

from chaos.testbed.background_loop import BackgroundLoop

RETRANSMIT_SECONDS = 0.2  # TCP's minimum retransmission timeout
CONNECT_TIMEOUT_SECONDS = 1.0  # how long a new connection waits on a partitioned link
STALL_SECONDS = (0.1, 1.0)  # until a stalled request arrives
_SO_ATTACH_FILTER = 26
_SO_DETACH_FILTER = 27
_DROP_ALL = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))  # the BPF instruction "return 0"
_CHUNK_BYTES = 64 << 10
_LENGTH = re.compile(rb"\r\ncontent-length: *(\d+)", re.IGNORECASE)


class Channel:
    """One direction of a link.

    Attributes:
        delay_s: The latency added to each chunk.
        loss: The probability that a chunk has to be retransmitted.
    """

    def __init__(self, background: BackgroundLoop, rng: random.Random) -> None:
        self.delay_s = 0.0
        self.loss = 0.0
        self._background = background
        self._rng = rng
        self._healthy = asyncio.Event()
        self._healthy.set()

    def cut(self) -> None:
        """Partition the channel. Nothing that is sent after this returns gets through."""

        async def clear() -> None:
            self._healthy.clear()

        self._background.run(clear())

    def heal(self) -> None:
        """Remove the partition, latency and loss."""
        self.delay_s = self.loss = 0.0
        self._background.call_soon(self._healthy.set)

    async def wait_healthy(self) -> None:
        await self._healthy.wait()

    async def forward(self, read: Callable[[], Awaitable[bytes]], target: asyncio.StreamWriter) -> None:
        """Copy data until EOF, applying the channel's current faults."""
        while chunk := await read():
            while self._rng.random() < self.loss:
                await asyncio.sleep(RETRANSMIT_SECONDS)
            if self.delay_s:
                await asyncio.sleep(self.delay_s)
            await self._healthy.wait()
            target.write(chunk)
            await target.drain()
        await self._healthy.wait()  # a partition delays EOF too


class Link:
    """A proxy that listens at `address`. `upstream` carries data to the target, and `downstream` carries it back.

    Attributes:
        stalls: The probability that a write with an idempotency key stalls. Its client sees the connection close and
            retries, and the request arrives afterwards.
        renewal_delay_s: The latency added to each request that renews a lease.
    """

    def __init__(self, background: BackgroundLoop, target: str, seed: str, opposite: Link | None = None) -> None:
        """Start listening. `target` is a host:port. `opposite` leads the other way, and has the same faults."""
        self.stalls = 0.0
        self.renewal_delay_s = 0.0
        self._rng = rng = random.Random(seed)
        self._stalled: set[asyncio.Task[None]] = set()
        self.upstream: Channel = opposite.downstream if opposite else Channel(background, rng)
        self.downstream: Channel = opposite.upstream if opposite else Channel(background, rng)
        host, _, port = target.rpartition(":")
        self._target = host, int(port)
        self._background = background
        self.address = background.serve(self.carry)

    @property
    def channels(self) -> tuple[Channel, Channel]:
        return self.upstream, self.downstream

    @contextmanager
    def silenced(self) -> Iterator[None]:
        """Drop the clients' packets, as a host without power does. Needs Linux.

        Cut channels alone resemble a frozen process, because the kernel still acknowledges data and keepalive probes.
        """

        async def set_option(option: int) -> None:
            for each in await self._background.sockets_at(self.address):
                with suppress(FileNotFoundError):  # a socket that was being accepted has no filter to detach
                    each.setsockopt(socket.SOL_SOCKET, option, struct.pack("HP", 1, ctypes.addressof(_DROP_ALL)))

        self.downstream.cut()
        self._background.run(set_option(_SO_ATTACH_FILTER))
        yield
        self._background.run(set_option(_SO_DETACH_FILTER))
        self.downstream.heal()

    async def carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, received: bytes = b"") -> None:
        """Connect a client to the target. `received` is what has already been read from the client."""
        far: asyncio.StreamWriter | None = None
        carrying: list[asyncio.Task[None]] = []
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_SECONDS):
                for channel in self.channels:
                    await channel.wait_healthy()
                far_reader, far = await self._background.dial(*self._target)
            far.write(received)
            carrying = [
                asyncio.create_task(self.upstream.forward(lambda: self._read_unless_stalled(reader), far)),
                asyncio.create_task(self.downstream.forward(lambda: far_reader.read(_CHUNK_BYTES), writer)),
            ]
            await asyncio.wait(carrying, return_when=asyncio.FIRST_COMPLETED)
        except OSError, asyncio.CancelledError:  # the target is unreachable, or the suite is stopping
            pass
        finally:
            for task in carrying:
                task.cancel()
            await asyncio.gather(*carrying, return_exceptions=True)
            for end in (writer, far):
                if end is not None:
                    end.close()

    async def _read_unless_stalled(self, reader: asyncio.StreamReader) -> bytes:
        """Return the client's next chunk, or EOF if it begins a request that stalls."""
        chunk = await reader.read(_CHUNK_BYTES)
        if self.renewal_delay_s and b"/renew" in chunk:
            await asyncio.sleep(self.renewal_delay_s)
        if not self.stalls:
            return chunk
        head, ended, body = chunk.partition(b"\r\n\r\n")
        is_keyed = ended and head.startswith(b"POST ") and b"\r\nidempotency-key:" in head.lower()
        if not is_keyed or (length := _LENGTH.search(head)) is None or self._rng.random() >= self.stalls:
            return chunk
        task = asyncio.create_task(self._send_late(chunk + await reader.readexactly(int(length[1]) - len(body))))
        self._stalled.add(task)
        task.add_done_callback(self._stalled.discard)
        return b""

    async def _send_late(self, request: bytes) -> None:
        """Deliver a stalled request, with the client's close right behind it as in the original stream."""
        await asyncio.sleep(self._rng.uniform(*STALL_SECONDS))
        with suppress(OSError):  # the target is down
            _, far = await self._background.dial(*self._target)
            far.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1)
            far.write(request)
            far.close()


class Switch:
    """A proxy at one `address` for several clients, which passes each connection to that client's link.

    `link_for` receives the bytes that a connection has sent so far, and returns None if it needs more.
    """

    def __init__(self, background: BackgroundLoop, link_for: Callable[[bytes], Link | None]) -> None:
        self._link_for = link_for
        self.address = background.serve(self._route)

    async def _route(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        received = b""
        try:
            while chunk := await reader.read(_CHUNK_BYTES):
                received += chunk
                if (link := self._link_for(received)) is not None:
                    await link.carry(reader, writer, received)
                    return
        except OSError, asyncio.CancelledError:  # the client is gone, or the suite is stopping
            pass
        finally:
            writer.close()
