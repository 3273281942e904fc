"""The cost of a task includes that of its descendants, or says what it lacks."""

import pytest

from runstate_statemachine.diagnostics.tasks import cost
from tests.statemachine.primitives.histories.test_questions import Askers


@pytest.fixture
def jobs():
    return Askers()


@pytest.fixture
def lead(jobs):
    lead = jobs.start("lead")
    jobs.append(lead, 1, "model", cost="0.0053")
    _, [finished, plain] = jobs.gather(lead, ["finished", "plain"])
    jobs.append(finished, 1, "model", cost="0.004")
    jobs.complete(finished)
    nested = jobs.start("nested", input=1, parent_id=plain)
    jobs.append(nested, 1, "model", cost="0.0006", estimated=True)
    jobs.fail(nested)
    jobs.do("tasks.retry", task_id=nested, from_step=1)
    jobs.append(jobs.admit(), 2, "model", cost="0.004")
    jobs.append(jobs.start("unrelated"), 1, "model", cost="9")
    return lead


def test_each_paid_call_of_every_level_and_generation_counts_once(jobs, lead):
    expected = {"cost": "0.0139", "estimatedCost": "0.0006", "descendants": 3, "withoutHistory": 1, "partial": False}
    assert jobs.driver.ask("tasks.cost", task_id=lead).body == expected


def test_total_of_a_large_family_is_partial(jobs, lead, monkeypatch):
    monkeypatch.setattr(cost, "READS_MAX", 3 * cost.TASK_READS + 2)
    found = jobs.driver.ask("tasks.cost", task_id=lead)
    assert (found["cost"], found["partial"]) == ("0.0093", True)
