"""The checkers accept the generations that forgets and retries start, and detect each kind of violation."""

import pytest

from chaos.checks import generations
from chaos.workloads import once, queue
from tests.chaos.test_workloads import SECOND, evidence, fact

KEY = once.key_of(7)


def expect(violations, text):
    """Assert that there is no violation if `text` is None, and otherwise one that contains it."""
    found = list(violations)
    assert not found if text is None else any(text in one for one in found), found


def event(kind, subject, at="t1", **payload):
    return {"type": kind, "aggregate": {"id": subject}, "createdAt": at, "payload": payload}


# ---------------------------------------------------------------------- once


def computed(at, did):
    """Return an execution at `at`, whose caller has the result half a second later."""
    return [fact(at, "once.did", number=7, did=did), got(at - 0.1, at + 0.5, did)]


def got(asked, at, did):
    return fact(at, "once.result", number=7, did=did, asked_ns=int(asked * SECOND))


def forget(began, ended=None, deleted=True, number=7):
    """Return a forget call. Without `ended`, its outcome is unknown."""
    facts = [fact(began, "once.forgetting", number=number, call=began)]
    return facts if ended is None else [*facts, fact(ended, "once.forgot", call=began, deleted=deleted)]


A, B, C = computed(1, "a"), computed(5, "b"), computed(9, "c")


@pytest.mark.parametrize(
    ("facts", "violation"),
    [
        pytest.param([*A, *forget(2, 3), *B], None, id="a forget between two results"),
        pytest.param([*A, *forget(0), *B], None, id="an unknown forget takes effect late"),
        pytest.param([*A, *forget(2, 3), *B, got(2.5, 8, "a")], None, id="a slow call has the old result"),
        pytest.param([*A, *forget(2, 8), *forget(3, 4), *B, *C], None, id="overlapping forgets"),
        pytest.param([*A, *forget(2, 3, number=9), *B], "two results", id="another key was forgotten"),
        pytest.param([*A, *forget(2, 3, deleted=False), *B], "two results", id="the forget found nothing"),
        pytest.param([*A, *forget(0, 0.5), *B], "two results", id="the forget came too early"),
        pytest.param([*A, *B, *forget(6, 7)], "two results", id="the forget came too late"),
        pytest.param([*A, *forget(2, 8), *B, *C], "two results", id="one forget deletes two results"),
        pytest.param([*A, *forget(2), *B, got(6, 7, "a")], "two results", id="the old result comes back"),
        pytest.param([*A, *forget(2, 3), got(4, 5, "a")], "after it was forgotten", id="the result survives"),
    ],
)
def test_a_once_result_changes_only_with_a_forget(facts, violation):
    expect(once.check(evidence(*facts)), violation)


COMPLETED, FORGOTTEN = event("once.completed", KEY, generation=1), event("once.forgotten", KEY, generation=1)


@pytest.mark.parametrize(
    ("facts", "events", "violation"),
    [
        pytest.param(forget(1, 2), [COMPLETED, FORGOTTEN, COMPLETED], None, id="one forget"),
        pytest.param([*forget(1), *forget(2)], [COMPLETED, FORGOTTEN], None, id="unknown outcomes"),
        pytest.param([], [COMPLETED, COMPLETED], "completed twice", id="two results"),
        pytest.param(forget(1, 2), [COMPLETED, FORGOTTEN] * 2, "forgotten 2 times", id="replayed"),
        pytest.param(forget(1, 2, deleted=False), [COMPLETED, FORGOTTEN], "forgotten 1 times", id="a late copy"),
        pytest.param(forget(1, 2), [COMPLETED], "forgotten 0 times", id="lost"),
    ],
)
def test_each_forget_call_starts_at_most_one_generation(facts, events, violation):
    expect(generations.check_forgets(evidence(*facts, events=events)), violation)


# ---------------------------------------------------------------------- jobs


def attempt(at, did, task, retry_of=None):
    return fact(at, "queue.did", number=-7, did=did, attempt=1, task=task, retry_of=retry_of)


