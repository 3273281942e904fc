"""Give a call in a child run without a key the child that it had before: its *home*.

Equal calls of `child` get their keys in the order of their arrival, so parallel branches can swap children in a replay.
The cluster keeps `once` results, timers and the keys of jobs by run, so their work would then be repeated.
"""

from __future__ import annotations

from collections.abc import Iterable


class Homes:
    """The children of one kind in which a routine has made one call. Each is the JSON of its path.

    Attributes:
        known: Those of all passes.
    """

    def __init__(self, recorded: Iterable[str]) -> None:
        self.known = set(free := dict.fromkeys(recorded))
        self._free = free
        self._homes: dict[str, str] = {}  # by the child that the caller has in this pass
        self._callers: dict[str, str] = {}  # the reverse

    def assign(self, child: str) -> str:
        """Return the home of a child's call. No two children get the same, and each gets its own if it can."""
        if child not in self._homes:
            home = child if child in self._free else next(iter(self._free), child)
            while home in self._callers:  # whoever has taken it has left another
                home = self._callers[home]
            self._free.pop(home, None)
            self._homes[child], self._callers[home] = home, child
        return self._homes[child]
