"""A sample of the runs in which a provider bills as much as each request allows."""

from decimal import Decimal

import pytest

from tests.sdk_simulation.billing import BilledCall, check_cost
from tests.sdk_simulation.scenarios import BILLING, Scenario
from tests.sdk_simulation.search import search_workload


def test_the_bill_stays_within_each_cap_and_equals_the_costs_of_the_jobs(simulator, mode):
    outcome = simulator.run(Scenario(mode, BILLING, ((3, "kill"),)), keeps_events=True)
    assert outcome.problems == []
    for effect in ("of worker 2", "budget 'requests[", "retryOf"):
        assert any(effect in event for event in outcome.events), effect


def test_random_caps_and_incidents_pass(simulator, mode):
    runs = search_workload(simulator, BILLING, mode, range(1, 3))
    assert [f"{scenario.command}: {outcome.problems[0]}" for scenario, outcome in runs if outcome.problems] == []


@pytest.mark.parametrize(
    ("cost", "estimated", "problems"),
    [("0.20", "0", 0), ("0.21", "0.17", 0), ("0.04", "0", 1), ("0.21", "0", 1), ("0.21", "0.21", 1)],
)
def test_only_a_call_that_was_cut_off_may_be_estimated_and_never_too_low(cost, estimated, problems):
    calls = [BilledCall("finished", "acme/0", Decimal("0.04")), BilledCall("cut off", "acme/0", Decimal("0.16"))]
    assert len(list(check_cost(calls, {"finished"}, Decimal(cost), Decimal(estimated)))) == problems
