"""Describe one run completely, and draw random ones."""

import random
import shlex
from dataclasses import dataclass

from tests.generator.language.notation import write
from tests.generator.language.programs import walk
from tests.generator.traces import draw_program

# What can happen as a worker sends a request, with the weights in a random scenario.
INCIDENTS = {
    "delay": 4,  # of that request, for longer than an agent's `pause_after`
    "lost-reply": 2,
    "cancel": 4,  # the root, and retry it later
    "kill": 3,  # that worker, and start another
    "outage": 3,  # of the cluster, for longer than a lease or a `replay_timeout`
    "partition": 2,  # of that worker, for so long that another takes over
    "shutdown": 2,  # of that worker, while one of a later version starts
    "cancel-any": 3,  # the root or a sub-agent, and retry it later
    "repair": 2,  # retry the root from its draft
    "move": 2,  # the space, with an export and an import
    "cap": 1,  # the request's budget, and top it up later
    "wake": 1,
    "abandon": 1,  # cancel the root for good
}
STYLE_WEIGHTS = {"compositions": 16, "trees": 2, "step-branches": 1, "bare-branches": 1}
REQUESTS_PER_NODE = 5  # about


@dataclass(frozen=True)
class Scenario:
    """Everything that determines a run.

    Attributes:
        mode: The kind of worker.
        program: In the generator's `notation`.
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
        words = ["python", "-m", "tests.simulator", "run", "--mode", self.mode]
        words += ["--seed", str(self.seed)] if self.seed else []
        words += ["--style", self.style] if self.style != "compositions" else []
        words += [f"--incident={kind}@{number}" for number, kind in self.incidents]
        return f'{shlex.join(words)} "{self.program}"'


def draw_scenario(mode, seed):
    rng = random.Random(f"scenario {seed}")
    [style] = rng.choices(list(STYLE_WEIGHTS), list(STYLE_WEIGHTS.values()))
    program = draw_program(style, str(seed), mode, is_agent=rng.random() < 0.5)
    requests = REQUESTS_PER_NODE * len(list(walk(program)))
    kinds = rng.choices(list(INCIDENTS), list(INCIDENTS.values()), k=rng.choice([0, 1, 1, 2, 3]))
    numbers = sorted(rng.sample(range(1, requests), len(kinds)))
    return Scenario(mode, write(program), tuple(zip(numbers, kinds, strict=True)), seed, style)
