"""What the replicated machine does and keeps, for `/metrics`: outcomes and events, records, due work.

Outcomes and events are the same at every node, so only the node that leads counts them, when they happen: a sum over
all nodes is right, and what a restarted node replays, or one that was away catches up with, is not counted again. The
rest is of each node's own state, and read in a moment whatever there is.
"""

from __future__ import annotations

from collections.abc import Iterator

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from runstate_api.core.replica import Replica
from runstate_statemachine.core.declarations import EVENT_TYPES
from runstate_statemachine.machine import ApplyResult
from runstate_statemachine.schema.errors import ERRORS
from runstate_statemachine.store.tables import TABLES, Store
from runstate_statemachine.tenancy.spaces import SPACES

SPACES_MAX = 20  # whose events are counted apart: the first ones, for a counter must not change its labels
SPACE_LABELS = ("space_id", "space")


class MachineMetrics:
    """names: whether spaces are named; else all are counted as one."""

    def __init__(self, replica: Replica, names: bool) -> None:
        self._replica = replica
        self._names = names
        self._spaces: dict[str, str] = {}  # id to name
        # Everything from 0 on, for Prometheus takes no notice of the first value that it sees of a counter.
        self._outcomes = dict.fromkeys(("", *ERRORS), 0)  # by code, "" for success
        self._events = {} if names else self._zero_counts("")  # by space and type
        replica.subscribe(self._on_applied)

    def collect(self) -> Iterator[Metric]:
        replica, machine = self._replica, self._replica.machine
        yield CounterMetricFamily(
            "runstate_machine_defects", "operations and due items undone for a defect", value=machine.internal_errors
        )
        outcomes = CounterMetricFamily(
            "runstate_machine_operations",
            "operations applied while this node led, by the code of their error",
            labels=("code",),
        )
        for code, number in sorted(self._outcomes.items()):
            outcomes.add_metric((code,), number)
        yield outcomes
        events = CounterMetricFamily(
            "runstate_events", "what happened while this node led, by type of event", labels=(*SPACE_LABELS, "type")
        )
        for (space, type_), number in sorted(self._events.items()):
            events.add_metric((space, self._spaces.get(space, ""), type_), number)
        yield events
        records = GaugeMetricFamily("runstate_machine_records", "records of this node's state", labels=("table",))
        for name, table in sorted(TABLES.items()):
            records.add_metric((name,), len(machine.store.rows(table)))
        yield records
        items = GaugeMetricFamily(
            "runstate_machine_due_items", "things that time will do something to, by clock", labels=("clock",)
        )
        late = GaugeMetricFamily(
            "runstate_machine_due_late_seconds", "by how much the earliest of them is overdue", labels=("clock",)
        )
        clocks = (
            ("lease", replica.lease_now_ms()),
            ("wall", machine.read_wall_ms()),
        )
        for clock, now_ms in clocks:
            due = machine.store.due[clock]
            overdue = due.first(now_ms)
            items.add_metric((clock,), len(due))
            late.add_metric((clock,), 0 if overdue is None else (now_ms - overdue[0]) / 1000)
        yield items
        yield late

    def _on_applied(self, index: int, applied: ApplyResult) -> None:
        if not self._replica.metrics.is_leader:
            return
        for outcome in applied.outcomes:
            self._outcomes[outcome.code] += 1
        store, events = self._replica.machine.store, self._events
        for space, (_, type_, *_) in applied.events:
            counted = self._label(store, space), type_
            events[counted] = events.get(counted, 0) + 1

    def _label(self, store: Store, space_id: str) -> str:
        """As which space it is counted; "" for all that are not named."""
        if space_id in self._spaces:
            return space_id
        space = store.rows(SPACES).get(space_id)
        if not self._names or space is None or len(self._spaces) == SPACES_MAX:
            return ""
        self._spaces[space_id] = space.name
        self._events |= self._zero_counts(space_id)
        return space_id

    @staticmethod
    def _zero_counts(space: str) -> dict[tuple[str, str], int]:
        return {(space, type_): 0 for type_ in EVENT_TYPES}
