"""Each known fault is an expected failure, and each mutant makes a scenario fail that passes without it."""

import pytest

from tests.generator.known_faults import KNOWN_FAULTS
from tests.simulator.conftest import require
from tests.simulator.mutants import MUTANTS, mutated_sdk
from tests.simulator.pool import Simulator
from tests.simulator.scenarios import parse_scenario
from tests.simulator.search import known_fault_of


def example_of(fault):
    return parse_scenario(f'{fault.options} "{fault.program}"')


@pytest.mark.parametrize("fault", KNOWN_FAULTS, ids=lambda fault: fault.name)
def test_known_fault(simulator, fault):
    scenario = example_of(fault)
    require(scenario.mode)
    outcome = simulator.run(scenario)
    assert outcome.problems, "the example passes: delete the fault if it is fixed, or else find a new example"
    assert known_fault_of(scenario, outcome) is fault, outcome.problems
    pytest.xfail(outcome.problems[0][:200])


@pytest.mark.parametrize("name", MUTANTS)
def test_a_mutant_is_reported_as_a_new_fault(simulator, name):
    scenario = example_of(MUTANTS[name])
    with mutated_sdk(name) as sdk, Simulator(sdk=sdk) as mutated:
        outcome = mutated.run(scenario)
    assert outcome.problems
    assert known_fault_of(scenario, outcome) is None
    assert simulator.run(scenario).problems == []
