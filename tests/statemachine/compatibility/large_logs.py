"""Logs with enough large values that a bound on the bytes of one step, which level 2 lacks, would change the result."""

from __future__ import annotations

from tests.statemachine.compatibility.logs import Log, LogDriver

TASKS = 300
LARGE = "x" * 60_000
WORKER = {"holder": "ann", "holder_session": "s"}


class BusyRun:
    """A run with large results, failed tasks with large inputs, and pending tasks that share a deadline."""

    def __init__(self, level: int) -> None:
        self.driver = driver = LogDriver(level)
        self.run = driver.do("scopes.create")["id"]
        self.where = {"scope_id": self.run, "mailbox_id": driver.do("mailboxes.create", name="jobs")["id"]}
        self.succeeded, self.failed = [], []
        idle = driver.do("mailboxes.create", name="idle")["id"]
        for batch in range(6):  # so that a purge takes several steps at level 2 too
            tasks = [{"taskKey": f"idle {batch} {number}"} for number in range(256)]
            driver.do("tasks.submit-many", scope_id=self.run, mailbox_id=idle, tasks=tasks)
        for number in range(TASKS):
            self._finish_task(number, fails=number % 3 == 0)
        for number in range(TASKS // 3):
            once = {"scope_id": self.run, "key": f"once {number}"}
            driver.do("once.complete", **once, token=driver.do("once.acquire", **once, **WORKER)["token"], result=LARGE)
            driver.do(
                "tasks.submit", **self.where, task_key=f"late {number}", input=LARGE, deadline="2026-01-01T00:01:00Z"
            )

    def _finish_task(self, number: int, *, fails: bool) -> None:
        driver = self.driver
        driver.do("tasks.submit", **self.where, task_key=f"task {number}", input=LARGE if fails else number)
        taken = driver.do("tasks.admit", **self.where, **WORKER)
        lease = {"message_id": taken["messageId"], "token": taken["token"]}
        if fails:
            assert driver.do("messages.nack", **lease, retry=False, error="broken").status < 300
        else:
            assert driver.do("messages.complete", **lease, result={"payload": LARGE}).status < 300
        (self.failed if fails else self.succeeded).append(taken["taskId"])

    def retry_and_expire(self) -> None:
        self.driver.do("tasks.retry-many", scope_id=self.run, limit=100)
        for ms in (120_000, 8 * 86_400_000, 31 * 86_400_000):
            self.driver.advance(ms)
            self.driver.settle_due(limit=1_000)

    def use_during_a_purge(self) -> None:
        driver = self.driver
        other = driver.do("scopes.create")["id"]
        driver.do("scopes.cancel", scope_id=self.run)
        driver.do("purges.create", scope_id=self.run)
        for succeeded, failed in zip(self.succeeded[::-10], self.failed[::-5], strict=True):
            requests = [
                driver.operation("tasks.join", task_id=succeeded, subscriber_id="bob", scope_id=other),
                driver.operation("tasks.cancel", task_id=succeeded),
                driver.operation("tasks.retry", task_id=failed),
                driver.operation("messages.discard-many", mailbox_id=self.where["mailbox_id"], limit=1),
            ]
            driver.apply(requests, advance_ms=1)
        driver.settle_due(limit=1_000)


def large_logs(level: int) -> dict[str, Log]:
    """Return the logs by name. The level must be at least 2."""
    logs = {}
    for scenario in (BusyRun.retry_and_expire, BusyRun.use_during_a_purge):
        busy = BusyRun(level)
        scenario(busy)
        logs[scenario.__name__] = busy.driver.written()
    return logs
