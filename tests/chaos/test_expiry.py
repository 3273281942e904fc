"""The checkers accept expired generations and keyed children, and detect each kind of violation."""

import pytest

from chaos.checks import generations
from chaos.workloads import children, expiry
from tests.chaos.test_generations import event, expect
from tests.chaos.test_workloads import evidence, fact

KEY = "quote:long"  # its TTL is 2.5 seconds


def computed(kind, generation, did):
    return fact(1, f"expiry.{kind}", key=KEY, generation=generation, did=did)


def ran(task, submission, generation, attempt=1):
    return fact(1, "expiry.ran", key=KEY, task=task, submission=submission, generation=generation, attempt=attempt)


FIRST = [computed("did", 1, "a"), computed("result", 1, "a")]


@pytest.mark.parametrize(
    ("facts", "violation"),
    [
        pytest.param([*FIRST, computed("did", 2, "b"), computed("result", 2, "b")], None, id="two generations"),
        pytest.param([*FIRST, computed("did", 1, "b")], "executed as both", id="a generation is issued twice"),
        pytest.param([*FIRST, computed("result", 1, "b")], "second result", id="two results"),
        pytest.param([ran("t2", "s2", 3), ran("t1", "s1", 1), ran("t1", "s1", 2, 2)], None, id="two tasks"),
        pytest.param([ran("t1", "s1", 1), ran("t2", "s1", 2)], "ran as both", id="a resubmission runs again"),
        pytest.param([ran("t1", "s1", 1), ran("t2", "s2", 1)], "number 1 after 1", id="the numbers restart"),
        pytest.param([fact(1, "expiry.stale", request="/x", accepted=False)], None, id="an old token is rejected"),
        pytest.param([fact(1, "expiry.stale", request="/x", accepted=True)], "accepted", id="an old token works"),
    ],
)
def test_generations_are_separate(facts, violation):
    expect(expiry.check(evidence(*facts)), violation)


def timeline(key=KEY, **seconds):
    """Return events of one key. Each argument is an event type, with the seconds at which it occurs."""
    happened = sorted((at, kind.replace("_", ".")) for kind, times in seconds.items() for at in times)
    return [event(kind, key, f"2026-01-01T00:00:{at:06.3f}Z", key=key, generation=1) for at, kind in happened]


@pytest.mark.parametrize(
    ("events", "violation"),
    [
        pytest.param(timeline(once_acquired=[0, 1, 4.5], once_completed=[2]), None, id="at the TTL"),
        pytest.param(timeline(once_acquired=[1, 4.499], once_completed=[2]), "before its TTL", id="early result"),
        pytest.param(timeline(task_submitted=[1, 3], task_failed=[2]), "before its TTL", id="early task"),
        pytest.param(timeline(expiry.PURGED_KEY, task_submitted=[1, 3], task_succeeded=[2]), None, id="purged"),
        pytest.param(timeline(once_acquired=[1], once_completed=[2, 9]), "two outcomes", id="two outcomes"),
        pytest.param(timeline(task_submitted=[1, 9]), "second task", id="an unfinished task is replaced"),
    ],
)
def test_a_key_runs_again_only_after_its_ttl(events, violation):
    expect(expiry.check(evidence(events=events)), violation)


def test_a_purged_once_key_must_keep_its_fencing_numbers():
    events = timeline(expiry.PURGED_KEY, once_acquired=[1, 3], once_completed=[2, 4])
    expect(generations.check_forgets(evidence(events=events)), None)
    expect(generations.check_fencing(evidence(events=events)), "number 1 after 1")


def test_a_key_has_one_child():
    opened = [fact(1, "children.opened", key="k", run=run) for run in ("a", "a", "b")]
    expect(children.check(evidence(*opened[:2], events=[event("scope.created", "a", key="k")])), None)
    expect(children.check(evidence(*opened)), "2 child runs")
    expect(children.check(evidence(opened[0], events=[event("scope.created", "b", key="k")])), "2 child runs")


def test_a_run_must_reuse_keys():
    one_generation = evidence(*FIRST)
    expect(expiry.check_coverage(one_generation), "no worker computed an expired result again")
    found = expiry.check_coverage(evidence(*FIRST, computed("result", 2, "b")))
    assert "no worker computed an expired result again" not in found
