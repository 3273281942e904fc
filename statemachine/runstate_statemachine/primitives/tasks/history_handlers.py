"""The API operation that appends to a task's history, and the stored form of its records and messages."""

import re
from typing import Annotated, Any, TypeAlias

from msgspec import UNSET, Meta, UnsetType
from msgspec.structs import replace

from runstate_statemachine.core.context import Context
from runstate_statemachine.core.declarations import Audit, event_types, operation
from runstate_statemachine.core.steps import ITEMS_MAX
from runstate_statemachine.primitives.histories import state as histories
from runstate_statemachine.primitives.histories.records import (
    FORMAT_MAX,
    STARTS,
    History,
    HistoryMessage,
    HistoryRecord,
    Kind,
)
from runstate_statemachine.primitives.queues.operations.message_handlers import find_leased
from runstate_statemachine.primitives.queues.records import Message, event_subject
from runstate_statemachine.primitives.streams import handlers as streams
from runstate_statemachine.primitives.streams import task_streams
from runstate_statemachine.primitives.tasks import task_histories
from runstate_statemachine.schema.errors import (
    CONFLICT,
    RESOURCE_EXHAUSTED,
    STALE_CLAIM,
    VALIDATION_FAILED,
    ApiError,
)
from runstate_statemachine.schema.types import (
    COUNT_MAX,
    Exact,
    Id,
    Name,
    Payload,
    Request,
    Response,
    Time,
    Token,
    time_ms,
)
from runstate_statemachine.tenancy import spaces

APPENDED_MAX = 64
BODY_LENGTH_MAX = 60_000
TOPICS_MAX = 64
KEEP_MS_MAX = 365 * 86_400_000
QUESTION_BYTES_MAX = 32_768
LATER_FIELDS = {"records.topics": 5, "records.question": 7, "records.closes": 7, "records.waitedMs": 9}

STORED_MESSAGE_FORMAT = 4  # whose workers read a message from the payload store
_STORED_MESSAGE = re.compile(rb'\{"\$runstate\.message":\{"sha256":"[0-9a-f]{64}","bytes":\d+\}\}')
_QUESTION_ID = re.compile(r"[A-Za-z0-9_-]{1,64}")

event_types(
    question_asked="a durable job has asked a question; `GET /questions/{questionId}` has its content",
    question_answered="a question was answered; `by` is present if the sender named itself",
)

Number: TypeAlias = Annotated[int, Meta(ge=1, le=COUNT_MAX)]
Count: TypeAlias = Annotated[int, Meta(ge=0, le=COUNT_MAX)]
Format: TypeAlias = Annotated[int, Meta(ge=1, le=FORMAT_MAX)]


class NewRecord(Request, frozen=True, kw_only=True):
    """A record to append. `body` is opaque ASCII text, which can continue in records of the kind `part`.

    `name` is the model, the step's name or the topic. `parent` is the step in which the call was made. An `outcome`
    `ends` a step or wait. That of a wait `receives` a pending message, or else the wait timed out. `failed` marks an
    error. `until` is the deadline of a wait. A wait for several topics lists them in `topics`, and its `name` is only
    shown. `durationMs`, the tokens and the `cost` in USD describe a model call. `waitedMs` is how long it had
    waited for limits before that.

    A wait can have a `question`, which is any JSON value of up to 32 KiB. Its `name` is then the question's ID: a
    random string of up to 64 letters, digits, `_` and `-`.

    An outcome that receives nothing can name a topic that it `closes`. The topic then takes no message until that
    record is discarded. An outcome that has `failed` and receives nothing withdraws its wait.
    """

    number: Number
    kind: Kind
    body: Annotated[str, Meta(max_length=BODY_LENGTH_MAX)]
    name: Annotated[str, Meta(max_length=256)] | None = None
    parent: Number | None = None
    ends: Number | None = None
    receives: Number | None = None
    failed: bool = False
    until: Time | None = None
    duration_ms: Count | None = None
    input_tokens: Count | None = None
    output_tokens: Count | None = None
    cost: Exact | None = None
    estimated: bool = False
    topics: Annotated[tuple[Name, ...], Meta(min_length=2, max_length=TOPICS_MAX)] | None = None
    question: Payload | UnsetType = UNSET
    closes: Name | None = None
    waited_ms: Count | None = None


