"""The tasks and groups that a postponed task names wake it, are kept for it, and are cancelled with it."""

import pytest

from runstate_statemachine import machine
from runstate_statemachine.primitives.groups.cancellation import CANCELLATIONS
from runstate_statemachine.primitives.job_waits.state import JOB_WAITS
from runstate_statemachine.primitives.tasks.waking import PROGRESS
from runstate_statemachine.schema.types import time_text
from tests.statemachine.support.driver import Driver
from tests.statemachine.support.family import DAY_MS, LEASE_MS, Family


@pytest.fixture
def family():
    return Family(Driver(reload_every=5))


@pytest.fixture
def lead(family):
    return family.start("lead")


# ---------------------------------------------------------------------- wakes


@pytest.mark.parametrize("is_early", [False, True], ids=["during the pause", "before the pause"])
@pytest.mark.parametrize("end", ["complete", "fail", "cancel", "deadline", "stop"])
def test_any_end_of_a_child_wakes_its_parent(family, lead, end, is_early):
    run = family.do("scopes.create", parent_id=family.run)["id"]
    child = family.start("child", scope_id=run, deadline=time_text(family.driver.wall_ms + 60_000))
    if not is_early:
        family.pause(lead, {"taskId": child})
        assert family.state(lead) == "PAUSED"
    if end == "deadline":
        family.settle(60_000)
    elif end == "stop":
        family.pause(child)
        family.do("scopes.cancel", scope_id=run)
    else:
        getattr(family, end)(child)
    if is_early:
        family.pause(lead, {"taskId": child})
    assert family.state(lead) == "PENDING"


@pytest.mark.parametrize(("fields", "ends"), [({}, 3), ({"minEnded": 2}, 2), ({"minEnded": 9}, 3)])
def test_a_group_wakes_at_its_count_or_when_it_is_finalized(family, lead, fields, ends):
    group, members = family.gather(lead, "abc")
    family.pause(lead, {"groupId": group, **fields})
    for member in members[:ends]:
        assert family.state(lead) == "PAUSED"
        family.complete(member)
    assert family.state(lead) == "PENDING"
    family.pause(family.admit(), {"groupId": group, **fields})
    assert family.state(lead) == "PENDING"


def test_a_target_of_another_space_counts_as_gone(family, lead):
    group, _ = family.gather(lead, "a")
    family.driver.space = family.driver.new_space("other")
    family.driver.actor = family.driver.key("other", "read", "work", "resource_config")
    other = Family(family.driver)
    other.pause(stranger := other.start("stranger"), {"taskId": lead}, {"groupId": group})
    assert (other.state(stranger), other.rows(JOB_WAITS)) == ("PENDING", 0)


@pytest.mark.parametrize("delay", ["backoff", "postponement", "keepOnly"])
def test_a_child_shortens_no_later_delay(family, lead, delay):
    child = family.start("child")
    family.pause(lead, {"taskId": child})
    family.do("tasks.wake", task_id=lead)
    family.admit()
    if delay == "backoff":
        family.do("messages.nack", retry=True, delay_ms=60_000, **family.deliveries[lead])
    elif delay == "postponement":
        family.do("messages.postpone", delay_ms=60_000, **family.deliveries[lead])
    else:
        family.pause(lead, {"taskId": child, "keepOnly": True})
    family.complete(child)
    assert family.state(lead) == "PAUSED"


def test_only_the_same_list_repeats_a_postponement(family, lead):
    wait = {"taskId": family.start("child")}
    family.pause(lead, wait)
    family.pause(lead, wait)
    with pytest.raises(AssertionError, match="STALE_CLAIM"):
        family.pause(lead)


@pytest.mark.parametrize("wait", [{}, {"taskId": "tsk_1", "groupId": "grp_1"}, {"taskId": "tsk_1", "minEnded": 1}])
def test_a_wait_names_exactly_one_target(family, lead, wait):
    with pytest.raises(AssertionError, match="each needs either taskId"):
        family.pause(lead, wait)


# ---------------------------------------------------------------------- kept results


def outlast_retention(family):
    family.settle(40 * DAY_MS)


def purge_results(family):
    family.do("purges.create", scope_id=family.run, results_older_than_seconds=0)


