"""Retry a task that has failed, or that a client cancelled, as a new generation.

A final state never changes, so a retry creates a new task with the same key and input. The failed task stays FAILED and
names its successor. Each generation therefore has its own ID, tokens and result. Lease generations continue from those
of the failed task, so a fencing check outside the cluster also rejects its workers.

The new task goes into the failed task's run and takes over the key. A group's run ends when the group is finalized,
which the failure itself may cause, so its tasks are retried in the nearest ancestor that is not a group's run. The
group keeps its member and its outcome. That ancestor may already use the key, as may the task's run after a TTL:

- A task that is unsettled or has succeeded becomes the successor, and nothing is created.
- A task that ended in any other way is replaced as well.
- A task whose TTL has passed gives up the key.

Subscriptions stay with the generation that was subscribed to. A new task inherits the history of the one it retries.
Two tasks get one successor only if it can resume every history that they have. Otherwise the retried task is resent, as
described below, and the task that has the key is left alone.

A retry also reaches the work that its task waits for. The cluster does not know what that is, so the new task carries
the time of the retry, and its handler *reopens* each older failure that it meets. Reopened tasks inherit the time, so
one retry reopens each failure once, at any depth. A member that its group's caller reopens is *resent*: it does not
take the key, so that caller can cancel it without affecting anyone else.
"""

from collections.abc import Callable
from enum import Enum, auto
from typing import Any, NamedTuple

import msgspec
from msgspec import UNSET

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import event_types
from runstate_statemachine.primitives.budgets import task_costs
from runstate_statemachine.primitives.histories import state as histories
from runstate_statemachine.primitives.job_waits.state import RETRIED
from runstate_statemachine.primitives.queues import backlog, lifecycle
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.operations.message_handlers import RUN_END_TEXTS
from runstate_statemachine.primitives.queues.records import (
    BY_KEY,
    CANCELLED,
    FAILED,
    GROUP_FINALIZED,
    SUCCEEDED,
    TASKS_IN_QUEUE,
    UNSETTLED,
    Message,
    event_subject,
    task_id_of,
)
from runstate_statemachine.primitives.queues.resources import NO_REQUIREMENTS, ResourceRequirements, without_deleted
from runstate_statemachine.primitives.queues.selection import dispatch
from runstate_statemachine.primitives.queues.state import QUEUES
from runstate_statemachine.primitives.tasks import hooks, options, submission, task_histories, waking
from runstate_statemachine.primitives.tasks.views import state_of
from runstate_statemachine.primitives.work_limits.state import LIMITS
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.state import ACTIVE, RUNS, Run
from runstate_statemachine.schema.errors import CONFLICT, ApiError

event_types(task_resubmitted="a failed or cancelled task was retried; `retriedAs` is its new generation")

_SUBMIT_AGAIN = "submit its input again with another key or in a new run"

CALLERS_MAX = 8  # the jobs above a task whose hooks its retry considers

# Each says whether the cluster has yet to forget results that a task's hook has undone.
FORGETTING_CHECKS: list[Callable[[View, Message], bool]] = []


class Plan(Enum):
    """How a task is retried. The *holder* is another task that has its key in the run of the retry."""

    REPLACE = auto()  # a new task takes the key, and replaces the holder too if there is one
    RESUME_HOLDER = auto()  # the same, but the new task continues the holder, which has the only history
    TAKE_EXPIRED_KEY = auto()  # a new task takes the key from a holder whose TTL has passed
    RESEND = auto()  # a new task runs without the key
    JOIN = auto()  # the holder becomes the successor
    HAND_OVER = auto()  # the same, and the holder inherits the history before its first delivery


class _Undo(NamedTuple):
    text: str
    details: dict[str, Any]


