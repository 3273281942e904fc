"""The API operation by which an import gives a task the history that it had in another space."""

from typing import Annotated

from msgspec import UNSET, Meta, UnsetType
from msgspec.structs import replace

from runstate_statemachine.core.context import Context
from runstate_statemachine.core.declarations import Audit, operation
from runstate_statemachine.primitives.budgets import task_costs
from runstate_statemachine.primitives.histories import state as histories
from runstate_statemachine.primitives.histories.records import Ending, History, HistoryRecord, MessageState
from runstate_statemachine.primitives.histories.state import HISTORIES
from runstate_statemachine.primitives.queues import lifecycle
from runstate_statemachine.primitives.queues.records import LEASED, SUCCEEDED, UNSETTLED
from runstate_statemachine.primitives.tasks import task_histories
from runstate_statemachine.primitives.tasks.history_handlers import (
    APPENDED_MAX,
    LATER_FIELDS,
    Count,
    Format,
    NewRecord,
    Number,
    StepsAppended,
    check_question,
    stored_message,
    stored_record,
)
from runstate_statemachine.schema.errors import CONFLICT, NOT_FOUND, RESOURCE_EXHAUSTED, ApiError
from runstate_statemachine.schema.types import PAYLOAD_BYTES_MAX, Id, Key, Name, Payload, Request, Time, time_ms

ANSWER_FIELDS = ("records.isQuestion", "records.answer", "records.answeredBy", "messages.step")


class RestoredRecord(NewRecord, frozen=True, kw_only=True):
    """A record, with what the cluster added to it.

    A step or wait that has ended names its outcome in `endedBy`. `receivedBytes` is the size of a received message.
    `isQuestion` marks a question even if its content has been deleted.
    """

    at: Time
    attempt: Count
    generation: Count
    delivery: Count
    holder: Name
    discarded: bool = False
    ended_by: Number | None = None
    ending: Ending | None = None
    received_bytes: Annotated[int, Meta(ge=0, le=PAYLOAD_BYTES_MAX)] = 0
    is_question: bool = False
    answer: Number | None = None
    answered_by: Name | None = None


class RestoredMessage(Request, frozen=True, kw_only=True):
    """A message. `receivedBy` is the outcome that received it."""

    number: Number
    topic: Name
    at: Time
    state: MessageState
    key: Key | None = None
    data: Payload | UnsetType = UNSET
    received_by: Count = 0
    step: Number | None = None
    offer: bool = False


class RestoreSteps(Request, frozen=True):
    task_id: Id
    history_id: Id
    last_record: Annotated[int, Meta(ge=0, le=histories.NUMBER_MAX)]
    format: Format | None = None
    records: Annotated[tuple[RestoredRecord, ...], Meta(max_length=APPENDED_MAX)] = ()
    messages: Annotated[tuple[RestoredMessage, ...], Meta(max_length=APPENDED_MAX)] = ()
    kept_until: Time | None = None
    input: Payload | UnsetType = UNSET
    undone: bool = False
    fork_of: Id | None = None
    inherited: Number | None = None


@operation(
    "tasks.restore-steps",
    "POST /tasks/{taskId}/steps",
    idempotent=True,
    drains=False,
    audit=Audit.NONE,
    errors=(NOT_FOUND, CONFLICT, RESOURCE_EXHAUSTED),
    since=4,
    later_fields=LATER_FIELDS
    | {"kept_until": 5, "input": 8, "undone": 8, "messages.offer": 9, "fork_of": 9, "inherited": 9}
    | dict.fromkeys(ANSWER_FIELDS, 7),
)
def restore(context: Context, request: RestoreSteps) -> StepsAppended:
    """Give a task the history that it had in another space, as an import does.

    To add more, repeat the request with the next records or messages. Those that exist are skipped. `lastRecord` is the
    number up to which the records are then complete. A task that has succeeded keeps their content only until
    `keptUntil`, and so does its `input`. With `undone`, a retry discards the records. A fork has `forkOf` and
    `inherited`. Fails with CONFLICT if the task is running, was retried, or has a history of its own. The `cost` of the
    records is added to the task's.
    """
    task = lifecycle.find_task(context, request.task_id)
    found = histories.find(context, task.history_id)
    is_own = found is not None and (found.delivery_floor is None or found.appender != (0, 0))
    if is_own or task.state == LEASED or task.retried_as is not UNSET:
        raise _conflict(request, "it is running, was retried or has its own history")
    context.search(len(request.records) + len(request.messages))
    history = task_histories.find_or_new(context, task)
    for record in request.records:
        if record.number > history.last_record:
            history = histories.add_record(context, history, _stored(history, record))
            if record.cost is not None and context.feature_level >= 9:
                paid = task_costs.recorded(record.cost, is_estimate=record.estimated)
                task_costs.add(context, task.space, task.id, paid)
    for sent in request.messages:
        if sent.number > history.last_message:
            if sent.number > history.last_message + 1 or task_histories.find_key(
                context, history, sent.topic, sent.key
            ):
                raise _conflict(request, f"message {sent.number} follows a gap or repeats a key")
            data = b"" if sent.data is UNSET else bytes(sent.data)
            message = stored_message(history, sent.topic, sent.key, time_ms(sent.at), data)
            message = replace(message, state=sent.state, received_by=sent.received_by, step=sent.step or UNSET)
            history = histories.add_message(context, history, replace(message, offer=sent.offer or UNSET))
    history = replace(
        history,
        public_id=request.history_id,
        format=request.format or 0,
        fork_of=request.fork_of or UNSET,
        inherited=request.inherited or UNSET,
        last_record=max(history.last_record, request.last_record),
        delivery_floor=max([history.delivery_floor or 0, *(record.delivery for record in request.records)]),
    )
    if request.input is not UNSET and task.state == SUCCEEDED:
        history = replace(history, input=bytes(request.input))
    if request.undone and task.state not in (*UNSETTLED, SUCCEEDED):
        history = replace(history, undone=True)
    task_histories.store(context, task, history)
    if task.state == SUCCEEDED and history != found:
        until_ms = 0 if request.kept_until is None else time_ms(request.kept_until)
        histories.keep_content(context, context.rows(HISTORIES)[history.id], until_ms)
    return StepsAppended(history.last_record)


def _conflict(request: RestoreSteps, cause: str) -> ApiError:
    text = f"failed to restore the history of job {request.task_id}: {cause}; import an unmodified export anew"
    return ApiError(CONFLICT, text)


def _stored(history: History, given: RestoredRecord) -> HistoryRecord:
    added = {name: getattr(given, name) for name in ("attempt", "generation", "delivery", "holder")}
    record = stored_record(history, given, at_ms=time_ms(given.at), **added)
    if given.is_question and record.question is UNSET:
        check_question(given, b"")
        record = replace(record, question=b"")
    return replace(
        record,
        size=record.size + given.received_bytes,
        body=UNSET if given.discarded else record.body,
        discarded=given.discarded or UNSET,
        ended_by=given.ended_by or UNSET,
        ending=given.ending or UNSET,
        answer=given.answer or UNSET,
        answered_by=given.answered_by or UNSET,
    )
