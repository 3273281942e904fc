"""Propagate record changes to derived data: indexes, due items and usage counters.

A record is inserted, deleted or updated. The observers to call depend only on its old and new state, so they are
computed once per pair of states.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any, TypeAlias

States: TypeAlias = Collection[str]
Step: TypeAlias = Callable[[Any, Any, Any], None]  # key, old record, new record
Change: TypeAlias = tuple[str | None, str | None]  # old and new state; None if the record does not exist
Column: TypeAlias = Sequence[Any]  # one value per record; never empty
Share: TypeAlias = Callable[[Column], Column]  # returns equal values that take less memory; see `shared_strings`


def is_uniform(column: Column) -> bool:
    """Return whether all values are equal. They usually are, because neighboring records belong to the same job."""
    return bool(column[0] == column[-1]) and column.count(column[0]) == len(column)


class TableObserver:
    """Maintains data derived from a table. Each callback either completes or raises before changing anything.

    Attributes:
        columns: Pure functions that extract all that the observer needs from a record. An observer that has them
            implements `load_columns`, and can be loaded without the records.
    """

    columns: tuple[Callable[[Any], Any], ...] = ()

    def on_insert(self, key: Any, old: Any, new: Any) -> None:
        """Start tracking `new`. `old` may be a previous version that this observer did not track."""
        raise NotImplementedError

    def load(self, keys: Column, records: Column, share: Share) -> None:
        """Add records in bulk. The observer is not read until `finish_load` has completed."""
        if self.columns:
            self.load_columns(keys, *[share(list(map(column, records))) for column in self.columns])
        else:
            for key, record in zip(keys, records, strict=True):
                self.on_insert(key, None, record)

    def load_columns(self, keys: Column, *columns: Column) -> None:
        """Like `load`, but from the values of `self.columns`."""
        raise NotImplementedError

    def finish_load(self) -> Iterator[int]:
        """Complete a bulk load in steps, yielding the number of records that each step processed."""
        return iter(())

    def on_delete(self, key: Any, old: Any, new: Any) -> None:
        """Stop tracking `old`."""
        raise NotImplementedError

    def on_update(self, key: Any, old: Any, new: Any) -> None:
        """Track `new` in place of `old`."""
        raise NotImplementedError


class UpdateSteps(dict[Change, tuple[Step, ...]]):
    """The callbacks for each state change. The reverse change calls the same observers in the same order."""

    def __init__(self, observers: Sequence[tuple[TableObserver, States, bool]]) -> None:
        """Take each observer with the states that it tracks (empty for all) and whether it can skip `on_update`."""
        super().__init__()
        self._observers = observers

    def observers_of(self, state: str) -> list[TableObserver]:
        """Return the observers that track records in this state."""
        return [observer for observer, states, _ in self._observers if not states or state in states]

    def __missing__(self, change: Change) -> tuple[Step, ...]:
        before, after = change
        steps: list[Step] = []
        for observer, states, fixed in self._observers:
            tracked = before is not None and (not states or before in states)
            tracks = after is not None and (not states or after in states)
            if tracked and tracks:
                if not fixed:
                    steps.append(observer.on_update)
            elif tracks:
                steps.append(observer.on_insert)
            elif tracked:
                steps.append(observer.on_delete)
        self[change] = tuple(steps)
        return self[change]
