"""Hooks that clean up a primitive's records when a run ends, a run is purged, or a space is deleted.

A primitive registers its hooks next to its table:

    cleanup_hooks.register_run("barriers", end=_cancel_open, remove=cleanup_hooks.delete_step(BARRIERS, IN_RUN))

- `end` runs after the run or an ancestor has ended. It cancels pending tasks, waiters and timers. It leaves leases
  alone, because holders can still release them. Queries must be correct before it runs, so they check `runs.ended`.
- `remove` runs when the run is purged. It deletes all of the run's records.
- `in_use` says whether a client still holds something in an ended run, which must then not be purged early.

Each call gets a budget of records to change. A hook is called repeatedly until it changes fewer than that. A large
record counts as several (see `take`).

A primitive that stores results also calls `register_results`, so that an operator can delete old ones from a run that
continues. One whose existing records need work when the feature level is raised calls `register_level`.

Hooks run in the order of their names, so a name must never change. A hook must be idempotent and must tolerate that
other primitives' records are already gone. It finds its records through an index, never by a scan.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, TypeAlias, TypeVar

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Ordered, Table

R = TypeVar("R", bound=Record)
Step: TypeAlias = Callable[[Context, str, int], int]  # (context, run or space ID, budget) -> records changed
Check: TypeAlias = Callable[[View, str], bool]  # (view, run ID)
Position: TypeAlias = tuple[str, str | int]  # a result hook's name, and the order value of the last record that it saw

BYTES_PER_RECORD = 4_096  # each full multiple of this in `Table.size` counts as another record


@dataclass(frozen=True, slots=True)
class RunHooks:
    end: Step | None
    remove: Step
    in_use: Check | None


RUN_HOOKS: dict[str, RunHooks] = {}
SPACE_HOOKS: dict[str, Step] = {}
RESULT_HOOKS: dict[str, tuple[Table[Any], Ordered[Any], Callable[[Context, Any, int], None]]] = {}
LEVEL_HOOKS: dict[tuple[int, str], Callable[[Context], None]] = {}
AWAITED_CHECKS: list[Check] = []
FAILURE_HOOK_CHECKS: list[Callable[[View, str], str | None]] = []
FAILED_UNDO_CHECKS: list[Callable[[View, str], str | None]] = []


def register_run(name: str, *, remove: Step, end: Step | None = None, in_use: Check | None = None) -> None:
    """Register a primitive's hooks for runs. The unique name determines the order."""
    assert name not in RUN_HOOKS, name
    RUN_HOOKS[name] = RunHooks(end, remove, in_use)


def register_space(name: str, remove: Step) -> None:
    """Register a hook that deletes a primitive's space-level records."""
    assert name not in SPACE_HOOKS, name
    SPACE_HOOKS[name] = remove


def register_results(
    name: str, table: Table[R], in_run: Ordered[R], purge_if_older: Callable[[Context, R, int], None]
) -> None:
    """Register a function that deletes a record if it is a result that was recorded by the given wall time."""
    assert name not in RESULT_HOOKS, name
    RESULT_HOOKS[name] = table, in_run, purge_if_older


def register_level(name: str, level: int, start: Callable[[Context], None]) -> None:
    """Register a hook for the operation that raises the cluster to or past `level`. It leaves bulk work to a `Due`."""
    assert (level, name) not in LEVEL_HOOKS, name
    LEVEL_HOOKS[level, name] = start


def enter_level(context: Context, previous: int) -> None:
    """Run the hooks of the feature levels above `previous`, up to the current one."""
    for (level, _), start in sorted(LEVEL_HOOKS.items()):
        if previous < level <= context.feature_level:
            start(context)


