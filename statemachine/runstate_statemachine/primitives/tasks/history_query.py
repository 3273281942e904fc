"""The API query that reads a task's history. Its content needs the task's lease or a permission."""

from collections.abc import Iterator
from itertools import chain, count, islice
from typing import Literal

from msgspec import UNSET, Raw, UnsetType

from runstate_statemachine.core.context import View
from runstate_statemachine.core.declarations import CONTENT_OR_ADMIN, WORK, WORK_OR_READ, query
from runstate_statemachine.leasing import leases
from runstate_statemachine.primitives.histories import state as histories
from runstate_statemachine.primitives.histories.records import (
    LISTED,
    RECORDS,
    SENT,
    STARTS,
    History,
    HistoryMessage,
    HistoryRecord,
    Kind,
    MessageState,
    effective_message,
    effective_record,
)
from runstate_statemachine.primitives.histories.waits import is_withdrawn_by_worker
from runstate_statemachine.primitives.queues import lifecycle
from runstate_statemachine.primitives.queues.operations.message_handlers import find_leased
from runstate_statemachine.primitives.tasks import hooks, task_histories
from runstate_statemachine.primitives.tasks.history_handlers import Count, Number
from runstate_statemachine.schema.errors import CONFLICT, FORBIDDEN, NOT_FOUND, STALE_CLAIM, ApiError
from runstate_statemachine.schema.types import Id, Request, Response, Token, time_text
from runstate_statemachine.tenancy.api_keys import BY_HASH, KEYS

PAGE_ROWS = 1_000  # numbers that a page examines, of records and of messages
PAGE_BYTES = 1 << 20  # of the bodies and data that it decodes, whether or not it returns them


class GetSteps(Request, frozen=True):
    task_id: Id
    after_record: Count = 0
    after_message: Count = 0
    bodies: bool = False
    token: Token | None = None
    number: Number | None = None


class StepView(Response, frozen=True, kw_only=True):
    """A record of a history, with the fields that were appended.

    `at`, `attempt`, `generation` and `holder` describe the append. `delivery` is its lease generation, so a change
    between two records marks a restart. A `discarded` record has no body. A model call, step or wait has a `state`. A
    step or wait gets it from its outcome, and `durationMs` is the time until that. Only a wait can be `withdrawn`.

    A wait that `isQuestion` has the question's ID as its `name`, and with `bodies` its `question`. `answer` is the
    number of the message that has named a wait, and `answeredBy` is that message's `by`.
    """

    number: int
    kind: Kind
    at: str
    attempt: int
    generation: int
    delivery: int
    holder: str
    state: Literal["started", "succeeded", "failed", "timed_out", "withdrawn"] | UnsetType = UNSET
    name: str | UnsetType = UNSET
    parent: int | UnsetType = UNSET
    body: str | UnsetType = UNSET
    ends: int | UnsetType = UNSET
    receives: int | UnsetType = UNSET
    failed: bool | UnsetType = UNSET
    until: str | UnsetType = UNSET
    topics: tuple[str, ...] | UnsetType = UNSET
    duration_ms: int | UnsetType = UNSET
    waited_ms: int | UnsetType = UNSET
    input_tokens: int | UnsetType = UNSET
    output_tokens: int | UnsetType = UNSET
    cost: str | UnsetType = UNSET
    estimated: bool | UnsetType = UNSET
    discarded: bool | UnsetType = UNSET
    is_question: bool | UnsetType = UNSET
    question: Raw | UnsetType = UNSET
    answer: int | UnsetType = UNSET
    answered_by: str | UnsetType = UNSET
    closes: str | UnsetType = UNSET


class SentView(Response, frozen=True):
    """A message in a history. It is `discarded` if its receipt was, or if it can no longer be received.

    If it has a `step`, only the wait with that number may receive it.
    """

    number: int
    topic: str
    at: str
    state: MessageState
    data: Raw | UnsetType = UNSET
    step: int | UnsetType = UNSET


