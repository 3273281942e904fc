"""A sample of the runs in which customers share a thread pool, a task and their inputs."""

from tests.sdk_simulation.scenarios import CUSTOMERS, Scenario
from tests.sdk_simulation.search import search_workload


def test_no_value_crosses_customers_when_a_worker_dies(simulator, mode):
    outcome = simulator.run(Scenario(mode, CUSTOMERS, ((20, "kill"),)), keeps_events=True)
    assert outcome.problems == []
    assert any("of worker 2" in event for event in outcome.events)


def test_random_incidents_pass(simulator, mode):
    runs = search_workload(simulator, CUSTOMERS, mode, range(1, 3))
    assert [f"{scenario.command}: {outcome.problems[0]}" for scenario, outcome in runs if outcome.problems] == []
