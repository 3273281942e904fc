"""Select the tasks and messages to export, and convert them to lines."""

from collections.abc import Collection

import msgspec
from msgspec import Raw

from runstate_api.cli.export.export_file import Line
from runstate_api.cli.export.line_fields import expiry, option_fields, optional_time, plain, space_records, without_none
from runstate_statemachine.core.context import View
from runstate_statemachine.primitives.job_waits import state as job_waits
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import (
    BY_KEY,
    CANCELLED,
    DEAD,
    EXPIRED,
    FAILED,
    GROUP_FINALIZED,
    SUCCEEDED,
    TASK_FINAL_STATES,
    UNSETTLED,
    Message,
    effective_status,
    id_of,
)
from runstate_statemachine.primitives.tasks import failure_handlers, retries, submission
from runstate_statemachine.primitives.tasks.views import failure_text, task_view
from runstate_statemachine.runs import state as run_state
from runstate_statemachine.runs.state import RUNS

WAITING = "WAITING"  # any unfinished task or message, including one in progress, which restarts after the import


def select_messages(
    view: View, runs: set[str], gates: Collection[str], successors: Collection[str]
) -> tuple[list[int], list[int]]:
    """Return the numbers of the finished messages and tasks, oldest first, and of the pending ones, in queue order.

    `runs` are the IDs of the active runs. The finished tasks in `gates` are omitted, because their groups export them.
    A resent task has no key to be found by, so it is omitted unless it is one of the `successors` of their members.
    """
    finished: set[int] = set()
    pending: list[tuple[int, int, int]] = []
    group_failures: list[int] = []
    for stored in space_records(view, MESSAGES):
        message = without_unneeded_lease(view, stored)
        if message.retried_as is not msgspec.UNSET or (message.resent and message.id not in successors):
            continue
        if message.scope_id not in runs:
            if message.state == FAILED and message.scope_id not in gates and _is_retryable(view, message):
                group_failures.append(message.number)
        elif (state := effective_status(view, message).state) in UNSETTLED:
            pending.append((0 if message.inbox else message.ready_ms, message.place or message.number, message.number))
        elif message.task and message.scope_id in gates:
            continue
        elif state in (FAILED, DEAD) or message.resent or (message.key and not submission.has_expired(view, message)):
            finished.add(message.number)
    rows, taken = view.rows(MESSAGES), set()
    for number in sorted(group_failures):
        task = _in_retry_run(view, rows[id_of(number)])
        key = task.scope_id, task.key
        holder = rows.find(BY_KEY, key)
        if key not in taken and (holder is None or _yields_key(view, holder)):
            taken.add(key)
            finished.add(number)
            if holder is not None:
                finished.discard(holder.number)  # a retry would replace it too
    return sorted(finished), [number for _, _, number in sorted(pending)]


def without_unneeded_lease(view: View, task: Message) -> Message:
    """Return a running task that its group no longer needs as cancelled, because no lease moves."""
    if not task.unneeded or effective_status(view, task).state not in UNSETTLED:
        return task
    return msgspec.structs.replace(task, state=CANCELLED, reason=GROUP_FINALIZED, payload=b"")


def can_resume(view: View, task: Message) -> bool:
    """Return whether a task is unfinished in an active run, or is a failure that awaits its retry."""
    if effective_status(view, without_unneeded_lease(view, task)).state in UNSETTLED:
        return run_state.ended(view, view.rows(RUNS)[task.scope_id]) is None
    return task.state == FAILED and task.retried_as is msgspec.UNSET and _is_retryable(view, task)


def _yields_key(view: View, task: Message) -> bool:
    return effective_status(view, task).state in (CANCELLED, EXPIRED) or submission.has_expired(view, task)


def _is_retryable(view: View, task: Message) -> bool:
    return retries.obstacle(view, task) is None and not run_state.is_purged(view, view.rows(RUNS)[task.scope_id])


def _in_retry_run(view: View, task: Message) -> Message:
    """Return a failed member of a finished group as a task of the run in which it would be retried."""
    run = retries.destination(view, task.scope_id)
    assert run is not None, task
    path = task.path[: task.path.index(run.id) + 1]
    return msgspec.structs.replace(task, path=path, limit_id=retries.work_limit_in(view, task, run))


def selected_line(view: View, number: int, runs: set[str]) -> Line:
    """Return the line for a number from `select_messages`."""
    message = without_unneeded_lease(view, view.rows(MESSAGES)[id_of(number)])
    return message_line(view, message if message.scope_id in runs else _in_retry_run(view, message))


def message_line(view: View, message: Message) -> Line:
    """Return the line of a task or message."""
    state = effective_status(view, message).state
    line = without_none(
        type="task" if message.task else "message",
        id=message.id,
        scopeId=message.scope_id,
        mailboxId=message.mailbox_id,
        state=WAITING if state in UNSETTLED else state,
        priority=message.priority,
        deadline=optional_time(message.deadline_ms),
        error=message.error,
    )
    if state in UNSETTLED or state == DEAD:
        line["payload"] = Raw(message.payload)
    # An export has no waits for jobs, so their parent must replay in order to name them again.
    awaits_jobs = job_waits.can_wake(view, message.id, message.last_lease_generation)
    if state in UNSETTLED and message.due_ms > view.lease_now_ms and not awaits_jobs:
        line["delayedUntil"] = view.lease_text(message.due_ms)
        if message.partition and message.due_ms > message.ready_ms:
            line["keepPosition"] = True
    if message.task:
        return line | _task_fields(view, message, state)
    traceback = message.traceback if state == DEAD else None
    return line | without_none(workKey=message.key or None, traceback=traceback or None)


def _task_fields(view: View, task: Message, state: str) -> Line:
    task = msgspec.structs.replace(task, needs=retries.requirements_of(view, task))
    shown = task_view(view, task)
    fields: Line = {"taskKey": task.key, **option_fields(task)}
    if task.ttl_ms is not msgspec.UNSET and state not in UNSETTLED:
        fields |= expiry(view, (task.ended_at_ms or view.wall_now_ms) + task.ttl_ms)
    exported = ["outcomeReason"] if state in TASK_FINAL_STATES else ["workLimit", "requirements"]
    exported += ["retriedAt", "originId", "resent", *(["cause"] if state == FAILED else [])]
    if state in (SUCCEEDED, FAILED):  # an import delivers only those
        exported.append("build")
    if state in (FAILED, CANCELLED) and view.rows(RUNS)[task.scope_id].keeps_tasks:  # its group can resend it
        exported += ["workLimit", "requirements"]
    if task.resent and (state, task.reason) == (CANCELLED, GROUP_FINALIZED):
        fields["byGroup"] = True
    if state == FAILED and view.feature_level >= 9 and failure_handlers.is_received(view, task):
        fields["received"] = True  # an import keeps no parents
    if isinstance(shown.outcome, Raw):
        fields["outcome"] = shown.outcome
    if task.state in (FAILED, CANCELLED) and task.payload:  # kept for a retry
        fields["payload"] = Raw(task.payload)
        exported += ["workLimit", "requirements"]
        if state == FAILED:
            fields["error"] = failure_text(task)
            fields |= {"traceback": task.traceback} if task.traceback and task.returned else {}
    without_outcome = msgspec.structs.replace(shown, outcome=msgspec.UNSET)  # decoding can fail on huge numbers
    return fields | {name: value for name, value in plain(without_outcome).items() if name in exported}
