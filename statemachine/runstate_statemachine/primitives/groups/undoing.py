"""Forget the `once` results and the named groups of a task whose steps a failure hook has undone.

They would tell the task's retry, and any other caller, that the work is still done. A task can have many, so a due item
forgets them in steps, and the retry is refused until it has finished.
"""

from msgspec import UNSET
from msgspec.structs import replace

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context
from runstate_statemachine.primitives.groups.state import GROUPS, NAMED_BY
from runstate_statemachine.primitives.once import state as once_state
from runstate_statemachine.primitives.once.state import ONCE, OWNED
from runstate_statemachine.primitives.queues import lifecycle
from runstate_statemachine.primitives.queues.records import Message, job_key
from runstate_statemachine.primitives.tasks import hooks, retries
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Due, Ordered, Table

STEP_RECORDS = 64


class UndoneTask(Record, frozen=True):
    """A task that has results left to forget. `owner` is its `job_key`, and `at_ms` the lease time of the next step."""

    message_id: str
    space: str
    owner: tuple[str, str, str]
    at_ms: int


def _task_ended(context: Context, _: Message, job: Message) -> None:
    """A hook that has started may have undone some work, even if it has not succeeded."""
    hook = hooks.served_by(context, job)
    if hook is None or not hook.undoes or not job.last_lease_generation or context.feature_level < 9:
        return
    if (task := context.rows(lifecycle.MESSAGES).get(hook.message_id)) is not None:
        context.rows(UNDONE).put(UndoneTask(task.id, task.space, job_key(task), context.lease_now_ms))


def _step(context: Context, undone: UndoneTask) -> None:
    for _ in range(STEP_RECORDS):
        if (once := context.rows(ONCE).first(OWNED, undone.owner)) is not None:
            once_state.undo(context, once)
        elif (group := context.rows(GROUPS).first(NAMED_BY, undone.owner)) is not None:
            context.rows(GROUPS).put(replace(group, name=UNSET))
        else:
            context.rows(UNDONE).delete(undone.message_id)
            return
    context.rows(UNDONE).put(replace(undone, at_ms=context.lease_now_ms + 1))


IN_SPACE: Ordered[UndoneTask] = Ordered(group=lambda u: u.space, order=lambda u: u.message_id, fixed=True)

UNDONE = Table(
    "undone_tasks",
    UndoneTask,
    key=lambda u: u.message_id,
    space=lambda u: u.space,
    indexes=(IN_SPACE,),
    due=(Due("hooks.forget-results", "lease", at=lambda u: u.at_ms, run=_step),),
)

lifecycle.FAILURE_OBSERVERS.insert(0, _task_ended)  # before that of `hooks`, which deletes the hook
retries.FORGETTING_CHECKS.append(lambda view, task: task.id in view.rows(UNDONE))
cleanup_hooks.register_space("undone_tasks", cleanup_hooks.delete_step(UNDONE, IN_SPACE))
