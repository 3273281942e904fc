"""A cancellation continues below the members that have ended."""

from random import Random

import pytest

from runstate_statemachine import machine
from runstate_statemachine.primitives.groups.cancellation import CANCELLATIONS
from runstate_statemachine.schema.types import time_text
from tests.statemachine.support.driver import Driver
from tests.statemachine.support.family import LEASE_MS, Family
from tests.tiers import seeds

OF_A_STEP = {"cancel_with_owner": True, "owner_step": 1, "cancel_with_step": True}


@pytest.fixture
def family():
    return Family(Driver(reload_every=5))


def chain(family, *keys):
    """Return running tasks, each of which has gathered the next."""
    tasks = [family.start(keys[0], input=1)]
    for key in keys[1:]:
        tasks += family.gather(tasks[-1], [key], cancel_with_owner=True)[1]
    return tasks


def cancel_paused(family, task):
    family.pause(task)
    family.cancel(task)
    family.settle()


@pytest.mark.parametrize(("level", "state"), [(6, "PAUSED"), (7, "CANCELLED")])
@pytest.mark.parametrize("end", ["complete", "fail"])
def test_a_cancellation_continues_below_ended_members_from_level_7(end, level, state):
    family = Family(Driver(reload_every=5, feature_level=level))
    lead, upper, lower, leaf = chain(family, "lead", "upper", "lower", "leaf")
    family.pause(leaf)
    getattr(family, end)(lower)
    getattr(family, end)(upper)
    assert family.state(leaf) == "PAUSED"
    cancel_paused(family, lead)
    assert family.state(leaf) == state
    assert family.rows(CANCELLATIONS) == 0


@pytest.mark.parametrize(("level", "state"), [(6, "PAUSED"), (7, "CANCELLED")])
def test_it_continues_below_a_member_that_completes_after_the_cancellation(level, state):
    family = Family(Driver(reload_every=5, feature_level=level))
    lead, member, leaf = chain(family, "lead", "member", "leaf")
    family.pause(leaf)
    cancel_paused(family, lead)
    assert family.state(leaf) == "PAUSED"
    family.complete(member)
    assert [family.state(member), family.state(leaf)] == ["SUCCEEDED", state]


@pytest.mark.parametrize("end", ["cancel", "deadline"])
def test_it_continues_below_a_member_whose_own_cancellation_stopped_at_level_6(end):
    family = Family(Driver(reload_every=5, feature_level=6))
    lead = family.start("lead")
    group = family.create_group(lead, 1, cancel_with_owner=True)
    family.do("groups.submit", group_id=group, task_key="a", input=1, deadline=time_text(family.driver.wall_ms + 9_000))
    upper = family.admit()
    _, [lower] = family.gather(upper, "b", cancel_with_owner=True)
    _, [leaf] = family.gather(lower, "c", cancel_with_owner=True)
    family.pause(leaf)
    family.complete(lower)
    family.pause(upper)
    if end == "cancel":
        family.cancel(upper)
    family.settle(9_000)
    family.driver.raise_feature_level(7)
    assert family.state(leaf) == "PAUSED"
    cancel_paused(family, lead)
    assert family.state(leaf) == "CANCELLED"


def test_it_waits_for_the_lease_of_a_cancelled_member_whose_handler_may_still_run(family):
    lead, member, leaf = chain(family, "lead", "member", "leaf")
    family.pause(leaf)
    family.cancel(member)
    cancel_paused(family, lead)
    assert family.state(leaf) == "PAUSED"
    family.settle(LEASE_MS)
    assert family.state(leaf) == "CANCELLED"


@pytest.mark.parametrize(("then", "state"), [("pause", "PAUSED"), ("complete", "CANCELLED"), ("fail", "CANCELLED")])
def test_a_member_that_was_retried_directly_keeps_its_jobs_only_while_it_is_unfinished(family, then, state):
    lead, member, leaf = chain(family, "lead", "member", "leaf")
    family.pause(leaf)
    family.fail(member)
    getattr(family, then)(family.retry(member))
    cancel_paused(family, lead)
    assert family.state(leaf) == state


