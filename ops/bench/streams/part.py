"""The part `streams`: how many answers reach their readers at once beside DBOS, and what a stream costs."""

import itertools
import os
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import partial
from importlib.metadata import version

from msgspec.structs import replace

from chaos.testbed.llm_provider import Provider
from ops.bench.framework.cpu import cpu_seconds
from ops.bench.framework.figures import Figure, Peer, RejectedRun
from ops.bench.framework.rounds import OURS, Bench
from ops.bench.peers.programs import program_version
from ops.bench.streams.systems import System, dbos_system, runstate_on, runstate_system, three_nodes
from ops.bench.streams.waiting import waiting_turn

Start = Callable[[], AbstractContextManager[System]]

_DBOS = "DBOS, one server"
_SYSTEMS: dict[str, Start] = {OURS: runstate_system, _DBOS: dbos_system}
_P99_MS_MAX = 1_000
_GROWTH_MAX = 1.5  # of the CPU time per kB, from the short stream to one of ten times its length
_LONG_TOKEN_CHARACTERS = 2_000
_START_TOKENS = 100  # the time of which lets all answers begin before one ends
_COLUMNS = {
    "median_ms": ("Median delay", "ms"),
    "p99_ms": ("p99", "ms"),
    "late_starts": ("Late starts", ""),
    "pieces": ("Pieces read", "/s"),
    "servers": ("Servers' CPU", "%"),
    "worker": ("Worker's CPU", "%"),
    "reader": ("Readers' CPU", "%"),
    "mock": ("Mock's CPU", "%"),
}


@dataclass(frozen=True)
class Sizes:
    """The loads are the steps of the ladders, and `seconds` is the window of each. `tokens` make a short stream."""

    mock_loads: Sequence[int] = (50, 75, 100, 150, 200, 300, 500, 750, 1_000)
    worker_loads: Sequence[int] = (100, 200, 300, 500, 750, 1_000, 1_500, 2_000, 3_000)
    seconds: float = 6.0
    cost_answers: int = 300
    waiting_jobs: int = 4_000
    long_answers: int = 20
    client_answers: int = 40
    tokens: int = 100


QUICK = Sizes(
    mock_loads=(5,),
    worker_loads=(5,),
    seconds=1.0,
    cost_answers=5,
    waiting_jobs=20,
    long_answers=2,
    client_answers=1,
    tokens=10,
)


def measure(bench: Bench) -> list[Figure]:
    return [figure for section in SECTIONS.values() for figure in section(bench, QUICK if bench.quick else Sizes())]


def measure_ladder(bench: Bench, sizes: Sizes, *, over_http: bool) -> list[Figure]:
    """Raise the load on both systems in alternation. Each drops out at the first load that it fails."""
    _note_versions(bench)
    source = "from the mock" if over_http else "from the worker"
    carried = dict.fromkeys(_SYSTEMS, 0)
    remaining = list(_SYSTEMS)
    steps = []
    for count in sizes.mock_loads if over_http else sizes.worker_loads:
        sides = {name: partial(_hold, _SYSTEMS[name], count, sizes.seconds, over_http) for name in remaining}
        rounds = bench.alternate(sides, rounds=1)
        for name, (values,) in rounds.sides.items():
            for metric, (label, unit) in _COLUMNS.items():
                if metric in values:
                    figure = rounds.figure(label, metric, unit, ours=name)
                    steps.append(replace(figure, step=f"{name}: {count:,} {source}"))
            if values["p99_ms"] <= _P99_MS_MAX and not values["late_starts"]:
                carried[name] = count
            else:
                remaining.remove(name)
        if not remaining:
            break
        remaining.reverse()
    peers = [Peer(_DBOS, [carried[_DBOS]])] if carried[_DBOS] else []  # there is no ratio to 0
    label = f"Answers that one worker streams at once, {'from a mock provider' if over_http else 'of its own text'}"
    capacity = Figure(f"{label}, p99 within 1 s", "", [carried[OURS]], peers, headline=over_http, is_capacity=True)
    return [capacity, *sorted(steps, key=_is_of_dbos)]


def _hold(start: Start, count: int, seconds: float, over_http: bool) -> dict[str, float]:
    with start() as system:
        return system.hold(count, seconds, over_http=over_http)


def _is_of_dbos(figure: Figure) -> bool:
    return figure.step.startswith(_DBOS)


def measure_idle(bench: Bench, sizes: Sizes) -> list[Figure]:
    _note_versions(bench)
    with runstate_system() as ours, dbos_system() as theirs:
        systems = {OURS: ours, _DBOS: theirs}
        sides = {name: partial(each.hold, 1, sizes.seconds / 3, over_http=True) for name, each in systems.items()}
        rounds = bench.alternate(sides, rounds=3)
    return [rounds.figure("Median delay of a single answer", "median_ms", "ms", peers=[_DBOS])]


