"""Count the tasks of a run and its descendants by state, without scanning them.

An index counts each task under its run and every ancestor. Pending tasks of ended runs are reported as cancelled even
before the sweep updates them. This correction covers at most UNSWEPT_MAX ended runs. Tasks that are being purged
are not counted.
"""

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
    rows, hidden = view.rows(MESSAGES), runs.hidden_paths(view)

    def total(scope_id: str, state: str) -> int:
        purged = sum(rows.total(TASK_COUNTS, (path[0], state)) for path in hidden if scope_id in path)
        return rows.total(TASK_COUNTS, (scope_id, state)) - purged

    def pending(scope_id: str) -> int:
        return total(scope_id, READY) + total(scope_id, DELAYED)

    if runs.effective(view, run) == ACTIVE:
        gone = sum(map(pending, _unswept_below(view, run.id)))
    else:
        gone = pending(run.id)
    found = {PENDING: pending(run.id) - gone, RUNNING: total(run.id, LEASED)}
    found |= {state: total(run.id, state) for state in ENDS}
    found[CANCELLED] += gone
    return found


def _unswept_below(view: View, root_id: str) -> list[str]:
    """Return the topmost ended runs in a subtree that the sweep has not finished."""
    teardowns, found = view.rows(TEARDOWNS), []
    for teardown in islice(teardowns.ordered(ENDED_IN_SPACE, view.space), UNSWEPT_MAX):
        scope = view.rows(RUNS).get(teardown.scope_id)
        if scope is None or runs.is_hidden(view, scope.id) or not runs.in_subtree(view, scope.id, root_id):
            continue
        above = islice((run.id for run in runs.lineage(view, scope)), 1, None)
        if not any(run_id in teardowns for run_id in takewhile(lambda id_: id_ != root_id, above)):
            found.append(scope.id)
    return found
