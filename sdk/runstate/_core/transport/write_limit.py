"""Limit a client's new writes in flight, so that one producer cannot overload a node.

Writes of one kind wait in FIFO order. The kinds take turns, so a backlog of jobs does not stall the client's other
calls.

The queue needs no timer. Every write in flight ends within its timeout, also in an outage or when the client is closed,
and passes its slot on.
"""

from __future__ import annotations

import asyncio
import math
import re
from collections import deque

WRITES_MAX = 512

# Not listed: whatever renews or ends work, a worker's polls, cached lookups, and bulk requests, which are sequential.
_NEW_WORK = re.compile(
    r"/v1/spaces/[^/]+/(?:"
    r"(barriers|calls/begin|claims|events|holds|once/acquire|once/forget|schedules|scopes|task-groups|tasks|timers)"
    r"|(barriers/by-name|runs|timers/by-name)/[^/]+"
    r"|[^/]+/(?!by-name/)[^/]+/(acquire|arrive|consume|join|join-task|messages|requeue|reserve|retry|tasks|wait|wake)"
    r")"
)


def new_work_kind(path: str) -> str | None:
    """Return the kind of work that a write to this path starts, or None if the write is not limited."""
    match = _NEW_WORK.fullmatch(path)
    return None if match is None else match[1] or match[2] or match[3]


class WriteLimit:
    """The slots for one client's new writes. Use it only on the private loop."""

    def __init__(self) -> None:
        self._in_flight = 0
        self._waiting: dict[str, deque[asyncio.Future[None]]] = {}  # by kind, in the order of their turns
        self._served_at = self._failed_at = -math.inf

    async def acquire(self, kind: str) -> float:
        """Wait for a slot. Return the seconds at the end of the wait in which writes failed and none was served."""
        if self._in_flight < WRITES_MAX:
            self._in_flight += 1
            return 0.0
        loop = asyncio.get_running_loop()
        began, turn = loop.time(), loop.create_future()
        self._waiting.setdefault(kind, deque()).append(turn)
        try:
            await turn
        except asyncio.CancelledError:
            if not turn.cancelled():
                self.release()
            raise
        return max(self._failed_at - max(began, self._served_at), 0.0)

    def record(self, *, served: bool) -> None:
        """Record the outcome of a write. A rejection counts as served, unless its cause is an outage or overload."""
        if served:
            self._served_at = asyncio.get_running_loop().time()
        else:
            self._failed_at = asyncio.get_running_loop().time()

    def release(self) -> None:
        """Pass a slot to the next write, or free it."""
        while self._waiting:
            kind = next(iter(self._waiting))
            turns = self._waiting.pop(kind)
            turn = turns.popleft()
            if turns:
                self._waiting[kind] = turns
            if not turn.cancelled():
                turn.set_result(None)
                return
        self._in_flight -= 1
