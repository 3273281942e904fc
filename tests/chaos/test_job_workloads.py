"""The checkers of partitions, schedules and wakes accept correct histories, and detect each kind of violation."""

import pytest

from chaos.checks.verdicts import check_workers
from chaos.workloads import hooks, parents, partitions, schedules, timers, wakes
from chaos.workloads.registry import COVERAGE
from tests.chaos.test_generations import event, expect
from tests.chaos.test_workloads import evidence, fact


@pytest.mark.parametrize(
    ("partition", "steps", "violation"),
    [
        ("ledger-a", "a.started a.lapsed a.started a.succeeded b.started", None),
        ("ledger-a", "a.started a.postponed b.started", "b overtook a"),
        ("tenant-a", "a.started b.started a.retried c.started", None),
        ("tenant-a", "a.started c.started", "c overtook b"),
        ("tenant-a", "a.started b.started c.started", "the cap is 2"),
    ],
)
def test_jobs_start_in_order_and_within_the_cap(partition, steps, violation):
    steps = f"a.submitted b.submitted c.submitted {steps}".split()
    events = [event(f"task{step[1:]}", step[0], label=f"{partition}/w1-1") for step in steps]
    expect(partitions.check(evidence(events=events)), violation)


@pytest.mark.parametrize(("second", "violation"), [([6, 7], None), ([4, 7], "at once"), ([1, 2], "out of order")])
def test_the_handlers_of_a_ledger_run_one_after_another(second, violation):
    results = fact(9, "partitions.results", partition="ledger-a", intervals=[[3, 5], second])
    expect(partitions.check(evidence(results)), violation)


def time(seconds):
    return f"2026-01-01T00:00:{seconds:06.3f}Z"


def timer(kind, due, at=None, task="a"):
    return event(f"timer.{kind}", "tmr", time(at or due), name="quick", fireAt=time(due), taskId=task)


def fired(task, due, at=None):
    return [event("task.submitted", task, time(at or due), taskKey="schedule:"), timer("fired", due, at, task)]


def ended(task, at):
    return event("task.succeeded", task, time(at))


FIRST, DONE = [timer("created", 1, 0.1), *fired("a", 1)], ended("a", 1.5)


@pytest.mark.parametrize(
    ("events", "violation"),
    [
        pytest.param([timer("skipped", 2), ended("a", 4.5), *fired("b", 5)], None, id="a slow job"),
        pytest.param([DONE, *fired("b", 2, 9.5), ended("b", 9.6), *fired("c", 10)], None, id="an outage"),
        pytest.param([DONE, *fired("b", 3)], "not its next time", id="a lost time"),
        pytest.param([DONE, *fired("b", 1, 1.6)], "not its next time", id="a repeated time"),
        pytest.param([DONE, *fired("b", 2, 1.6)], "early", id="an early firing"),
        pytest.param([DONE, timer("skipped", 2)], "had ended", id="a skip without a reason"),
        pytest.param(fired("b", 2), "was unfinished", id="overlapping jobs"),
        pytest.param([DONE, *(ended("other", at) for at in range(2, 7))], "overdue", id="a stalled schedule"),
        pytest.param(fired("b", 1)[:1], "of 0 firings", id="a second job"),
        pytest.param([DONE, timer("fired", 2, task="b")], "never submitted", id="no job"),
    ],
)
def test_each_scheduled_time_has_one_job_or_a_reason(events, violation):
    found = evidence(events=FIRST + events)
    expect(schedules.check(found), violation)
    expect(timers.check(found), None)


@pytest.mark.parametrize(("seconds", "violation"), [(1, None), (2, "not the time of its firing")])
def test_a_scheduled_job_receives_its_time(seconds, violation):
    expect(schedules.check(evidence(fact(1, "schedules.ran", task="a", input=time(seconds)), events=FIRST)), violation)


@pytest.mark.parametrize(
    ("steps", "delay_ms", "violation"),
    [
        ("started postponed woken started succeeded", 86_400_000, None),
        ("started woken postponed started succeeded", 0, None),
        ("started woken postponed", 86_400_000, "was lost"),
        ("started postponed started succeeded", 86_400_000, "during its delay"),
    ],
)
def test_a_job_continues_when_it_is_woken(steps, delay_ms, violation):
    events = [event(f"task.{step}", "a", delayMs=delay_ms) for step in steps.split()]
    expect(wakes.check(evidence(fact(1, "wakes.woke", task="a"), events=events)), violation)


@pytest.mark.parametrize(("steps", "violation"), [("postponed woken succeeded", None), ("postponed", "did not wake")])
def test_a_parent_continues_when_its_child_ends(steps, violation):
    events = [event(f"task.{step}", "a", delayMs=86_400_000) for step in steps.split()]
    expect(parents.check(evidence(fact(1, "parents.sent", task="a"), events=events)), violation)


@pytest.mark.parametrize(
    ("state", "jobs", "told", "violation"),
    [
        ("failed", 1, ["failed", "failed"], None),
        ("succeeded", 0, [], None),
        ("failed", 2, ["failed"], "has 2 hooks"),
        ("cancelled", 0, [], "were told []"),
        ("cancelled", 1, ["failed"], "were told [("),
        ("succeeded", 1, [], "has succeeded"),
    ],
)
def test_each_ending_without_success_has_one_hook(state, jobs, told, violation):
    events = [event("task.submitted", f"hook {number}", hookFor="a") for number in range(jobs)]
    facts = [fact(1, "hooks.told", task="a", name="x", state=each) for each in told]
    settled = fact(2, "hooks.settled", task="a", name="x", state=state)
    expect(hooks.check(evidence(*facts, settled, events=events)), violation)


def test_a_run_must_exercise_its_workloads():
    failed = {one.invariant for one in check_workers(evidence()) if not one.passed}
    assert failed >= {invariant for invariant, _ in COVERAGE.values()}
