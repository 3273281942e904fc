"""No operation, due item or query examines more records in a larger service.

The declared bounds are lowered, so that a small state exceeds them. List a new bound in BOUNDS.
"""

from collections import Counter
from dataclasses import replace
from functools import partial
from importlib import import_module
from unittest import mock

import pytest

from runstate_statemachine import machine
from runstate_statemachine.core.declarations import OPERATIONS
from runstate_statemachine.schema.errors import ApiError
from runstate_statemachine.store.tables import DUE_KINDS, Rows
from tests.statemachine.bounds.calls import calls, read
from tests.statemachine.bounds.service import Service
from tests.statemachine.support.work import executed_lines

SMALL, LARGE, BOUND = 120, 360, 8
INVALID = ("VALIDATION_FAILED", "NOT_FOUND", "FORBIDDEN", "STALE_CLAIM")  # such a call would measure nothing
BOUNDS = {
    "core.events": "TRIM",
    "diagnostics.alert_rules": "NOTABLE_EVENTS_MAX ACTIVITY_EVENTS_MAX STUCK_MAX",
    "diagnostics.explain": "LANES_MAX RUNNING_MAX SCAN_MAX",
    "diagnostics.failure_alerts": "RUNS_MAX",
    "diagnostics.key_alerts": "WAITERS_MAX",
    "diagnostics.queue_stats": "LANES_MAX",
    "diagnostics.storage": "COMPARED_MAX",
    "diagnostics.awaited": "EXAMINED_MAX READS_MAX",
    "diagnostics.tasks.activity": "EXAMINED_MAX",
    "diagnostics.tasks.cost": "READS_MAX",
    "diagnostics.tasks.queries": "MERGED_RUNS_MAX",
    "diagnostics.tasks.questions": "EXAMINED_MAX MERGED_HISTORIES_MAX READS_MAX",
    "diagnostics.watch": "EXAMINED_MAX",
    "idempotency.state": "PURGED_AT_ONCE",
    "leasing.keyed": "CHANGES_MAX",
    "leasing.wait_queue": "PASSED_MAX",
    "leasing.waiter_probes": "PROBED_AT_ONCE",
    "machine": "SWEPT_MAX",
    "primitives.barriers.state": "STEP_RECORDS",
    "primitives.budgets.handlers": "OPEN_SHOWN_MAX ENDED_SHOWN_MAX",
    "primitives.budgets.keys": "STEP_RECORDS",
    "primitives.budgets.reservations": "OVERDUE_MAX",
    "primitives.budgets.spending": "STEP_RECORDS",
    "primitives.budgets.spending_handlers": "EXAMINED_MAX",
    "primitives.deadlocks.graph": "HOLDERS_MAX",
    "primitives.deadlocks.handlers": "EDGES_MAX",
    "primitives.groups.notifications": "WORK_MAX",
    "primitives.groups.state": "STEP_RECORDS",
    "primitives.histories.state": "BLOCK_RECORDS STEP_RECORDS",
    "primitives.pools.handlers": "GRANTS_SHOWN_MAX",
    "primitives.pools.state": "CHANGES_MAX EXPIRED_SCAN_MAX",
    "primitives.queues.counts": "RUNS_MAX",
    "primitives.queues.operations.dead_letters": "EXAMINED_MAX",
    "primitives.queues.operations.keyed_tasks": "RUNS_MAX",
    "primitives.queues.selection.dispatch": "BUCKETS_MAX KEY_BUCKETS_MAX SKIPPED_MAX",
    "primitives.queues.selection.unparking": "STEP_RECORDS",
    "primitives.quotas.state": "SERVE_BATCH_MAX",
    "primitives.streams.state": "STEP_RECORDS",
    "primitives.tasks.counts": "UNSWEPT_MAX",
    "primitives.tasks.history_query": "PAGE_ROWS",
    "primitives.tasks.hooks": "SUBMITTED_MAX",
    "primitives.tasks.subscriptions": "STEP_RECORDS",
    "runs.erasure": "STEP_RECORDS",
    "runs.purging": "STEP_RECORDS",
    "runs.space_deletion": "STEP_RECORDS",
    "runs.state": "STEP_RECORDS",
    "store.pagination": "EXAMINED_MAX",
}


class Costs:
    """The most records that each action has read, and lines that it has run. Lines reveal a scan of an index."""

    def __init__(self, patch, store):
        self.records, self.lines, self._reads = Counter(), Counter(), 0
        for rows in store._rows.values():
            rows.get = self._counting(rows.get)
        for name in ("__getitem__", "find", "first"):
            patch.setattr(Rows, name, self._counting(getattr(Rows, name)))
        for name in ("all", "ordered", "ordered_keys", "backwards", "backwards_keys"):
            patch.setattr(Rows, name, self._counting_items(getattr(Rows, name)))

    def _count(self, found):
        self._reads += 1
        return found

    def _counting(self, lookup):
        return lambda *arguments: self._count(lookup(*arguments))

    def _counting_items(self, scan):
        return lambda *arguments, **options: map(self._count, scan(*arguments, **options))

    def measure(self, label, action, *arguments):
        self._reads, results = 0, []
        lines = executed_lines(lambda: results.append(action(*arguments)))
        self.records[label] = max(self.records[label], self._reads)
        self.lines[label] = max(self.lines[label], lines)
        return results[0]


def measure_calls(costs, service, requests, when):
    """Measure each call by itself, without a sweep before it. Return the error codes by label."""
    errors = {}
    with mock.patch.object(machine, "SWEPT_MAX", 0):
        for label, (name, fields) in requests.items():
            try:
                if action := read(service, name, fields):
                    costs.measure(f"read of {label} when {when}", action)
            except ApiError as error:
                errors[label] = error.error.code
            if name in OPERATIONS:
                (result,) = costs.measure(f"{label} when {when}", service.try_out, [service.operation(name, **fields)])
                errors[label] = result.code
    return errors


def costs_at(size):
    service = Service(size, size)
    requests = calls(service, limit=BOUND)
    with pytest.MonkeyPatch.context() as patch:
        costs = Costs(patch, service.first.store)
        errors = measure_calls(costs, service, requests, "nothing is due")
        assert not {label: code for label, code in errors.items() if code in INVALID}, "correct these in `calls`"
        for kind, (table, due) in DUE_KINDS.items():
            patch.setitem(DUE_KINDS, kind, (table, replace(due, run=partial(costs.measure, kind, due.run))))
        for incident in service.incidents():
            service.apply()
            measure_calls(costs, service, requests, incident)
            service.drain()
    return costs


def grows(small, large, label):
    """A scan adds LARGE - SMALL records, or as many lines. Steps vary by less, with what they happen to meet."""
    before, after = small.records[label], large.records[label]
    expected_lines = small.lines[label] * max((after + 1) / (before + 1), 1)
    more_lines = large.lines[label] - expected_lines
    return after - before >= (LARGE - SMALL) // 2 or more_lines >= max(LARGE - SMALL, expected_lines / 3)


@pytest.mark.slow
def test_work_does_not_grow_with_the_service(monkeypatch):
    for module, names in BOUNDS.items():
        for name in names.split():
            monkeypatch.setattr(import_module(f"runstate_statemachine.{module}"), name, BOUND)
    small, large = costs_at(SMALL), costs_at(LARGE)
    growing = [
        f"{label}: {small.records[label]} to {records} records, {small.lines[label]} to {large.lines[label]} lines"
        for label, records in large.records.items()
        if grows(small, large, label)
    ]
    assert not growing, "\n".join(growing)
    assert set(DUE_KINDS) <= set(large.records), "make these due in `Service.incidents`"
