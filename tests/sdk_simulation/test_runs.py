"""A run repeats exactly, its incidents take place, and a failure shrinks to its cause."""

import subprocess
import sys
from dataclasses import replace

import pytest

from chaos.harness.builds import ROOT
from tests.sdk_simulation.mutants import mutated_sdk
from tests.sdk_simulation.pool import Simulator
from tests.sdk_simulation.scenarios import INCIDENTS, Scenario, draw_scenario, parse_scenario
from tests.sdk_simulation.shrinking import shrink

PROGRAM = "agent(draft(), paid(), ask(), approval())"
# Text in the events of that program which shows that an incident has had its effect.
EFFECTS = {
    "delay": "  12.",
    "lost-reply": "reset",
    "cancel": "/retry",
    "long-cancel": " 20",
    "kill": "of worker 2",
    "outage": "refused",
    "partition": "of worker 2",
    "shutdown": "it received SIGTERM",
    "deploy": "waits for another build",
    "rollback": "it received SIGTERM",
    "cancel-any": "/retry",
    "repair": "fromStep",
    "move": "of worker 2",
    "cap": "budget 'requests[",
    "wake": "/wake",
}


def test_a_seed_repeats_exactly_in_another_process_and_after_other_runs(simulator, mode):
    scenarios = [draw_scenario(mode, seed) for seed in range(1, 13)]
    digests = {scenario: outcome.digest for scenario, outcome in simulator.run_all(scenarios)}
    with Simulator() as other:
        assert {scenario: outcome.digest for scenario, outcome in other.run_all(reversed(scenarios))} == digests
    assert simulator.run(replace(scenarios[0], seed=99)).digest not in digests.values()


@pytest.mark.parametrize("kind", INCIDENTS)
def test_a_correct_program_passes_each_kind_of_incident(simulator, mode, kind):
    outcome = simulator.run(Scenario(mode, PROGRAM, ((2, kind),)), keeps_events=True)
    assert outcome.problems == []
    assert any(EFFECTS[kind] in event for event in outcome.events)


def test_the_command_of_a_scenario_describes_it():
    for scenario in (draw_scenario("threads", seed) for seed in range(50)):
        assert parse_scenario(scenario.command.partition(" run ")[2]) == scenario


def test_a_failure_shrinks_to_the_nodes_that_cause_it():
    program = "agent(draft(), model(), step(ask()), parallel(sequence(effect(part='steady'), paid()), raise_()), ask())"
    scenario = Scenario("async", program, ((30, "wake"),), seed=3)
    with mutated_sdk("starting-step") as sdk, Simulator(sdk=sdk) as simulator:
        smallest, outcome = shrink(simulator, scenario, simulator.run(scenario))
    assert smallest in [Scenario("async", f"agent(parallel({step}(), raise_()))") for step in ("effect", "paid")]
    assert outcome.problems == ["n2.request ran again, although worker 1 could record it"]


def test_the_command_prints_a_failure_with_its_source_and_exits_with_1():
    arguments = ["run", "--mutant", "starting-step", "agent(parallel(effect(), raise_()))"]
    done = subprocess.run(
        [sys.executable, "-m", "tests.sdk_simulation", *arguments], capture_output=True, text=True, cwd=ROOT
    )
    assert done.returncode == 1
    assert "await asyncio.gather(" in done.stdout
    assert "To repeat it: .venv/bin/python -m tests.sdk_simulation run --mode async" in done.stdout
