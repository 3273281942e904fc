"""One chaos run: start a cluster and clients, inject faults, wait for recovery, and check the results.

The seed determines the faults, their order and their durations. The operating system still schedules the processes, so
a run is not exactly reproducible. Use `make simulate` for that.
"""

import random
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain
from pathlib import Path
from typing import Any

from chaos.checks.verdicts import Verdict, check_nodes, check_requests, check_workers, run_check
from chaos.harness import members, node_sdk
from chaos.harness.cluster import Space
from chaos.harness.load.processes import Load
from chaos.harness.load.record import Request
from chaos.harness.load.work import ALL_CLIENTS
from chaos.history import History
from chaos.injection.faults import DISK_SPACE_FAULTS, FAULTS, MEMBERSHIP_FAULTS
from chaos.injection.registry import FaultContext
from chaos.testbed.background_loop import BackgroundLoop
from chaos.testbed.fenced_resource import FencedResource
from chaos.testbed.leadership import LeadershipMonitor, RoleSample
from chaos.testbed.proxied_cluster import ProxiedCluster
from chaos.workloads.evidence import Evidence
from chaos.workloads.processes import WorkerProcesses
from chaos.workloads.registry import RECOVERY_SECONDS

WORKERS, LOAD_GENERATORS = 3, 2
WARM_UP_RESPONSES = 60  # before the first fault
EVENTS_MAX = 10_000_000  # the checkers need every event of the workers' space
FAULT_SECONDS = (1.5, 6.0)
FAULT_GAP_SECONDS = (0.5, 2.0)


@dataclass(frozen=True)
class Plan:
    """The parameters of a run.

    Attributes:
        seed: Determines the fault schedule.
        seconds: How long to inject faults.
        faults: The names of the faults, in order. If empty, a membership change comes first, so that every run has
            one, and then all faults in a seeded order.
        bug: The name of a bug to inject into every node, if any.
    """

    seed: int
    seconds: float
    faults: Sequence[str] = ()
    bug: str = ""


@dataclass(frozen=True)
class InjectedFault:
    """A fault and the interval during which it was active."""

    name: str
    began_ns: int
    ended_ns: int


@dataclass
class Outcome:
    """The verdicts and recorded data of a run. `skipped` says what the run left out, and why."""

    plan: Plan
    skipped: list[str] = field(default_factory=list)
    began_ns: int = 0
    healed_ns: int = 0
    ended_ns: int = 0
    faults: list[InjectedFault] = field(default_factory=list)
    verdicts: list[Verdict] = field(default_factory=list)
    requests: list[Request] = field(default_factory=list)
    history: History = field(default_factory=lambda: History([]))
    leadership: dict[str, list[RoleSample]] = field(default_factory=dict)

    @property
    def passed(self) -> bool:
        return all(one.passed for one in self.verdicts)


def run(plan: Plan, directory: Path, progress: Callable[[str], None]) -> Outcome:
    """Carry out a plan in `directory`, passing each progress line to `progress`."""
    outcome = Outcome(plan)
    with_node = node_sdk.has_node()
    if with_node:
        outcome.verdicts.append(run_check("the TypeScript SDK builds", node_sdk.ensure_built))
    else:
        outcome.skipped.append(f"the Node worker: {node_sdk.node_problem()}")
    with (
        BackgroundLoop() as background,
        ProxiedCluster(directory / "cluster", background, seed=str(plan.seed), bug=plan.bug) as cluster,
    ):
        outcome.verdicts.append(run_check("the cluster starts", lambda: _start(cluster)))
        if not outcome.passed:
            return outcome
        resource = FencedResource(background)
        agents, requests = cluster.space("agents"), cluster.space("requests")
        _keep_all_events(agents)
        with (
            WorkerProcesses(
                agents,
                directory / "workers",
                resource.address,
                size=WORKERS,
                seed=str(plan.seed),
                with_node=with_node,
            ) as workers,
            Load(
                requests,
                directory / "load",
                processes=LOAD_GENERATORS,
                pause_ms=30,
                idle_ms=0,
                seed=str(plan.seed),
                clients=ALL_CLIENTS,
            ) as load,
            LeadershipMonitor(cluster) as leadership,
        ):
            workers.wait_started()
            load.wait_for_more(WARM_UP_RESPONSES)
            outcome.began_ns = time.monotonic_ns()
            outcome.verdicts.append(
                run_check(
                    "all nodes recover from each fault and agree on the members",
                    lambda: _inject_faults(cluster, workers, outcome, progress),
                )
            )
            outcome.healed_ns = time.monotonic_ns()
            progress(f"running for {RECOVERY_SECONDS:g} s without faults before the checks")
            time.sleep(RECOVERY_SECONDS)
            outcome.ended_ns = time.monotonic_ns()
            outcome.verdicts.append(run_check("workers shut down cleanly", workers.finish))
            outcome.verdicts.append(
                run_check("every retried request eventually gets a response", lambda: _finish(load))
            )
            outcome.requests = load.requests()
            outcome.leadership = leadership.samples
        outcome.history = History([*workers.facts(), *resource.facts])
        events: list[dict[str, Any]] = []
        audit: list[dict[str, Any]] = []
        budgets: dict[str, dict[str, Any]] = {}
        pools: dict[str, dict[str, Any]] = {}
        outcome.verdicts.append(
            run_check("the final state is readable", lambda: _read_final_state(agents, events, audit, budgets, pools))
        )
        evidence = Evidence(outcome.history, events, budgets, outcome.healed_ns, with_node, audit, pools)
        outcome.verdicts += check_workers(evidence)
        outcome.verdicts += check_requests(outcome.requests)
        outcome.verdicts += check_nodes(
            cluster, requests, load.scope_id, outcome.requests, workers_space=agents.id, with_node=with_node
        )
    return outcome


