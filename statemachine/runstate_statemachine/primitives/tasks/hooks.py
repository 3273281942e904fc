"""Submit a job for each task that ends without success, if its queue has a failure hook.

    DUE <-> WAITING         DUE -> SUBMITTED <-> FAILED         any state -> deleted

The ending only stores a record, and a due item submits the hook's job. Submitting it at once would add to the work of
every operation that can end a task. `queues/DESIGN.md` has the other reasons.
"""

from msgspec import UNSET
from msgspec.structs import replace

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import event_types
from runstate_statemachine.primitives.histories import state as histories
from runstate_statemachine.primitives.histories.state import HISTORIES
from runstate_statemachine.primitives.queues import lifecycle
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import (
    CHILDREN,
    FAILED,
    LEASED,
    SUCCEEDED,
    EndedHook,
    Message,
    event_subject,
)
from runstate_statemachine.primitives.queues.state import QUEUES, UNDO
from runstate_statemachine.primitives.tasks import hook_holds
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.state import RUNS
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Due, Ordered, Table

RUN_NAME = "runstate.hooks"
SUBMITTED_MAX = 100  # per queue, because a hook's job and its steps ignore the limits of the space
HELD_MS_MAX = 10 * 60_000  # lease time for which work that is still running can hold a hook back
RECHECK_MS = 1_000
LIFETIME_MS = 7 * 86_400_000  # wall time

DUE = "DUE"  # is submitted at `at_ms`, unless it is held back
WAITING = "WAITING"  # until one of its queue's submitted hooks has ended
SUBMITTED = "SUBMITTED"

event_types(task_hook_expired="the failure hook of a task was given up before its job could be submitted")


class Hook(Record, frozen=True):
    """The failure hook of a task, until it has succeeded or is given up.

    Attributes:
        message_id: The task that has ended.
        mailbox_id: The hook's own queue.
        path: The task's runs. They are not purged, unless the hook has failed and undoes nothing.
        undoes: Whether it undoes the task's steps.
        input: The task's input, or empty if the task has kept it.
        at_ms: The lease time of the next attempt to submit it.
        held_until_ms: The lease time after which nothing holds it back.
        deadline_ms: The wall time at which it is given up.
        job_id: The message ID of its job's newest generation, or "".
    """

    message_id: str
    space: str
    mailbox_id: str
    path: tuple[str, ...]
    undoes: bool
    input: bytes
    at_ms: int
    held_until_ms: int
    deadline_ms: int
    state: str = DUE
    job_id: str = ""


# ---------------------------------------------------------------------- lookups


def find(view: View, task: Message) -> Hook | None:
    """Return the unfinished hook of a task."""
    return view.rows(HOOKS).get(task.id)


def served_by(view: View, job: Message) -> Hook | None:
    """Return the hook of which this is the newest job."""
    hook = None if job.hook_for is UNSET else view.rows(HOOKS).get(job.hook_for)
    return hook if hook is not None and hook.job_id == job.id else None


def starts_over(view: View, task: Message) -> bool:
    """Return whether a hook has undone the steps of a task that has ended, or is going to."""
    if view.feature_level < 8:
        return False
    if (hook := find(view, task)) is not None and hook.undoes:
        return True
    history = histories.find(view, task.history_id)
    return history is not None and history.undone is True


def count_unsubmitted(view: View, mailbox_id: str) -> int:
    """Return the number of hooks that have no job in this queue yet."""
    return sum(view.rows(HOOKS).count(IN_QUEUE, (mailbox_id, state)) for state in (DUE, WAITING))


def _queue_that_keeps(view: View, scope_id: str) -> str | None:
    """Return the name of a hook's queue that still needs a task of this run or its descendants."""
    return _first_queue(view, KEEPING, scope_id)


def _queue_of_failed_undo(view: View, scope_id: str) -> str | None:
    return _first_queue(view, FAILED_UNDOS, scope_id) if view.feature_level >= 9 else None