def reopen(context: Context, task: Message, retried_at_ms: int | None, input_: bytes | None) -> tuple[Message, bool]:
    """Like `retry`, for a caller that waits for the task. Only the caller of a group passes the task's input."""
    if task.retried_as is not UNSET:
        return _successor(context, task, task.retried_as), False
    task = lifecycle.catch_up(context, task)
    resends = input_ is not None and serves_group(context, task)
    is_old_failure = task.state == FAILED and retried_at_ms is not None and task.created_at_ms < retried_at_ms
    if not is_old_failure and not (resends and (task.state, task.reason) == (CANCELLED, GROUP_FINALIZED)):
        raise ApiError(
            CONFLICT,
            f"failed to reopen job {task.task_id}: it is neither a failure from before retriedAt, nor cancelled by "
            "its group and given with its input; retry it instead",
            state=state_of(context, task),
        )
    run = destination(context, task.scope_id)
    if input_ is None or not resends or run is None or is_past_deadline(context, task):
        return retry(context, task, retried_at_ms)
    runs.require_active(context, run.id)
    return _create(context, run, task, [task], 0, retried_at_ms, resend=input_), True


def retry_directly(context: Context, task: Message) -> tuple[Message, bool]:
    """Like `retry`, for a client that does not wait for the task."""
    if task.retried_as is UNSET and (cause := undone_caller(context, task)) is not None:
        raise ApiError(CONFLICT, f"failed to retry job {task.task_id}: {cause}", state=state_of(context, task))
    return retry(context, task)


def retry(context: Context, task: Message, retried_at_ms: int | None = None) -> tuple[Message, bool]:
    """Retry a failed task. Return its successor, and whether this call created it.

    Raises CONFLICT, BACKLOG_FULL, RESOURCE_EXHAUSTED, SCOPE_CANCELLED or DEADLINE_EXCEEDED.
    """
    if task.retried_as is not UNSET:
        return _successor(context, task, task.retried_as), False
    task = lifecycle.catch_up(context, task)
    run = destination(context, task.scope_id)
    holder = None if run is None else _key_holder(context, run, task)
    if holder is not None and holder.mailbox_id == task.mailbox_id:
        holder = lifecycle.catch_up(context, holder)
    if (cause := _lasting_obstacle(context, task)) is not None:
        raise ApiError(CONFLICT, f"failed to retry job {task.task_id}: {cause}", state=state_of(context, task))
    assert run is not None, task
    match decide(context, task, holder):
        case Plan.RESEND:
            return _create(context, run, task, [task], 0, retried_at_ms, resend=task.payload), True
        case Plan.TAKE_EXPIRED_KEY:
            floor = submission.release_key(context, run, task.key)
            return _create(context, run, task, [task], floor, retried_at_ms), True
        case Plan.JOIN:
            assert holder is not None, task
            lifecycle.extend_retention(context, holder)
            _link(context, task, holder.id, run, holder.generation or 1)
            return holder, False
        case Plan.HAND_OVER:
            assert holder is not None, task
            return _hand_over(context, run, task, holder, retried_at_ms), False
        case Plan.RESUME_HOLDER:
            assert holder is not None, task
            resumed = msgspec.structs.replace(
                holder, payload=holder.payload or task.payload, deadline_ms=task.deadline_ms
            )
            return _create(context, run, resumed, [holder, task], run.generation_floor, retried_at_ms), True
        case Plan.REPLACE:
            floor = run.generation_floor if context.feature_level >= 3 else 0
            replaced = [task] if holder is None else [holder, task]
            return _create(context, run, task, replaced, floor, retried_at_ms), True


def decide(view: View, task: Message, holder: Message | None) -> Plan:
    """Return how to retry a task. `holder` is the other task that has its key in the run of the retry."""
    if task.resent or (holder is not None and _is_too_old_for_group(view, holder, task)):
        return Plan.RESEND
    if holder is None:
        return Plan.REPLACE
    if submission.has_expired(view, holder):
        return Plan.TAKE_EXPIRED_KEY
    own, other = _has_history(view, task), _has_history(view, holder)
    if holder.state in UNSETTLED or holder.state == SUCCEEDED:
        if not own:
            return Plan.JOIN
        is_unused = holder.state in UNSETTLED and holder.lease is None and not other
        return Plan.HAND_OVER if is_unused and holder.payload == task.payload else Plan.RESEND
    if other:
        return Plan.RESEND if own else Plan.RESUME_HOLDER
    return Plan.REPLACE


