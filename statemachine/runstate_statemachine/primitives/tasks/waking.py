"""Wake the parents that wait for a task or a group, and delete the waits of a parent that has ended.

A target can have any number of parents, so its end only stores one record. The sweep then works in bounded steps.
"""

from msgspec.structs import replace

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.primitives.job_waits import state as job_waits
from runstate_statemachine.primitives.job_waits.state import ENDED, JOB_WAITS, WAKING, JobWait
from runstate_statemachine.primitives.queues import lifecycle
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import DELAYED, Message, effective_status
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Due, Ordered, Table

STEP_PARENTS = 64  # woken per step


class Progress(Record, frozen=True):
    """How far a task or group has come, until the sweep has processed the waits that this concerns.

    Attributes:
        reached: The number of a group's ended members, `ENDED` or `RETRIED`.
        at_ms: The lease time of the next step.
    """

    id: str
    space: str
    reached: int
    at_ms: int


def note_progress(context: Context, id_: str, space: str, reached: int) -> None:
    """Schedule the work that follows from the progress of a task or group, if there is any."""
    if _next_satisfied(context, id_, reached) is not None or job_waits.count(context, id_):
        context.rows(PROGRESS).put(Progress(id_, space, reached, context.lease_now_ms))


def _next_satisfied(view: View, target_id: str, reached: int) -> JobWait | None:
    wait = view.rows(JOB_WAITS).first(WAKING, target_id)
    return wait if wait is not None and wait.wakes_at is not None and wait.wakes_at <= reached else None


def _step(context: Context, progress: Progress) -> None:
    for _ in range(STEP_PARENTS):
        wait = _next_satisfied(context, progress.id, progress.reached)
        if wait is None:
            job_waits.replace_all(context, progress.id, ())
            context.rows(PROGRESS).delete(progress.id)
            return
        context.rows(JOB_WAITS).put(replace(wait, wakes_at=None))
        parent = context.rows(MESSAGES).get(wait.parent_id)
        is_current = parent is not None and parent.last_lease_generation == wait.delivery
        if parent is not None and is_current and effective_status(context, parent).state == DELAYED:
            lifecycle.wake(context, parent)
    context.rows(PROGRESS).put(replace(progress, at_ms=context.lease_now_ms + 1))


def _task_ended(context: Context, task: Message) -> None:
    note_progress(context, task.id, task.space, ENDED)


IN_SPACE: Ordered[Progress] = Ordered(group=lambda p: p.space, order=lambda p: p.id, fixed=True)

PROGRESS = Table(
    "job_wait_progress",
    Progress,
    key=lambda p: p.id,
    space=lambda p: p.space,
    indexes=(IN_SPACE,),
    due=(Due("job-waits.wake", "lease", at=lambda p: p.at_ms, run=_step),),
)

lifecycle.on_task_ended("job_waits", _task_ended)
cleanup_hooks.register_space("job_wait_progress", cleanup_hooks.delete_step(PROGRESS, IN_SPACE))
