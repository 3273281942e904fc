"""Remove each feature level gate in turn, and report those whose removal no released log detects.

A gate is a comparison of `feature_level` with a number. It is removed by giving its line the gate's own level, and only
logs of earlier baselines count. For each survivor, add a scenario to `compatibility/gate_logs.py`. If its removal
cannot change what apply computes, list it in EXEMPT instead. A full run takes minutes, so it belongs to a release.
"""

from __future__ import annotations

import argparse
import ast
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import patch

from runstate_statemachine import machine
from runstate_statemachine.core.cluster_record import level_of
from runstate_statemachine.core.context import View
from tests.earlier_build import RELEASED_LEVELS
from tests.statemachine.compatibility.logs import Log, abridge
from tests.statemachine.compatibility.released_logs import GENERATED, load, sources_of
from tests.statemachine.replay import digests

PACKAGE = Path(machine.__file__).parent
# Gates that need no log, each with the reason.
EXEMPT = {
    "core/cleanup_hooks.py: purge_results, level 4": "below it, deleting a result never takes more than two changes",
    "diagnostics/queue_stats.py: last_served_ms, level 5": "a query",
    "diagnostics/tasks/actions.py: _task_actions, level 9": "queries",
    "machine.py: _execute, level 2": "below it, the operations with `when_full` add no data",
    "primitives/budgets/boundaries.py: precedes_level_4, level 4": "a query",
    "primitives/budgets/reservations.py: shortage, level 4": "`record_refusal` has the same gate",
    "primitives/budgets/spending.py: shares_of, level 4": "every use of `previous` has the same gate",
    "primitives/budgets/state.py: ceiling, level 2": "below it, only assertions use the ceiling",
    "primitives/claims/state.py: _on_head_changed, level 2": "below it, a key with waiters has a record",
    "primitives/groups/retrying.py: reopen, level 8": "below it, no group is discarded",
    "primitives/histories/waits.py: is_withdrawn_by_worker, level 8": "queries, and the reason in an error",
    "primitives/queues/operations/cancellation_handlers.py: cancellations, level 4": "a query",
    "primitives/tasks/costs.py: is_complete, level 9": "queries",
    "primitives/tasks/failure_handlers.py: _failed_task_view, level 9": "a query",
    "primitives/tasks/hooks.py: starts_over, level 8": "below it, there is no hook and no undone history",
    # These change results, but only at 256 MiB and at 250,000 records. A unit test lowers each limit instead.
    "idempotency/state.py: ensure_capacity, level 2": "test_level_1_evicts_the_oldest_records_after_two_minutes",
    "primitives/budgets/reservations.py: _end, level 3": "test_settled_reservations_do_not_evict_an_expired_one",
}


@dataclass(frozen=True)
class Gate:
    path: str
    line: int
    function: str
    level: int

    @property
    def name(self) -> str:
        return f"{self.path}: {self.function}, level {self.level}"

    @property
    def place(self) -> tuple[str, int]:
        return str(PACKAGE / self.path), self.line


def find_gates() -> list[Gate]:
    gates = {}
    for path in sorted(PACKAGE.rglob("*.py")):
        functions = (node for node in ast.walk(ast.parse(path.read_bytes())) if isinstance(node, ast.FunctionDef))
        for function in functions:
            for node in ast.walk(function):
                match node:
                    case ast.Compare(ast.Attribute(attr="feature_level") as read, [op], [ast.Constant(int(number))]):
                        assert isinstance(op, ast.GtE | ast.Lt), f"{path}:{node.lineno}: write a gate with >= or <"
                        gate = Gate(str(path.relative_to(PACKAGE)), read.end_lineno, function.name, number)
                        gates[gate.place] = gate
    return list(gates.values())


@contextmanager
def without(gate: Gate | None) -> Iterator[set[tuple[str, int]]]:
    """Remove a gate inside the block, and yield the set of the places that have read the level."""
    places, removed = set(), gate and gate.place

    def feature_level(self: View | machine.Machine) -> int:
        caller = sys._getframe(1)
        places.add(place := (caller.f_code.co_filename, caller.f_lineno))
        return gate.level if place == removed else level_of(self.store)

    with (
        patch.object(View, "feature_level", property(feature_level)),
        patch.object(machine.Machine, "feature_level", property(feature_level)),
    ):
        yield places


def replays(log: Log) -> bool:
    return all(ours == theirs for ours, theirs in zip(abridge(digests(log.entries)), log.digests, strict=True))


def detected_by(log: Log, gates: list[Gate]) -> Iterator[Gate]:
    """Yield the gates whose removal changes a digest of the log."""
    if not gates:
        return
    with without(None) as reached:
        assert replays(log), "a log differs with every gate in place: run tests/statemachine/test_released_logs.py"
    for gate in gates:
        if gate.place in reached:
            with without(gate):
                detected = not replays(log)
            if detected:
                yield gate


def logs_of(level: int, source: str) -> dict[str, Log]:
    logs = load(level, source)
    if source in GENERATED:
        return {name: Log(log.entries, logs[name].digests) for name, log in GENERATED[source](level).items()}
    return logs


def survivors_of(gates: list[Gate]) -> list[Gate]:
    """Try the newest baseline first, and print the log that detects each gate."""
    left, groups = list(gates), [(one, source) for one in reversed(RELEASED_LEVELS) for source in sources_of(one)]
    for level, source in groups:
        if any(gate.level > level for gate in left):
            for name, log in logs_of(level, source).items():
                for gate in detected_by(log, [gate for gate in left if gate.level > level]):
                    left.remove(gate)
                    print(f"{gate.path}:{gate.line} is detected by level {level}, {source}: {name}", flush=True)
    return left


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.statemachine.gates", description=__doc__)
    parser.add_argument("only", nargs="*", metavar="PATH[:LINE]", help="for example runs/state.py:168; default: all")
    only, found = parser.parse_args().only, find_gates()
    chosen = [gate for gate in found if not only or gate.path in only or f"{gate.path}:{gate.line}" in only]
    if unknown := set(only) - {name for gate in chosen for name in (gate.path, f"{gate.path}:{gate.line}")}:
        parser.error(f"{min(unknown)} has no gate; give a path below {PACKAGE}")
    if stale := EXEMPT.keys() - {gate.name for gate in found}:
        parser.error(f"EXEMPT lists {min(stale)!r}, which does not exist")
    gates = [gate for gate in chosen if gate.name not in EXEMPT]
    survivors = survivors_of(gates)
    for gate in survivors:
        print(f"SURVIVOR {gate.name} (line {gate.line})")
    print(f"{len(gates) - len(survivors)} detected, {len(chosen) - len(gates)} exempt, {len(survivors)} survivors")
    return 1 if survivors else 0


if __name__ == "__main__":
    sys.exit(main())
