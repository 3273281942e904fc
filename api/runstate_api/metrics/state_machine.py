"""Metrics of the state machine: outcomes, events, records and scheduled actions.

Outcomes and events are identical on every node, so only the leader counts them. A sum over all nodes is then correct,
and entries that a node replays after a restart or while catching up are not counted again. The other metrics describe
each node's own state, and are cheap to read at any size.
"""

from collections.abc import Iterator

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from runstate_api.core.replica import Replica
from runstate_api.core.unsafe_text import escape_label
from runstate_statemachine.core.declarations import EVENT_TYPES
from runstate_statemachine.core.events import declared_type
from runstate_statemachine.machine import ApplyResult
from runstate_statemachine.runs import retention
from runstate_statemachine.schema.errors import ERRORS
from runstate_statemachine.schema.log_entry import SYSTEM
from runstate_statemachine.store.tables import TABLES, Store
from runstate_statemachine.tenancy.spaces import SPACES

SPACES_MAX = 20  # only the first spaces seen get their own series, because a counter's labels must be stable
SPACE_LABELS = ("space_id", "space")


class MachineMetrics:
    """Collects the state machine's metrics. Spaces get their own labels only if `names` is set."""

    def __init__(self, replica: Replica, names: bool) -> None:
        self._replica = replica
        self._names = names
        self._spaces: dict[str, str] = {}  # ID to name
        # Start every series at 0, because Prometheus ignores the first value that it sees of a counter.
        self._outcomes = dict.fromkeys(("", *ERRORS), 0)  # by code, "" for success
        self._events = {} if names else self._zero_counts("")  # by space and type
        replica.subscribe(self._on_applied)

    def collect(self) -> Iterator[Metric]:
        replica, machine = self._replica, self._replica.machine
        yield CounterMetricFamily(
            "runstate_machine_defects",
            "Operations and scheduled actions rolled back after an internal error.",
            value=machine.internal_errors,
        )
        outcomes = CounterMetricFamily(
            "runstate_machine_operations",
            "Operations applied while this node was the leader, by error code.",
            labels=("code",),
        )
        for code, number in sorted(self._outcomes.items()):
            outcomes.add_metric((code,), number)
        yield outcomes
        events = CounterMetricFamily(
            "runstate_events", "Events emitted while this node was the leader, by type.", labels=(*SPACE_LABELS, "type")
        )
        for (space, type_), number in sorted(self._events.items()):
            events.add_metric((space, self._spaces.get(space, ""), type_), number)
        yield events
        records = GaugeMetricFamily(
            "runstate_machine_records", "Records in this node's state, by table.", labels=("table",)
        )
        for name, table in sorted(TABLES.items()):
            records.add_metric((name,), len(machine.store.rows(table)))
        yield records
        ceiling = retention.ceiling(machine.view("", SYSTEM))
        yield GaugeMetricFamily(
            "runstate_machine_records_ceiling",
            "Records of all spaces above which ended runs are purged for low memory, or 0 if memory has room.",
            value=0 if ceiling is None else ceiling.records,
        )
        items = GaugeMetricFamily(
            "runstate_machine_due_items",
            "Scheduled actions, such as lease expiries and timers, by clock.",
            labels=("clock",),
        )
        late = GaugeMetricFamily(
            "runstate_machine_due_late_seconds", "How far the earliest scheduled action is overdue.", labels=("clock",)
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
            counted = self._label(store, space), declared_type(type_)
            events[counted] = events.get(counted, 0) + 1

    def _label(self, store: Store, space_id: str) -> str:
        """Return the `space_id` label for a space, or "" if it is aggregated with the others."""
        if space_id in self._spaces:
            return space_id
        space = store.rows(SPACES).get(space_id)
        if not self._names or space is None or len(self._spaces) == SPACES_MAX:
            return ""
        self._spaces[space_id] = escape_label(space.name)
        self._events |= self._zero_counts(space_id)
        return space_id

    @staticmethod
    def _zero_counts(space: str) -> dict[tuple[str, str], int]:
        return {(space, type_): 0 for type_ in EVENT_TYPES}
