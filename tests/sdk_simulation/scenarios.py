"""Describe one run completely, and draw random ones."""

import argparse
import random
import shlex
from dataclasses import dataclass

from tests.generator.language.notation import read, write
from tests.generator.language.programs import STYLES, walk
from tests.generator.language.source import source_of
from tests.generator.traces import MODES, draw_program

# What can happen as a worker sends a request, with the weights in a random scenario.
INCIDENTS = {
    "delay": 4,  # of that request and its retries, for longer than an agent's `pause_after`
    "lost-reply": 2,
    "cancel": 4,  # the root, and retry it within seconds
    "long-cancel": 2,  # the same, but only after its sub-agents must have been cancelled too
    "kill": 3,  # that worker, and start another
    "outage": 3,  # of the cluster, for longer than a lease or a `replay_timeout`
    "partition": 2,  # of that worker, for so long that another takes over
    "shutdown": 2,  # of that worker, while one of a later version starts
    "deploy": 3,  # of a build that cannot replay the earlier ones. Workers for leftovers start when jobs need them.
    "rollback": 1,  # to the first build
    "cancel-any": 3,  # the root or a sub-agent, and retry it within seconds
    "repair": 2,  # retry the root from its draft
    "move": 2,  # the space, with an export and an import
    "cap": 1,  # the request's budget, and top it up later
    "wake": 1,
}
STYLE_WEIGHTS = {"compositions": 22, "fan-outs": 14, "trees": 2, "step-branches": 1, "bare-branches": 1}
REQUESTS_PER_NODE = 5  # about
# Each takes the place of a program. Its trial, and the Python interpreter of its workers, are modules of that name.
BOOKING = "booking"
BILLING = "billing"
CUSTOMERS = "customers"
WORKLOADS = (BOOKING, BILLING, CUSTOMERS)
WORKLOAD_INCIDENTS = ("kill", "kill", "kill", "partition", "outage", "shutdown", "cancel-any", "delay", "lost-reply")
WORKLOAD_REQUESTS = 100  # about


@dataclass(frozen=True)
class Scenario:
    """Everything that determines a run.

    Attributes:
        mode: The kind of worker.
        program: In the generator's `notation`, or one of the `WORKLOADS`.
        incidents: Pairs of the number of a request and one of the `INCIDENTS`. Requests count from the first effect.
        seed: Of the schedule, the network and the operator. With 0, the network is fast and loses nothing.
    """

    mode: str
    program: str
    incidents: tuple[tuple[int, str], ...] = ()
    seed: int = 0
    style: str = "compositions"

    @property
    def command(self):
        """The command that repeats it."""
        words = [".venv/bin/python", "-m", "tests.sdk_simulation", "run", "--mode", self.mode]
        words += ["--seed", str(self.seed)] if self.seed else []
        words += ["--style", self.style] if self.style != "compositions" else []
        words += [f"--incident={kind}@{number}" for number, kind in self.incidents]
        return f'{shlex.join(words)} "{self.program}"'


def add_scenario_arguments(parser):
    workloads = ", ".join(WORKLOADS)
    parser.add_argument(
        "program", type=_program, help=f"in the generator's notation, such as 'agent(ask())', or one of {workloads}"
    )
    parser.add_argument("--mode", choices=MODES, default="async", help="the kind of worker (default: async)")
    parser.add_argument("--seed", type=int, default=0, help="of the schedule and the network (default: 0, a calm one)")
    parser.add_argument("--style", choices=STYLES, default="compositions", help="the style that drew the program")
    parser.add_argument("--incident", type=_incident, action="append", default=[], metavar="KIND@REQUEST")


def scenario_from(args):
    return Scenario(args.mode, args.program, tuple(args.incident), args.seed, args.style)


def parse_scenario(text):
    """Return the scenario that these arguments of the command `run` describe."""
    parser = argparse.ArgumentParser()
    add_scenario_arguments(parser)
    return scenario_from(parser.parse_args(shlex.split(text)))


def _program(text):
    if text in WORKLOADS:
        return text
    try:
        if read(text)["kind"] != "agent":
            raise ValueError("the outermost node must be an agent")
        source_of(read(text), "async")  # which knows every kind of node
    except (AttributeError, SyntaxError, ValueError) as error:
        raise argparse.ArgumentTypeError(f"{error}; see tests/generator/language/notation.py") from None
    return text


def _incident(text):
    kind, _, number = text.partition("@")
    if kind not in INCIDENTS or not number.isdecimal():
        raise argparse.ArgumentTypeError(f"write KIND@REQUEST, such as kill@7; the kinds are {', '.join(INCIDENTS)}")
    return int(number), kind


def draw_workload(workload, mode, seed):
    rng = random.Random(f"{workload} scenario {seed}")
    kinds = rng.choices(WORKLOAD_INCIDENTS, k=rng.choice([0, 1, 2, 3, 3]))
    numbers = sorted(rng.sample(range(1, WORKLOAD_REQUESTS), len(kinds)))
    return Scenario(mode, workload, tuple(zip(numbers, kinds, strict=True)), seed)


def draw_scenario(mode, seed):
    rng = random.Random(f"scenario {seed}")
    [style] = rng.choices(list(STYLE_WEIGHTS), list(STYLE_WEIGHTS.values()))
    program = draw_program(style, str(seed), mode)
    requests = REQUESTS_PER_NODE * len(list(walk(program)))
    kinds = rng.choices(list(INCIDENTS), list(INCIDENTS.values()), k=rng.choice([0, 1, 1, 2, 3]))
    numbers = sorted(rng.sample(range(1, requests), len(kinds)))
    return Scenario(mode, write(program), tuple(zip(numbers, kinds, strict=True)), seed, style)
