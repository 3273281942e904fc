"""Measure a batch's speed and CPU time, the calls that a kill makes it pay twice, and the cost of resuming it."""

import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from chaos.harness.waiting import eventually
from ops.bench.batch.environments import PEERS, Peer
from ops.bench.batch.programs.work import CALLS_PER_ROW, CONCURRENCY
from ops.bench.batch.systems import System, start_system
from ops.bench.features.part import commit_of
from ops.bench.framework.cpu import cpu_seconds
from ops.bench.framework.figures import Figure
from ops.bench.framework.paths import ROOT
from ops.bench.framework.rounds import OURS, Bench
from ops.bench.jobs.processes import Program
from ops.bench.jobs.workload import WrongResult
from ops.bench.peers.programs import program_version

_ROUNDS = 3
_ROWS = 1_000
_KILLED_ROWS = 300
_RESUMED_ROWS = 20_000
_QUICK_ROWS = 10
_REPLY_SECONDS = 0.2  # while a batch is killed, so that calls are in flight
_SETTLE_SECONDS = 0.8  # for the writes that follow the last result

type Side = Path | Peer  # a path is a checkout of runstate


def measure(bench: Bench) -> list[Figure]:
    bench.versions.update({name: peer.install() for name, peer in PEERS.items()}, PostgreSQL=program_version("initdb"))
    checkouts = {OURS: ROOT} | ({commit_of(bench.against): bench.against} if bench.against else {})
    sides: dict[str, Side] = {**checkouts, **PEERS}
    return [
        *measure_speed(bench, sides),
        *measure_kills(bench, {OURS: ROOT, **PEERS}),
        measure_resume(bench, checkouts),
    ]


def measure_speed(bench: Bench, sides: Mapping[str, Side]) -> list[Figure]:
    rows = _QUICK_ROWS if bench.quick else _ROWS
    rounds = bench.alternate({name: partial(_speed_turn, side, rows) for name, side in sides.items()}, _ROUNDS)
    peers = [name for name in sides if name != OURS]
    return [
        rounds.figure("Rows per second", "rate", "/s", peers=peers),
        rounds.figure("Total CPU per row", "cpu_ms", "ms", peers=peers),
    ]


def measure_kills(bench: Bench, sides: Mapping[str, Side]) -> list[Figure]:
    """Return a row of a table for each system. A ratio would be undefined for one that pays nothing twice."""
    rows = _QUICK_ROWS if bench.quick else _KILLED_ROWS
    rounds = bench.alternate({name: partial(_kill_turn, side, rows) for name, side in sides.items()}, _ROUNDS)
    columns = [("Calls paid twice", "twice", ""), ("Time to finish after the kill", "seconds", "s")]
    return [
        rounds.figure(f"{label}, {name}", metric, unit, ours=name) for label, metric, unit in columns for name in sides
    ]


def measure_resume(bench: Bench, checkouts: Mapping[str, Path]) -> Figure:
    rows = _QUICK_ROWS if bench.quick else _RESUMED_ROWS
    with ExitStack() as stack:
        turns = {}
        for name, checkout in checkouts.items():
            system = stack.enter_context(start_system(checkout))
            programs = stack.enter_context(system.programs())
            turns[name] = partial(_run, system, programs, "copy", "finished", rows)
            turns[name]()
        rounds = bench.alternate(turns, _ROUNDS)
    peers = [name for name in checkouts if name != OURS]
    return rounds.figure(f"Total CPU per row to resume {rows:,} finished rows", "cpu_ms", "ms", peers=peers)


def _speed_turn(side: Side, rows: int) -> dict[str, float]:
    warm_up = min(rows, CONCURRENCY)
    with start_system(side) as system, system.programs() as programs:
        _run(system, programs, "grade", "warm", warm_up)
        values = _run(system, programs, "grade", "main", rows)
        if repeated := _count_repeats(system, warm_up + rows):
            raise WrongResult(f"{system.name} has repeated {repeated} calls without a kill")
        return values


def _kill_turn(side: Side, rows: int) -> dict[str, float]:
    """Kill all of a system's programs after half of the calls, and run the batch again with new ones."""
    with start_system(side) as system:
        system.provider.configure(delay_seconds=_REPLY_SECONDS)
        with system.programs() as programs:
            programs[-1].send("grade", "main", rows)
            eventually(lambda: 2 * len(system.provider.calls) >= CALLS_PER_ROW * rows, what="half of the calls")
        killed = time.monotonic()
        with system.programs() as programs:
            programs[-1].ask("grade", "main", rows, needs=programs[0])
            return {"twice": _count_repeats(system, rows), "seconds": time.monotonic() - killed}


def _run(system: System, programs: Sequence[Program], command: str, name: str, rows: int) -> dict[str, float]:
    pids = [*system.server_pids, *(program.pid for program in programs)]
    before = cpu_seconds(pids)
    seconds = programs[-1].ask(command, name, rows, needs=programs[0]).seconds
    time.sleep(_SETTLE_SECONDS)
    return {"rate": rows / seconds, "cpu_ms": 1000 * (cpu_seconds(pids) - before) / rows}


def _count_repeats(system: System, rows: int) -> int:
    calls = system.provider.calls
    if len(calls) != CALLS_PER_ROW * rows:
        raise WrongResult(f"{system.name} has made {len(calls)} different calls for {rows} rows")
    return calls.total() - len(calls)
