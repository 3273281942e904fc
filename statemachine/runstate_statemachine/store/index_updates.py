"""What follows the records of a table: its indexes, its due items, the sums of the spaces that pay for it.

A record comes, goes, or is replaced. Which followers have to take which step is a question of the state that it had and
the one that it has, so it is answered once for each pair of states, not for each record.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any, TypeAlias

States: TypeAlias = Collection[str]
Step: TypeAlias = Callable[[Any, Any, Any], None]  # key, old record, new record
Change: TypeAlias = tuple[str | None, str | None]  # state before and after; None where there was, or is, no record
KeyedRecords: TypeAlias = Sequence[tuple[Any, Any]]  # key and record


class TableObserver:
    """All steps are given the same. Each either completes or raises before it has changed anything."""

    def on_insert(self, key: Any, old: Any, new: Any) -> None:
        """The record is new to it; old may be one that it did not follow."""
        raise NotImplementedError

    def load(self, found: KeyedRecords) -> None:
        """All these records are new to it, and nobody looks before it has settled."""
        for key, record in found:
            self.on_insert(key, None, record)

    def finish_load(self) -> Iterator[int]:
        """Everything is loaded: be ready for whoever looks, in steps. Each yields how many records it was for."""
        return iter(())

    def on_delete(self, key: Any, old: Any, new: Any) -> None:
        """It follows the record no more."""
        raise NotImplementedError

    def on_update(self, key: Any, old: Any, new: Any) -> None:
        """It follows both, the one in place of the other."""
        raise NotImplementedError


class UpdateSteps(dict[Change, tuple[Step, ...]]):
    """The steps of each change. Those of the change back are of the same followers in the same order."""

    def __init__(self, followers: Sequence[tuple[TableObserver, States, bool]]) -> None:
        """followers: each with the states that it follows (empty for all), and whether it has no need of `move`."""
        super().__init__()
        self._observers = followers

    def observers_of(self, state: str) -> list[TableObserver]:
        """Those that follow records of this state."""
        return [follower for follower, states, _ in self._observers if not states or state in states]

    def __missing__(self, change: Change) -> tuple[Step, ...]:
        before, after = change
        steps: list[Step] = []
        for follower, states, fixed in self._observers:
            followed = before is not None and (not states or before in states)
            follows = after is not None and (not states or after in states)
            if followed and follows:
                if not fixed:
                    steps.append(follower.on_update)
            elif follows:
                steps.append(follower.on_insert)
            elif followed:
                steps.append(follower.on_delete)
        self[change] = tuple(steps)
        return self[change]
