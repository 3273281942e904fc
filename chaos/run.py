"""One run: a fresh cluster, workers, faults for so many seconds, a calm in which all must go on, and the judgement.

The seed gives the faults, their order and how long each lasts. What the processes do meanwhile is up to the machine: a
run is repeated, not replayed (for that there is `make simulate`).
"""

import random
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from chaos.background import Background
from chaos.checker import Verdict, nodes_verdicts, requests_verdicts, users_verdicts, verdict
from chaos.crew import Crew
from chaos.evidence import Evidence
from chaos.faults import FAULTS, NEED_DISKS
from chaos.field import Field
from chaos.guard import Guard
from chaos.harness.cluster import Space
from chaos.harness.load.record import Request
from chaos.harness.load.start import Load
from chaos.history import History
from chaos.leadership import Leadership, Seen
from chaos.nodes import BreakableCluster
from chaos.workloads.table import CALM_SECONDS

WORKERS, LOADS = 3, 2
AT_WORK = 60  # answers before anything is broken
LASTS_SECONDS = (1.5, 6.0)
BETWEEN_SECONDS = (0.5, 2.0)


@dataclass(frozen=True)
class Plan:
    """faults: their names, in the order of the seed when not given. bug: put back into every node, if any."""

    seed: int
    seconds: float
    faults: Sequence[str] = ()
    bug: str = ""


@dataclass(frozen=True)
class Struck:
    """A fault that was there from then to then."""

    name: str
    began_ns: int
    ended_ns: int


@dataclass
class Outcome:
    """All that is known of a run."""

    plan: Plan
    began_ns: int = 0
    calm_ns: int = 0
    ended_ns: int = 0
    struck: list[Struck] = field(default_factory=list)
    verdicts: list[Verdict] = field(default_factory=list)
    requests: list[Request] = field(default_factory=list)
    history: History = field(default_factory=lambda: History([]))
    leadership: dict[str, list[Seen]] = field(default_factory=dict)

    @property
    def held(self) -> bool:
        return all(one.kept for one in self.verdicts)


def run(plan: Plan, directory: Path, tell: Callable[[str], None]) -> Outcome:
    """tell: is told what happens, a line at a time."""
    outcome = Outcome(plan)
    with (
        Background() as background,
        BreakableCluster(directory / "cluster", background, seed=str(plan.seed), bug=plan.bug) as cluster,
    ):
        outcome.verdicts.append(verdict("a cluster begins", lambda: _start(cluster)))
        if not outcome.held:
            return outcome
        guard = Guard(background)
        agents, requests = cluster.space("agents"), cluster.space("requests")
        with (
            Crew(agents, directory / "workers", guard.address, size=WORKERS, seed=str(plan.seed)) as crew,
            Load(requests, directory / "load", processes=LOADS, pause_ms=30, idle_ms=0, seed=str(plan.seed)) as load,
            Leadership(cluster) as leadership,
        ):
            load.wait_for_more(AT_WORK)
            outcome.began_ns = time.monotonic_ns()
            outcome.verdicts.append(
                verdict("every node is ready again after every fault", lambda: _break(cluster, crew, outcome, tell))
            )
            outcome.calm_ns = time.monotonic_ns()
            tell(f"all is whole; it goes on for {CALM_SECONDS:g} s, then it is judged")
            time.sleep(CALM_SECONDS)
            outcome.ended_ns = time.monotonic_ns()
            outcome.verdicts.append(verdict("workers end as they should", crew.finish))
            outcome.verdicts.append(verdict("every request has an answer in the end", lambda: _finish(load)))
            outcome.requests = load.requests()
            outcome.leadership = leadership.seen
        outcome.history = History([*crew.facts(), *guard.facts])
        events: list[dict[str, Any]] = []
        budgets: dict[str, dict[str, Any]] = {}
        outcome.verdicts.append(verdict("the cluster tells what happened", lambda: _told(agents, events, budgets)))
        outcome.verdicts += users_verdicts(Evidence(outcome.history, events, budgets, outcome.calm_ns))
        outcome.verdicts += requests_verdicts(outcome.requests)
        outcome.verdicts += nodes_verdicts(cluster, requests, load.scope_id, outcome.requests)
    return outcome


def _start(cluster: BreakableCluster) -> None:
    cluster.start()


def _finish(load: Load) -> None:
    load.finish()


def _break(cluster: BreakableCluster, crew: Crew, outcome: Outcome, tell: Callable[[str], None]) -> None:
    """Fault after fault until the time is up. Leaves the cluster whole, or fails an assertion."""
    plan, dice = outcome.plan, random.Random(outcome.plan.seed)
    there = [name for name in FAULTS if cluster.disks_fill or name not in NEED_DISKS]
    names = _in_turn(plan.faults or there, dice, shuffled=not plan.faults)
    until = time.monotonic() + plan.seconds
    while time.monotonic() < until:
        time.sleep(dice.uniform(*BETWEEN_SECONDS))
        name, lasts = next(names), dice.uniform(*LASTS_SECONDS)
        began_ns = time.monotonic_ns()
        tell(f"{(began_ns - outcome.began_ns) / 1e9:6.1f} s  {name}")
        try:
            with FAULTS[name](Field(cluster, crew, random.Random(f"{plan.seed} {len(outcome.struck)}"))):
                time.sleep(lasts)
            cluster.wait_ready(cluster.nodes)
        finally:
            outcome.struck.append(Struck(name, began_ns, time.monotonic_ns()))


def _in_turn(names: Sequence[str], dice: random.Random, *, shuffled: bool) -> Iterator[str]:
    """All of them, and again."""
    while True:
        yield from dice.sample(names, len(names)) if shuffled else names


def _told(space: Space, events: list[dict[str, Any]], budgets: dict[str, dict[str, Any]]) -> None:
    """Put in what the cluster says now: all events of the space, and its budgets."""
    node, cursor = space.cluster.nodes[0], ""
    while page := space.do(node, "GET", f"/events?limit=1000{cursor}"):
        if not page["events"]:
            break
        events += page["events"]
        cursor = f"&cursor={page['nextCursor']}"
    budgets |= {row["name"]: row for row in space.do(node, "GET", "/budgets")["budgets"]}
