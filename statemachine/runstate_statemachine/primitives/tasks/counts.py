"""How many tasks there are in a run and all below it, by state, right at once after a subtree with any number ended.

Kept are sums by state for each run and all those above it. What is pending in an ended run is cancelled, whether or not
the bookkeeping came by; as many ended runs that it has yet to go through are judged as UNSWEPT_MAX.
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


def counts(view: View, scope: Run) -> dict[str, int]:
    """Tasks of the run and of all below it, by the state that is shown of them; every state is there."""
    rows = view.rows(MESSAGES)

    def pending(scope_id: str) -> int:
        return rows.total(TASK_COUNTS, (scope_id, READY)) + rows.total(TASK_COUNTS, (scope_id, DELAYED))

    if runs.effective(view, scope) == ACTIVE:
        gone = sum(map(pending, _unswept_below(view, scope.id)))
    else:
        gone = pending(scope.id)
    found = {PENDING: pending(scope.id) - gone, RUNNING: rows.total(TASK_COUNTS, (scope.id, LEASED))}
    found |= {state: rows.total(TASK_COUNTS, (scope.id, state)) for state in ENDS}
    found[CANCELLED] += gone
    return found


def _unswept_below(view: View, root_id: str) -> list[str]:
    """The ended runs of a subtree through which the bookkeeping has not gone, and of those the uppermost ones."""
    teardowns, found = view.rows(TEARDOWNS), []
    for teardown in islice(teardowns.ordered(ENDED_IN_SPACE, view.space), UNSWEPT_MAX):
        scope = view.rows(RUNS).get(teardown.scope_id)
        if scope is None or not runs.in_subtree(view, scope.id, root_id):
            continue
        above = islice((run.id for run in runs.lineage(view, scope)), 1, None)
        if not any(run_id in teardowns for run_id in takewhile(lambda id_: id_ != root_id, above)):
            found.append(scope.id)
    return found