class Steps(Response, frozen=True, kw_only=True):
    """A page of a history.

    `historyId` is the same for all generations and after an import, and differs between clusters. `recordCount` and
    `bytes` count against the limits. Records with a `delivery` up to `importedDelivery` were appended before an import,
    so the IDs in their bodies are invalid. `keepMs` is that of the last append. A task that has succeeded has its
    content only if there is a `keptUntil`. With `bodies`, the first page then has its `input`. `undone` is true if a
    failure hook has undone the steps, so that a retry discards them. In a fork, the records up to the number
    `inherited` are copies. While `more` is true, continue after `nextRecord` and `nextMessage`, even if this page is
    empty.
    """

    history_id: str
    format: int | UnsetType = UNSET
    imported_delivery: int | UnsetType = UNSET
    keep_ms: int | UnsetType = UNSET
    kept_until: str | UnsetType = UNSET
    input: Raw | UnsetType = UNSET
    undone: bool | UnsetType = UNSET
    inherited: int | UnsetType = UNSET
    last_record: int
    record_count: int
    bytes: int
    records: list[StepView]
    messages: list[SentView]
    next_record: int
    next_message: int
    more: bool


@query(
    "tasks.steps",
    "GET /tasks/{taskId}/steps",
    permissions=WORK_OR_READ | CONTENT_OR_ADMIN,
    errors=(NOT_FOUND, CONFLICT, STALE_CLAIM),
)
def get(view: View, request: GetSteps) -> Steps:
    """List the model calls, steps, waits and messages of a task and its other generations.

    `bodies` adds the other kinds of records, all bodies and the data of messages. It needs the permission `content` or
    `admin`, or else `work` and the `token` of the task's current delivery or of the failure hook that undoes it.
    Success deletes all that `bodies` adds, unless the worker asked to keep it. The hook of a fork does not get the
    steps that the original has run.

    `number` selects one record, its outcome, their parts and the message that it received.
    """
    for task in task_histories.generations(view, lifecycle.find_task(view, request.task_id)):
        if (history := histories.find(view, task.history_id)) is not None:
            break
    owner_id = task.id if history is None else history.message_id
    reader_id = _reader_id(view, owner_id, request.token)
    if request.bodies:
        require_content(view, reader_id, request.token, "the history's bodies")
    if history is None:
        return Steps(
            history_id=task_histories.public_id(view, task),
            last_record=0,
            record_count=0,
            bytes=0,
            records=[],
            messages=[],
            next_record=0,
            next_message=0,
            more=False,
        )
    at_record = min(request.after_record, history.last_record)
    at_message = min(request.after_message, history.last_message)
    record_numbers: Iterator[int] = iter(range(at_record + 1, history.last_record + 1))
    message_numbers: Iterator[int] = iter(range(at_message + 1, history.last_message + 1))
    if request.number is not None:
        record_numbers, message_numbers = _selected(view, history, request.number, at_record, at_message)
    records, messages, size = list[StepView](), list[SentView](), 0
    for number in islice(record_numbers, PAGE_ROWS):
        at_record = number
        if (stored := view.rows(RECORDS).get((history.id, number))) is not None:
            size += RECORDS.size(stored)
            record = effective_record(history, stored)
            is_hidden = record is not None and reader_id != owner_id and _is_inherited_step(history, record)
            if record is not None and not is_hidden and (request.bodies or record.kind in LISTED):
                records.append(step_view(view, record, bodies=request.bodies))
        if size >= PAGE_BYTES:
            break
    for number in islice(message_numbers, PAGE_ROWS if size < PAGE_BYTES else 0):
        at_message, sent = number, view.rows(SENT)[history.id, number]
        size += SENT.size(sent)
        if message := effective_message(history, sent):
            messages.append(_sent_view(message, bodies=request.bodies))
        if size >= PAGE_BYTES:
            break
    shows_input = request.bodies and not (request.after_record or request.after_message or request.number)
    return Steps(
        history_id=history.public_id,
        format=history.format or UNSET,
        imported_delivery=history.delivery_floor or UNSET,
        keep_ms=history.keep_ms,
        kept_until=UNSET if history.kept_until_ms is UNSET else time_text(history.kept_until_ms),
        input=Raw(history.input) if history.input and shows_input else UNSET,
        undone=history.undone,
        inherited=history.inherited,
        last_record=history.last_record,
        record_count=sum(history.counts),
        bytes=sum(history.sizes),
        records=records,
        messages=messages,
        next_record=at_record,
        next_message=at_message,
        more=any(record_numbers) or any(message_numbers),
    )


