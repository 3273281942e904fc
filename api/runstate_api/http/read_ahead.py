"""Limit the bytes that a connection reads ahead of the request in progress.

aiohttp queues 32 pipelined requests of any size, which is up to 50 MiB of headers, and does not expose that queue.
So its size is estimated here. Over the limit, reading pauses until the queue is empty.
"""

import asyncio

from runstate_api.core.limits import PIPELINED_BYTES

_HEAD_BYTES = 4096  # assumed size of a request's head
_IDLE_ITERATIONS = 8  # aiohttp starts a queued request within two loop iterations, so after these its queue is empty


class ReadAhead:
    """Pauses and resumes reading from `transport`, which is set while the connection is open."""

    __slots__ = ("_bytes", "_countdown", "transport")

    def __init__(self) -> None:
        self.transport: asyncio.Transport | None = None
        self._bytes = 0
        self._countdown: asyncio.Handle | None = None

    def received(self, size: int, *, idle: bool) -> None:
        """Count bytes of requests that have not started. idle: no request is in progress."""
        self._bytes += size
        if self._bytes > PIPELINED_BYTES:
            self._pause()
            if idle:
                self.resume_if_idle()

    def started(self, body: bytes | None) -> None:
        """Account for a request that left the queue. body: None if incomplete, so nothing is queued after it."""
        if self._countdown is not None:
            self._countdown.cancel()
            self._countdown = None
        if body is None or self._bytes <= len(body) + _HEAD_BYTES:
            self._reset()
        elif self._bytes > PIPELINED_BYTES:
            self._pause()  # aiohttp resumes whenever a body is read
        else:
            self._bytes -= len(body) + _HEAD_BYTES

    def resume_if_idle(self) -> None:
        """Clear the estimate and resume reading, unless another request starts first."""
        if self._bytes and self._countdown is None:
            self._count_down(_IDLE_ITERATIONS)

    def _count_down(self, iterations: int) -> None:
        if iterations:
            self._countdown = asyncio.get_running_loop().call_soon(self._count_down, iterations - 1)
        else:
            self._countdown = None
            self._reset()

    def _pause(self) -> None:
        if self.transport is not None and not self.transport.is_closing():
            self.transport.pause_reading()

    def _reset(self) -> None:
        paused, self._bytes = self._bytes > PIPELINED_BYTES, 0
        if paused and self.transport is not None and not self.transport.is_closing():
            self.transport.resume_reading()
