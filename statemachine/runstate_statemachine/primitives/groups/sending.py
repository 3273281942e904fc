"""The operation that sends a message to a task. It is not declared with the tasks, because it reads their groups."""

from typing import Literal, TypeAlias

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import Audit, operation
from runstate_statemachine.primitives.groups import resumption
from runstate_statemachine.primitives.histories import state as histories
from runstate_statemachine.primitives.histories import waits
from runstate_statemachine.primitives.histories.records import (
    OPEN,
    QUESTION_BY_ID,
    RECORDS,
    History,
    HistoryMessage,
    HistoryRecord,
)
from runstate_statemachine.primitives.histories.waits import WaitState, WaitStates
from runstate_statemachine.primitives.queues import lifecycle
from runstate_statemachine.primitives.queues.records import DELAYED, LEASED, UNSETTLED, Message, effective_status
from runstate_statemachine.primitives.queues.state import QUEUES
from runstate_statemachine.primitives.streams import task_streams
from runstate_statemachine.primitives.tasks import task_histories
from runstate_statemachine.primitives.tasks.history_handlers import Number, emit_about_question, stored_message
from runstate_statemachine.primitives.tasks.submission import ENDED_EVENTS
from runstate_statemachine.primitives.tasks.views import state_of
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.errors import CONFLICT, NOT_FOUND, RESOURCE_EXHAUSTED, VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.types import NULL, Id, Key, Name, Payload, Request, Response, time_text

AnswerState: TypeAlias = Literal[WaitState, "ended"]


class SendToTask(Request, frozen=True):
    task_id: Id
    topic: Name
    data: Payload
    key: Key | None = None
    step: Number | None = None
    by: Name | None = None
    offer: bool = False
    queue: Name | None = None


class SentToTask(Response, frozen=True):
    """A message in a task's history. `duplicate` is true if the topic already had a message with this key.

    `discarded` is true if a retry from a step has discarded that message, unless the task has since succeeded.
    """

    number: int
    duplicate: bool
    discarded: bool | UnsetType = UNSET


@operation(
    "tasks.send",
    "POST /tasks/{taskId}/send",
    drains=False,
    audit=Audit.JOB,
    errors=(NOT_FOUND, CONFLICT, RESOURCE_EXHAUSTED),
    events=("task.woken", "question.answered", *ENDED_EVENTS),
    since=4,
    later_fields={"step": 7, "by": 7, "offer": 8, "queue": 8},
)
def send(context: Context, request: SendToTask) -> SentToTask:
    """Add a message to the history of a task's newest generation.

    That ends the task's postponement if an open wait has the topic, but no other delay.

    If the topic has had a message with this `key`, the response is that message, even after the task has ended. A task
    that can be retried keeps the message for its retry. So does a member that its group has cancelled, if a retry of
    the group's owner or of a task further up can resume it. Fails with CONFLICT for any other task that has ended, and
    with RESOURCE_EXHAUSTED if 1,000 messages are pending.

    A message is an *answer* if `step` names a wait on its topic, or if its topic is the ID of one of the task's
    questions. That wait then receives it, and no other does. `by` says who has answered. Unless the wait is open, the
    error is CONFLICT, and its `reason` is the `state` that `GET /questions/{questionId}` describes. Any other message
    fails with CONFLICT and the `reason` "closed" if the task has closed its topic.

    An `offer` is kept for no retry. It fails with CONFLICT and the `reason` "unread" if the task or its run has ended,
    or if the message with its `key` can no longer be received. A task that is completed before it has received an offer
    becomes FAILED. A task that is not in the `queue` of that name is NOT_FOUND, with `otherQueue`.
    """
    *_, task = task_histories.generations(context, lifecycle.find_task(context, request.task_id))
    if request.queue is not None and request.queue != (name := context.rows(QUEUES)[task.mailbox_id].name):
        text = f"job {request.task_id} belongs to queue {name!r}, not to {request.queue!r}; use that queue"
        raise ApiError(NOT_FOUND, text, otherQueue=True)
    known = histories.find(context, task.history_id)
    number = 0 if known is None else task_histories.find_key(context, known, request.topic, request.key)
    if request.offer:
        _require_reader(context, task, histories.find_message(context, known, number) if known and number else None)
    if known is not None and number:
        return SentToTask(number, duplicate=True, discarded=_was_discarded(context, known, number) or UNSET)
    task = lifecycle.catch_up(context, task)
    wait = _find_answered_wait(context, task, known, request)
    if task.state not in UNSETTLED and not resumption.can_run_again(context, task):
        state = state_of(context, task)
        text = f"failed to send to job {task.task_id}: it is {state} and will not run again; submit a new job"
        raise ApiError(CONFLICT, text, state=state)
    history = task_histories.find_or_new(context, task)
    if wait is None and waits.is_closed(context, history, request.topic):
        text = f"failed to send to job {task.task_id}: it has closed the topic {request.topic!r}; submit a new job"
        raise ApiError(CONFLICT, text, reason="closed", state=state_of(context, task))
    message = stored_message(history, request.topic, request.key, context.wall_now_ms, bytes(request.data))
    if request.offer and context.feature_level >= 9:
        message = replace(message, offer=True)
    if wait is not None:
        message = replace(message, step=wait.number)
        wait = context.rows(RECORDS).put(replace(wait, answer=message.number, answered_by=request.by or UNSET))
        if wait.question is not UNSET:
            emit_about_question(context, "question.answered", task, wait)
    history = histories.add_message(context, history, message)
    task = task_histories.store(context, task, history)
    if wait is not None:
        task_streams.show_questions(context, task)
    if context.feature_level < 5 or (_is_paused(task) and waits.is_awaited(context, history, {message.topic})):
        lifecycle.wake(context, task)
    elif task.state == LEASED and task.first_arrival is UNSET:  # its postponement then checks the messages
        context.rows(lifecycle.MESSAGES).put(replace(task, first_arrival=message.number))
    return SentToTask(message.number, duplicate=False)


