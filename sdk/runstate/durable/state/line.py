"""Hand a routine's outcomes to its async callers one at a time, in the first run and in a replay alike.

Callers that resumed together could overtake each other, and `asyncio.wait` would find both sides of a race done.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import dataclass

from runstate._core.runtime.signals import Flag

# Of the event loop after an outcome, in which its caller's code can react, also through a few nested tasks.
REACTION_TURNS = 8


@dataclass(frozen=True)
class Place:
    """An outcome's place in the line. It may return once `ahead` is set, and then sets `passed`."""

    loop: asyncio.AbstractEventLoop
    ahead: Flag | None
    passed: Flag


class Line:
    """The line of one routine. Each event loop has its own order."""

    def __init__(self) -> None:
        self._last: dict[asyncio.AbstractEventLoop, Flag] = {}
        self._reactions = Counter[asyncio.AbstractEventLoop]()

    def join(self, loop: asyncio.AbstractEventLoop) -> Place:
        """Return the next place. Hold the store's lock."""
        place = Place(loop, self._last.get(loop), Flag())
        self._last[loop] = place.passed
        return place

    def last(self, loop: asyncio.AbstractEventLoop) -> Flag | None:
        """Return the flag that is set when the last outcome has passed, or None if the line is empty."""
        passed = self._last.get(loop)
        return None if passed is None or passed.is_set() else passed

    def leave(self, place: Place, *, is_returned: bool, has_branches: bool) -> None:
        """Let the next outcome follow. Call this on the place's loop."""
        if is_returned and has_branches:
            self._reactions[place.loop] += 1
            self._count_down(place, REACTION_TURNS)
        elif place.ahead is None:
            place.passed.set()
        else:
            place.ahead.add_callback(place.passed.set)

    def _count_down(self, place: Place, turns: int) -> None:
        if turns:
            place.loop.call_soon(self._count_down, place, turns - 1)
        else:
            self._reactions[place.loop] -= 1
            place.passed.set()

    def is_reacting(self) -> bool:
        """Return whether the running code has just got an outcome, so that no timer is the cause of what it does."""
        return self._reactions[asyncio.get_running_loop()] > 0
