"""Search for faults, by enumeration or with random scenarios. Each search yields scenarios with their outcomes."""

from dataclasses import replace

from tests.generator.language.compositions import enumerate_failures_beside_waits, enumerate_programs
from tests.generator.language.fan_outs import enumerate_failures_beside_work
from tests.sdk_simulation.scenarios import BOOKING, INCIDENTS, Scenario, draw_scenario, draw_workload

# With these bounds, the enumeration for all kinds of worker takes about an hour on two cores.
SIZE_WITH_INCIDENTS = 2
SIZE_WITHOUT_INCIDENTS = 3
ENUMERATED_INCIDENTS = ("delay", "lost-reply", "cancel", "kill", "outage")
CANCELLATIONS = ("cancel", "long-cancel", "cancel-any", "repair")
# The sample of the test suite. The strides are primes, so that it has each kind of incident.
SAMPLE_STRIDE = 53
SAMPLE_BOOKING_STRIDE = 97
SAMPLE_SEEDS = range(1, 151)


def search_enumerated(simulator, mode, stride=1):
    """Run every small program. Run the smallest of those that pass again, with each incident at each request.

    With a `stride` of N, run only every Nth of those repetitions, and every Nth of the larger programs.
    """
    yield from simulator.run_all(Scenario(mode, text) for text in enumerate_failures_beside_work(mode))
    yield from simulator.run_all(Scenario(mode, text) for text in enumerate_failures_beside_waits(mode)[::stride])
    repetitions = []
    for size in range(1, SIZE_WITHOUT_INCIDENTS + 1):
        scenarios = [Scenario(mode, text) for text in enumerate_programs(size, mode)]
        has_incidents = size <= SIZE_WITH_INCIDENTS
        for scenario, outcome in simulator.run_all(scenarios if has_incidents else scenarios[::stride]):
            yield scenario, outcome
            if has_incidents and not outcome.problems:
                repetitions += _with_incidents(scenario, outcome.requests)
    yield from simulator.run_all(repetitions[::stride])


def _with_incidents(scenario, requests):
    # A cancellation takes a lease to reach the members of a gather.
    kinds = [*ENUMERATED_INCIDENTS, *(["long-cancel"] if "sub_agents" in scenario.program else [])]
    return [replace(scenario, incidents=((number, kind),)) for number in range(1, requests + 1) for kind in kinds]


def search_booking(simulator, mode, stride=1):
    """Run the booking agent, and then again with each kind of incident at each request.

    With a `stride` of N, run every Nth cancellation, and about half as large a share of the other incidents. Only a
    cancellation starts a hook while a step is running.
    """
    calm = Scenario(mode, BOOKING)
    outcome = simulator.run(calm)
    yield calm, outcome
    pairs = [(number, kind) for number in range(1, outcome.requests + 1) for kind in INCIDENTS]
    sample = [pair for pair in pairs if pair[1] in CANCELLATIONS][::stride]
    sample += [pair for pair in pairs if pair[1] not in CANCELLATIONS][:: 2 * stride - 1]
    yield from simulator.run_all(replace(calm, incidents=(pair,)) for pair in sample)


def search_workload(simulator, workload, mode, seeds):
    return simulator.run_all(draw_workload(workload, mode, seed) for seed in seeds)


def search_at_random(simulator, mode, seeds):
    return simulator.run_all(draw_scenario(mode, seed) for seed in seeds)


def search_sample(simulator, mode):
    """Run what `test_search.py` does."""
    yield from search_at_random(simulator, mode, SAMPLE_SEEDS)
    yield from search_booking(simulator, mode, SAMPLE_BOOKING_STRIDE)
    yield from search_enumerated(simulator, mode, SAMPLE_STRIDE)