def _first_queue(view: View, index: Ordered[Hook], scope_id: str) -> str | None:
    rows = view.rows(HOOKS)
    if not rows.count(IN_SPACE, view.space):
        return None
    path = tuple([run.id for run in runs.lineage(view, view.rows(RUNS)[scope_id])])[::-1]
    hook = next(rows.ordered(index, view.space, after=path), None)
    return view.rows(QUEUES)[hook.mailbox_id].name if hook is not None and scope_id in hook.path else None


# ---------------------------------------------------------------------- transitions


def _task_ended(context: Context, before: Message, task: Message) -> None:
    """A hook's own job has no hook, so there are no loops."""
    if task.hook_for is not UNSET:
        if (hook := served_by(context, task)) is not None:
            _job_ended(context, hook, task)
        return
    queue = context.rows(QUEUES)[task.mailbox_id]
    if queue.hook_id is UNSET:
        return
    if before.state == LEASED and not task.returned:  # the worker may not know yet
        assert before.lease is not None
        hook_holds.put(context, task, before.lease.token, before.lease.deadline_ms)
    hook = Hook(
        message_id=task.id,
        space=task.space,
        mailbox_id=queue.hook_id,
        path=task.path,
        undoes=queue.on_failure == UNDO,
        input=b"" if task.payload else before.payload,
        at_ms=context.lease_now_ms,
        held_until_ms=context.lease_now_ms + HELD_MS_MAX,
        deadline_ms=context.wall_now_ms + LIFETIME_MS,
    )
    context.rows(HOOKS).put(hook)


def _on_due(context: Context, hook: Hook) -> None:
    rows = context.rows(HOOKS)
    task = context.rows(MESSAGES).get(hook.message_id)
    if task is None or context.rows(QUEUES)[task.mailbox_id].hook_id is UNSET:
        _delete(context, hook)
    elif context.lease_now_ms < hook.held_until_ms and _has_running_work(context, hook, task):
        rows.put(replace(hook, at_ms=context.lease_now_ms + RECHECK_MS))
    elif rows.count(IN_QUEUE, (hook.mailbox_id, SUBMITTED)) >= SUBMITTED_MAX:
        rows.put(replace(hook, state=WAITING, held_until_ms=0))
    else:
        rows.put(replace(hook, state=SUBMITTED, job_id=_submit(context, hook, task).id))


def _has_running_work(view: View, hook: Hook, task: Message) -> bool:
    """A sub-agent that succeeds gets no hook, so the undo of its lead must come after it."""
    has_children = hook.undoes and view.rows(MESSAGES).count(CHILDREN, (task.family_id, LEASED)) > 0
    return has_children or hook_holds.held_until_ms(view, task) is not None


def _submit(context: Context, hook: Hook, task: Message) -> Message:
    """This ignores the limits of the space and the queue. The task was admitted under them, and has only one hook."""
    job = lifecycle.build(
        context,
        context.rows(QUEUES)[hook.mailbox_id],
        runs.join(context, RUN_NAME),
        task=True,
        key=task.task_id,
        label=f"hook of {task.task_id}",
        payload=f'"{task.task_id}"'.encode(),
        deadline_ms=hook.deadline_ms,
        ttl_ms=0,
        key_released=True,  # a client may have used that key
        hook_for=task.id,
    )
    return lifecycle.add(context, job, hookFor=task.task_id)


def _job_ended(context: Context, hook: Hook, job: Message) -> None:
    if hook.undoes and job.last_lease_generation:  # it may have undone some steps, even if it has not succeeded
        task = context.rows(MESSAGES).get(hook.message_id)
        history = None if task is None else histories.find(context, task.history_id)
        if history is not None and history.message_id == hook.message_id:
            context.rows(HISTORIES).put(replace(history, undone=True))
    if job.state == FAILED:
        context.rows(HOOKS).put(replace(hook, state=FAILED))
        _wake_next(context, hook.mailbox_id)
    else:
        _end(context, hook, succeeded=job.state == SUCCEEDED)


def note_retry(context: Context, job: Message, successor: Message) -> None:
    """If a job is that of a hook, let its successor take its place."""
    if (hook := served_by(context, job)) is not None:
        context.rows(HOOKS).put(replace(hook, state=SUBMITTED, job_id=successor.id))


def note_cancellation(context: Context, job: Message) -> None:
    """If a job is that of a hook that has failed, give the hook up."""
    if context.feature_level >= 9 and (hook := served_by(context, job)) is not None and hook.state == FAILED:
        _end(context, hook)


