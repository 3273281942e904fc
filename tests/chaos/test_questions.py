"""The checkers of questions detect a job whose result contradicts its answers, and a run that misses a race."""

import pytest

from chaos.workloads import questions
from tests.chaos.test_generations import expect
from tests.chaos.test_workloads import evidence, fact


def answered(answer, outcome=None, job="a"):
    """An answer without an outcome has met a fault."""
    sent = fact(1, "questions.sent", job=job, answer=answer)
    return [sent, fact(2, "questions.outcome", job=job, answer=answer, outcome=outcome)] if outcome else [sent]


def returned(*answers):
    return [fact(3, "questions.returned", job="a", answer=answer) for answer in answers]


RACE = answered("yes", "accepted") + answered("no", "answered")
LATE = answered("late", "expired", job="b")
HASTENED = [fact(2, "questions.hastened", job="a")]


@pytest.mark.parametrize(
    ("facts", "violation"),
    [
        pytest.param(RACE + returned("yes", "yes"), None, id="the accepted answer"),
        pytest.param(answered("yes", "expired") + returned(None), None, id="a timeout"),
        pytest.param(answered("yes") + answered("no", "answered") + returned("yes"), None, id="unknown and applied"),
        pytest.param(answered("yes") + returned(None), None, id="unknown and not applied"),
        pytest.param(RACE + returned(None), "never got the accepted answer", id="a timeout after an answer"),
        pytest.param(RACE, "never got the accepted answer", id="asleep"),
        pytest.param(answered("no", "expired") + returned("no"), "refused as expired", id="a refused answer"),
        pytest.param(RACE + answered("also", "accepted") + returned("yes"), "accepted 2 answers", id="two accepted"),
        pytest.param(answered("yes") + returned(None, "yes"), "different results", id="a replay differs"),
        pytest.param(answered("yes", job="b") + returned("yes"), "not sent to it", id="another job's answer"),
    ],
)
def test_a_job_gets_exactly_the_answer_that_was_accepted(facts, violation):
    expect(questions.check(evidence(*facts)), violation)


@pytest.mark.parametrize(
    ("facts", "violation"),
    [
        (RACE + LATE + HASTENED + returned("yes", "yes"), None),
        (answered("yes", "accepted") + LATE + HASTENED + returned("yes", "yes"), "at another node"),
        (RACE + HASTENED + returned("yes", "yes"), "after its deadline"),
        (RACE + LATE + returned("yes", "yes"), "between a worker's poll and its timeout"),
        (RACE + LATE + HASTENED + returned("yes"), "replayed"),
    ],
)
def test_a_run_must_have_each_race(facts, violation):
    expect(questions.check_coverage(evidence(*facts)), violation)
