"""Find out whether the end of a run would cancel tasks of its keyed descendants, such as other customers' requests."""

from msgspec import UNSET

from runstate_statemachine.core.context import View
from runstate_statemachine.core.declarations import query
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES, find_task
from runstate_statemachine.primitives.queues.records import TASK_COUNTS, UNSETTLED
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.state import ACTIVE, ACTIVE_CHILDREN, RUNS, Run
from runstate_statemachine.schema.errors import NOT_FOUND
from runstate_statemachine.schema.types import Id, Request, Response

RUNS_MAX = 10_000  # that one search examines


class FindKeyedTasks(Request, frozen=True):
    """`exceptTaskId` is a task that does not count, such as the caller's own."""

    scope_id: Id
    except_task_id: Id | None = None


class KeyedTasks(Response, frozen=True):
    has_unfinished: bool


@query("scopes.keyed-tasks", "GET /scopes/{scopeId}/keyed-tasks", errors=(NOT_FOUND,))
def find(view: View, request: FindKeyedTasks) -> KeyedTasks:
    """Report whether a descendant of the run has a key, is active, and has an unfinished task at any depth.

    If the run has unfinished tasks and more than 10,000 active descendants to examine, the response is true.
    """
    run = runs.find(view, request.scope_id)
    own = None if request.except_task_id is None else find_task(view, request.except_task_id)
    own_path = own.path if own is not None and own.state in UNSETTLED else ()
    return KeyedTasks(runs.effective(view, run) == ACTIVE and has_unfinished(view, run, own_path))


def has_unfinished(view: View, root: Run, own_path: tuple[str, ...] = ()) -> bool:
    """`own_path` is the path of one unfinished task that does not count."""

    def is_busy(run: Run) -> bool:
        count = sum(view.rows(MESSAGES).total(TASK_COUNTS, (run.id, state)) for state in UNSETTLED)
        return count > (run.id in own_path)

    parents = [root] if is_busy(root) else []
    examined = 0
    while parents:
        for child in view.rows(RUNS).ordered(ACTIVE_CHILDREN, parents.pop().id):
            view.examine()
            examined += 1
            if examined > RUNS_MAX:
                return True
            if runs.own_state(view, child) == ACTIVE and is_busy(child):
                if child.key is not UNSET:
                    return True
                parents.append(child)
    return False
