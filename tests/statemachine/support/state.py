"""Extract a store's records and derived data in a comparable form."""

from __future__ import annotations

import weakref
from collections.abc import Mapping
from dataclasses import astuple
from typing import Any

from runstate_statemachine.primitives.streams.state import CHUNKS
from runstate_statemachine.store.agent_index import AgentLeasesIndex, SpaceOwnerIndex
from runstate_statemachine.store.deadline_index import DeadlineIndex
from runstate_statemachine.store.dispatch_index import DispatchIndex
from runstate_statemachine.store.indexes import OrderedIndex, UniqueIndex
from runstate_statemachine.store.sorted_set import SortedSet
from runstate_statemachine.store.tables import TABLES, Rows, Store, Table, Usage, encode_record
from runstate_statemachine.store.usage_index import BreakdownIndex


class SparseStore(Store):
    """A store that builds each table on first use.

    The driver rebuilds and compares whole stores after every entry, and most tests use only a few tables.
    """

    def __post_init__(self) -> None:
        self._rows = _RowsOnDemand(self)

    def dump(self) -> dict[str, dict[bytes, bytes]]:
        return {name: {} for name in sorted(TABLES)} | super().dump()


class _RowsOnDemand(dict[Table[Any], Rows[Any]]):
    def __init__(self, store: Store) -> None:
        self._store = weakref.proxy(store)  # a cycle would leave every discarded store to the garbage collector

    def __missing__(self, table: Table[Any]) -> Rows[Any]:
        self[table] = rows = Rows(table, self._store)
        return rows


def records(store: Store) -> dict[str, dict[Any, Any]]:
    """Return the records of each non-empty table in their stored form."""
    return {rows.table.name: rows._records for rows in store._rows.values() if rows._records}


def snapshot(store: Store) -> dict[str, Any]:
    """Return the records and all derived data. Records are immutable, so they are not copied."""
    state: dict[str, Any] = {f"records {name}": dict(found) for name, found in records(store).items()}
    state.update(derived(store))
    return state


def derived(store: Store) -> dict[str, Any]:
    """Return the indexes, due items and sums. Empty indexes are omitted."""
    state: dict[str, Any] = {
        f"index {rows.table.name} {number}": found
        for rows in store._rows.values()
        for number, index in enumerate(rows._index_list)
        if (found := _index(index))
    }
    for clock, items in store.due.items():
        state[f"due {clock}"] = _due(items)
    state["agents"] = {agent: dict(sessions) for agent, sessions in store.agents.held.items()}
    state["agents per organization"] = dict(store.agents.per_organization)
    state["usage"] = {space: (usage.records, usage.bytes) for space, usage in store.usage.items()}
    return state


def _due(items: DeadlineIndex) -> set[tuple[int, str, Any]]:
    """Return every item with its effective deadline. A postponed item may still be indexed at its old one."""
    found, noted = set(), 0
    for (at_ms, kind), keys in items._slots.items():
        for key in keys if isinstance(keys, SortedSet) else [keys]:
            when = items._when.get(kind)
            due_ms = at_ms if when is None else when(key)
            assert due_ms is not None
            if when is not None:
                assert items._indexed_ms[kind][key] == at_ms <= due_ms
                noted += 1
            found.add((due_ms, kind, key))
    assert noted == sum(map(len, items._indexed_ms.values()))
    return found


def rebuilt(store: Store) -> dict[str, Any]:
    """Return the expected value of `derived`, rebuilt from the records by a new store."""
    fresh = SparseStore()
    fresh.load(store.dump())
    return derived(fresh)


def counted(store: Store) -> dict[str, tuple[int, int]]:
    """Recompute each space's usage, independently of the store's own code."""
    sums: dict[str, Usage] = {}
    for rows in store._rows.values():
        _count(rows, sums)
    return {space: (usage.records, usage.bytes) for space, usage in sums.items()}


def underestimated(store: Store) -> list[tuple[str, Any]]:
    """Return records whose accounted size is far below their snapshot size. A character may take four bytes."""
    return [
        (rows.table.name, record)
        for rows in store._rows.values()
        if rows.table.space is not None
        for record in rows.all()
        if 4 * _charged(rows.table, record) < len(encode_record(record))
    ]


def _charged(table: Table[Any], record: Any) -> int:
    """A stream's head is charged for the text of its chunks."""
    return table.weight(record) + (record.size if table is CHUNKS else 0)


def overdue(store: Store, clock: str, now_ms: int) -> list[tuple[int, str, Any]]:
    """Return the clock's due items in order, computed from the records alone."""
    return sorted(
        (at_ms, due.kind, key)
        for rows in store._rows.values()
        for due in rows.table.due
        if due.clock == clock
        for key in rows._records
        if (at_ms := due.when(rows[key])) is not None and at_ms <= now_ms
    )


def differences(left: Mapping[str, Any], right: Mapping[str, Any]) -> dict[str, Any]:
    """Return the parts in which two states differ, each as (only left, only right)."""
    found: dict[str, Any] = {}
    if left == right:
        return found
    for name in sorted({*left, *right}):
        one, two = left.get(name, {}), right.get(name, {})
        if one != two:
            found[name] = (
                {key: value for key, value in one.items() if two.get(key) != value},
                {key: value for key, value in two.items() if one.get(key) != value},
            )
    return found


def _count(rows: Rows[Any], sums: dict[str, Usage]) -> None:
    if rows.table.space is None:
        return
    for record in rows.all():
        usage = sums.setdefault(rows.table.space(record), Usage())
        usage.records += 1
        usage.bytes += rows.table.weight(record)


def _index(index: Any) -> dict[Any, Any]:
    if isinstance(index, OrderedIndex):
        return {group: list(members) for group, members in index.groups.items()} if index.groups else {}
    if isinstance(index, DispatchIndex):
        parts = {"lines": index._lanes, "shelves": index._buckets}
        parts |= {("sections", place): sections for place, sections in index._bucket_order.items()}
        found = {(name, group): list(members) for name, part in parts.items() for group, members in part.items()}
        found |= {("count", group): count for group, count in index._counts.items()}
        return found | {("kinds", place): dict(kinds) for place, kinds in index._kinds.items()}
    if isinstance(index, BreakdownIndex):
        return {(group, part): astuple(one) for group, parts in index.groups.items() for part, one in parts.items()}
    if isinstance(index, (AgentLeasesIndex, SpaceOwnerIndex)):  # their counters belong to the store
        return {}
    found = index.keys if isinstance(index, UniqueIndex) else index.sums
    # Some sums have several parts, which are updated in place.
    return {key: dict(sum_) if isinstance(sum_, dict) else sum_ for key, sum_ in found.items()} if found else {}