class AppendSteps(Request, frozen=True):
    message_id: Id
    token: Token
    format: Format
    records: Annotated[tuple[NewRecord, ...], Meta(max_length=APPENDED_MAX)] = ()
    discard: Annotated[tuple[Number, ...], Meta(max_length=ITEMS_MAX)] = ()
    keep_ms: Annotated[int, Meta(ge=1, le=KEEP_MS_MAX)] | None = None
    stream: streams.StreamWrite | None = None


class StepsAppended(Response, frozen=True):
    """`stream` is the outcome of the request's `stream`, as in `POST /streams/append`."""

    last_record: int
    stream: streams.Outcome | UnsetType = UNSET


@operation(
    "messages.append-steps",
    "POST /messages/{messageId}/steps",
    idempotent=True,
    urgent=True,
    audit=Audit.NONE,
    errors=(STALE_CLAIM, CONFLICT, RESOURCE_EXHAUSTED),
    events=("question.asked",),
    since=4,
    later_fields=LATER_FIELDS | {"keep_ms": 5, "stream": 7} | streams.later_fields("stream"),
)
def append(context: Context, request: AppendSteps) -> StepsAppended:
    """Discard records of a running task's history, and then append others, all or nothing.

    Numbers are consecutive, from the history's `lastRecord` + 1. A record that this delivery has already appended is
    skipped, and any other number is a CONFLICT. From then on, the task is delivered only to workers whose
    `historyFormat` is at least `format`.

    If a message has named a wait, the wait's outcome must receive it. Otherwise the error is CONFLICT, with the number
    of that outcome in `missedAnswer`. The same holds for an outcome that closes a topic with a pending message. It is
    also CONFLICT if a request with a `format` below 4 receives a `$runstate.message` reference into the SDKs' payload
    store.

    Success deletes the history's content, after the `keepMs` of the last append if that has one.

    A worker that streams passes `stream` with every request, even without pieces. They are stored together with the
    records. If it is missing for a task that has streamed, the stream is marked as incomplete.

    A history holds 10,000 records and 16 MiB. Beyond that, the error is RESOURCE_EXHAUSTED with `historyFull`. A full
    space rejects only a request with a `step` or `wait`, because the other records store work that is already done.
    It rejects no request of a failure hook.
    """
    task = find_leased(context, request.message_id, request.token)
    if not task.task:
        raise ApiError(CONFLICT, f"failed to append to {task.id}: a plain message has no history; submit a task")
    assert task.lease is not None
    history = task_histories.find_or_new(context, task)
    delivery = (history.delivery_floor or 0) + task.lease.generation
    first_own = history.appender[1] if history.appender[0] == delivery else history.last_record + 1
    new = [record for record in request.records if not first_own <= record.number <= history.last_record]
    # A failure hook holds up the purge that would make room.
    needs_room = task.hook_for is UNSET and any(record.kind in STARTS for record in new)
    if needs_room and (full := spaces.full_error(context)) is not None:
        raise full
    context.search(len(request.discard) + len(new))
    streamed = UNSET if request.stream is None else streams.write(context, task, request.stream)
    if request.stream is None:
        task_streams.note_missing(context, task)
    for number in request.discard:
        history = histories.discard(context, history, number)
    added = {"attempt": task.attempt, "generation": task.generation or 1, "holder": task.lease.holder}
    for record in new:
        if record.number != history.last_record + 1:
            raise ApiError(
                CONFLICT,
                f"failed to append record {record.number}: the next number is {history.last_record + 1}; read the "
                "history again",
            )
        if record.receives is not None and request.format < STORED_MESSAGE_FORMAT and context.feature_level >= 7:
            _refuse_stored_message(context, history, record.receives)
        stored = stored_record(history, record, at_ms=context.wall_now_ms, delivery=delivery, **added)
        history = histories.append(context, history, stored)
        if stored.question is not UNSET:
            emit_about_question(context, "question.asked", task, stored)
    if new:
        history = replace(history, format=max(history.format, request.format), appender=(delivery, first_own))
    if history.last_record:
        task = task_histories.store(context, task, replace(history, keep_ms=request.keep_ms or UNSET))
        task_streams.show_questions(context, task)
    return StepsAppended(history.last_record, streamed)