def _has_history(view: View, task: Message) -> bool:
    """Return whether the task has records or messages that its successor must inherit."""
    return view.feature_level >= 5 and histories.find(view, task.history_id) is not None


def _is_too_old_for_group(view: View, holder: Message, task: Message) -> bool:
    """Return whether a member of a named group would get a result from before it was sent, as its successor's."""
    is_member = view.feature_level >= 4 and view.rows(RUNS)[task.scope_id].keeps_tasks is True
    return is_member and holder.state == SUCCEEDED and (holder.ended_at_ms or 0) < task.created_at_ms


def _create(
    context: Context,
    run: Run,
    task: Message,
    replaced: list[Message],
    floor: int,
    retried_at_ms: int | None,
    *,
    resend: bytes | None = None,
) -> Message:
    """Add a task's next generation to an active run, in place of the `replaced` tasks. Its leases exceed `floor`.

    With `resend`, which is its input, it does not take the key.
    """
    queue = context.rows(QUEUES)[task.mailbox_id]
    backlog.require_capacity(context, queue, task.priority)
    runs.require_active(context, run.id)  # a task that ended in this operation may have finalized a group above it
    generation = max(old.generation or 1 for old in replaced) + 1
    successor = msgspec.structs.replace(
        lifecycle.build(
            context,
            queue,
            run,
            task=True,
            key=task.key,
            payload=resend or task.payload,
            priority=task.priority,
            deadline_ms=task.deadline_ms,
            wanted=requirements_of(context, task),
            limit_id=work_limit_in(context, task, run),
            label_derived=task.label_derived,
            worker_format=task.worker_format,
            first_id=task.family_id if context.feature_level >= 6 else UNSET,
            parent_id=task.parent_id,
            hook_for=task.hook_for,
            **options.given(task),
        ),
        generation=generation,
        retry_of=task.id,
        lease_floor=max(floor, *[old.last_lease_generation for old in replaced]),
    )
    if context.feature_level >= 4:
        successor = msgspec.structs.replace(
            successor,
            origin_id=task.origin_id or task.task_id,
            retried_at_ms=context.wall_now_ms if retried_at_ms is None else retried_at_ms,
            resent=resend is not None or UNSET,
            key_released=resend is not None or UNSET,
        )
    for old in replaced:  # first, because one of them holds the key
        _link(context, old, successor.id, run, generation)
    successor = lifecycle.add(context, successor, generation=generation, retryOf=task.task_id)
    dispatch.check_bucket_limit(context, queue, successor.path[0])
    hooks.note_retry(context, task, successor)
    return task_histories.inherit(context, task, successor)


def _hand_over(context: Context, run: Run, task: Message, holder: Message, retried_at_ms: int | None) -> Message:
    """Turn a task that was never delivered into the next generation of another, and return it."""
    generation = max(holder.generation or 1, (task.generation or 1) + 1)
    successor = msgspec.structs.replace(
        holder,
        generation=generation,
        retry_of=task.id,
        lease_floor=max(holder.last_lease_generation, task.last_lease_generation),
        first_id=task.family_id if context.feature_level >= 6 else UNSET,
        parent_id=holder.parent_id or task.parent_id,
        origin_id=task.origin_id or task.task_id,
        retried_at_ms=context.wall_now_ms if retried_at_ms is None else retried_at_ms,
    )
    _link(context, task, successor.id, run, generation)
    return task_histories.inherit(context, task, successor)


