"""An agent outlasts an outage at requests that do not take their timeout from its grace."""

import pytest

from tests.sdk_simulation.scenarios import Scenario


@pytest.mark.parametrize("number", [7, 8, 9])
def test_agent_outlasts_a_declaration_that_a_job_without_a_grace_period_began(simulator, mode, number):
    program = "agent(draft(), send(agent(model(), queue='impatient'), delay(), model()))"
    assert simulator.run(Scenario(mode, program, ((number, "outage"),))).problems == []


@pytest.mark.parametrize("number", [4, 5, 6, 7])
def test_agent_outlasts_the_renewal_of_a_hold_that_arrived_late(simulator, mode, number):
    incidents = (number, "delay"), (number + 3, "outage")
    assert simulator.run(Scenario(mode, "agent(draft(), model(), model())", incidents)).problems == []
