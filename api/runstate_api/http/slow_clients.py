"""Answers that wait for their readers: how slow one may be, and how much a node keeps for all of them.

Whoever asks for large answers and does not read them would else fill the memory of a node, and needs no key for it.
An honest reader takes even a long list within moments, so whoever waits longest has to go first.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Hashable

from runstate_api.core import limits


class SlowClients:
    """Connections with more to be sent than the kernel takes. bytes: of them all, as each began to wait."""

    def __init__(self, bytes_max: int = limits.UNREAD_BYTES) -> None:
        self.bytes = 0
        self._bytes_max = bytes_max
        self._slow: OrderedDict[Hashable, tuple[asyncio.Transport, int, asyncio.TimerHandle]] = OrderedDict()

    def add(self, connection: Hashable, transport: asyncio.Transport) -> None:
        """It is written faster than it is read from now on."""
        left = transport.get_write_buffer_size()
        self.bytes += left
        self._slow[connection] = transport, left, self._schedule_check(connection, left)
        while self.bytes > self._bytes_max:
            slowest = next(iter(self._slow))
            self._drop(slowest)

    def remove(self, connection: Hashable) -> None:
        """It has caught up, or has ended; may be said of any connection."""
        if connection in self._slow:
            _, left, timer = self._slow.pop(connection)
            self.bytes -= left
            timer.cancel()

    def _schedule_check(self, connection: Hashable, left: int) -> asyncio.TimerHandle:
        loop = asyncio.get_running_loop()
        return loop.call_later(limits.READER_SECONDS, self._check_progress, connection, left)

    def _check_progress(self, connection: Hashable, before: int) -> None:
        """Nothing is added meanwhile, for whoever writes waits."""
        transport, counted, _ = self._slow[connection]
        left = transport.get_write_buffer_size()
        if before - left < limits.READER_BYTES:
            self._drop(connection)
        else:
            self._slow[connection] = transport, counted, self._schedule_check(connection, left)

    def _drop(self, connection: Hashable) -> None:
        transport, _, _ = self._slow[connection]
        self.remove(connection)
        transport.abort()  # also of a connection that is closing, which waits for its reader as well