def _link(context: Context, old: Message, successor_id: str, run: Run, generation: int) -> None:
    """Record the successor of an ended task. `run` and `generation` are those of the successor. Raises CONFLICT."""
    assert old.state not in UNSETTLED, old
    assert old.retried_as is UNSET, old
    if (undo := _unfinished_undo(context, old)) is not None:
        text = f"failed to retry job {old.task_id}: {undo.text}"
        raise ApiError(CONFLICT, text, state=state_of(context, old), taskId=old.task_id, **undo.details)
    released = old.scope_id == run.id or (old.key_released if context.feature_level >= 4 else UNSET)
    context.rows(MESSAGES).put(msgspec.structs.replace(old, retried_as=successor_id, key_released=released))
    task_costs.add(context, old.space, successor_id, task_costs.total_of(context, old.id))
    facts = event_subject(old) | {"retriedAs": task_id_of(successor_id), "generation": generation}
    context.emit_payload("task.resubmitted", ("task", old.task_id), old.scope_id, facts)
    if context.feature_level >= 7:
        waking.note_progress(context, old.id, old.space, RETRIED)


def _successor(view: View, task: Message, successor_id: str) -> Message:
    found = view.rows(MESSAGES).get(successor_id)
    if found is None:
        raise ApiError(
            CONFLICT,
            f"failed to retry job {task.task_id}: it was already retried as {task_id_of(successor_id)}, which is past "
            "its retention period; submit its input again",
        )
    return found


def requirements_of(view: View, task: Message) -> ResourceRequirements | None:
    """Return the task's requirements without deleted resources. If all were deleted, those of the queue apply."""
    if task.needs is None:
        return None
    left = without_deleted(view, task.needs)
    return None if left == NO_REQUIREMENTS != task.needs else left


def work_limit_in(view: View, task: Message, run: Run) -> str:
    """Return the task's work limit if it also applies in the run. A limit of a group's run does not."""
    limit = view.rows(LIMITS).get(task.limit_id)
    return limit.id if limit is not None and runs.in_subtree(view, run.id, limit.scope_id) else ""


# ---------------------------------------------------------------------- lookups


def destination(view: View, scope_id: str) -> Run | None:
    """Return the run in which the tasks of a run are retried, or None for a group without a parent run."""
    lineage = runs.lineage(view, view.rows(RUNS)[scope_id])
    return next((run for run in lineage if not run.belongs_to_group), None)


def serves_group(view: View, task: Message) -> bool:
    """Return whether the task was submitted to a group, or resent for one."""
    return task.resent is True or view.rows(RUNS)[task.scope_id].belongs_to_group


def can_retry_in(view: View, scope_id: str) -> bool:
    """Return whether the tasks of a run have an active run to be retried in."""
    run = destination(view, scope_id)
    return run is not None and runs.effective(view, run) == ACTIVE and not runs.is_hidden(view, scope_id)


def obstacle(view: View, task: Message) -> str | None:
    """Return why a task that has no successor cannot be retried, with the remedy, or None if it can."""
    undo = _unfinished_undo(view, task)
    return _lasting_obstacle(view, task) or (None if undo is None else undo.text)


def direct_obstacle(view: View, task: Message) -> str | None:
    """Like `obstacle`, for `retry_directly`."""
    return obstacle(view, task) or undone_caller(view, task)


def undone_caller(view: View, task: Message) -> str | None:
    """Return a refusal if a hook undoes the steps of a job above a task. Nothing would undo what its retry does."""
    for _ in range(CALLERS_MAX if view.feature_level >= 8 else 0):
        if task.parent_id is UNSET or (first := view.rows(MESSAGES).get(task.parent_id)) is None:
            break
        view.search()
        parent = task_histories.newest_generation(view, first)
        if hooks.starts_over(view, parent) or submission.has_restarted_since(view, parent, task):
            return f"it was sent for job {first.task_id}, whose failure hook undoes that work; retry only that job"
        task = parent
    return None


