"""The part `jobs`: a caller process sends no-op jobs and collects their results, and a worker process runs them."""

import os
import statistics
from functools import partial
from importlib.metadata import PackageNotFoundError, version

from msgspec.structs import replace

from ops.bench.framework.figures import Figure
from ops.bench.framework.rounds import OURS, Bench, Rounds
from ops.bench.jobs.programs.protocol import CONCURRENCY
from ops.bench.jobs.systems import Sizes, celery_turn, gather_turn, postgres_turn, runstate_turn
from ops.bench.peers.programs import MissingProgram, program_version

_SIZES = Sizes(warm_up=100, gather=1_000, serial_gather=300, large_gather=10_000, calls=30)
_QUICK_SIZES = Sizes(warm_up=5, gather=20, serial_gather=20, large_gather=200, calls=3)
_ROUNDS = 5

# Distribution names, by published name.
_PACKAGES = {
    "Celery": "celery",
    "redis-py": "redis",
    "hiredis": "hiredis",
    "procrastinate": "procrastinate",
    "DBOS": "dbos",
    "psycopg": "psycopg-binary",
}

_LARGE_GATHER = "runstate, large gather"
_REUSED_THREADS = "runstate, reused threads"
_PROCRASTINATE = "procrastinate (no results)"
_DBOS = "DBOS"
_CELERY_SOLO = "Celery, solo pool"
# No pool is best at everything. The thread and gevent pools are left out, because they cost more CPU than these.
_CELERY_POOLS = {
    _CELERY_SOLO: ["--pool=solo", "--concurrency=1"],
    "Celery, one process per core": ["--pool=prefork", f"--concurrency={len(os.sched_getaffinity(0))}"],
    f"Celery, {CONCURRENCY} processes": ["--pool=prefork", f"--concurrency={CONCURRENCY}"],
}


def peer_versions() -> dict[str, str]:
    """Return the versions of the other systems and their drivers. Raises MissingProgram if one is not installed."""
    try:
        packages = {name: version(distribution) for name, distribution in _PACKAGES.items()}
    except PackageNotFoundError as error:
        raise MissingProgram(f"`{error.name}` is not installed. `make bench` installs it.") from None
    return packages | {"Redis": program_version("redis-server"), "PostgreSQL": program_version("initdb")}


def measure(bench: Bench) -> list[Figure]:
    bench.versions.update(peer_versions())
    sizes = _QUICK_SIZES if bench.quick else _SIZES
    turns = {
        _LARGE_GATHER: partial(gather_turn, sizes.warm_up, sizes.large_gather),
        _REUSED_THREADS: partial(gather_turn, sizes.warm_up, sizes.gather, ["--reuse-threads"]),
        OURS: partial(runstate_turn, sizes),
        **{name: partial(celery_turn, flags, sizes) for name, flags in _CELERY_POOLS.items()},
        _PROCRASTINATE: partial(postgres_turn, "with_procrastinate", sizes),
        _DBOS: partial(postgres_turn, "with_dbos", sizes),
    }
    rounds = bench.alternate(turns, _ROUNDS)
    return [*_comparisons(rounds), _scaling(rounds, sizes), *_counts(rounds)]


def _comparisons(rounds: Rounds) -> list[Figure]:
    """Compare with the other systems. Celery is represented by its best pool for each figure."""
    fastest = max(_CELERY_POOLS, key=partial(_median, rounds, "gather.rate"))
    cheapest = min(_CELERY_POOLS, key=partial(_median, rounds, "gather.cpu_ms"))
    quickest = min(_CELERY_POOLS, key=partial(_median, rounds, "latency_ms"))
    others = [_PROCRASTINATE, _DBOS]
    return [
        rounds.figure("Jobs per second", "gather.rate", "/s", peers=[fastest, *others], headline=True),
        rounds.figure(
            "Jobs per second, with `reuse_threads`", "gather.rate", "/s", ours=_REUSED_THREADS, peers=[fastest, *others]
        ),
        rounds.figure("Jobs per second, async handler", "gather_async.rate", "/s", peers=others),
        _serial_rate(rounds),
        rounds.figure("Total CPU per job", "gather.cpu_ms", "ms", peers=[cheapest, *others]),
        rounds.figure("Total CPU per job, async handler", "gather_async.cpu_ms", "ms", peers=others),
        rounds.figure("Latency of one job on an idle queue", "latency_ms", "ms", peers=[quickest, *others]),
    ]


def _serial_rate(rounds: Rounds) -> Figure:
    """Compare a worker that has the default concurrency with Celery's solo pool, which also runs one job at a time."""
    solo = rounds.figure("", "gather.rate", "/s", peers=[_CELERY_SOLO])
    figure = rounds.figure("Jobs per second, default concurrency of 1", "gather_serial.rate", "/s")
    return replace(figure, peers=solo.peers)


def _scaling(rounds: Rounds, sizes: Sizes) -> Figure:
    label = f"Total CPU per job in a gather of {sizes.large_gather:,}"
    figure = rounds.figure(label, "gather.cpu_ms", "ms", ours=_LARGE_GATHER, peers=[OURS])
    return replace(figure, peers=[replace(figure.peers[0], name=f"a gather of {sizes.gather:,}")])


def _counts(rounds: Rounds) -> list[Figure]:
    counters = {"requests": "HTTP requests", "entries": "Log entries", "operations": "Log operations"}
    commands = {"gather": "", "gather_with_progress": ", with `progress`"}
    return [
        rounds.figure(f"{noun} per job{condition}", f"{command}.{counter}", "")
        for counter, noun in counters.items()
        for command, condition in commands.items()
    ]


def _median(rounds: Rounds, metric: str, side: str) -> float:
    return statistics.median(values[metric] for values in rounds.sides[side])
