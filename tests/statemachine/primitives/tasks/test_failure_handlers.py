"""Listing failed tasks and retrying them in bulk."""

from __future__ import annotations

import pytest

from runstate_statemachine.primitives.tasks import failure_handlers
from runstate_statemachine.store import pagination
from tests.statemachine.support.failures import Jobs


def listed(driver, **filters):
    """Return the IDs on all pages, and check that each page reports their number."""
    found, totals, cursor = [], set(), None
    while not totals or cursor:
        answer = driver.ask("tasks.list-failed", limit=2, cursor=cursor, **filters)
        found += [task["id"] for task in answer["tasks"]]
        totals.add(answer["total"])
        cursor = answer["nextCursor"]
    assert totals == {len(found)}
    return found


def test_failures_are_filtered_by_subtree_and_queue(driver):
    pages = Jobs(driver)
    images = Jobs(driver, "images", pages.run)
    child = driver.do("scopes.create", parent_id=pages.run)["id"]
    a, b = pages.fail("a"), images.fail("b")
    c, d = pages.fail("c", scope_id=child), images.fail("d", scope_id=child)
    e = Jobs(driver, "elsewhere").fail("e")
    assert listed(driver) == [a, b, c, d, e]
    assert listed(driver, scope_id=pages.run) == [a, b, c, d]
    assert listed(driver, scope_id=child) == [c, d]
    assert listed(driver, mailbox_id=images.queue) == [b, d]
    assert listed(driver, scope_id=child, mailbox_id=images.queue) == [d]
    assert driver.do("tasks.retry-many", scope_id=child, mailbox_id=pages.queue)["changed"] == 1
    assert listed(driver, scope_id=pages.run) == [a, b, d]


def test_listing_examines_no_other_task(driver, monkeypatch):
    jobs = Jobs(driver)
    jobs.submit("delayed", delay_ms=60_000)
    driver.do("tasks.cancel", task_id=driver.do("tasks.retry", task_id=jobs.fail("retried"))["taskId"])
    failed = jobs.fail("k")
    monkeypatch.setattr(pagination, "EXAMINED_MAX", 1)
    assert [task["id"] for task in driver.ask("tasks.list-failed")["tasks"]] == [failed]


@pytest.mark.parametrize("limit", [1, 2, 5])
def test_a_bulk_retry_ends_although_the_new_tasks_fail_at_once(driver, limit):
    jobs = Jobs(driver)
    for key in "abcde":
        jobs.fail(key)
    changed, cursor = [], None
    while not changed or cursor:
        assert len(changed) <= 5
        batch = driver.do("tasks.retry-many", limit=limit, cursor=cursor)
        changed.append(batch["changed"])
        cursor = batch["nextCursor"]
        for _ in range(batch["changed"]):
            jobs.nack(jobs.admit())
    assert sum(changed) == 5
    assert [task["generation"] for task in driver.ask("tasks.list-failed")["tasks"]] == [2] * 5


def test_a_bulk_retry_stops_at_a_full_queue_and_resumes_there(driver):
    jobs = Jobs(driver, backlog_limit=2)
    *_, last = [jobs.fail(key) for key in "abc"]
    first = driver.do("tasks.retry-many")
    assert (first["changed"], listed(driver)) == (2, [last])
    assert driver.do("tasks.retry-many", cursor=first["nextCursor"]).code == "BACKLOG_FULL"
    jobs.nack(jobs.admit())
    rest = driver.do("tasks.retry-many", cursor=first["nextCursor"])
    assert rest.body == {"changed": 1, "skipped": 0, "nextCursor": None}


def test_a_bulk_retry_stops_when_the_space_becomes_full(driver):
    jobs = Jobs(driver)
    for key in "abc":
        jobs.fail(key, input="x" * 60_000)
    driver.do("spaces.change", space_id=driver.space, settings={"maxBytes": 240_000})
    first = driver.do("tasks.retry-many")
    assert first["changed"] == 1
    assert driver.do("tasks.retry-many", cursor=first["nextCursor"]).code == "RESOURCE_EXHAUSTED"


def test_a_bulk_retry_changes_a_bounded_number_of_records(driver, monkeypatch):
    jobs = Jobs(driver)
    for key in "abc":
        jobs.fail(key)
    monkeypatch.setattr(failure_handlers, "CHANGES_MAX", 4)
    first = driver.do("tasks.retry-many")
    assert (first["changed"], driver.do("tasks.retry-many", cursor=first["nextCursor"])["changed"]) == (2, 1)


def test_retry_rejected_midway_through_a_batch_is_undone(driver, monkeypatch):
    jobs = Jobs(driver)
    driver.do("permits.create", name="gpu", units=1)
    jobs.fail("a")
    refused = jobs.fail("b", requirements={"pools": [{"name": "gpu"}]})
    monkeypatch.setattr("runstate_statemachine.primitives.queues.selection.dispatch.BUCKETS_MAX", 1)
    assert driver.do("tasks.retry-many")["changed"] == 1
    assert listed(driver) == [jobs.submit("b")] == [refused]


def test_a_bulk_retry_starts_one_task_for_failures_that_share_a_key(driver):
    jobs = Jobs(driver)
    group = driver.do("groups.create", mailbox_id=jobs.queue, condition="ALL_TERMINAL", parent_scope_id=jobs.run)
    jobs.fail("k", scope_id=group["scopeId"])
    jobs.fail("k")
    assert driver.do("tasks.retry-many").body == {"changed": 2, "skipped": 0, "nextCursor": None}
    assert (jobs.admit().status, jobs.admit().status) == (200, 204)


def test_a_late_copy_of_an_empty_bulk_retry_leaves_later_failures_alone(driver):
    jobs = Jobs(driver)
    assert driver.do("tasks.retry-many", idempotency=("all", b"f"))["changed"] == 0
    failed = jobs.fail("k")
    assert driver.do("tasks.retry-many", idempotency=("all", b"f")).replayed
    assert listed(driver) == [failed]


def test_a_bulk_retry_rejects_the_cursor_of_a_list(driver):
    jobs = Jobs(driver)
    for key in "ab":
        jobs.fail(key)
    cursor = driver.ask("tasks.list-failed", limit=1)["nextCursor"]
    assert driver.do("tasks.retry-many", cursor=cursor).code == "VALIDATION_FAILED"
