"""A member that its group has cancelled keeps a message only if a retry can resume it."""

import pytest

from runstate_statemachine.primitives.groups import resumption
from runstate_statemachine.schema.types import time_text
from tests.statemachine.support.driver import Driver
from tests.statemachine.support.family import DAY_MS, Family


@pytest.fixture
def family():
    return Family(Driver(reload_every=5))


def paused_chain(family, length, **lead_fields):
    """Return paused tasks, each of which has gathered the next."""
    tasks = [family.start("lead", input=1, **lead_fields)]
    for number in range(1, length):
        tasks += family.gather(tasks[-1], [str(number)], cancel_with_owner=True)[1]
    for task in tasks:
        family.pause(task)
    return tasks


def cancel(family, task, **fields):
    family.do("tasks.cancel", task_id=task, **fields)
    family.settle()


def reopen(family, task):
    family.do("tasks.reopen", task_id=task, input=1)
    return family.admit()


def send(family, task):
    """Return the error code, or ""."""
    return family.driver.do("tasks.send", task_id=task, topic="sign-off", data=True).code


def pending(family, task):
    return [each["state"] for each in family.driver.ask("tasks.steps", task_id=task)["messages"]].count("pending")


@pytest.mark.parametrize(("level", "code"), [(6, "CONFLICT"), (7, "")])
@pytest.mark.parametrize("length", [2, 4])
def test_a_member_at_any_depth_keeps_a_message_from_level_7(length, level, code):
    family = Family(Driver(reload_every=5, feature_level=level))
    lead, *members = paused_chain(family, length)
    cancel(family, lead)
    assert family.state(members[-1]) == "CANCELLED"
    assert send(family, members[-1]) == code
    family.retry(lead)
    resumed = [reopen(family, member) for member in members]
    assert pending(family, resumed[-1]) == (0 if code else 1)


def test_it_keeps_messages_at_each_stage_of_repeated_retries(family):
    lead, middle, leaf = paused_chain(family, 3)
    link = leaf
    for _ in range(2):
        cancel(family, lead)
        assert send(family, link) == ""
        lead = family.retry(lead)
        assert send(family, link) == ""
        middle = reopen(family, middle)
        assert send(family, link) == ""
        leaf = reopen(family, leaf)
        for task in (lead, middle, leaf):
            family.pause(task)
    assert pending(family, leaf) == 6


def test_it_keeps_a_message_while_its_cancelled_owner_still_runs(family):
    lead = family.start("lead", input=1)
    _, [middle] = family.gather(lead, "a", cancel_with_owner=True)
    _, [leaf] = family.gather(middle, "b", cancel_with_owner=True)
    family.pause(leaf)
    family.pause(lead)
    cancel(family, lead)
    cancel(family, leaf, by_group=True)
    assert (family.state(middle), send(family, leaf)) == ("RUNNING", "")


@pytest.mark.parametrize(("end", "code"), [("fail", ""), ("complete", "CONFLICT")])
def test_below_an_ended_member_it_depends_on_whether_that_can_run_again(family, end, code):
    lead = family.start("lead", input=1)
    _, [middle] = family.gather(lead, "a", cancel_with_owner=True)
    _, [leaf] = family.gather(middle, "b", cancel_with_owner=True)
    family.pause(leaf)
    getattr(family, end)(middle)
    family.pause(lead)
    cancel(family, lead)
    assert (family.state(leaf), send(family, leaf)) == ("CANCELLED", code)


@pytest.mark.parametrize("end", ["discarded input", "expired", "deadline passed", "stopped run", "retry succeeded"])
def test_it_refuses_a_message_if_the_lead_cannot_run_again(family, end):
    lead, _, leaf = paused_chain(family, 3, deadline=time_text(family.driver.wall_ms + DAY_MS))
    if end != "expired":
        cancel(family, lead, discard_input=end == "discarded input")
    if end in ("expired", "deadline passed"):
        family.settle(DAY_MS)
    elif end == "stopped run":
        family.do("scopes.cancel", scope_id=family.run)
    elif end == "retry succeeded":
        family.complete(family.retry(lead))
    assert (family.state(leaf), send(family, leaf)) == ("CANCELLED", "CONFLICT")


def test_it_refuses_a_message_after_its_own_deadline(family):
    lead = family.start("lead", input=1)
    group = family.create_group(lead, 1, cancel_with_owner=True)
    deadline = time_text(family.driver.wall_ms + DAY_MS)
    member = family.do("groups.submit", group_id=group, task_key="a", input=1, deadline=deadline)["taskId"]
    family.pause(lead)
    cancel(family, lead)
    assert send(family, member) == ""
    family.settle(DAY_MS)
    assert send(family, member) == "CONFLICT"


def test_it_keeps_a_message_while_an_owner_that_has_cancelled_it_can_still_fail(family):
    _, middle, leaf = paused_chain(family, 3)
    cancel(family, middle, by_group=True)
    assert [send(family, middle), send(family, leaf)] == [""] * 2


@pytest.mark.parametrize("group_end", ["enough results", "no owner"])
def test_it_refuses_a_message_if_no_retry_would_reopen_its_group(family, group_end):
    lead = family.start("lead", input=1)
    owner = {"name": "race", "owner_key": "lead", "owner_id": lead, "cancel_with_owner": True}
    where = {"parent_scope_id": family.run, "mailbox_id": family.queue}
    fields = owner if group_end == "enough results" else {}
    group = family.do("groups.create", condition="FIRST_ACCEPTED", **where, **fields)["groupId"]
    winner, loser = (family.do("groups.submit", group_id=group, task_key=key, input=1)["taskId"] for key in "ab")
    if group_end == "enough results":
        family.complete(family.admit())
        family.do("groups.accept", group_id=group, task_id=winner)
    else:
        cancel(family, loser, by_group=True)
    family.pause(lead)
    cancel(family, lead)
    assert (family.state(loser), send(family, loser)) == ("CANCELLED", "CONFLICT")


def test_it_keeps_a_message_if_the_lead_is_too_far_up_to_read(family, monkeypatch):
    lead, *_, leaf = paused_chain(family, 4)
    cancel(family, lead, discard_input=True)
    assert send(family, leaf) == "CONFLICT"
    monkeypatch.setattr(resumption, "OWNERS_MAX", 2)
    assert send(family, leaf) == ""