def failed(asked, at, task="old"):
    return fact(at, "queue.failed", task=task, asked_ns=int(asked * SECOND))


def result(did, task="new"):
    return fact(9, "queue.result", number=-7, did=did, task=task)


def retried_all(asked, at, count=1):
    return fact(at, "queue.retried_all", count=count, asked_ns=int(asked * SECOND))


FAILURE = [attempt(1, "a", "old"), failed(0, 2)]
RETRIED = fact(4, "queue.retried", task="old", latest="new")
SECOND_GENERATION = attempt(5, "b", "new", "old")


@pytest.mark.parametrize(
    ("facts", "violation"),
    [
        pytest.param([RETRIED, SECOND_GENERATION, failed(3, 8), result("b")], None, id="a retry succeeds"),
        pytest.param([retried_all(1, 3), failed(4, 5)], None, id="a bulk retry came before the failure"),
        pytest.param([attempt(2, "b", "old")], "executed as both", id="one attempt runs twice"),
        pytest.param([result("a")], "another generation", id="an old attempt completes the new task"),
        pytest.param([result("a", "old")], "both failed and", id="two outcomes"),
        pytest.param([fact(9, "queue.gathered", number=-7, did="x")], "none of its", id="a gather invents a result"),
        pytest.param([SECOND_GENERATION, fact(6, "queue.late", did="b"), result("b")], "had ended", id="late"),
        pytest.param([RETRIED, failed(5, 6)], "after it was retried", id="an old failure after a retry"),
        pytest.param([retried_all(3, 4), failed(5, 6)], "after it was retried", id="a bulk retry skips it"),
        pytest.param([SECOND_GENERATION, failed(6, 7)], "after it was retried", id="its successor has started"),
        pytest.param(
            [SECOND_GENERATION, result("b"), attempt(6, "c", "third"), result("c", "third")],
            "two results",
            id="a job that succeeded runs again",
        ),
    ],
)
def test_a_caller_gets_the_outcome_of_the_current_generation(facts, violation):
    expect(queue.check(evidence(*FAILURE, *facts)), violation)


def retry(old, new, at="t1"):
    return [event("task.resubmitted", old, at, retriedAs=new), event("task.submitted", new, at, retryOf=old)]


CHAIN = [event("task.failed", "old"), *retry("old", "new"), event("task.failed", "new"), *retry("new", "third")]


@pytest.mark.parametrize(
    ("facts", "events", "violation"),
    [
        pytest.param([RETRIED, fact(5, "queue.retried", task="old", latest="third")], CHAIN, None, id="a chain"),
        pytest.param([], [*CHAIN, *retry("old", "twin")], "2 successors", id="two in the events"),
        pytest.param([fact(5, "queue.successor", task="old", successor="twin")], CHAIN, "2 successors", id="response"),
        pytest.param([attempt(5, "b", "twin", "old")], CHAIN, "2 successors", id="a second one is delivered"),
        pytest.param([], retry("old", "new"), "had not failed", id="a task that did not fail"),
        pytest.param([RETRIED], CHAIN[:1], "does not succeed it", id="a lost retry"),
    ],
)
def test_a_failed_task_has_at_most_one_successor(facts, events, violation):
    expect(generations.check_successors(evidence(*facts, events=events)), violation)


# ---------------------------------------------------------------------- fencing and audit


def fenced(task, generation, number=1):
    return fact(1, "queue.fenced", task=task, attempt=number, generation=generation)


def stale(kind, accepted):
    return fact(1, f"{kind}.stale", request="/complete", accepted=accepted)


def acquired(generation):
    return event("once.acquired", KEY, generation=generation)


ADOPTED = [event("task.submitted", "new"), event("task.resubmitted", "old", retriedAs="new")]


