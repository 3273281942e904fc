"""Count the records and estimated bytes of each space, for its storage limits, and by what uses them."""

from collections import defaultdict
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from itertools import chain, islice
from typing import Any, Generic, TypeAlias, TypeVar

from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.index_updates import Column, States, TableObserver, is_uniform

R = TypeVar("R", bound=Record)


@dataclass(slots=True)
class Usage:
    """A space's record count and estimated size in bytes."""

    records: int = 0
    bytes: int = 0


Usages: TypeAlias = dict[str, Usage]  # by space ID; empty spaces are omitted


class UsageIndex(TableObserver):
    """Charges the records of one table to their spaces."""

    def __init__(self, space: Callable[[Any], str], weight: Callable[[Any], int], usages: Usages) -> None:
        self._space, self._weight, self._usages = space, weight, usages
        self.total = 0  # size of all records of the table
        self.columns = (space, weight)

    def on_insert(self, key: Any, old: Any, new: Any) -> None:
        space, weight = self._space(new), self._weight(new)
        usage = self._usages.get(space)
        if usage is None:
            usage = self._usages[space] = Usage()
        usage.records += 1
        usage.bytes += weight
        self.total += weight

    def load_columns(self, keys: Column, *columns: Column) -> None:
        spaces, weights = columns
        by_space: dict[str, list[int]] = defaultdict(list)
        if is_uniform(spaces):
            by_space[spaces[0]] = list(weights)
        else:
            for space, weight in zip(spaces, weights, strict=True):
                by_space[space].append(weight)
        for space, some in by_space.items():
            usage = self._usages.setdefault(space, Usage())
            usage.records += len(some)
            usage.bytes += sum(some)
            self.total += sum(some)

    def on_delete(self, key: Any, old: Any, new: Any) -> None:
        space, weight = self._space(old), self._weight(old)
        usage = self._usages[space]
        usage.records -= 1
        usage.bytes -= weight
        self.total -= weight
        if not usage.records:
            del self._usages[space]

    def on_update(self, key: Any, old: Any, new: Any) -> None:
        space = self._space(new)
        if space != self._space(old):
            self.on_insert(key, None, new)
            self.on_delete(key, old, None)
        else:
            more = self._weight(new) - self._weight(old)
            self._usages[space].bytes += more
            self.total += more


@dataclass(frozen=True, eq=False)
class Breakdown(Generic[R]):
    """Declares a `Usage` for each part of a group. A record whose part is None is left out.

    For `states` and `fixed`, see `indexes.Unique`.
    """

    group: Callable[[R], Hashable]
    part: Callable[[R], Hashable]
    weight: Callable[[R], int]
    states: States = ()
    fixed: bool = False


class BreakdownIndex(TableObserver):
    """Keeps the parts by the bit length of their usage, which finds the largest and rarely changes."""

    def __init__(self, declared: Breakdown[Any]) -> None:
        self.columns = self._group, self._part, self._weight = declared.group, declared.part, declared.weight
        self.groups: dict[Hashable, dict[Hashable, Usage]] = {}
        self.totals: dict[Hashable, Usage] = {}
        self._by_bits: dict[tuple[Hashable, str, int], dict[Hashable, Usage]] = {}  # group, unit and bit length

    def largest(self, group: Hashable, unit: str, most: int) -> list[tuple[Any, Usage]]:
        """Return `most` parts by "records" or "bytes". No other part is twice as large as any of them."""
        ranked = (self._by_bits.get((group, unit, bits), {}).items() for bits in range(64, 0, -1))
        return list(islice(chain.from_iterable(ranked), most))

    def load_columns(self, keys: Column, *columns: Column) -> None:
        groups, parts, weights = columns
        if is_uniform(groups) and is_uniform(parts):
            self._add(groups[0], parts[0], len(keys), sum(weights))
            return
        for group, part, weight in zip(groups, parts, weights, strict=True):
            self._add(group, part, 1, weight)

    def on_insert(self, key: Any, old: Any, new: Any) -> None:
        self._add(self._group(new), self._part(new), 1, self._weight(new))

    def on_delete(self, key: Any, old: Any, new: Any) -> None:
        self._add(self._group(old), self._part(old), -1, -self._weight(old))

    def on_update(self, key: Any, old: Any, new: Any) -> None:
        group = self._group(new)
        part = self._part(new)
        if group != self._group(old) or part != self._part(old):
            self.on_insert(key, None, new)
            self.on_delete(key, old, None)
        elif more := self._weight(new) - self._weight(old):
            self._add(group, part, 0, more)

    def _add(self, group: Hashable, part: Hashable, records: int, weight: int) -> None:
        if part is None:
            return
        parts = self.groups.setdefault(group, {})
        usage = parts.get(part) or parts.setdefault(part, Usage())
        total = self.totals.get(group) or self.totals.setdefault(group, Usage())
        record_bits, byte_bits = usage.records.bit_length(), usage.bytes.bit_length()
        usage.records += records
        usage.bytes += weight
        total.records += records
        total.bytes += weight
        if (bits := usage.records.bit_length()) != record_bits:
            self._move(group, "records", part, record_bits, bits)
        if (bits := usage.bytes.bit_length()) != byte_bits:
            self._move(group, "bytes", part, byte_bits, bits)
        if not usage.records:
            del parts[part]
            if not parts:
                del self.groups[group], self.totals[group]

    def _move(self, group: Hashable, unit: str, part: Hashable, before: int, after: int) -> None:
        if after:
            self._by_bits.setdefault((group, unit, after), {})[part] = self.groups[group][part]
        if before:
            peers = self._by_bits[group, unit, before]
            del peers[part]
            if not peers:
                del self._by_bits[group, unit, before]
