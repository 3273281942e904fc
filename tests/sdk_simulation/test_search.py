"""A fixed sample of the searches that `make fuzz` runs in full."""

import pytest

from tests.sdk_simulation import search
from tests.sdk_simulation.booking import check_reservations
from tests.sdk_simulation.scenarios import BOOKING, Scenario


def failures(runs):
    return [f"{scenario.command}: {outcome.problems[0]}" for scenario, outcome in runs if outcome.problems]


@pytest.mark.timeout(600)
def test_small_programs_pass(simulator, mode):
    assert failures(search.search_enumerated(simulator, mode, search.SAMPLE_STRIDE)) == []


@pytest.mark.timeout(600)
def test_random_scenarios_pass(simulator, mode):
    assert failures(search.search_at_random(simulator, mode, search.SAMPLE_SEEDS)) == []


@pytest.mark.timeout(600)
def test_each_reservation_of_the_booking_agent_is_confirmed_or_released(simulator, mode):
    assert failures(search.search_booking(simulator, mode, search.SAMPLE_BOOKING_STRIDE)) == []


def test_a_typescript_step_holds_the_hook_back_after_its_attempt_has_stopped_waiting_for_it(simulator):
    assert simulator.run(Scenario("typescript", BOOKING, ((20, "long-cancel"),))).problems == []


def test_a_late_reservation_and_a_released_confirmation_are_problems():
    effects = ["released late", "reserved late", "reserved undone", "released undone", "reserved kept"]
    assert list(check_reservations(effects, ["undone", "kept", "kept"])) == [
        "the customer has a confirmation of undone, which was released or never reserved",
        "several customers have a confirmation of kept",
        "late is neither confirmed nor released",
    ]