@pytest.mark.parametrize(
    ("facts", "events", "violation"),
    [
        pytest.param([stale("once", False), stale("queue", False)], [], None, id="old tokens are rejected"),
        pytest.param([stale("once", True)], [], "accepted the token", id="an old once token"),
        pytest.param([stale("queue", True)], [], "accepted the token", id="an old task token"),
        pytest.param([], [acquired(1), COMPLETED, FORGOTTEN, acquired(2)], None, id="once numbers increase"),
        pytest.param([], [acquired(1), COMPLETED, FORGOTTEN, acquired(1)], "1 after 1", id="once numbers restart"),
        pytest.param([], [acquired(1), acquired(2), COMPLETED], "its holder had 2", id="an old holder completes"),
        pytest.param([fenced("old", 1), fenced("old", 2, 2), fenced("new", 3)], CHAIN, None, id="tasks increase"),
        pytest.param([fenced("old", 1), fenced("new", 1)], CHAIN, "1 after 1", id="task numbers restart"),
        pytest.param([fenced("old", 2), fenced("third", 2)], CHAIN, "2 after 2", id="across an unseen generation"),
        pytest.param([fenced("old", 1), fenced("old", 1, 2)], [], "1 after 1", id="within a task"),
        pytest.param([fenced("old", 2), fenced("new", 1)], ADOPTED, None, id="an existing task is the successor"),
    ],
)
def test_earlier_generations_stay_fenced(facts, events, violation):
    expect(generations.check_fencing(evidence(*facts, events=events)), violation)


def row(operation, at="t1", **answer):
    return {"operation": operation, "at": at, "actor": "key", "request": {"key": KEY}, "answer": answer}


FORGET_ROW, BULK_ROW = row("once.forget", generation=1), row("tasks.retry-many", changed=1)
ONE_RETRY = retry("old", "new")


@pytest.mark.parametrize(
    ("facts", "events", "audit", "violation"),
    [
        pytest.param([], [FORGOTTEN, *ONE_RETRY], [FORGET_ROW, row("tasks.retry", taskId="new")], None, id="both"),
        pytest.param([retried_all(1, 2)], ONE_RETRY, [BULK_ROW], None, id="bulk"),
        pytest.param([], [FORGOTTEN], [], "without an audit record", id="a forget is missing"),
        pytest.param([], [], [FORGET_ROW], "did not happen", id="a forget is invented"),
        pytest.param([], ONE_RETRY, [row("tasks.retry", taskId="other")], "records 0", id="a retry is missing"),
        pytest.param([], [*ONE_RETRY, *retry("x", "y")], [BULK_ROW], "records 1", id="a bulk retry counts too few"),
        pytest.param([], [], [BULK_ROW], "counted 1", id="a bulk retry counts too many"),
        pytest.param([retried_all(1, 2, 2)], ONE_RETRY, [BULK_ROW], "reported 2", id="a worker is told too many"),
    ],
)
def test_each_new_generation_is_audited(facts, events, audit, violation):
    expect(generations.check_audit(evidence(*facts, events=events, audit=audit)), violation)


def test_a_full_audit_log_excuses_only_older_changes(monkeypatch):
    monkeypatch.setattr(generations, "ROWS_OF_SPACE_MAX", 1)
    audit = [row("tasks.retry", "t2", taskId="x")]
    expect(generations.check_audit(evidence(events=retry("old", "new", "t1"), audit=audit)), None)
    expect(generations.check_audit(evidence(events=retry("old", "new", "t3"), audit=audit)), "records 0")


def test_a_run_must_exercise_every_kind_of_generation():
    facts = [
        forget(1, 2)[1],
        RETRIED,
        retried_all(1, 2),
        fact(1, "queue.gather_failed", task="old"),
        fact(1, "queue.late", did="a"),
        stale("once", False),
        stale("queue", False),
    ]
    expect(generations.check_coverage(evidence(*facts, events=CHAIN)), None)
    for missing in facts:
        rest = [one for one in facts if one is not missing]
        expect(generations.check_coverage(evidence(*rest, events=CHAIN)), "no worker")
