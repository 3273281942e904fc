"""A task's options reach its worker and its retries, and the worker learns what the producer left out."""

from __future__ import annotations

import pytest

from runstate_statemachine.core.declarations import OPERATIONS
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import message_id_of
from runstate_statemachine.primitives.tasks import options
from runstate_statemachine.primitives.tasks.submission import NewRunTask
from tests.statemachine.support.failures import EVERY_OPTION, TRACE, Jobs

OTHER_PARENT = f"00-{'a3' * 16}-{'67' * 8}-00"
# Fields that are stored in another form, or that apply to one submission only.
NOT_OPTIONS = {
    *("task_key", "input", "deadline", "requirements", "work_limit", "priority", "retried_at", "origin_id"),
    *("delay_seconds", "delay_ms", "keep_position", "subscriber_id", "submission_id", "parent_id", "keyed_by"),
    "is_row",
}


def stored(driver, task_id):
    return options.given(driver.first.view(driver.space, b"").rows(MESSAGES)[message_id_of(task_id)])


def trace_of(admitted):
    return {name: admitted[name] for name in TRACE if name in admitted.body}


def group_of(jobs):
    made = jobs.driver.do("groups.create", mailbox_id=jobs.queue, condition="ALL_TERMINAL", parent_scope_id=jobs.run)
    return made["groupId"]


def end(jobs, operation, held, **fields):
    assert jobs.driver.do(operation, message_id=held["messageId"], token=held["token"], **fields).status == 200


def test_a_retry_keeps_every_option(driver):
    assert set(NewRunTask.__struct_fields__) - NOT_OPTIONS == options.LEVELS.keys() == EVERY_OPTION.keys()
    task = Jobs(driver).fail("k", input=1, **EVERY_OPTION)
    assert stored(driver, driver.do("tasks.retry", task_id=task)["taskId"]) == EVERY_OPTION


def test_a_scheduled_task_has_every_option_but_those_of_a_sender(driver):
    jobs = Jobs(driver)
    given = {name: value for name, value in EVERY_OPTION.items() if name not in {*TRACE, "unstreamed", "input_hash"}}
    driver.do("schedules.declare", scope_id=jobs.run, mailbox_id=jobs.queue, name="n", every_seconds=1, **given)
    driver.advance(1_000)
    assert stored(driver, jobs.admit()["taskId"]) == given


@pytest.mark.parametrize("name", ["tasks.submit", "tasks.submit-many", "groups.submit", "groups.submit-many"])
def test_a_trace_context_needs_level_4(name):
    later = {field.removeprefix("tasks."): level for field, level in OPERATIONS[name].later_fields.items()}
    assert [later[field] for field in TRACE] == [4, 4]


def test_the_first_producer_s_trace_context_stays(driver):
    jobs = Jobs(driver)
    task = jobs.submit("k", ttl_ms=0, submission_id="one", **TRACE)
    assert jobs.submit("k", ttl_ms=0, submission_id="one", traceparent=OTHER_PARENT) == jobs.submit("k") == task
    assert trace_of(jobs.admit()) == TRACE
    driver.do("groups.submit", group_id=group_of(jobs), task_key="member", input=1, traceparent=OTHER_PARENT)
    assert trace_of(jobs.admit()) == {"traceparent": OTHER_PARENT}


@pytest.mark.parametrize(
    "fields",
    [
        {"traceparent": TRACE["traceparent"].upper()},
        {"traceparent": f"00-{'0' * 32}-{'67' * 8}-01"},
        {"traceparent": f"00-{'a3' * 16}-{'0' * 16}-01"},
        {"traceparent": "ff" + OTHER_PARENT[2:]},
        {"traceparent": OTHER_PARENT, "tracestate": "a=" + "b" * 511},
        {"traceparent": OTHER_PARENT, "tracestate": "a=b\n"},
        {"tracestate": "a=b"},
    ],
)
def test_a_malformed_trace_context_is_rejected(driver, fields):
    jobs = Jobs(driver)
    result = driver.do("tasks.submit", scope_id=jobs.run, mailbox_id=jobs.queue, task_key="k", **fields)
    assert result.code == "VALIDATION_FAILED"


