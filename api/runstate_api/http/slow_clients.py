"""Limit how slowly a client may read a response, and the memory that unread responses hold.

Without these limits, a client could fill a node's memory by requesting large responses and not reading them, even
without an API key. A healthy client reads a large response quickly, so the one that has been slow longest is dropped
first.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Hashable

from runstate_api.core import limits


class SlowClients:
    """The connections whose responses exceed the kernel's send buffer.

    Attributes:
        bytes: The total of their unsent bytes, each measured when the connection was added.
    """

    def __init__(self, bytes_max: int = limits.UNREAD_BYTES) -> None:
        self.bytes = 0
        self._bytes_max = bytes_max
        self._slow: OrderedDict[Hashable, tuple[asyncio.Transport, int, asyncio.TimerHandle]] = OrderedDict()

    def add(self, connection: Hashable, transport: asyncio.Transport) -> None:
        """Track a connection whose write buffer is full, and drop the oldest ones while the total exceeds the limit."""
        left = transport.get_write_buffer_size()
        self.bytes += left
        self._slow[connection] = transport, left, self._schedule_check(connection, left)
        while self.bytes > self._bytes_max:
            slowest = next(iter(self._slow))
            self._drop(slowest)

    def remove(self, connection: Hashable) -> None:
        """Stop tracking a connection that has caught up or closed. An unknown connection is ignored."""
        if connection in self._slow:
            _, left, timer = self._slow.pop(connection)
            self.bytes -= left
            timer.cancel()

    def _schedule_check(self, connection: Hashable, left: int) -> asyncio.TimerHandle:
        loop = asyncio.get_running_loop()
        return loop.call_later(limits.READER_SECONDS, self._check_progress, connection, left)

    def _check_progress(self, connection: Hashable, before: int) -> None:
        """Drop the connection if it has read too little. Its buffer cannot have grown, because the writer is paused."""
        transport, counted, _ = self._slow[connection]
        left = transport.get_write_buffer_size()
        if before - left < limits.READER_BYTES:
            self._drop(connection)
        else:
            self._slow[connection] = transport, counted, self._schedule_check(connection, left)

    def _drop(self, connection: Hashable) -> None:
        transport, _, _ = self._slow[connection]
        self.remove(connection)
        transport.abort()  # even if it is closing, because `close` also waits for the client to read
