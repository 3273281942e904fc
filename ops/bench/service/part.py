"""Measure what a request of the gather service costs the cluster, while it runs and after it has ended."""

import time
from dataclasses import dataclass
from functools import partial

from ops.bench.framework.cpu import cpu_seconds
from ops.bench.framework.figures import Figure
from ops.bench.framework.load import UnexpectedResponse
from ops.bench.framework.rounds import OURS, Bench
from ops.bench.service import retention
from ops.bench.service.deployment import CUSTOMERS, Deployment, deployment
from runstate._core.waits.long_poll import WAIT_SECONDS

_SETTLE_SECONDS = 0.1  # for the entries that follow a request's report
_WITHOUT = "no idle streams"


@dataclass(frozen=True)
class Plan:
    """The size of a run.

    Attributes:
        opening_seconds: The time over which the idle streams open.
        idle_seconds: The length of a turn without requests.
        lone_requests: Per turn, one at a time.
        at_once: The requests of a busy turn, which all start together.
        ended_requests: The larger size of `retention`.
    """

    streams: int
    opening_seconds: float
    idle_seconds: float
    lone_requests: int
    at_once: int
    ended_requests: int


FULL = Plan(500, WAIT_SECONDS, 5, lone_requests=10, at_once=50, ended_requests=retention.REQUESTS)
QUICK = Plan(10, 0, 0.2, lone_requests=1, at_once=3, ended_requests=4 * CUSTOMERS)


def measure(bench: Bench) -> list[Figure]:
    plan = QUICK if bench.quick else FULL
    return [*_measure_load(bench, plan), *retention.measure(bench, plan.ended_requests)]


def _measure_load(bench: Bench, plan: Plan) -> list[Figure]:
    # Two deployments take turns, because streams that were reopened for each turn would renew their polls all at once.
    with deployment(3) as watched, deployment(3) as plain, watched.idle_streams(plan.streams, plan.opening_seconds):
        sides = {OURS: watched, _WITHOUT: plain}
        idle = bench.alternate({OURS: partial(_idle_turn, watched, plain, plan)}, rounds=3)
        lone = bench.alternate({name: partial(_turn, one, plan.lone_requests, 1) for name, one in sides.items()})
        busy = bench.alternate(
            {name: partial(_turn, one, plan.at_once, plan.at_once) for name, one in sides.items()}, rounds=3
        )
    costs = [
        ("Leader CPU per request", "leader_ms", "ms"),
        ("CPU per follower and request", "follower_ms", "ms"),
        ("HTTP requests per request", "http_requests", ""),
        ("Log entries per request", "entries", ""),
    ]
    return [
        *(lone.figure(f"{label}, one at a time", *cost, peers=[_WITHOUT]) for label, *cost in costs),
        *(
            busy.figure(f"{label}, {plan.at_once} at once", *cost, peers=[_WITHOUT])
            for label, *cost in [*costs, ("Requests per second", "rate", "/s")]
        ),
        idle.figure("Leader CPU per idle stream and second, without requests", "stream_us", "µs"),
    ]


def _turn(running: Deployment, requests: int, at_once: int) -> dict[str, float]:
    cluster = running.cluster
    node, leader = cluster.leader(), cluster.leader_pid()
    followers = [pid for pid in cluster.pids() if pid != leader]

    def counters() -> dict[str, float]:
        return {
            "leader_ms": 1000 * cpu_seconds([leader]),
            "follower_ms": 1000 * cpu_seconds(followers) / len(followers),
            "http_requests": running.sdk_requests(),
        }

    first_index = cluster.metric("runstate_raft_applied_index", [node])  # a scrape costs CPU, so it comes first
    before, began = counters(), time.perf_counter()
    running.serve(requests, at_once)
    seconds = time.perf_counter() - began
    time.sleep(_SETTLE_SECONDS)
    used = {metric: value - before[metric] for metric, value in counters().items()}
    used["entries"] = cluster.metric("runstate_raft_applied_index", [node]) - first_index
    if cluster.leader().url != running.service.environment["RUNSTATE_BASE_URL"]:
        raise UnexpectedResponse("the leader has changed, so the clients are connected to a follower")
    return {metric: value / requests for metric, value in used.items()} | {"rate": requests / seconds}


def _idle_turn(watched: Deployment, plain: Deployment, plan: Plan) -> dict[str, float]:
    with_streams, without = watched.cluster.leader_pid(), plain.cluster.leader_pid()
    before = cpu_seconds([with_streams]) - cpu_seconds([without])
    time.sleep(plan.idle_seconds)
    extra_seconds = cpu_seconds([with_streams]) - cpu_seconds([without]) - before
    return {"stream_us": 1e6 * extra_seconds / plan.streams / plan.idle_seconds}