@pytest.mark.parametrize(
    ("operation", "fields", "kept"),
    [
        ("messages.complete", {}, False),
        ("messages.nack", {"retry": False, "discard_input": True}, False),
        ("messages.nack", {"retry": False}, True),
    ],
)
def test_a_trace_context_counts_as_storage_for_as_long_as_the_input(driver, operation, fields, kept):
    jobs, usage, growth = Jobs(driver), driver.first.store.usage, []
    for key, trace in (("a", {}), ("b", {}), ("c", TRACE)):  # the first also creates the queue's activity record
        before = usage[driver.space].bytes
        jobs.submit(key, input=1, **trace)
        end(jobs, operation, jobs.admit(), **fields)
        growth.append(usage[driver.space].bytes - before)
    assert growth[2] - growth[1] == (len("".join(TRACE.values())) if kept else 0)


@pytest.mark.parametrize(
    ("fields", "omitted"),
    [
        ({"input": "secret"}, ["label", "ttl"]),
        ({"input": "secret", "ttl_ms": 0}, ["label"]),
        ({"input": "page", "label": "page"}, ["ttl"]),
        ({"input": None, "ttl_ms": 0}, None),
    ],
)
def test_an_admission_lists_the_options_that_the_producer_omitted(driver, fields, omitted):
    jobs = Jobs(driver)
    jobs.submit("k", **fields)
    assert jobs.admit().body.get("omitted") == omitted


def test_a_member_and_its_retry_omit_no_ttl(driver):
    jobs = Jobs(driver)
    task = driver.do("groups.submit", group_id=group_of(jobs), task_key="member", input=1)["taskId"]
    jobs.nack(held := jobs.admit())
    driver.do("tasks.retry", task_id=task)
    assert held["omitted"] == jobs.admit()["omitted"] == ["label"]


@pytest.mark.parametrize(("fields", "omitted"), [({}, ["ttl"]), ({"input": 1}, ["label", "ttl"])])
def test_a_schedule_omits_a_label_only_if_it_has_an_input(driver, fields, omitted):
    jobs = Jobs(driver)
    driver.do("schedules.declare", scope_id=jobs.run, mailbox_id=jobs.queue, name="n", every_seconds=1, **fields)
    driver.advance(1_000)
    assert jobs.admit()["omitted"] == omitted


@pytest.mark.parametrize(
    ("endings", "redelivered"),
    [
        ([], False),
        (["take-back"], False),
        (["nack"], True),
        (["postpone"], True),
        (["postpone", "take-back"], True),
    ],
)
def test_an_admission_says_whether_a_handler_may_have_started_before(driver, endings, redelivered):
    jobs = Jobs(driver)
    driver.do("mailboxes.change", mailbox_id=jobs.queue, max_attempts=2)
    jobs.submit("k", ttl_ms=0)
    end(jobs, "messages.complete", jobs.admit())
    jobs.submit("k")  # its lease generations continue from those of the expired task
    fields = {"nack": {"retry": True}, "postpone": {"delay_ms": 0}, "take-back": {}}
    for ending in endings:
        end(jobs, f"messages.{ending}", jobs.admit(), **fields[ending])
    assert jobs.admit().body.get("redelivered", False) is redelivered


def test_a_retry_counts_as_redelivered(driver):
    jobs = Jobs(driver)
    driver.do("tasks.retry", task_id=jobs.fail("k"))
    assert jobs.admit()["redelivered"] is True


def test_a_key_with_another_input_hash_is_a_conflict_also_after_the_input_is_gone(driver):
    jobs = Jobs(driver)
    task = jobs.submit("k", input="yes", input_hash="a")
    end(jobs, "messages.complete", jobs.admit())
    assert jobs.submit("k", input_hash="a") == jobs.submit("k") == task
    refused = driver.do("tasks.submit", scope_id=jobs.run, mailbox_id=jobs.queue, task_key="k", input_hash="b")
    assert refused.status == 409
    assert jobs.submit("unhashed") == jobs.submit("unhashed", input_hash="a")


def test_a_submission_learns_that_it_has_created_the_task_before(driver):
    jobs = Jobs(driver)
    where = {"scope_id": jobs.run, "mailbox_id": jobs.queue, "task_key": "k"}
    responses = [driver.do("tasks.submit", **where, submission_id=each) for each in ("one", "one", "two", None)]
    assert ["sameSubmission" in each.body for each in responses] == [False, True, False, False]
