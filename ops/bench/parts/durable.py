"""The part `durable`: the time of a step beside DBOS, the time of a replay, and the memory of waiting jobs."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from importlib.metadata import version

from chaos.harness.local_cluster import LocalCluster, local_cluster
from ops.bench.framework.figures import Figure, RejectedRun
from ops.bench.framework.rounds import OURS, Bench
from ops.bench.jobs.processes import Program, ready_worker
from ops.bench.jobs.workload import WrongResult
from ops.bench.parts.durable_waiting import measure_waiting
from ops.bench.peers.postgres import DBOS_STANDBYS, postgres_server
from ops.bench.peers.programs import program_version

_GROWTH_MAX = 1.5  # of the time per turn, from the short replay to one of ten times its length
_SETTLE_SECONDS = 0.8  # the nodes write new records to their snapshots up to half a second later


def measure(bench: Bench) -> list[Figure]:
    return [*measure_steps(bench), *measure_replay(bench), *measure_waiting(bench)]


def measure_steps(bench: Bench) -> list[Figure]:
    bench.versions.update(DBOS=version("dbos"), psycopg=version("psycopg"), PostgreSQL=program_version("initdb"))
    steps = 10 if bench.quick else 500

    def runstate_turn() -> dict[str, float]:
        with _runstate() as (_, worker):
            return _time_steps(worker, steps)

    def dbos_turn(standbys: int) -> dict[str, float]:
        with postgres_server(standbys) as postgres, ready_worker("steps_with_dbos", [postgres.url]) as worker:
            return _time_steps(worker, steps)

    peers = {name: partial(dbos_turn, standbys) for name, standbys in DBOS_STANDBYS.items()}
    rounds = bench.alternate({OURS: runstate_turn, **peers})
    return [
        rounds.figure("Time per step", "steps", "ms", peers=list(peers)),
        rounds.figure("Time per step, async", "async_steps", "ms", peers=list(peers)),
    ]


def _time_steps(worker: Program, steps: int) -> dict[str, float]:
    """Return the milliseconds per step of each kind of handler. Raises WrongResult."""
    values = {}
    for command in ("steps", "async_steps"):
        for count in (steps // 5, steps):  # the first is a warm-up
            seconds, results, stored = worker.ask(command, count).result
            if results != list(range(count)) or stored != count:
                raise WrongResult(f"{count} {command} returned {results!r:.200}, and {stored} were stored")
            values[command] = 1000 * seconds / count
    return values


def measure_replay(bench: Bench) -> list[Figure]:
    """Raises RejectedRun unless the time grows linearly."""
    sizes = {f"{turns:,} turns": turns for turns in ((2, 20) if bench.quick else (100, 1_000))}
    short, long = sizes
    with _runstate() as (cluster, worker):
        sides = {
            name: partial(_resume, cluster, worker, turns, _run_agent(worker, turns, paid=turns)[1])
            for name, turns in sizes.items()
        }
        rounds = bench.alternate(sides, rounds=9)
    per_turn = rounds.figure(f"Time per turn to resume {long}", "turn_ms", "ms", ours=long, peers=[short])
    if not bench.quick and (growth := per_turn.ratio(per_turn.peers[0])) > _GROWTH_MAX:
        raise RejectedRun(f"a turn takes {growth:.2f} times as long in a replay of {long} as in one of {short}.")
    return [
        *(rounds.figure(f"Time to resume {name}", "ms", "ms", ours=name) for name in sizes),
        per_turn,
        *(rounds.figure(f"Reads to resume {name}", "reads", "", ours=name) for name in sizes),
    ]


def _resume(cluster: LocalCluster, worker: Program, turns: int, first_given: str) -> dict[str, float]:
    count_reads = partial(cluster.metric, "runstate_requests_total", operation="tasks.steps")
    reads, (seconds, given) = count_reads(), _run_agent(worker, turns, paid=0)
    if given != first_given:
        raise WrongResult(f"a replay of {turns} turns returned other responses or results than the first run")
    return {"ms": 1000 * seconds, "turn_ms": 1000 * seconds / turns, "reads": count_reads() - reads}


def _run_agent(worker: Program, turns: int, *, paid: int) -> tuple[float, str]:
    """Return the seconds until the agent was past its last turn, and the hash of what its handler was given."""
    reply = worker.ask("agent", turns)
    calls, runs, given = reply.result
    if calls != paid or runs != paid:
        raise WrongResult(f"{turns} turns made {calls} model calls and ran {runs} steps, instead of {paid} each")
    time.sleep(_SETTLE_SECONDS)
    return reply.seconds, given


@contextmanager
def _runstate() -> Iterator[tuple[LocalCluster, Program]]:
    with local_cluster(3) as cluster, ready_worker("steps_with_runstate", [], cluster.environment) as worker:
        yield cluster, worker
