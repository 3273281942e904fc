"""The part `turns`: what each system adds to the turn of an agent whose conversation grows, and its time to resume."""

import shutil
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from decimal import Decimal
from functools import partial
from importlib.metadata import version
from typing import Any

from chaos.harness.local_cluster import local_cluster
from ops.bench.framework.figures import Figure
from ops.bench.framework.rounds import OURS, Bench, Turn
from ops.bench.jobs.processes import Program, ready_worker
from ops.bench.jobs.workload import WrongResult
from ops.bench.peers.postgres import DBOS_STANDBYS, postgres_server
from ops.bench.peers.programs import program_version
from ops.bench.peers.temporal import temporal_server, temporal_version

_SIZES, _QUICK_SIZES, _WARM_UP_TURNS = (20, 100), (2, 4), 3
_SETTLE_SECONDS = 0.8  # the nodes write new records to their snapshots up to half a second later
_DOLLARS_PER_MILLION = {"input_tokens": Decimal("2.50"), "output_tokens": Decimal(10)}  # of gpt-4o

Seen = Mapping[str, Any]  # the fields of `programs.agent.Seen`


def measure(bench: Bench) -> list[Figure]:
    bench.versions.update({"Pydantic AI": version("pydantic-ai-slim"), "DBOS": version("dbos")})
    bench.versions.update(PostgreSQL=program_version("initdb"))
    sizes = _QUICK_SIZES if bench.quick else _SIZES
    peers: dict[str, Turn] = {name: partial(_dbos_turn, standbys, sizes) for name, standbys in DBOS_STANDBYS.items()}
    if shutil.which("temporal"):
        bench.versions.update({"Temporal": temporal_version(), "its SDK": version("temporalio")})
        peers["Temporal, development server"] = partial(_temporal_turn, sizes)
    else:
        print("  Temporal is left out. Its command is in conda-forge's package temporalio-cli.", file=sys.stderr)
    rounds = bench.alternate({OURS: partial(runstate_turn, sizes), **peers})
    compared = partial(rounds.figure, unit="ms", peers=list(peers))
    return [
        *(
            compared(f"Time added to an agent's turn, {turns} turns", f"{turns}.added_ms", headline=turns == sizes[0])
            for turns in sizes
        ),
        *(compared(f"Time to resume {turns} turns", f"{turns}.resume_ms") for turns in sizes),
        *(rounds.figure(f"A turn in the framework alone, {turns} turns", f"{turns}.bare_ms", "ms") for turns in sizes),
        rounds.figure(f"Log entries per turn, {sizes[-1]} turns", "entries", ""),
    ]


def runstate_turn(sizes: Sequence[int]) -> dict[str, float]:
    """Raises WrongResult unless the budget is charged the provider's bill."""
    with local_cluster(3) as cluster, ready_worker("agent_with_runstate", [], cluster.environment) as worker:
        count_entries = partial(cluster.metric, "runstate_raft_applied_index", [cluster.leader()])
        bill, entries = Decimal(0), 0.0

        def run(turns: int) -> Seen:
            nonlocal bill, entries
            before, seen = count_entries(), _run(worker, turns)
            entries = (count_entries() - before) / turns
            bill += sum(seen[tokens] * price / 1_000_000 for tokens, price in _DOLLARS_PER_MILLION.items())
            return seen

        values = _measure_sizes(worker, run, sizes)
        if (spent := Decimal(worker.ask("spent").result)) != bill:
            raise WrongResult(f"the budget was charged {spent} for a bill of {bill}")
        return values | {"entries": entries}


def _dbos_turn(standbys: int, sizes: Sequence[int]) -> dict[str, float]:
    with postgres_server(standbys) as postgres, ready_worker("agent_with_dbos", [postgres.url]) as worker:
        return _measure_sizes(worker, partial(_run, worker), sizes)


def _temporal_turn(sizes: Sequence[int]) -> dict[str, float]:
    with temporal_server() as address, ready_worker("agent_with_temporal", [address]) as worker:
        return _measure_sizes(worker, partial(_run, worker), sizes)


def _measure_sizes(worker: Program, run: Callable[[int], Seen], sizes: Sequence[int]) -> dict[str, float]:
    _resume(worker, run(_WARM_UP_TURNS))
    values = {}
    for turns in sizes:
        seen = run(turns)
        values[f"{turns}.added_ms"] = 1000 * (seen["seconds"] - seen["bare_seconds"]) / turns
        values[f"{turns}.bare_ms"] = 1000 * seen["bare_seconds"] / turns
        values[f"{turns}.resume_ms"] = 1000 * _resume(worker, seen)
    return values


def _run(worker: Program, turns: int) -> Seen:
    seen: Seen = worker.ask("run", turns).result
    if (seen["answer"], seen["calls"], seen["tool_runs"]) != (str(turns), turns + 1, turns):
        raise WrongResult(f"an agent of {turns} turns ended with {seen}")
    return seen


def _resume(worker: Program, first: Seen) -> float:
    """Return the seconds that a replay takes. Raises WrongResult if it repeats anything or gets other data."""
    time.sleep(_SETTLE_SECONDS)
    seen = worker.ask("resume").result
    if seen["calls"] or seen["tool_runs"] or seen["conversation"] != first["conversation"]:
        raise WrongResult(f"an agent that had ended with {first} was resumed with {seen}")
    time.sleep(_SETTLE_SECONDS)
    return float(seen["seconds"])