def take(
    context: Context, table: Table[R], index: Ordered[R], group: str, budget: int, after: Any = None
) -> tuple[list[R], int]:
    """Return the first records of an index group that the budget covers, and how much of the budget they use."""
    found: list[R] = []
    records, by_size, spent = context.rows(table).ordered(index, group, after), context.feature_level >= 3, 0
    while spent < budget and (record := next(records, None)) is not None:
        found.append(record)
        spent += 1 + (table.size(record) // BYTES_PER_RECORD if by_size else 0)
    return found, min(spent, budget)


def delete_step(table: Table[R], index: Ordered[R]) -> Step:
    """Return a hook that deletes the records of an index group, in order."""

    def step(context: Context, group: str, budget: int) -> int:
        found, spent = take(context, table, index, group, budget)
        for record in found:
            context.rows(table).delete(table.key(record))
        return spent

    return step


def has_any(table: Table[R], index: Ordered[R]) -> Check:
    """Return a check for whether an index group has a record."""
    return lambda view, group: view.rows(table).count(index, group) > 0


def run_in_use(view: View, scope_id: str) -> bool:
    """Return whether a client holds a lease or reservation in the run itself."""
    return any(one.in_use is not None and one.in_use(view, scope_id) for one in RUN_HOOKS.values())


def run_is_awaited(view: View, scope_id: str, *, erases: bool = False) -> bool:
    """Return whether a task outside the run's subtree still needs results from it, so that it must not be purged."""
    if not erases and failed_undo(view, scope_id) is not None:
        return True
    return any(check(view, scope_id) for check in AWAITED_CHECKS) or pending_failure_hook(view, scope_id) is not None


def pending_failure_hook(view: View, scope_id: str) -> str | None:
    """Return the name of the queue of a failure hook that still needs a task in the run's subtree."""
    return next(filter(None, (check(view, scope_id) for check in FAILURE_HOOK_CHECKS)), None)


def failed_undo(view: View, scope_id: str) -> str | None:
    """Return the name of the queue of a hook that has failed to undo a task in the run's subtree."""
    return next(filter(None, (check(view, scope_id) for check in FAILED_UNDO_CHECKS)), None)


def end_run(context: Context, scope_id: str, budget: int) -> int:
    """Run the `end` hooks for one step. Return the records changed; fewer than `budget` means done."""
    return _run_steps(
        context, [one.end for _, one in sorted(RUN_HOOKS.items()) if one.end is not None], scope_id, budget
    )


def purge_run(context: Context, scope_id: str, budget: int) -> int:
    """Run the `remove` hooks for one step. Return the records changed; fewer than `budget` means done."""
    return _run_steps(context, [one.remove for _, one in sorted(RUN_HOOKS.items())], scope_id, budget)


def purge_results(
    context: Context, scope_id: str, ended_by_ms: int, after: Position | None, budget: int
) -> tuple[Position | None, int]:
    """Run the result hooks for one step. Return where to continue, or None if they are done, and the budget spent."""
    left, (first, last_order) = budget, after or ("", None)
    changes_max = len(context.store.changes) + 2 * budget  # a result takes two changes, but an abandoned group more
    for name, (table, index, purge_if_older) in sorted(RESULT_HOOKS.items()):
        if name >= first:
            found, spent = take(context, table, index, scope_id, left, last_order if name == first else None)
            context.examine(spent)
            for record in found:
                purge_if_older(context, record, ended_by_ms)
                if len(context.store.changes) > changes_max and context.feature_level >= 4:
                    return (name, index.order(record)), budget
            if (left := left - spent) <= 0:
                return (name, index.order(found[-1])), budget
    return None, budget - left


def purge_space(context: Context, space_id: str, budget: int) -> int:
    """Run the space hooks for one step. Return the records changed; fewer than `budget` means done."""
    return _run_steps(context, [step for _, step in sorted(SPACE_HOOKS.items())], space_id, budget)


def _run_steps(context: Context, steps: list[Step], owner: str, budget: int) -> int:
    left = budget
    for step in steps:
        if left <= 0:
            break
        left -= step(context, owner, left)
    return budget - left
