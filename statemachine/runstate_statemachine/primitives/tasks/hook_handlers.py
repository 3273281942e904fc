"""The API by which a failure hook learns what has ended, and by which a worker holds that hook back."""

from typing import Annotated

from msgspec import UNSET, Meta, Raw, UnsetType

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import CONTENT_OR_ADMIN, WORK, Audit, operation, query
from runstate_statemachine.leasing import leases
from runstate_statemachine.primitives.histories import state as histories
from runstate_statemachine.primitives.queues import lifecycle
from runstate_statemachine.primitives.queues.causes import FailureCauseView, cause_view
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import FAILED, Message, task_id_of
from runstate_statemachine.primitives.queues.state import QUEUES
from runstate_statemachine.primitives.tasks import hook_holds, hooks
from runstate_statemachine.primitives.tasks.history_query import require_content
from runstate_statemachine.primitives.tasks.views import State, failure_text, state_of
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.errors import NOT_FOUND, RESOURCE_EXHAUSTED, STALE_CLAIM, ApiError
from runstate_statemachine.schema.types import NULL, Id, Request, Response, Token


class GetFailure(Request, frozen=True):
    message_id: Id
    token: Token | None = None


class HoldHook(Request, frozen=True):
    message_id: Id
    token: Token
    hold_ms: Annotated[int, Meta(ge=0, le=60_000)]


class Failure(Response, frozen=True):
    """A task that has ended without success.

    `jobId` is its first generation. `reason` is the error of a FAILED task, and otherwise its `outcomeReason`. `tags`
    are those of its run. With `undo`, the hook is to undo the task's steps. `step` is the step whose error has
    failed the task. A worker reports that as the `name` of a note that ends the history.
    """

    task_id: str
    job_id: str
    state: State
    reason: str
    input: Raw
    tags: dict[str, str]
    undo: bool
    cause: FailureCauseView | UnsetType = UNSET
    step: str | UnsetType = UNSET


class HookHeld(Response, frozen=True):
    """`held` is false after a release, and if the task's queue has no hook."""

    held: bool


@query(
    "messages.failure",
    "GET /messages/{messageId}/failure",
    permissions=WORK | CONTENT_OR_ADMIN,
    errors=(NOT_FOUND, STALE_CLAIM),
)
def get_failure(view: View, request: GetFailure) -> Failure:
    """Get the ending for which the cluster has submitted this job of a failure hook.

    It needs the `token` of the job's current delivery, or the permission `content` or `admin`. With `undo`, that token
    also opens the bodies of the ended task's history.
    """
    job = lifecycle.find(view, request.message_id)
    require_content(view, job.id, request.token, "the failure")
    hook = hooks.served_by(view, job)
    task = None if hook is None else view.rows(MESSAGES).get(hook.message_id)
    if hook is None or task is None or not runs.is_visible(view, task):
        raise ApiError(
            NOT_FOUND,
            f"message {job.id} is not the job of an unfinished failure hook, or the job that had ended was purged; "
            "only the cluster submits jobs to a hook's queue",
        )
    return Failure(
        task_id=task.task_id,
        job_id=task_id_of(task.family_id),
        state=state_of(view, task),
        reason=failure_text(task) if task.state == FAILED else task.reason,
        input=Raw(task.payload or hook.input or NULL),
        tags=runs.tags_of(view, view.rows(runs.RUNS)[task.scope_id]),
        undo=hook.undoes,
        cause=cause_view(task.cause) if task.state == FAILED else UNSET,
        step=_failed_step(view, task) if task.state == FAILED else UNSET,
    )


def _failed_step(view: View, task: Message) -> str | UnsetType:
    history = histories.find(view, task.history_id)
    last = None if history is None else histories.find_record(view, history, history.last_record)
    return last.name if last is not None and last.kind == "note" and not last.discarded else UNSET


@operation(
    "messages.hold-hook",
    "POST /messages/{messageId}/hold-hook",
    idempotent=True,
    urgent=True,
    audit=Audit.NONE,
    errors=(NOT_FOUND, STALE_CLAIM, RESOURCE_EXHAUSTED),
    since=8,
)
def hold_hook(context: Context, request: HoldHook) -> HookHeld:
    """Keep a task's failure hook from starting for `holdMs`, because a delivery's code is still running.

    The delivery may have ended. Repeat the request to extend the hold, and release it with 0. If a task ends without a
    report from its worker, that delivery has a hold until its lease would have expired. Holds delay a hook by at most
    10 minutes. A task can have 16.
    """
    task = lifecycle.find(context, request.message_id)
    if leases.resource_of(request.token) != task.id:
        raise leases.stale()
    if not request.hold_ms:
        hook_holds.release(context, task.id, request.token)
    elif not hook_holds.has_room(context, task, request.token):
        text = f"failed to hold the hook of {task.id}: {hook_holds.HOLDS_MAX} other deliveries hold it; retry later"
        raise ApiError(RESOURCE_EXHAUSTED, text)
    elif task.task and context.rows(QUEUES)[task.mailbox_id].hook_id is not UNSET:
        hook_holds.put(context, task, request.token, context.lease_now_ms + request.hold_ms)
        return HookHeld(held=True)
    return HookHeld(held=False)