@pytest.mark.parametrize("delete", [outlast_retention, purge_results])
@pytest.mark.parametrize("target", ["ttl", "ended run", "retried job", "retried member"])
def test_results_are_kept_until_the_parent_ends(family, lead, target, delete):
    run = family.do("scopes.create", parent_id=family.run)["id"]
    if target == "retried member":
        group, tasks = family.gather(lead, "a")
        family.pause(lead, {"groupId": group})
    else:
        tasks = [family.start("child", scope_id=run, **({"ttl_ms": 0} if target == "ttl" else {}))]
        family.pause(lead, {"taskId": tasks[0]})
    if target.startswith("retried"):
        family.fail(tasks[0])
        family.settle()
        family.do("messages.postpone", delay_ms=DAY_MS, **family.deliveries[family.admit()])
        tasks.append(family.retry(tasks[0]))
    family.complete(tasks[-1])
    if target == "ended run":
        family.do("scopes.complete", scope_id=run)
    delete(family)
    assert "NOT_FOUND" not in map(family.state, tasks)
    if target == "retried member":
        assert family.driver.ask("groups.get", group_id=group)["members"] == 1
    family.cancel(lead)
    family.settle()
    delete(family)
    assert set(map(family.state, tasks)) == {"NOT_FOUND"}
    assert family.rows(JOB_WAITS) == 0


def test_the_key_of_a_kept_result_expires_on_time(family, lead):
    child = family.start("child", ttl_ms=1_000)
    family.pause(lead, {"taskId": child, "keepOnly": True})
    family.complete(child)
    family.settle(1_000)
    assert family.start("child") != child


# ---------------------------------------------------------------------- cycles


@pytest.mark.parametrize("suspected", [False, True])
def test_a_cycle_through_a_paused_parent_is_reported_to_the_last_to_join(family, lead, suspected):
    group, [child] = family.gather(lead, "a")
    family.pause(lead, {"groupId": group, "suspected": suspected})
    report = {"token": family.deliveries[child]["token"], "waits": [{"id": "1", "taskId": lead}]}
    checkpoint = family.do("waits.report", **report)["checkpoint"]
    assert (family.driver.do("waits.report", checkpoint=checkpoint, **report).code == "DEADLOCK") != suspected
    report["waits"][0]["suspected"] = True
    assert "job 'lead'" in family.do("waits.report", **report)["suspected"]


def test_a_paused_caller_cannot_be_gathered_by_its_member(family, lead):
    group, [child] = family.gather(lead, "a")
    family.pause(lead, {"groupId": group})
    with pytest.raises(AssertionError, match="DEADLOCK"):
        family.gather(child, ["lead"])


# ---------------------------------------------------------------------- cancellation


def test_cancelling_a_paused_lead_reaches_every_depth_and_resent_members(family, lead):
    group, [middle, resent] = family.gather(lead, "ab", cancel_with_owner=True)
    inner, [leaf] = family.gather(middle, "c", cancel_with_owner=True)
    family.do("tasks.cancel", task_id=resent, by_group=True)
    family.fail(resent)
    family.do("tasks.reopen", task_id=resent, input=1)
    family.pause(resent := family.admit())
    family.pause(middle, {"groupId": inner})
    family.pause(lead, {"groupId": group})
    family.cancel(lead)
    assert [family.state(middle), family.state(resent)] == ["CANCELLED"] * 2
    assert family.driver.do("messages.renew", **family.deliveries[leaf]).code == "STALE_CLAIM"


@pytest.mark.parametrize(
    ("case", "state"),
    [("cancelled", "CANCELLED"), ("retried", "PAUSED"), ("failed", "PAUSED"), ("shared group", "PAUSED")],
)
def test_members_of_a_running_lead_are_cancelled_only_after_its_lease(family, lead, case, state):
    _, [member] = family.gather(lead, "a")
    family.create_group(lead, 1, cancel_with_owner=case != "shared group")  # a rejoin can ask for it too
    family.pause(member)
    (family.fail if case == "failed" else family.cancel)(lead)
    assert family.state(member) == "PAUSED"
    if case == "retried":
        family.retry(lead)
    family.settle(LEASE_MS)
    assert family.state(member) == state


# ---------------------------------------------------------------------- bounded work


def crowd(kind, size):
    """Return a family in which a child of many parents, or a lead of many members, has just ended."""
    family = Family(Driver(reload_every=10**9, checked=False))
    first = family.start("first")
    if kind == "task.woken":
        for number in range(size):
            family.pause(family.start(str(number)), {"taskId": first})
    else:
        group = family.create_group(first, size, cancel_with_owner=True)
        for number in range(size):
            family.do("groups.submit", group_id=group, task_key=str(number), input=1)
        family.pause(first, {"groupId": group})
    family.cancel(first)
    return family


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["task.woken", "task.cancelled"])
def test_a_crowd_is_woken_or_cancelled_over_several_entries(kind):
    family = crowd(kind, 1_000)
    counts = []
    while family.rows(PROGRESS) or family.rows(CANCELLATIONS):
        family.driver.apply(advance_ms=1)
        counts.append([event[1] for _, event in family.driver.applied.events].count(kind))
    assert sum(counts) == 1_000
    assert 2 * max(counts) <= machine.SWEEP_WORK_MAX
