"""A fixed sample of the searches that `make fuzz` runs in full."""

import pytest

from tests.simulator.booking import check_reservations
from tests.simulator.scenarios import BOOKING, Scenario
from tests.simulator.search import search_at_random, search_booking, search_enumerated

STRIDE = 41  # a prime, so that the sample has each kind of incident
BOOKING_STRIDE = 151  # also a prime; its runs are longer
SEEDS = range(1, 151)


def failures(runs):
    return [f"{scenario.command}: {outcome.problems[0]}" for scenario, outcome in runs if outcome.problems]


@pytest.mark.timeout(600)
def test_small_programs_pass(simulator, mode):
    assert failures(search_enumerated(simulator, mode, STRIDE)) == []


@pytest.mark.timeout(600)
def test_random_scenarios_pass(simulator, mode):
    assert failures(search_at_random(simulator, mode, SEEDS)) == []


@pytest.mark.timeout(600)
def test_each_reservation_of_the_booking_agent_is_confirmed_or_released(simulator, mode):
    assert failures(search_booking(simulator, mode, BOOKING_STRIDE)) == []


def test_a_typescript_step_holds_the_hook_back_after_its_attempt_has_stopped_waiting_for_it(simulator):
    assert simulator.run(Scenario("typescript", BOOKING, ((20, "long-cancel"),))).problems == []


def test_a_late_reservation_and_a_released_confirmation_are_problems():
    effects = ["released late", "reserved late", "reserved undone", "released undone", "reserved kept"]
    assert list(check_reservations(effects, ["undone", "kept", "kept"])) == [
        "the customer has a confirmation of undone, which was released or never reserved",
        "several customers have a confirmation of kept",
        "late is neither confirmed nor released",
    ]