def _refuse_stored_message(context: Context, history: History, number: int) -> None:
    """Raise CONFLICT for a reference, which a worker of this format would give to its handler as the data."""
    message = histories.find_message(context, history, number)
    if message is not None and _STORED_MESSAGE.fullmatch(message.data):
        raise ApiError(
            CONFLICT,
            f"failed to receive message {number}: it is in a payload store, from which a worker of this history "
            "format reads no messages; upgrade this worker",
        )


def emit_about_question(context: Context, type_: str, task: Message, wait: HistoryRecord) -> None:
    """Emit an event that has neither the question nor the answer."""
    facts = event_subject(task) | {"questionId": wait.name}
    if wait.answered_by is not UNSET:
        facts["by"] = wait.answered_by
    context.emit_payload(type_, ("task", task.task_id), task.scope_id, facts)


def stored_record(history: History, new: NewRecord, **added: Any) -> HistoryRecord:
    """Return the stored form of a record, with the fields that the server adds. Raises VALIDATION_FAILED."""
    if not new.body.isascii():
        raise ApiError(VALIDATION_FAILED, f"records: the body of record {new.number} is not ASCII; encode it")
    if (new.kind == "outcome") != (new.ends is not None) or (new.receives is not None and new.ends is None):
        text = f"records: an outcome needs `ends`, and no other kind has `ends` or `receives`; correct {new.number}"
        raise ApiError(VALIDATION_FAILED, text)
    if new.topics is not None and new.kind != "wait":
        raise ApiError(VALIDATION_FAILED, f"records: only a wait has `topics`; correct {new.number}")
    if new.closes is not None and (new.kind != "outcome" or new.receives is not None):
        text = f"records: only an outcome without `receives` has `closes`; correct {new.number}"
        raise ApiError(VALIDATION_FAILED, text)
    question = UNSET if new.question is UNSET else bytes(new.question)
    if question is not UNSET:
        check_question(new, question)
    optional = ("name", "parent", "ends", "receives", "topics", "duration_ms", "input_tokens", "output_tokens", "cost")
    return HistoryRecord(
        history.id,
        new.number,
        history.space,
        history.root_id,
        history.mailbox_id,
        new.kind,
        size=len(new.body) + len(question or b""),
        body=new.body,
        question=question,
        closes=new.closes or UNSET,
        waited_ms=UNSET if new.waited_ms is None else new.waited_ms,
        failed=new.failed or UNSET,
        estimated=new.estimated or UNSET,
        until_ms=UNSET if new.until is None else time_ms(new.until),
        **{name: value for name in optional if (value := getattr(new, name)) is not None},
        **added,
    )


def check_question(new: NewRecord, question: bytes) -> None:
    """Raise VALIDATION_FAILED unless a record can have the question."""
    if new.kind != "wait" or new.topics is not None or not _QUESTION_ID.fullmatch(new.name or ""):
        raise ApiError(
            VALIDATION_FAILED,
            "records: only a wait without `topics` has a `question`, and its `name` must have 1 to 64 letters, digits, "
            f"'_' or '-'; correct {new.number}",
        )
    if len(question) > QUESTION_BYTES_MAX:
        raise ApiError(
            VALIDATION_FAILED,
            f"records: the question of record {new.number} has {len(question)} bytes, and the limit is "
            f"{QUESTION_BYTES_MAX}; store the rest elsewhere, and ask with a link to it",
        )


def stored_message(history: History, topic: str, key: str | None, at_ms: int, data: bytes) -> HistoryMessage:
    """Return the stored form of a history's next message."""
    owner = history.space, history.root_id, history.mailbox_id
    return HistoryMessage(history.id, history.last_message + 1, *owner, topic, key or "", at_ms, data)