def _require_reader(view: View, task: Message, earlier: HistoryMessage | None) -> None:
    """Raise CONFLICT unless a task has read an offered message or still can. `earlier` is the one with its key."""
    # The task of a run that has ended counts as running until its lease ends.
    run = view.rows(runs.RUNS)[task.scope_id]
    is_live = effective_status(view, task).state in UNSETTLED and runs.effective(view, run) == runs.ACTIVE
    state = "pending" if earlier is None else earlier.state
    if state == "discarded" or (state == "pending" and not is_live):
        text = f"job {task.task_id} will not read the offered message; submit a new job"
        raise ApiError(CONFLICT, text, reason="unread", state=state_of(view, task))


def _was_discarded(view: View, history: History, number: int) -> bool:
    """A task's success discards its pending messages too, but sending one of those again would not help."""
    if view.feature_level < 7 or history.state != OPEN:
        return False
    message = histories.find_message(view, history, number)
    return message is not None and message.state == "discarded"


def _is_paused(task: Message) -> bool:
    """Return whether a task has a delay that is no backoff. An imported one is delayed without an attempt."""
    return task.state == DELAYED and bool(task.postponed or not task.attempt)


def answer_state(view: View, task: Message, history: History, wait: HistoryRecord) -> AnswerState:
    """Return "open" if a wait takes an answer now, and otherwise why it does not."""
    state = WaitStates(view, history).state_of(wait)
    return "ended" if state == "open" and not resumption.takes_answers(view, task) else state


def _find_answered_wait(
    context: Context, task: Message, history: History | None, request: SendToTask
) -> HistoryRecord | None:
    """Return the wait that a message names, or None for a plain message. Raises CONFLICT or VALIDATION_FAILED."""
    number = request.step or _find_question(context, history, request.topic)
    if number is None:
        if request.by is not None:
            raise ApiError(VALIDATION_FAILED, "by: only an answer has one; pass the `step` of its wait too")
        return None
    if request.data == NULL:
        raise ApiError(VALIDATION_FAILED, "data: an answer must not be null, which means a timeout; send true or false")
    wait = None if history is None else histories.find_record(context, history, number)
    if history is None or wait is None or not waits.has_topic(wait, {request.topic}):
        text = f"failed to answer job {task.task_id}: step {number} is no wait on this topic; list its waits again"
        raise ApiError(CONFLICT, text, reason="withdrawn")
    if (state := answer_state(context, task, history, wait)) != "open":
        what = f"step {number}" if wait.question is UNSET else "the question"
        text = f"failed to answer {what} of job {task.task_id}: {_closing_text(context, task, wait, state)}"
        raise ApiError(CONFLICT, f"{text}; nothing was sent", reason=state, state=state_of(context, task))
    return wait


def _find_question(view: View, history: History | None, topic: str) -> int | None:
    """Return the number of the history's question that has the topic as its ID."""
    key = view.rows(RECORDS).find_key(QUESTION_BY_ID, (view.space, topic))
    return int(key[1]) if key is not None and history is not None and key[0] == history.id else None


def _closing_text(view: View, task: Message, wait: HistoryRecord, state: AnswerState) -> str:
    if state == "answered":
        return "it already has an answer" + ("" if wait.answered_by is UNSET else f", by {wait.answered_by!r}")
    if state == "expired":
        return "it has expired" + ("" if wait.until_ms is UNSET else f" at {time_text(wait.until_ms)}")
    if waits.is_withdrawn_by_worker(view, wait):
        return "the job no longer waits for it, because the call that asked it was cancelled"
    if state == "withdrawn":
        return "the job no longer waits for it, because its step has ended or a retry has discarded it"
    return f"the job has ended ({state_of(view, task)})"