def _give_up_failed_undos(context: Context, scope_id: str, budget: int) -> int:
    """Their jobs cannot be retried once the run of the hooks has ended."""
    run = context.rows(RUNS)[scope_id]
    if context.feature_level < 9 or not run.named or run.name != RUN_NAME:
        return 0
    return cleanup_hooks.delete_step(HOOKS, FAILED_UNDOS)(context, run.space, budget)


def _expire(context: Context, hook: Hook) -> None:
    if hook.state != FAILED and (task := context.rows(MESSAGES).get(hook.message_id)) is not None:
        context.emit_payload("task.hook-expired", ("task", task.task_id), task.scope_id, event_subject(task))
    _end(context, hook)


def _end(context: Context, hook: Hook, *, succeeded: bool = False) -> None:
    if context.feature_level >= 9 and (task := context.rows(MESSAGES).get(hook.message_id)) is not None:
        context.rows(MESSAGES).put(replace(task, ended_hook=EndedHook(hook.undoes, succeeded, context.wall_now_ms)))
    _delete(context, hook)


def _delete(context: Context, hook: Hook) -> None:
    context.rows(HOOKS).delete(hook.message_id)
    if hook.state in (DUE, SUBMITTED):  # a due one may have been woken for a free place
        _wake_next(context, hook.mailbox_id)


def _wake_next(context: Context, mailbox_id: str) -> None:
    if (hook := context.rows(HOOKS).first(IN_QUEUE, (mailbox_id, WAITING))) is not None:
        context.rows(HOOKS).put(replace(hook, state=DUE, at_ms=context.lease_now_ms))


def _remove(context: Context, scope_id: str, budget: int) -> int:
    found, spent = cleanup_hooks.take(context, HOOKS, IN_RUN, scope_id, budget)
    for hook in found:
        _delete(context, context.rows(HOOKS)[hook.message_id])
    return spent


# ---------------------------------------------------------------------- table

IN_SPACE: Ordered[Hook] = Ordered(group=lambda h: h.space, order=lambda h: h.message_id, fixed=True)
IN_RUN: Ordered[Hook] = Ordered(group=lambda h: h.path[-1], order=lambda h: h.message_id, fixed=True)
IN_QUEUE: Ordered[Hook] = Ordered(group=lambda h: (h.mailbox_id, h.state), order=lambda h: h.message_id)
# Sorted by path, so that the hooks of each subtree are adjacent.
KEEPING: Ordered[Hook] = Ordered(
    group=lambda h: h.space, order=lambda h: (*h.path, h.message_id), states=(DUE, WAITING, SUBMITTED)
)
FAILED_UNDOS: Ordered[Hook] = Ordered(
    group=lambda h: h.space if h.undoes else None, order=KEEPING.order, states=(FAILED,)
)

HOOKS = Table(
    "failure_hooks",
    Hook,
    key=lambda h: h.message_id,
    space=lambda h: h.space,
    weight=lambda h: 256 + len(h.input),
    size=lambda h: len(h.input),
    indexes=(IN_SPACE, IN_RUN, IN_QUEUE, KEEPING, FAILED_UNDOS),
    due=(
        Due("hooks.submit", "lease", at=lambda h: h.at_ms, run=_on_due, states=(DUE,)),
        # A submitted one ends with its job, which has the same deadline.
        Due("hooks.expire", "wall", at=lambda h: h.deadline_ms, run=_expire, states=(DUE, WAITING, FAILED)),
    ),
)

lifecycle.FAILURE_OBSERVERS.append(_task_ended)
lifecycle.KEEP_CHECKS.append(lambda view, task: find(view, task) is not None)
cleanup_hooks.FAILURE_HOOK_CHECKS.append(_queue_that_keeps)
cleanup_hooks.FAILED_UNDO_CHECKS.append(_queue_of_failed_undo)
cleanup_hooks.register_run("failure_hooks", end=_give_up_failed_undos, remove=_remove)
cleanup_hooks.register_space("failure_hooks", cleanup_hooks.delete_step(HOOKS, IN_SPACE))
