"""A fixed sample of the searches that `make fuzz` runs in full."""

import pytest

from tests.simulator.search import search_at_random, search_enumerated

STRIDE = 41  # a prime, so that the sample has each kind of incident
SEEDS = range(1, 151)


def failures(runs):
    return [f"{scenario.command}: {outcome.problems[0]}" for scenario, outcome in runs if outcome.problems]


@pytest.mark.timeout(600)
def test_small_programs_pass(simulator, mode):
    assert failures(search_enumerated(simulator, mode, STRIDE)) == []


@pytest.mark.timeout(600)
def test_random_scenarios_pass(simulator, mode):
    assert failures(search_at_random(simulator, mode, SEEDS)) == []
