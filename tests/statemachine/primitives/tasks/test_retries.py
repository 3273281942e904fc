"""What a failed task keeps, and how its retry meets limits and retention. Golden scripts show the ordinary cases."""

from __future__ import annotations

import pytest

from tests.statemachine.support.driver import Driver
from tests.statemachine.support.failures import Jobs

DAY_MS = 86_400_000
LARGE = "x" * 60_000


def used_bytes(driver):
    return driver.first.store.usage[driver.space].bytes


def change_space(driver, **settings):
    assert driver.do("spaces.change", space_id=driver.space, settings=settings).status == 200


def test_a_traceback_keeps_its_last_8_kib_in_whole_characters(driver):
    jobs = Jobs(driver)
    task = jobs.submit("k")
    held = jobs.admit()
    traceback = "ü" * 5_000 + "KeyError!"
    assert jobs.nack(held, traceback=traceback)["state"] == "FAILED"
    assert jobs.get(task)["traceback"] == "ü" * 4_091 + "KeyError!"
    assert jobs.nack(held, traceback=traceback)["state"] == "FAILED"
    assert jobs.nack(held, traceback="another").code == "STALE_CLAIM"


def test_task_can_fail_in_a_full_space_and_its_input_counts_as_storage(driver):
    jobs = Jobs(driver)
    before = used_bytes(driver)
    task = jobs.submit("k", input=LARGE)
    held = jobs.admit()
    change_space(driver, maxBytes=before + 1_000)
    assert jobs.nack(held, traceback="t" * 8_000)["state"] == "FAILED"
    assert used_bytes(driver) - before > 68_000
    assert driver.do("tasks.retry", task_id=task).code == "RESOURCE_EXHAUSTED"
    assert jobs.get(task)["input"] == LARGE


def test_a_task_that_succeeds_keeps_only_its_label(driver):
    jobs = Jobs(driver)
    driver.do("mailboxes.change", mailbox_id=jobs.queue, max_attempts=2)
    before = used_bytes(driver)
    task = jobs.submit("k", input=LARGE, label="page 7")
    jobs.nack(jobs.admit(), traceback="t" * 8_000)
    held = jobs.admit()
    driver.do("messages.complete", message_id=held["messageId"], token=held["token"])
    assert jobs.get(task)["label"] == "page 7"
    assert used_bytes(driver) - before < 2_000


def test_a_task_that_fails_without_keeping_its_input_cannot_be_retried(driver):
    jobs = Jobs(driver)
    task = jobs.submit("k", input=1)
    jobs.nack(jobs.admit(), discard_input=True)
    assert "input" not in jobs.get(task).body
    assert driver.do("tasks.retry", task_id=task).code == "CONFLICT"
    assert driver.ask("ops.attention")["attention"] == []


def test_retried_admission_does_not_redeliver_a_failed_task(driver):
    jobs = Jobs(driver)
    jobs.submit("k", input=LARGE)
    jobs.nack(jobs.admit(idempotency=("poll", b"f")))
    assert jobs.admit(idempotency=("poll", b"f")).status == 204


def test_a_retry_goes_to_the_back_of_an_inbox_and_respects_its_backlog_limit(driver):
    jobs = Jobs(driver, mode="INBOX", backlog_limit=1)
    failed, waiting = jobs.fail("a"), jobs.submit("b")
    assert driver.do("tasks.retry", task_id=failed).code == "BACKLOG_FULL"
    driver.do("mailboxes.change", mailbox_id=jobs.queue, backlog_limit=2)
    assert driver.do("tasks.retry", task_id=failed)["created"]
    assert jobs.admit()["taskId"] == waiting


def test_a_retry_no_longer_requires_a_deleted_resource(driver):
    jobs = Jobs(driver)
    driver.do("permits.create", name="gpu", units=1)
    quota = driver.do("allowances.create", name="rate", units_limit=5, window_seconds=60)["id"]
    failed = jobs.fail("k", requirements={"pools": [{"name": "gpu"}], "quotas": [{"name": "rate"}]})
    assert not driver.do("allowances.delete", allowance_id=quota).code
    driver.do("tasks.retry", task_id=failed)
    held = jobs.admit()
    assert (len(held["grants"]), held["consumptions"]) == (1, [])


def test_subscriptions_stay_with_their_generation(driver):
    jobs = Jobs(driver)
    failed = jobs.fail("k", subscriber_id="ann")
    successor = driver.do("tasks.retry", task_id=failed)["taskId"]
    assert [jobs.get(task)["subscribers"] for task in (failed, successor)] == [1, 0]
    jobs.submit("k", subscriber_id="bob")
    assert [jobs.get(task)["subscribers"] for task in (failed, successor)] == [1, 1]


