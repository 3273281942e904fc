"""Search for faults, by enumeration or with random scenarios. Each search yields scenarios with their outcomes."""

from dataclasses import replace

from tests.generator.language.compositions import enumerate_programs
from tests.simulator.scenarios import Scenario, draw_scenario

SIZE_MAX = 2
ENUMERATED_INCIDENTS = ("delay", "lost-reply", "cancel", "kill", "outage")


def search_enumerated(simulator, mode, size_max=SIZE_MAX, stride=1):
    """Run each program up to a size. If it passes, run it again with each incident at each of its requests.

    With a `stride` of N, run only every Nth program, and every Nth of its repetitions.
    """
    programs = [text for size in range(1, size_max + 1) for text in enumerate_programs(size, mode)]
    repetitions = []
    for scenario, outcome in simulator.run_all(Scenario(mode, text) for text in programs[::stride]):
        yield scenario, outcome
        for number in () if outcome.problems else range(1, outcome.requests + 1):
            repetitions += [replace(scenario, incidents=((number, kind),)) for kind in ENUMERATED_INCIDENTS]
    yield from simulator.run_all(repetitions[::stride])


def search_at_random(simulator, mode, seeds):
    return simulator.run_all(draw_scenario(mode, seed) for seed in seeds)
