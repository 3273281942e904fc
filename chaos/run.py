"""One chaos run: start a cluster and clients, inject faults, wait for recovery, and check the results.

The seed determines the faults, their order and their durations. The operating system still schedules the processes, so
a run is not exactly reproducible. Use `make simulate` for that.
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
AT_WORK = 60  # before the first fault
LASTS_SECONDS = (1.5, 6.0)
BETWEEN_SECONDS = (0.5, 2.0)


@dataclass(frozen=True)
class Plan:
    """The parameters of a run.

    Attributes:
        seed: Determines the fault schedule.
        seconds: How long to inject faults.
        faults: The names of the faults, in order. If empty, all faults are used in a seeded order.
        bug: The name of a bug to inject into every node, if any.
    """

    seed: int
    seconds: float
    faults: Sequence[str] = ()
    bug: str = ""


@dataclass(frozen=True)
class Struck:
    """A fault and the interval during which it was active."""

    name: str
    began_ns: int
    ended_ns: int


@dataclass
class Outcome:
    """The verdicts and recorded data of a run."""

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


def run(plan: Plan, directory: Path, progress: Callable[[str], None]) -> Outcome:
    """Carry out a plan in `directory`, passing each progress line to `progress`."""
    outcome = Outcome(plan)
    with (
        Background() as background,
        BreakableCluster(directory / "cluster", background, seed=str(plan.seed), bug=plan.bug) as cluster,
    ):
        outcome.verdicts.append(verdict("the cluster starts", lambda: _start(cluster)))
        if not outcome.held:
            return outcome
        resource = Guard(background)
        agents, requests = cluster.space("agents"), cluster.space("requests")
        with (
            Crew(agents, directory / "workers", resource.address, size=WORKERS, seed=str(plan.seed)) as workers,
            Load(requests, directory / "load", processes=LOADS, pause_ms=30, idle_ms=0, seed=str(plan.seed)) as load,
            Leadership(cluster) as leadership,
        ):
            load.wait_for_more(AT_WORK)
            outcome.began_ns = time.monotonic_ns()
            outcome.verdicts.append(
                verdict("all nodes recover from each fault", lambda: _break(cluster, workers, outcome, progress))
            )
            outcome.calm_ns = time.monotonic_ns()
            progress(f"running for {CALM_SECONDS:g} s without faults before the checks")
            time.sleep(CALM_SECONDS)
            outcome.ended_ns = time.monotonic_ns()
            outcome.verdicts.append(verdict("workers shut down cleanly", workers.finish))
            outcome.verdicts.append(verdict("every retried request eventually gets a response", lambda: _finish(load)))
            outcome.requests = load.requests()
            outcome.leadership = leadership.seen
        outcome.history = History([*workers.facts(), *resource.facts])
        events: list[dict[str, Any]] = []
        budgets: dict[str, dict[str, Any]] = {}
        outcome.verdicts.append(verdict("events and budgets are readable", lambda: _told(agents, events, budgets)))
        outcome.verdicts += users_verdicts(Evidence(outcome.history, events, budgets, outcome.calm_ns))
        outcome.verdicts += requests_verdicts(outcome.requests)
        outcome.verdicts += nodes_verdicts(cluster, requests, load.scope_id, outcome.requests)
    return outcome


def _start(cluster: BreakableCluster) -> None:
    cluster.start()


def _finish(load: Load) -> None:
    load.finish()


def _break(cluster: BreakableCluster, workers: Crew, outcome: Outcome, progress: Callable[[str], None]) -> None:
    """Inject one fault at a time until the time is up. Raises AssertionError if the cluster does not recover."""
    plan, rng = outcome.plan, random.Random(outcome.plan.seed)
    available = [name for name in FAULTS if cluster.disks_fill or name not in NEED_DISKS]
    names = _in_turn(plan.faults or available, rng, shuffled=not plan.faults)
    until = time.monotonic() + plan.seconds
    while time.monotonic() < until:
        time.sleep(rng.uniform(*BETWEEN_SECONDS))
        name, lasts = next(names), rng.uniform(*LASTS_SECONDS)
        began_ns = time.monotonic_ns()
        progress(f"{(began_ns - outcome.began_ns) / 1e9:6.1f} s  {name}")
        try:
            with FAULTS[name](Field(cluster, workers, random.Random(f"{plan.seed} {len(outcome.struck)}"))):
                time.sleep(lasts)
            cluster.wait_ready(cluster.nodes)
        finally:
            outcome.struck.append(Struck(name, began_ns, time.monotonic_ns()))


def _in_turn(names: Sequence[str], rng: random.Random, *, shuffled: bool) -> Iterator[str]:
    """Yield the names endlessly, optionally shuffling each pass."""
    while True:
        yield from rng.sample(names, len(names)) if shuffled else names


def _told(space: Space, events: list[dict[str, Any]], budgets: dict[str, dict[str, Any]]) -> None:
    """Add all of the space's events to `events` and its budgets to `budgets`."""
    node, cursor = space.cluster.nodes[0], ""
    while page := space.do(node, "GET", f"/events?limit=1000{cursor}"):
        if not page["events"]:
            break
        events += page["events"]
        cursor = f"&cursor={page['nextCursor']}"
    budgets |= {row["name"]: row for row in space.do(node, "GET", "/budgets")["budgets"]}
