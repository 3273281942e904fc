"""A queue lacks a worker if those that poll it cannot replay the histories of its ready jobs."""

import pytest

from tests.statemachine.diagnostics.test_utilization import found
from tests.statemachine.support.failures import Jobs


class Tickets(Jobs):
    """A queue with two ready jobs whose histories have format 2. `busy` is a running job without a history."""

    def __init__(self, driver, busy_format):
        super().__init__(driver, "tickets")
        self.submit("busy")
        self.busy = self.take(busy_format)
        self.waiting = [self.submit(key) for key in "ab"]
        for delivery in [self.take(2), self.take(2)]:
            driver.do(
                "messages.append-steps", format=2, records=[{"number": 1, "kind": "step", "body": ""}], **delivery
            )
            driver.do("messages.postpone", delay_ms=0, **delivery)

    def take(self, history_format):
        held = self.admit(history_format=history_format, lease_seconds=3600)
        return {"message_id": held["messageId"], "token": held["token"]}

    def reports(self):
        """Return the alerts, the metric, the queue's missing format, and why the second job has not started."""
        alerts = [one["message"] for one in self.driver.ask("ops.attention")["attention"]]
        missing = self.driver.ask("ops.queue", mailbox_id=self.queue).body.get("missingFormat")
        (reason,) = self.driver.ask("ops.explain", id=self.waiting[1])["reasons"]
        return alerts, found(self.driver)["queue", "tickets"].amounts["unpolled_ms"], missing, reason["message"]


@pytest.mark.parametrize("older", [None, 1])
def test_older_workers_that_keep_working_do_not_hide_the_jobs_that_they_skip(driver, older):
    tickets = Tickets(driver, older)
    for number in range(4):
        tickets.submit(f"other {number}")
        driver.do("messages.complete", **tickets.take(older), advance_ms=10_000)
    alert = (
        "The workers of queue 'tickets' have skipped jobs for 40 seconds, because they cannot replay history format 2; "
        "2 jobs are ready. Start a worker with `durable=True` and a current SDK."
    )
    reason = (
        "no worker that can replay its steps (history format 2) has polled for it; start one with `durable=True` and a "
        "current SDK"
    )
    assert tickets.reports() == ([alert], 40_000, 2, reason)


@pytest.mark.parametrize("capable", [2, 3])
def test_capable_worker_that_is_busy_or_between_jobs_is_not_missing(driver, capable):
    tickets = Tickets(driver, capable)
    driver.apply(advance_ms=120_000)
    assert tickets.reports() == ([], 0, None, "1 ready job is ahead of it")
    driver.do("messages.complete", **tickets.busy)
    driver.apply(advance_ms=29_000)
    assert tickets.reports() == ([], 29_000, None, "1 ready job is ahead of it")


def test_job_that_has_just_become_ready_on_an_idle_queue_does_not_blame_a_format(driver):
    *_, reason = Tickets(driver, None).reports()
    assert "history format" not in reason