def measure_cost(bench: Bench, sizes: Sizes) -> list[Figure]:
    """Raises RejectedRun if the leader changes."""
    with three_nodes() as cluster, runstate_on(cluster) as system:
        term = cluster.term()
        counters = {
            "entries": partial(cluster.metric, "runstate_raft_applied_index", [cluster.leader()]),
            "leader": partial(cpu_seconds, [cluster.leader_pid()]),
        }

        def turn() -> dict[str, float]:
            values = system.hold(sizes.cost_answers, sizes.seconds, over_http=False, counters=counters)
            return values | {"piece_ms": 1000 * values["leader"] / values["pieces"]}

        rounds = bench.alternate({OURS: turn}, rounds=3)
        if cluster.term() != term:
            raise RejectedRun("the cluster had an election while its leader's CPU time was measured.")
    load = f"{sizes.cost_answers} answers"
    return [
        rounds.figure(f"Leader's CPU per piece, {load}", "piece_ms", "ms"),
        rounds.figure(f"Pieces read, {load}", "pieces", "/s"),
        rounds.figure(f"Log entries of one worker, {load}", "entries", "/s"),
    ]


def measure_waiting(bench: Bench, sizes: Sizes) -> list[Figure]:
    plain = "no stream"
    turn = partial(waiting_turn, sizes.waiting_jobs)
    rounds = bench.alternate({OURS: partial(turn, stream=True), plain: partial(turn, stream=False)}, rounds=1)
    figures = []
    for metric, when in {"running": "while running", "restarted": "after a restart"}.items():
        whole = rounds.figure(f"Memory per waiting job with a 10 kB stream, {when}", metric, "kB", peers=[plain])
        added = round(whole.value - whole.peers[0].values[0], 3)
        figures += [whole, Figure(f"Memory that the stream adds, {when}", "kB", [added])]
    return figures


def measure_length(bench: Bench, sizes: Sizes) -> list[Figure]:
    """Raises RejectedRun unless the CPU time grows linearly, or if stopped readers hold half of their text."""

    def turn(tokens: int, stop: bool = False) -> dict[str, float]:
        with runstate_system() as system:
            return system.write_long(sizes.long_answers, tokens, _LONG_TOKEN_CHARACTERS, stop=stop)

    tokens = 10 * sizes.tokens
    short, long = (f"streams of {each * _LONG_TOKEN_CHARACTERS // 1000:,} kB" for each in (sizes.tokens, tokens))
    stopped = "stopped readers"
    sides = {short: partial(turn, sizes.tokens), long: partial(turn, tokens), stopped: partial(turn, tokens, True)}
    rounds = bench.alternate(sides, rounds=1)
    costs = [
        rounds.figure(f"{role} CPU per kB, {long}", metric, "µs", ours=long, peers=[short])
        for metric, role in {"worker": "Worker's", "servers": "Nodes'", "reader": "Readers'"}.items()
    ]
    megabytes = sizes.long_answers * tokens * _LONG_TOKEN_CHARACTERS / 1e6
    memory = [
        rounds.figure(f"Growth of {process} over {megabytes:g} MB of text, {readers}", metric, "MB", ours=side)
        for metric, process in {"reader_mb": "the reading process", "node_mb": "a node"}.items()
        for side, readers in {stopped: stopped, long: "active readers"}.items()
    ]
    if not bench.quick and (growth := max(cost.ratio(cost.peers[0]) for cost in costs)) > _GROWTH_MAX:
        raise RejectedRun(f"a kB takes {growth:.2f} times as much CPU time in {long} as in {short}.")
    if not bench.quick and memory[0].value > megabytes / 2:
        raise RejectedRun(f"{stopped} hold {memory[0].value:.0f} MB, so their process may keep all unread text.")
    return [*costs, *memory]


def measure_tokens(bench: Bench, sizes: Sizes) -> list[Figure]:
    def turn(kind: str) -> dict[str, float]:
        command = [sys.executable, "-m", "ops.bench.streams.tokens", kind, provider.url]
        command += [str(sizes.client_answers), str(3 * sizes.tokens + _START_TOKENS)]
        environ = {**os.environ, **cluster.environment, "RUNSTATE_RUN": f"tokens-{next(runs)}"}
        return {"token_us": float(subprocess.check_output(command, env=environ))}

    plain = "without runstate"
    runs = itertools.count()
    bench.versions.update(openai=version("openai"))
    with three_nodes() as cluster, Provider() as provider:
        rounds = bench.alternate({OURS: partial(turn, "agent"), plain: partial(turn, "plain")}, rounds=5)
    return [rounds.figure("Worker's CPU per token with the OpenAI client", "token_us", "µs", peers=[plain])]


def _note_versions(bench: Bench) -> None:
    bench.versions.update(DBOS=version("dbos"), psycopg=version("psycopg"), PostgreSQL=program_version("initdb"))


SECTIONS: dict[str, Callable[[Bench, Sizes], list[Figure]]] = {
    "mock": partial(measure_ladder, over_http=True),
    "worker": partial(measure_ladder, over_http=False),
    "idle": measure_idle,
    "tokens": measure_tokens,
    "cost": measure_cost,
    "waiting": measure_waiting,
    "length": measure_length,
}