def _unfinished_undo(view: View, task: Message) -> _Undo | None:
    """Return what keeps a task from being retried until its hook has succeeded."""
    if any(check(view, task) for check in FORGETTING_CHECKS):
        return _Undo("the cluster has yet to forget its undone results; repeat the request", {"reason": "undoing"})
    hook = hooks.find(view, task)
    if hook is None or not hook.undoes or not can_hook_run(view, hook):
        return None
    job = {"hookId": task_id_of(hook.job_id)} if hook.job_id else {}
    if hook.state == FAILED:
        text = f"its failure hook has failed to undo its steps; retry job {job['hookId']} first"
        return _Undo(text, {"reason": "hook_failed", **job})
    queue = view.rows(QUEUES)[hook.mailbox_id]
    text = f"its failure hook in queue {queue.name!r} has yet to undo its steps; retry it when that has ended"
    return _Undo(text, {"reason": "undoing", **job})


def can_hook_run(view: View, hook: hooks.Hook) -> bool:
    """Return whether a hook has yet to end, or has failed and can be retried."""
    if hook.state != FAILED:
        return True
    job = view.rows(MESSAGES).get(hook.job_id)
    return job is not None and job.retried_as is UNSET and _lasting_obstacle(view, job) is None


def _lasting_obstacle(view: View, task: Message) -> str | None:
    if task.hook_for is not UNSET and task.state in (FAILED, CANCELLED) and hooks.served_by(view, task) is None:
        return "it is a failure hook that was cancelled or has expired, or whose job was purged; do its work by hand"
    if (task.state, task.reason) == (CANCELLED, GROUP_FINALIZED):
        return (
            "its group cancelled it; retry the job that called `gather`, or repeat that call, which sends it again if "
            "it is still needed"
        )
    if task.state == CANCELLED and not task.payload:
        cause = RUN_END_TEXTS.get(task.reason, "its input was not kept")
        return f"it is CANCELLED, and {cause}; {_SUBMIT_AGAIN}"
    if task.state not in (FAILED, CANCELLED):
        return f"it is {state_of(view, task)}, and only a FAILED job or one that a client cancelled can be retried"
    history = histories.find(view, task.history_id)
    if history is not None and history.inherited and hooks.starts_over(view, task):
        # Starting over would repeat the original's steps, which nothing has undone.
        return "it is a fork whose failure hook undoes only its own steps; fork the original again"
    if not task.payload:
        return (
            f"its input was not kept, because it failed in an old release or was imported without it; {_SUBMIT_AGAIN}"
        )
    run = destination(view, task.scope_id)
    if run is None:
        return "its group has no parent run to retry it in; submit its input in an active run"
    if (state := runs.effective(view, run)) != ACTIVE:
        return f"run {run.name or run.id!r} is {state}; submit its input in an active run"
    if is_past_deadline(view, task):
        return f"its deadline has passed; {_SUBMIT_AGAIN}"
    if key_is_taken(view, task):
        return f"run {run.name or run.id!r} uses its key for a job in another queue; {_SUBMIT_AGAIN}"
    return None


def is_past_deadline(view: View, task: Message) -> bool:
    return task.deadline_ms is not None and task.deadline_ms <= view.wall_now_ms


def key_is_taken(view: View, task: Message) -> bool:
    """Return whether the task's retry needs its key in a run that uses it in another queue."""
    rows, run = view.rows(MESSAGES), destination(view, task.scope_id)
    holder_id = None if run is None or task.resent else rows.find_key(BY_KEY, (run.id, task.key))
    if holder_id is None or rows.is_in_group(TASKS_IN_QUEUE, task.mailbox_id, holder_id):
        return False
    return view.feature_level < 5 or not submission.has_expired(view, rows[holder_id])


def _key_holder(view: View, run: Run, task: Message) -> Message | None:
    """Return the other task that has this task's key in the run, if there is one."""
    holder = view.rows(MESSAGES).find(BY_KEY, (run.id, task.key))
    return None if holder is None or holder.id == task.id else holder
