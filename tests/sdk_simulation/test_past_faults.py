"""The scenario of each past fault passes, and each mutant makes a scenario fail that passes without it."""

import re
from dataclasses import replace

import pytest

from tests.generator.language.notation import read
from tests.generator.language.rules import broken_rules
from tests.generator.traces import MODES
from tests.sdk_simulation.conftest import require
from tests.sdk_simulation.mutants import MUTANTS, mutated_sdk
from tests.sdk_simulation.past_faults import PAST_FAULTS
from tests.sdk_simulation.pool import Simulator
from tests.sdk_simulation.runner import SDK
from tests.sdk_simulation.scenarios import parse_scenario
from tests.source_files import ROOT


def scenario_of(program, options):
    return parse_scenario(f'{options} "{program}"')


@pytest.mark.parametrize(
    ("name", "kind"),
    [(name, kind) for name, (text, _) in PAST_FAULTS.items() for kind in MODES if not broken_rules(read(text), kind)],
)
def test_a_past_fault_is_gone(simulator, name, kind):
    require(kind)
    scenario = scenario_of(*PAST_FAULTS[name])
    outcome = simulator.run(replace(scenario, mode=kind))
    assert outcome.problems == []
    if kind == scenario.mode:
        assert all(number <= outcome.requests for number, _ in scenario.incidents), "an incident comes after the end"


def test_the_page_on_chaos_testing_lists_every_past_fault():
    listed = re.findall(
        r"^\| [^|]+ \| `([a-z_]+)` \|$", (ROOT / "chaos/README.md").read_text(encoding="utf-8"), re.MULTILINE
    )
    assert listed == list(PAST_FAULTS)


def test_each_mutant_fits_the_sdk():
    texts = {name: (SDK / "runstate" / mutant.file).read_text() for name, mutant in MUTANTS.items()}
    assert [name for name, text in texts.items() if text.count(MUTANTS[name].fixed) != 1] == []


@pytest.mark.parametrize("name", [name for name, mutant in MUTANTS.items() if mutant.program])
def test_a_mutant_is_reported(simulator, name):
    scenario = scenario_of(MUTANTS[name].program, MUTANTS[name].options)
    with mutated_sdk(name) as sdk, Simulator(sdk=sdk) as mutated:
        assert mutated.run(scenario).problems
    assert simulator.run(scenario).problems == []
