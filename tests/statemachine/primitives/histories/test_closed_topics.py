"""A message on a topic that a wait closes is either received or refused."""

import pytest

from runstate_statemachine.primitives.histories import state
from tests.statemachine.primitives.histories.test_questions import Askers, refusal


@pytest.fixture
def jobs():
    return Askers()


@pytest.fixture
def task(jobs):
    task = jobs.start("turn", input=1)
    jobs.ask_for(task, "follow-up")
    return task


def send(jobs, task, topic="follow-up", **fields):
    return jobs.driver.do("tasks.send", task_id=task, topic=topic, data="The 14th!", **fields)


def test_topic_closes_only_when_its_messages_are_received(jobs, task):
    send(jobs, task, key="first")
    send(jobs, task, "other")
    refused = jobs.append(task, 2, "outcome", ends=1, closes="follow-up")
    assert refused.body["error"]["details"] == {"missedAnswer": 2}
    assert jobs.append(task, 2, "outcome", ends=1, receives=1, closes="follow-up").code == "VALIDATION_FAILED"
    jobs.append(task, 2, "outcome", ends=1, receives=1)
    jobs.ask_for(task, "follow-up", 3)
    assert not jobs.append(task, 4, "outcome", ends=3, closes="follow-up").code
    assert refusal(send(jobs, task)) == "closed"
    assert send(jobs, task, key="first")["duplicate"]
    assert not send(jobs, task, "other").code


@pytest.mark.parametrize(("from_step", "code"), [(None, "CONFLICT"), (3, "CONFLICT"), (1, "")])
def test_only_a_retry_from_an_earlier_step_opens_the_topic(jobs, task, monkeypatch, from_step, code):
    monkeypatch.setattr(state, "STEP_RECORDS", 1)  # so the first message precedes the sweep of the closing record
    jobs.append(task, 2, "outcome", ends=1, closes="follow-up")
    jobs.append(task, 3, "step")
    jobs.fail(task)
    assert refusal(send(jobs, task)) == "closed"
    jobs.do("tasks.retry", task_id=task, from_step=from_step)
    assert send(jobs, task).code == code
    jobs.settle()
    assert send(jobs, task).code == code


@pytest.mark.parametrize(("level", "from_step", "is_reported"), [(7, 1, True), (7, None, False), (6, 1, False)])
def test_repeated_key_reports_that_a_retry_has_discarded_its_message(level, from_step, is_reported):
    jobs = Askers(feature_level=level)
    task = jobs.start("turn", input=1)
    jobs.append(task, 1, "step")
    send(jobs, task, key="first")
    jobs.fail(task)
    jobs.do("tasks.retry", task_id=task, from_step=from_step)
    assert send(jobs, task, key="first").body.get("discarded", False) is is_reported
    jobs.complete(jobs.admit())
    assert send(jobs, task, key="first").body == {"number": 1, "duplicate": True}
