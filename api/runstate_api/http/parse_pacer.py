"""Limit how many new requests are parsed in one iteration of the event loop.

Admission control sees a request only after it is parsed. If thousands arrive together, parsing alone would keep the
leader from sending heartbeats.
"""

import asyncio
import re
from collections import deque
from collections.abc import Callable

from runstate_api.core.limits import LINE_BYTES

PARSES_MAX = 64

_RENEWAL = re.compile(rb'/renew[ "]')  # the end of a path, in a request line or in a batch


def looks_like_renewal(data: bytes) -> bool:
    """Guess from its first bytes whether a request renews leases. Admission control decides after parsing."""
    return _RENEWAL.search(data, 0, LINE_BYTES) is not None


class ParsePacer:
    """Gives connections their turns to parse, in arrival order."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._parses = 0  # in this iteration; while positive, `_next_iteration` is scheduled
        self._waiting: deque[Callable[[], None]] = deque()

    def try_parse(self, later: Callable[[], None]) -> bool:
        """Return whether a request may be parsed now. If not, call `later` at its turn."""
        if self._parses >= PARSES_MAX:
            self._waiting.append(later)
            return False
        if not self._parses:
            self._loop.call_soon(self._next_iteration)
        self._parses += 1
        return True

    def _next_iteration(self) -> None:
        self._parses = min(len(self._waiting), PARSES_MAX)
        for _ in range(self._parses):
            self._loop.call_soon(self._waiting.popleft())
        if self._parses:
            self._loop.call_soon(self._next_iteration)
