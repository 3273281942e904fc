"""A fixed sample of the searches that `make fuzz` runs in full."""

import pytest

from tests.simulator.search import known_fault_of, search_at_random, search_enumerated

STRIDE = 41  # a prime, so that the sample has each kind of incident
SEEDS = range(1, 151)


def new_failures(runs):
    failures = [(scenario, outcome) for scenario, outcome in runs if outcome.problems]
    return [f"{each.command}: {outcome.problems[0]}" for each, outcome in failures if not known_fault_of(each, outcome)]


@pytest.mark.timeout(600)
def test_small_programs_meet_only_known_faults(simulator, mode):
    assert new_failures(search_enumerated(simulator, mode, STRIDE)) == []


@pytest.mark.timeout(600)
def test_random_scenarios_meet_only_known_faults(simulator, mode):
    assert new_failures(search_at_random(simulator, mode, SEEDS)) == []
