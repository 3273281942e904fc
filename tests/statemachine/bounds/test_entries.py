"""A log entry is bounded as a whole, even if each of its due items or operations does as much as it may."""

from dataclasses import replace

import pytest

from runstate_statemachine import machine
from runstate_statemachine.core import steps
from runstate_statemachine.runs.state import TEARDOWNS
from runstate_statemachine.schema.types import time_text
from runstate_statemachine.store.tables import DUE_KINDS
from tests.statemachine.support.driver import Driver
from tests.statemachine.support.work import executed_lines

WORKER = {"holder": "ann", "holder_session": "s"}


@pytest.fixture
def driver():
    return Driver(reload_every=10**9, checked=False)


def new_runs(driver, count, **fields):
    return [result["id"] for result in driver.apply([driver.operation("scopes.create", **fields)] * count)]


def submit_many(driver, run, queue, count):
    tasks = [{"taskKey": str(n)} for n in range(count)]
    return driver.operation("tasks.submit-many", scope_id=run, mailbox_id=queue, tasks=tasks)


def emitted(driver, type_):
    return [event[1] for _, event in driver.applied.events].count(type_)


def test_rejection_by_a_full_backlog_costs_the_same_however_many_runs_fill_it(driver):
    def cost(runs):
        queue = driver.do("mailboxes.create", name=str(runs), backlog_limit=100)["id"]
        driver.apply([submit_many(driver, run, queue, 100 // runs) for run in new_runs(driver, runs)])
        extra, results = submit_many(driver, *new_runs(driver, 1), queue, 1), []
        lines = executed_lines(lambda: results.extend(driver.apply([extra])))
        assert results[0].code == "BACKLOG_FULL"
        return lines

    assert cost(runs=100) < 1.5 * cost(runs=1)


@pytest.mark.slow
@pytest.mark.parametrize("end", ["stop", "deadline"])
def test_runs_that_end_together_are_cancelled_over_several_entries(driver, end):
    queue = driver.do("mailboxes.create", name="jobs")["id"]
    runs = new_runs(driver, 8, deadline=time_text(driver.wall_ms + 1000))
    for run in runs:
        driver.apply([submit_many(driver, run, queue, 200)])
    if end == "stop":
        driver.apply([driver.operation("scopes.cancel", scope_id=run) for run in runs])
    else:
        driver.apply(advance_ms=1000)
    cancelled = []
    for _ in range(3):
        driver.apply()
        cancelled.append(emitted(driver, "task.cancelled"))
    assert cancelled == [600, 600, 400]


def test_sweep_counts_the_runs_that_it_only_visits(driver, monkeypatch):
    monkeypatch.setattr(machine, "SWEEP_WORK_MAX", 10)
    runs = new_runs(driver, 3)
    for run in runs:
        new_runs(driver, 40, parent_id=run)
    driver.apply([driver.operation("scopes.cancel", scope_id=run) for run in runs])
    driver.apply()
    assert len(driver.first.store.rows(TEARDOWNS)) == 2


def test_failing_due_item_does_not_use_up_the_sweep(driver, monkeypatch):
    (table, due), runs = DUE_KINDS["scopes.tear-down"], new_runs(driver, 2)

    def fail_for_the_first(context, teardown):
        due.run(context, teardown)
        assert teardown.scope_id != runs[0]

    monkeypatch.setattr(machine, "SWEEP_WORK_MAX", 1)
    monkeypatch.setitem(DUE_KINDS, due.kind, (table, replace(due, run=fail_for_the_first)))
    driver.apply([driver.operation("scopes.cancel", scope_id=run) for run in runs])
    with driver.expecting_defects():
        driver.apply()
    assert [teardown.scope_id for teardown in driver.first.store.rows(TEARDOWNS).all()] == runs[:1]


def test_bulk_operations_share_the_work_of_their_entry_but_not_with_its_sweep(driver, monkeypatch):
    monkeypatch.setattr(steps, "ENTRY_WORK_MAX", 15)
    queue, (stopped, *runs) = driver.do("mailboxes.create", name="jobs")["id"], new_runs(driver, 4)
    driver.apply([submit_many(driver, stopped, queue, 10), driver.operation("scopes.cancel", scope_id=stopped)])
    results = driver.apply([submit_many(driver, run, queue, 10) for run in runs])
    assert [len(result["tasks"]) for result in results] == [10, 5, 1]


@pytest.mark.parametrize(("level", "second"), [(3, ""), (4, "UNAVAILABLE")])
def test_busy_entry_defers_only_long_searches(monkeypatch, level, second):
    monkeypatch.setattr(machine, "BUSY_WORK", 10)
    driver = Driver(reload_every=10**9, checked=False, feature_level=level)
    run, other_run = new_runs(driver, 2)
    queue, pool = (
        driver.do("mailboxes.create", name="jobs")["id"],
        driver.do("permits.create", name="p", units=40)["id"],
    )
    driver.do("permits.acquire", permit_id=pool, scope_id=run, units=40, **WORKER)
    for units in range(1, 41):
        needs = {"pools": [{"name": "p", "units": units}]}
        driver.do("tasks.submit", scope_id=run, mailbox_id=queue, task_key=f"blocked {units}", requirements=needs)
    driver.apply([submit_many(driver, one, queue, 2) for one in (run, other_run)])

    def admit(run, **envelope):
        return driver.operation("tasks.admit-many", scope_id=run, mailbox_id=queue, max_tasks=1, **WORKER, **envelope)

    unnumbered = admit(run, idempotency=("k", b""), attempt=0)
    results = driver.apply([admit(run), unnumbered, admit(other_run)])
    assert [result.code for result in results] == ["", second, ""]
    (retried,) = driver.apply([unnumbered])
    assert [task["taskKey"] for task in retried["tasks"]] == ["1"]


def test_busy_entry_leaves_the_waiters_of_a_pool_to_the_next_sweep(driver, monkeypatch):
    monkeypatch.setattr(machine, "BUSY_WORK", 1)
    (run,), pool = new_runs(driver, 1), driver.do("permits.create", name="p", units=1)["id"]
    driver.apply([driver.operation("permits.wait", permit_id=pool, scope_id=run, units=1, holder="ann")] * 21)
    driver.apply([driver.operation("scopes.create"), driver.operation("permits.resize", permit_id=pool, units=21)])
    assert emitted(driver, "permit.waiter-signaled") == 4
    driver.apply(advance_ms=1)
    assert emitted(driver, "permit.waiter-signaled") == 16
