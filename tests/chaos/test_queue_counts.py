"""The queue count check passes on correct counters and reports an incorrect one."""

from __future__ import annotations

from chaos.checks.queue_counts import QueueCountChecker
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.partitions import PARTITIONS, Partition
from runstate_statemachine.primitives.queues.records import FAILURE_COUNTS, READY, STATE_COUNTS
from tests.statemachine.support.driver import Driver


def test_detects_a_wrong_message_count() -> None:
    driver, recount = Driver(), QueueCountChecker()
    box = driver.do("mailboxes.create", name="jobs")["id"]
    run, over = (driver.do("scopes.create")["id"] for _ in range(2))
    for scope_id in (run, run, over):
        driver.do("messages.send", mailbox_id=box, scope_id=scope_id, payload=1)
    driver.do("messages.send", mailbox_id=box, scope_id=run, payload=1, delay_seconds=60)
    driver.do("messages.receive", mailbox_id=box, scope_id=run, holder="ann", holder_session="s1")
    driver.do("scopes.cancel", scope_id=over)
    recount.check(driver.first)
    assert (recount.seconds, recount.violations) == (1, [])

    sums = driver.first.store.rows(MESSAGES)._indexes[STATE_COUNTS].sums  # type: ignore[attr-defined]
    sums[box, READY] += 1
    recount.check(driver.first)
    assert len(recount.violations) == 1
    assert "queue jobs reports Counts(ready=2, delayed=1, leased=1, dead=0)" in recount.violations[0]


def test_a_retried_task_that_still_counts_as_failed_is_reported() -> None:
    driver, recount = Driver(), QueueCountChecker()
    box, run = driver.do("mailboxes.create", name="jobs")["id"], driver.do("scopes.create")["id"]
    for key in ("stays failed", "is retried"):
        driver.do("tasks.submit", mailbox_id=box, scope_id=run, task_key=key, input=1)
        task = driver.do("tasks.admit", mailbox_id=box, scope_id=run, holder="ann", holder_session="s1")
        driver.do("messages.nack", message_id=task["messageId"], token=task["token"], retry=False)
    driver.do("tasks.retry", task_id=task["taskId"])
    recount.check(driver.first)
    assert recount.violations == []

    driver.first.store.rows(MESSAGES)._indexes[FAILURE_COUNTS].sums[run, None] += 1  # type: ignore[attr-defined]
    recount.check(driver.first)
    (violation,) = recount.violations
    assert f"run {run} reports 2 failed tasks, but a recount gives 1" in violation


def test_detects_a_partition_that_outlives_its_tasks() -> None:
    driver, recount = Driver(checked=False), QueueCountChecker()
    box, run = driver.do("mailboxes.create", name="jobs")["id"], driver.do("scopes.create")["id"]
    driver.do("tasks.submit", mailbox_id=box, scope_id=run, task_key="k", partition="acme")
    driver.write(PARTITIONS, Partition(box, run, "globex", size=0))
    recount.check(driver.first)
    (violation,) = recount.violations
    assert "globex" in violation
