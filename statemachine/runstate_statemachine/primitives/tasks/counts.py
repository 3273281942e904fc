"""Count the tasks of a run and its descendants by state, without scanning them.

An index counts each task under its run and every ancestor. Pending tasks of ended runs are reported as cancelled even
before the sweep updates them. This correction covers at most UNSWEPT_MAX ended runs.
"""

from __future__ import annotations

from itertools import islice, takewhile

from runstate_statemachine.core.context import View
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import (
    CANCELLED,
    DELAYED,
    EXPIRED,
    FAILED,
    LEASED,
    PENDING,
    READY,
    RUNNING,
    SUCCEEDED,
    TASK_COUNTS,
    TASK_FINAL_STATES,
)
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.state import ACTIVE, ENDED_IN_SPACE, RUNS, TEARDOWNS, Run

UNSWEPT_MAX = 1_000
ENDS = (SUCCEEDED, FAILED, CANCELLED, EXPIRED)

assert TASK_FINAL_STATES.issuperset(ENDS)


def counts(view: View, run: Run) -> dict[str, int]:
    """Return the number of tasks in the subtree for every API state, including states with no tasks."""
    rows = view.rows(MESSAGES)

    def pending(scope_id: str) -> int:
        return rows.total(TASK_COUNTS, (scope_id, READY)) + rows.total(TASK_COUNTS, (scope_id, DELAYED))

    if runs.effective(view, run) == ACTIVE:
        gone = sum(map(pending, _unswept_below(view, run.id)))
    else:
        gone = pending(run.id)
    found = {PENDING: pending(run.id) - gone, RUNNING: rows.total(TASK_COUNTS, (run.id, LEASED))}
    found |= {state: rows.total(TASK_COUNTS, (run.id, state)) for state in ENDS}
    found[CANCELLED] += gone
    return found


def _unswept_below(view: View, root_id: str) -> list[str]:
    """Return the topmost ended runs in a subtree that the sweep has not finished."""
    teardowns, found = view.rows(TEARDOWNS), []
    for teardown in islice(teardowns.ordered(ENDED_IN_SPACE, view.space), UNSWEPT_MAX):
        scope = view.rows(RUNS).get(teardown.scope_id)
        if scope is None or not runs.in_subtree(view, scope.id, root_id):
            continue
        above = islice((run.id for run in runs.lineage(view, scope)), 1, None)
        if not any(run_id in teardowns for run_id in takewhile(lambda id_: id_ != root_id, above)):
            found.append(scope.id)
    return found
