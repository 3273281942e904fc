"""A postponed task is woken by the retry of a task that it follows, and shows the unfinished ones as awaited."""

import pytest

from runstate_statemachine.primitives.groups import postponement
from runstate_statemachine.primitives.job_waits.state import JOB_WAITS
from tests.statemachine.support.driver import Driver
from tests.statemachine.support.family import Family


@pytest.fixture
def family():
    return Family(Driver(reload_every=5))


@pytest.fixture
def lead(family):
    return family.start("lead")


@pytest.mark.parametrize("is_early", [False, True], ids=["during the pause", "before the pause"])
@pytest.mark.parametrize("end", ["fail", "cancel"])
def test_the_retry_of_a_followed_task_wakes_its_parent(family, lead, end, is_early):
    group, (member, _) = family.gather(lead, "ab")
    wait = {"groupId": group, "followedTaskIds": [member]}
    getattr(family, end)(member)
    if not is_early:
        family.pause(lead, wait)
        assert family.state(lead) == "PAUSED"
    family.do("tasks.retry", task_id=member)
    if is_early:
        family.pause(lead, wait)
    assert family.state(lead) == "PENDING"


def test_a_followed_task_is_shown_until_it_ends_without_waking_its_parent(family, lead):
    first, second = family.start("first"), family.start("second")
    family.pause(lead, {"taskId": first, "followedTaskIds": [first, second]})
    assert [task["id"] for task in family.read(lead)["waitsFor"]["tasks"]] == [first, second]
    family.fail(second)
    assert family.state(lead) == "PAUSED"
    assert [task["id"] for task in family.read(lead)["waitsFor"]["tasks"]] == [first]


def test_a_followed_task_that_is_gone_does_not_wake_its_parent(family, lead):
    family.pause(lead, {"taskId": family.start("child"), "followedTaskIds": ["tsk_gone"]})
    assert family.state(lead) == "PAUSED"


def test_a_retry_shortens_no_delay_that_only_keeps_results(family, lead):
    child = family.start("child")
    family.fail(child)
    family.pause(lead, {"taskId": child, "keepOnly": True, "followedTaskIds": [child]})
    family.do("tasks.retry", task_id=child)
    assert family.state(lead) == "PAUSED"


def test_the_followed_tasks_of_all_waits_share_one_limit(family, lead, monkeypatch):
    monkeypatch.setattr(postponement, "WAITS_MAX", 3)
    children = [family.start(key) for key in "ab"]
    family.pause(lead, *[{"taskId": child, "followedTaskIds": children} for child in children])
    assert family.rows(JOB_WAITS) == 2 + 3


def test_following_needs_level_7():
    family = Family(Driver(feature_level=6))
    lead = family.start("lead")
    waits = [{"taskId": lead, "followedTaskIds": [lead]}]
    result = family.driver.do("messages.postpone", delay_ms=1, waits=waits, **family.deliveries[lead])
    assert result.code == "VALIDATION_FAILED"