def _start(cluster: ProxiedCluster) -> None:
    cluster.start()


def _keep_all_events(space: Space) -> None:
    reply = space.cluster.nodes[0].operator_call(
        "PATCH", f"/spaces/{space.id}", {"settings": {"eventCount": EVENTS_MAX}}
    )
    assert reply.status == 200, reply


def _finish(load: Load) -> None:
    load.finish()


def _inject_faults(
    cluster: ProxiedCluster, workers: WorkerProcesses, outcome: Outcome, progress: Callable[[str], None]
) -> None:
    """Inject one fault at a time until the time is up. Raises AssertionError if the cluster does not recover."""
    plan, rng = outcome.plan, random.Random(outcome.plan.seed)
    available = [name for name in FAULTS if cluster.has_small_disks or name not in DISK_SPACE_FAULTS]
    first = [] if plan.faults else [rng.choice(MEMBERSHIP_FAULTS)]
    names = chain(first, _cycle(plan.faults or available, rng, shuffled=not plan.faults))
    until = time.monotonic() + plan.seconds
    while time.monotonic() < until:
        time.sleep(rng.uniform(*FAULT_GAP_SECONDS))
        name, lasts = next(names), rng.uniform(*FAULT_SECONDS)
        began_ns = time.monotonic_ns()
        progress(f"{(began_ns - outcome.began_ns) / 1e9:6.1f} s  {name}")
        try:
            with FAULTS[name](FaultContext(cluster, workers, random.Random(f"{plan.seed} {len(outcome.faults)}"))):
                time.sleep(lasts)
            members.wait_for_agreement(cluster)
        finally:
            outcome.faults.append(InjectedFault(name, began_ns, time.monotonic_ns()))


def _cycle(names: Sequence[str], rng: random.Random, *, shuffled: bool) -> Iterator[str]:
    """Yield the names endlessly, optionally shuffling each pass."""
    while True:
        yield from rng.sample(names, len(names)) if shuffled else names


def _read_final_state(
    space: Space,
    events: list[dict[str, Any]],
    audit: list[dict[str, Any]],
    budgets: dict[str, dict[str, Any]],
    pools: dict[str, dict[str, Any]],
) -> None:
    """Add all of the space's events, audit records, budgets and pools to the given collections."""
    node, cursor = space.cluster.nodes[0], ""
    while page := space.do(node, "GET", f"/events?limit=1000{cursor}"):
        if not page["events"]:
            break
        events += page["events"]
        cursor = f"&cursor={page['nextCursor']}"
    cursor = ""
    while True:
        reply = node.operator_call("GET", f"/audit?spaceId={space.id}&limit=1000{cursor}")
        assert reply.status == 200, reply
        audit += reply.body["audit"]
        if reply.body["nextCursor"] is None:
            break
        cursor = f"&cursor={reply.body['nextCursor']}"
    budgets |= {row["name"]: row for row in space.do(node, "GET", "/budgets")["budgets"]}
    for budget in [row for row in budgets.values() if "keys" in row]:
        budget["byKey"], cursor = [], ""
        while True:
            page = space.do(node, "GET", f"/budgets/{budget['id']}/keys?limit=1000{cursor}")
            budget["byKey"] += page["keys"]
            if page["nextCursor"] is None:
                break
            cursor = f"&cursor={page['nextCursor']}"
    pools |= {row["name"]: row for row in space.do(node, "GET", "/permits")["permits"]}
