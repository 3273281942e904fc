"""Search for faults in how the SDKs run durable jobs, or repeat one run. Exit with status 1 at a failure."""

import argparse
import sys
from collections import Counter
from contextlib import nullcontext

from chaos.harness import node_sdk
from tests.generator.language.notation import read
from tests.generator.language.source import source_of
from tests.generator.traces import MODES
from tests.sdk_simulation.mutants import MUTANTS, find_mutant, mutated_sdk
from tests.sdk_simulation.pool import Simulator
from tests.sdk_simulation.runner import SDK
from tests.sdk_simulation.scenarios import BILLING, CUSTOMERS, WORKLOADS, add_scenario_arguments, scenario_from
from tests.sdk_simulation.search import (
    search_at_random,
    search_booking,
    search_enumerated,
    search_sample,
    search_workload,
)
from tests.sdk_simulation.shrinking import shrink, symptom_of

SHRUNK_MAX = 5  # the symptoms for which a search finds the smallest program


def parse_arguments():
    parser = argparse.ArgumentParser(prog="python -m tests.sdk_simulation", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    run = commands.add_parser("run", help="run one scenario")
    add_scenario_arguments(run)
    run.add_argument("--events", action="store_true", help="print each request, reply, effect and warning")
    run.add_argument("--shrink", action="store_true", help="if it fails, find the smallest scenario that does")
    enumerated = commands.add_parser("enumerate", help="run every small program, with each incident at each request")
    booking = commands.add_parser("booking", help="run an agent with undo hooks, with each incident at each request")
    for command in (enumerated, booking):
        command.add_argument("--stride", type=int, default=1, help="run only a sample of one in N scenarios")
    random = commands.add_parser("random", help="run random programs with random incidents")
    billing = commands.add_parser(
        "billing", help="compare a provider's bill with caps and costs, under random incidents"
    )
    customers = commands.add_parser("customers", help="check that no value crosses customers, under random incidents")
    mutants = commands.add_parser("mutants", help="count the random runs until each mutant is found")
    mutants.add_argument("--sample", action="store_true", help="run the test suite's sample instead of seeds")
    for command in (random, billing, customers, mutants):
        command.add_argument("--seeds", type=int, default=1000, help="the number of seeds (default: 1000)")
        command.add_argument("--seed-from", type=int, default=1, help="the first seed (default: 1)")
    for command in (enumerated, booking, random, billing, customers):
        command.add_argument("--mode", choices=MODES, action="append", help="a kind of worker (default: all)")
    for command in (run, enumerated, booking, random, billing, customers, mutants):
        command.add_argument("--jobs", type=int, default=2, help="the number of runs at once (default: 2)")
        command.add_argument("--mutant", choices=MUTANTS, help="plant this fault in the Python SDK")
    args = parser.parse_args()
    args.modes = modes_of(args)
    if "typescript" in args.modes:
        if not node_sdk.has_node():
            parser.error(f"{node_sdk.node_problem()}; to run only Python, pass --mode async --mode threads")
        node_sdk.ensure_built()
    return args


def modes_of(args):
    if args.command == "run":
        return [args.mode]
    return ["async"] if args.command == "mutants" else args.mode or MODES


def print_failure(scenario, outcome):
    print(*(f"Problem: {each}" for each in outcome.problems), sep="\n")
    print(f"To repeat it: {scenario.command}", flush=True)


def print_smallest(simulator, scenario, outcome):
    if scenario.program in WORKLOADS:
        return
    scenario, outcome = shrink(simulator, scenario, outcome)
    print(f"\nThe smallest program that still fails:\n\n{source_of(read(scenario.program), scenario.mode)}")
    print_failure(scenario, outcome)


def run_one(simulator, args):
    scenario = scenario_from(args)
    outcome = simulator.run(scenario, keeps_events=args.events)
    source = "" if scenario.program in WORKLOADS else source_of(read(scenario.program), scenario.mode)
    print(*outcome.events, source, *outcome.report, sep="\n")
    print(f"{outcome.requests} requests, digest {outcome.digest}")
    for number, kind in scenario.incidents:
        if number > outcome.requests:
            print(f"The incident {kind}@{number} has not happened. Requests count from the program's first effect.")
    if not outcome.problems:
        print("Passed")
        return 0
    print_failure(scenario, outcome)
    if args.shrink:
        print_smallest(simulator, scenario, outcome)
    return 1


def search(simulator, mode, runs):
    """Print the failures of a search, and return their number."""
    totals = Counter()
    first = {}  # the first failure with each symptom
    for scenario, outcome in runs:
        totals.update(runs=1, seconds=outcome.cpu_seconds)
        if outcome.problems:
            totals["failures"] += 1
            first.setdefault(symptom_of(outcome.problems[0]), (scenario, outcome))
            print_failure(scenario, outcome)
    for failure in list(first.values())[:SHRUNK_MAX]:
        print_smallest(simulator, *failure)
    seconds = totals["seconds"]
    print(f"{mode}: {totals['runs']} runs in {seconds:.0f} CPU seconds, and {totals['failures']} failures", flush=True)
    return totals["failures"]


def search_seeds(simulator, program, mode, seeds):
    """Search the workload of this name, or else random programs."""
    if program in WORKLOADS:
        return search_workload(simulator, program, mode, seeds)
    return search_at_random(simulator, mode, seeds)


def measure_mutants(intact, args):
    """Return the number of mutants that were not found."""
    missed = 0
    seeds = range(args.seed_from, args.seed_from + args.seeds)
    for name in [args.mutant] if args.mutant else MUTANTS:
        program = MUTANTS[name].program
        with mutated_sdk(name) as sdk, Simulator(args.jobs, sdk) as simulator:
            if args.sample and program not in (BILLING, CUSTOMERS):  # which have samples of their own
                scenarios = search_sample(simulator, "async")
            else:
                scenarios = search_seeds(simulator, program, "async", seeds)
            failure, runs = find_mutant(scenarios, intact)
        print(f"{name}: {'found' if failure else 'not found'} in {runs} runs", flush=True)
        if failure:
            print_failure(*failure)
        missed += failure is None
    return missed


def main():
    args = parse_arguments()
    if args.command == "mutants":
        with Simulator() as intact:
            return measure_mutants(intact, args)
    with mutated_sdk(args.mutant) if args.mutant else nullcontext(SDK) as sdk, Simulator(args.jobs, sdk) as simulator:
        if args.command == "run":
            return run_one(simulator, args)
        failures = 0
        for mode in args.modes:
            if args.command == "enumerate":
                runs = search_enumerated(simulator, mode, args.stride)
            elif args.command == "booking":
                runs = search_booking(simulator, mode, args.stride)
            else:
                runs = search_seeds(simulator, args.command, mode, range(args.seed_from, args.seed_from + args.seeds))
            failures += search(simulator, mode, runs)
        return failures


if __name__ == "__main__":
    sys.exit(1 if main() else 0)