def _is_inherited_step(history: History, record: HistoryRecord) -> bool:
    """A fork runs a step itself if it has only the copy of the start."""
    return record.kind == "step" and record.ended_by is not UNSET and record.ended_by <= (history.inherited or 0)


def _selected(
    view: View, history: History, number: int, after_record: int, after_message: int
) -> tuple[Iterator[int], Iterator[int]]:
    """Return the numbers of the records and of the message that belong to one record, and that follow the cursors."""
    if (start := histories.find_record(view, history, number)) is None:
        return iter(()), iter(())
    outcome = None if start.ended_by is UNSET else histories.find_record(view, history, start.ended_by)
    heads = [start] if outcome is None else [outcome] if after_record >= outcome.number else [start, outcome]

    def with_parts(head: HistoryRecord) -> Iterator[int]:
        if head.number > after_record:
            yield head.number
        for part in count(max(head.number, after_record) + 1):
            if (found := histories.find_record(view, history, part)) is None or found.kind != "part":
                return
            yield part

    received = heads[-1].receives or 0
    return chain.from_iterable(map(with_parts, heads)), iter([received] if received > after_message else [])


def _reader_id(view: View, owner_id: str, token: str | None) -> str:
    """Return the message whose lease the token must prove: the history's owner, or the hook's job that undoes it."""
    hook = view.rows(hooks.HOOKS).get(owner_id)
    is_hook = hook is not None and hook.undoes and token is not None and leases.resource_of(token) == hook.job_id
    return hook.job_id if hook is not None and is_hook else owner_id


def may_read_content(view: View) -> bool:
    """Return whether the caller may read content without a lease."""
    key = view.rows(KEYS).find(BY_HASH, view.actor)
    return key is not None and not CONTENT_OR_ADMIN.isdisjoint(key.permissions)


def require_content(view: View, message_id: str, token: str | None, what: str) -> None:
    """Raise unless the caller holds the message's lease or may read content.

    A token is checked even for a key that needs none, because a worker that uses such a key must be fenced too.
    """
    key = view.rows(KEYS).find(BY_HASH, view.actor)
    if key is None or (WORK | CONTENT_OR_ADMIN).isdisjoint(key.permissions):
        text = f"failed to read {what}: the API key lacks the permission content, admin or work"
        raise ApiError(FORBIDDEN, f"{text}; use a key that has one")
    if token is not None:
        find_leased(view, message_id, token)
    elif not may_read_content(view):
        raise ApiError(
            STALE_CLAIM,
            f"failed to read {what}: there is no token; pass that of the task's current delivery, or use an API key "
            "with the permission content",
        )


def step_view(view: View, record: HistoryRecord, *, bodies: bool) -> StepView:
    state = record.ending or ("started" if record.kind in STARTS else "failed" if record.failed else "succeeded")
    return StepView(
        number=record.number,
        kind=record.kind,
        at=time_text(record.at_ms),
        attempt=record.attempt,
        generation=record.generation,
        delivery=record.delivery,
        holder=record.holder,
        state="withdrawn" if is_withdrawn_by_worker(view, record) else state if record.kind in LISTED else UNSET,
        name=record.name,
        parent=record.parent,
        body=record.body if bodies else UNSET,
        ends=record.ends,
        receives=record.receives,
        failed=record.failed,
        until=UNSET if record.until_ms is UNSET else time_text(record.until_ms),
        topics=record.topics,
        duration_ms=record.duration_ms,
        waited_ms=record.waited_ms,
        input_tokens=record.input_tokens,
        output_tokens=record.output_tokens,
        cost=record.cost,
        estimated=record.estimated,
        discarded=record.discarded,
        is_question=record.question is not UNSET or UNSET,
        question=Raw(record.question) if bodies and record.question else UNSET,
        answer=record.answer,
        answered_by=record.answered_by,
        closes=record.closes,
    )


def _sent_view(message: HistoryMessage, *, bodies: bool) -> SentView:
    data = Raw(message.data) if bodies and message.data else UNSET
    return SentView(message.number, message.topic, time_text(message.at_ms), message.state, data, message.step)