@pytest.mark.parametrize(
    ("end", "level", "state"), [("complete", 9, "CANCELLED"), ("complete", 8, "PAUSED"), ("fail", 9, "PAUSED")]
)
def test_a_success_cancels_the_undecided_group_of_a_step_from_level_9(end, level, state):
    family = Family(Driver(reload_every=5, feature_level=level))
    lead = family.start("lead")
    _, [member] = family.gather(lead, ["member"], **OF_A_STEP)
    _, [leaf] = family.gather(member, ["leaf"], **OF_A_STEP)
    _, [shared] = family.gather(lead, ["shared"], name="sources")
    for task in (member, leaf, shared):
        family.pause(task)
    getattr(family, end)(lead)
    assert [family.state(task) for task in (member, leaf, shared)] == [state, state, "PAUSED"]


def test_a_success_after_the_end_of_its_groups_starts_no_walk(family):
    lead = family.start("lead")
    _, [member] = family.gather(lead, ["member"], **OF_A_STEP)
    family.complete(member)
    family.complete(lead)
    assert family.rows(CANCELLATIONS) == 0


def test_a_shared_group_of_an_ended_member_continues(family):
    lead, member = chain(family, "lead", "member")
    _, [shared] = family.gather(member, "a")
    family.pause(shared)
    family.complete(member)
    cancel_paused(family, lead)
    assert family.state(shared) == "PAUSED"


def test_a_retry_of_the_lead_resumes_the_jobs_below_a_failed_member(family):
    lead, member, leaf = chain(family, "lead", "member", "leaf")
    family.pause(leaf)
    family.fail(member)
    cancel_paused(family, lead)
    retried_at = family.read(family.retry(lead))["retriedAt"]
    for task in (member, leaf):
        family.do("tasks.reopen", task_id=task, input=1, retried_at=retried_at)
        resumed = family.admit()
    family.pause(resumed)
    family.settle(LEASE_MS)
    assert family.state(resumed) == "PAUSED"


def test_ended_tasks_that_are_members_of_each_others_groups_end_the_walk(family):
    lead, first, second = chain(family, "lead", "first", "second")
    family.do("groups.join", group_id=family.create_group(second, 1, cancel_with_owner=True), task_id=first)
    family.complete(first)
    family.complete(second)
    cancel_paused(family, lead)
    assert family.rows(CANCELLATIONS) == 0


@seeds(range(30), fast=3)
def test_no_job_of_a_random_tree_outlives_the_cancellation_of_its_lead(seed):
    random = Random(seed)
    family = Family(Driver(reload_every=20))
    lead = family.start("lead")
    tasks = [lead]
    childless = [lead]
    while len(tasks) < 12:
        owner = childless.pop(random.randrange(len(childless)))
        keys = [str(len(tasks) + number) for number in range(random.randint(1, 3))]
        _, members = family.gather(owner, keys, cancel_with_owner=True)
        tasks += members
        childless += members
    running = []
    for task in reversed(tasks[1:]):
        action = random.choice([family.pause, family.complete, family.fail, family.cancel, running.append])
        action(task)
    cancel_paused(family, lead)
    for task in random.sample(running, len(running)):
        if family.state(task) == "RUNNING":
            random.choice([family.pause, family.complete, family.fail])(task)
    family.settle(LEASE_MS)
    assert {family.state(task) for task in tasks} <= {"SUCCEEDED", "FAILED", "CANCELLED"}
    assert family.rows(CANCELLATIONS) == 0


@pytest.mark.slow
def test_the_jobs_below_many_ended_members_are_cancelled_over_several_entries():
    family = Family(Driver(reload_every=10**9, checked=False))
    lead = family.start("lead")
    group = family.create_group(lead, 600, cancel_with_owner=True)
    for number in range(600):
        family.do("groups.submit", group_id=group, task_key=str(number), input=1)
        member = family.admit()
        _, [leaf] = family.gather(member, "a", cancel_with_owner=True)
        family.pause(leaf)
        family.complete(member)
    family.pause(lead)
    family.cancel(lead)
    counts = []
    while family.rows(CANCELLATIONS):
        family.driver.apply(advance_ms=1)
        counts.append([event[1] for _, event in family.driver.applied.events].count("task.cancelled"))
    assert sum(counts) == 600
    assert 2 * max(counts) <= machine.SWEEP_WORK_MAX
