"""Failed tasks, takeovers and paused queues in the diagnostics."""

from __future__ import annotations

from runstate_statemachine.diagnostics import failure_alerts, utilization, watch
from runstate_statemachine.schema.types import time_text
from tests.statemachine.support.failures import Jobs


def alerts(driver):
    return driver.ask("ops.attention")["attention"]


def test_the_alert_counts_only_failures_that_can_be_retried(driver):
    jobs = Jobs(driver)
    stopped, active = (driver.do("scopes.create", parent_id=jobs.run)["id"] for _ in range(2))
    for run in (jobs.run, stopped, active):
        jobs.fail("open", scope_id=run)
        jobs.fail("in time", scope_id=run, deadline=time_text(driver.wall_ms + 1_001))
        jobs.fail("overdue", scope_id=run, deadline=time_text(driver.wall_ms + 1_000))
    driver.do("scopes.cancel", scope_id=stopped, advance_ms=1_000)
    assert [(alert["kind"], alert["count"]) for alert in alerts(driver)] == [("FAILED", 4)]
    assert driver.ask("ops.queue", mailbox_id=jobs.queue)["failed"] == 9
    measured = dict(utilization.scan(lambda: driver.first.view("", b"")))
    assert measured["queue"].amounts["failed"] == 9


def test_the_alert_is_partial_beyond_the_newest_runs(driver, monkeypatch):
    jobs = Jobs(driver)
    for _ in range(3):
        jobs.fail("k", scope_id=driver.do("scopes.create", parent_id=jobs.run)["id"])
    monkeypatch.setattr(failure_alerts, "RUNS_MAX", 1)
    found = driver.ask("ops.attention")
    assert (found["attention"][0]["count"], found["partial"]) == (2, True)


def test_a_lost_task_is_only_a_warning_once_it_is_taken_over(driver):
    jobs = Jobs(driver)
    driver.do("mailboxes.change", mailbox_id=jobs.queue, max_attempts=2)
    jobs.submit("k", label="page 7")
    jobs.admit()
    driver.apply(advance_ms=30_000)
    (lost,) = alerts(driver)
    assert (lost["kind"], lost["severity"], lost["lost"][0]["label"]) == ("LOST", "bad", "page 7")
    jobs.admit(holder="bob")
    assert [(alert["kind"], alert["severity"]) for alert in alerts(driver)] == [("LOST", "warn")]
    assert driver.ask("ops.holders")["holders"][0]["holds"][0]["label"] == "page 7"


def test_the_history_of_a_task_starts_at_its_submission_and_has_every_error(driver, monkeypatch):
    jobs = Jobs(driver)
    for key in "abc":
        jobs.fail(key)
    driver.do("mailboxes.change", mailbox_id=jobs.queue, max_attempts=2)
    task = jobs.submit("k")
    for error in ("first", "second"):
        jobs.nack(jobs.admit(), error=error)
    monkeypatch.setattr(watch, "EXAMINED_MAX", 5)
    events = driver.ask("events.list", aggregate=f"task:{task}")["events"]
    assert [(event["type"], event["payload"].get("error")) for event in events] == [
        ("task.submitted", None),
        ("task.started", None),
        ("task.retried", "first"),
        ("task.started", None),
        ("task.failed", "second"),
    ]


def test_a_paused_queue_is_explained_and_not_blamed_on_its_workers(driver):
    jobs = Jobs(driver)
    task = jobs.submit("k")
    driver.do("mailboxes.pause", mailbox_id=jobs.queue)
    driver.apply(advance_ms=600_000)
    assert alerts(driver) == []
    assert [reason["code"] for reason in driver.ask("ops.explain", id=task)["reasons"]] == ["PAUSED"]
    queue = driver.ask("ops.queue", mailbox_id=jobs.queue).body
    assert (queue["paused"], queue["needs"][0]["could"], "untakenSince" in queue) == (True, False, False)