def test_purging_the_failed_task_leaves_the_key_with_its_successor(driver):
    jobs = Jobs(driver)
    failed = jobs.fail("k")
    successor = driver.do("tasks.retry", task_id=failed)["taskId"]
    driver.apply(advance_ms=31 * DAY_MS)
    assert jobs.get(failed).code == "NOT_FOUND"
    assert jobs.submit("k") == successor


def test_purging_the_successor_first_frees_the_key(driver):
    jobs = Jobs(driver)
    failed = jobs.fail("k")
    successor = driver.do("tasks.retry", task_id=failed)["taskId"]
    change_space(driver, resultDays=1)
    driver.do("tasks.cancel", task_id=successor)
    driver.apply(advance_ms=2 * DAY_MS)
    assert jobs.get(successor).code == "NOT_FOUND"
    assert driver.do("tasks.retry", task_id=failed).code == "CONFLICT"
    fresh = jobs.submit("k")
    assert fresh not in (failed, successor)
    driver.apply(advance_ms=30 * DAY_MS)
    assert (jobs.get(failed).code, jobs.submit("k")) == ("NOT_FOUND", fresh)


def test_a_task_whose_last_lease_expired_can_be_retried_before_the_sweep(driver, monkeypatch):
    jobs = Jobs(driver)
    task = jobs.submit("k")
    jobs.admit()
    monkeypatch.setattr("runstate_statemachine.machine.SWEPT_MAX", 0)
    assert driver.do("tasks.retry", task_id=task, advance_ms=30_000)["generation"] == 2


def test_retrying_and_forgetting_are_audited_once(driver):
    jobs = Jobs(driver)
    first, _ = jobs.fail("a"), jobs.fail("b")
    once = {"scope_id": jobs.run, "key": "k"}
    driver.do("once.complete", **once, token=driver.do("once.acquire", **once, holder="a", holder_session="s")["token"])
    for _ in range(2):
        driver.do("tasks.retry", task_id=first)
        driver.do("tasks.retry-many")
        driver.do("once.forget", **once)
    rows = driver.ask("audit.list", space_id=driver.space)["audit"]
    found = [row["operation"] for row in rows if row["operation"].startswith(("tasks.", "once."))]
    assert found == ["once.forget", "tasks.retry-many", "tasks.retry"]


@pytest.mark.parametrize("field", [{"label": "a"}, {"delay_ms": 1}])
def test_new_fields_need_feature_level_2(field):
    jobs = Jobs(Driver(feature_level=1))
    refused = jobs.driver.do("tasks.submit", scope_id=jobs.run, mailbox_id=jobs.queue, task_key="k", **field)
    assert refused.code == "VALIDATION_FAILED"


def test_only_a_task_that_fails_at_feature_level_2_can_be_retried():
    driver = Driver(feature_level=1)
    jobs = Jobs(driver)
    early, late = jobs.fail("early", input=1), jobs.submit("late", input=2)
    assert driver.do("tasks.retry", task_id=early).code == "NOT_FOUND"
    driver.raise_feature_level(2)
    jobs.nack(jobs.admit())
    listed = driver.ask("tasks.list-failed")["tasks"]
    assert [(task["label"], task["retryable"]) for task in listed] == [("early", False), ("late", True)]
    assert driver.do("tasks.retry", task_id=early).code == "CONFLICT"
    driver.do("tasks.retry", task_id=late)
    assert jobs.admit()["payload"] == 2


def test_retry_takes_its_key_from_another_queues_task_once_that_has_expired(driver):
    jobs = Jobs(driver)
    failed = jobs.fail("k", ttl_ms=0)
    Jobs(driver, "other", jobs.run).fail("k", ttl_ms=1_000)
    assert driver.do("tasks.retry", task_id=failed).code == "CONFLICT"
    assert driver.do("tasks.retry", task_id=failed, advance_ms=1_000)["taskId"] == jobs.submit("k")


@pytest.mark.parametrize("bulk", [False, True])
def test_retry_from_a_groups_run_does_not_take_back_a_reused_key(driver, bulk):
    jobs = Jobs(driver)
    group = driver.do("groups.create", parent_scope_id=jobs.run, mailbox_id=jobs.queue, condition="ALL_TERMINAL")
    fields = {"scope_id": group["scopeId"], "ttl_ms": 0}
    failed, newer = jobs.fail("k", **fields), jobs.submit("k", **fields)
    retried = driver.do("tasks.retry-many", scope_id=jobs.run) if bulk else driver.do("tasks.retry", task_id=failed)
    assert not retried.code
    assert jobs.get(jobs.get(failed)["retriedAs"])["scopeId"] == jobs.run
    assert jobs.submit("k", **fields) == newer
