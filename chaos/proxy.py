"""A TCP proxy that can partition, delay and simulate packet loss in each direction separately.

A partition behaves as it does under TCP: data is held back, and arrives after healing if both ends kept the connection
open. No bytes are lost from the middle of a stream.
"""

import asyncio
import random

from chaos.background import Background

RESEND_SECONDS = 0.2  # TCP's minimum retransmission timeout
DIALS_SECONDS = 1.0  # how long a new connection waits on a partitioned link
_PIECE_BYTES = 64 << 10


class Way:
    """One direction of a link.

    Attributes:
        delay_s: The latency added to each chunk.
        loss: The probability that a chunk has to be retransmitted.
    """

    def __init__(self, background: Background, rng: random.Random) -> None:
        self.delay_s = 0.0
        self.loss = 0.0
        self._background = background
        self._rng = rng
        self._whole = asyncio.Event()
        self._whole.set()

    def cut(self) -> None:
        self._background.soon(self._whole.clear)

    def mend(self) -> None:
        """Remove the partition, latency and loss."""
        self.delay_s = self.loss = 0.0
        self._background.soon(self._whole.set)

    async def wait_whole(self) -> None:
        await self._whole.wait()

    async def carry(self, source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
        """Copy data until EOF, applying the channel's current faults."""
        while chunk := await source.read(_PIECE_BYTES):
            while self._rng.random() < self.loss:
                await asyncio.sleep(RESEND_SECONDS)
            if self.delay_s:
                await asyncio.sleep(self.delay_s)
            await self._whole.wait()
            target.write(chunk)
            await target.drain()
        await self._whole.wait()  # a partition delays EOF too


class Link:
    """A proxy that listens at `address`. `upstream` carries data to the target, and `downstream` carries it back."""

    def __init__(self, background: Background, target: str, seed: str) -> None:
        """Start listening. `target` is a host:port."""
        rng = random.Random(seed)
        self.forth, self.back = Way(background, rng), Way(background, rng)
        host, _, port = target.rpartition(":")
        self._target = host, int(port)
        self._background = background
        self.address = background.serve(self._connected)

    @property
    def ways(self) -> tuple[Way, Way]:
        return self.forth, self.back

    async def _connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        far: asyncio.StreamWriter | None = None
        carrying: list[asyncio.Task[None]] = []
        try:
            async with asyncio.timeout(DIALS_SECONDS):
                for channel in self.ways:
                    await channel.wait_whole()
                far_reader, far = await self._background.dial(*self._target)
            carrying = [
                asyncio.create_task(self.forth.carry(reader, far)),
                asyncio.create_task(self.back.carry(far_reader, writer)),
            ]
            await asyncio.wait(carrying, return_when=asyncio.FIRST_COMPLETED)
        except (OSError, asyncio.CancelledError):  # the target is unreachable, or the suite is stopping
            pass
        finally:
            for task in carrying:
                task.cancel()
            await asyncio.gather(*carrying, return_exceptions=True)
            for end in (writer, far):
                if end is not None:
                    end.close()
