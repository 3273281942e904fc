"""The transitions of a history.

Invariants:

- Numbers are never used twice, because `last_record` and `last_message` only grow.
- A start has at most one outcome that is not discarded. A message is received at most once.
- A wait that has an answer can end only by receiving it, and no other wait can receive it.
- A topic closes only while it has no pending message, and is open again once that record is discarded.
- The totals in the head are exact at all times, also while a sweep is in progress.

A change to all of a history writes only its head, and starts a sweep. Functions that take a head and return one leave
it to the caller to store it, so that a request with many records writes it once.
"""

from collections.abc import Callable
from typing import Any, TypeVar

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.cleanup_hooks import BYTES_PER_RECORD
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.primitives.histories.records import (
    DELETED,
    KEPT,
    PENDING_ON_TOPIC,
    QUESTION_BY_ID,
    RECORDS,
    SENT,
    STARTS,
    SUCCEEDED,
    Ending,
    History,
    HistoryMessage,
    HistoryRecord,
    discarded_message,
    discarded_record,
    effective_message,
    effective_record,
    without_outcome,
)
from runstate_statemachine.schema.errors import CONFLICT, RESOURCE_EXHAUSTED, ApiError
from runstate_statemachine.store.tables import Due, Ordered, Table, order_is_key

Row = TypeVar("Row", HistoryRecord, HistoryMessage)

RECORDS_MAX = 10_000  # that are not discarded
BYTES_MAX = 16 << 20
NUMBER_MAX = 100_000  # bounds the discarded records, which a worker can also append to a full space
PENDING_MAX = 1_000
BLOCK_RECORDS = 64  # numbers per total in the head; a rewind reads the records of one block
STEP_RECORDS = 256


def find(view: View, history_id: str | UnsetType) -> History | None:
    """Return the history that a task names, unless it has been deleted."""
    history = None if history_id is UNSET else view.rows(HISTORIES).get(history_id)
    return None if history is None or history.state == DELETED else history


def find_record(view: View, history: History, number: int) -> HistoryRecord | None:
    return _read(view, RECORDS, effective_record, history, number)


def find_message(view: View, history: History, number: int) -> HistoryMessage | None:
    return _read(view, SENT, effective_message, history, number)


def _read(
    view: View, table: Table[Row], effective: Callable[[History, Row], Row | None], history: History, number: int
) -> Row | None:
    stored = view.rows(table).get((history.id, number))
    view.examine(1 if stored is None else 1 + table.size(stored) // BYTES_PER_RECORD)
    return None if stored is None else effective(history, stored)


# ---------------------------------------------------------------------- single records and messages


def append(context: Context, history: History, record: HistoryRecord) -> History:
    """Add the next record. An outcome also ends its start, and receives its message. Raises CONFLICT."""
    if record.ends is not UNSET:
        start = find_record(context, history, record.ends)
        if start is None or start.kind not in STARTS or start.discarded or start.ended_by is not UNSET:
            raise _conflict(record, f"record {record.ends} is not a step or wait in progress")
        if start.answer is not UNSET and record.receives != start.answer:
            cause = f"wait {start.number} must receive message {start.answer}, which has answered it"
            raise _conflict(record, cause, missedAnswer=record.number)
        if (
            record.closes
            and history.pending
            and context.rows(SENT).total(PENDING_ON_TOPIC, (history.id, record.closes))
        ):
            raise _conflict(record, "the topic that it closes has a pending message", missedAnswer=record.number)
        ending: Ending = "succeeded"
        if record.receives is not UNSET:
            message = find_message(context, history, record.receives)
            if start.kind != "wait" or message is None or message.state != "pending":
                raise _conflict(record, f"message {record.receives} is not pending, or record {record.ends} is no wait")
            if message.step not in (UNSET, start.number):
                cause = f"message {message.number} answers only wait {message.step}"
                raise _conflict(record, cause)
            context.rows(SENT).put(replace(message, state="received", received_by=record.number))
            history = replace(history, pending=history.pending - 1)
            record = replace(record, size=record.size + len(message.data))
        elif start.kind == "wait":
            ending = "timed_out"
        ending, duration_ms = "failed" if record.failed else ending, max(record.at_ms - start.at_ms, 0)
        context.rows(RECORDS).put(replace(start, ended_by=record.number, ending=ending, duration_ms=duration_ms))
    return add_record(context, history, record)


def _conflict(record: HistoryRecord, cause: str, **details: Any) -> ApiError:
    return ApiError(CONFLICT, f"failed to append record {record.number}: {cause}; read the history again", **details)


def add_record(context: Context, history: History, record: HistoryRecord) -> History:
    """Store a record as it is. Raises RESOURCE_EXHAUSTED or CONFLICT."""
    assert record.number > history.last_record, record
    if record.question is not UNSET and context.rows(RECORDS).find_key(QUESTION_BY_ID, (record.space, record.name)):
        raise ApiError(
            CONFLICT, f"failed to append record {record.number}: another question has its name; use a new one"
        )
    if record.number > NUMBER_MAX:
        raise _full(f"{NUMBER_MAX:,} records, including discarded ones")
    history = _count(replace(history, last_record=record.number), record, 0 if record.discarded else 1)
    if sum(history.counts) > RECORDS_MAX:
        raise _full(f"{RECORDS_MAX:,} records")
    if sum(history.sizes) > BYTES_MAX:
        raise _full(f"{BYTES_MAX >> 20} MiB")
    context.rows(RECORDS).put(record)
    return history


def _full(limit: str) -> ApiError:
    return ApiError(
        RESOURCE_EXHAUSTED,
        f"failed to append to the job's history: it has reached the limit of {limit}; split the work into several "
        "jobs, and keep large values elsewhere",
        historyFull=True,
    )


def _count(history: History, record: HistoryRecord, sign: int) -> History:
    """Add a record to the totals of its block, or subtract it."""
    block = record.number // BLOCK_RECORDS
    padding = [0] * (block + 1 - len(history.counts))
    counts, sizes = [*history.counts, *padding], [*history.sizes, *padding]
    counts[block] += sign
    sizes[block] += sign * record.size
    return replace(history, counts=tuple(counts), sizes=tuple(sizes))


def discard(context: Context, history: History, number: int) -> History:
    """Discard a record, if it is not yet. An outcome's start is then in progress again. Raises CONFLICT."""
    record = find_record(context, history, number)
    if record is None:
        text = f"failed to discard record {number}: the last record is {history.last_record}; read the history again"
        raise ApiError(CONFLICT, text)
    if record.discarded:
        return history
    context.rows(RECORDS).put(discarded_record(record))
    if record.ends is not UNSET and (start := find_record(context, history, record.ends)) is not None:
        context.rows(RECORDS).put(without_outcome(start))
    if record.receives is not UNSET and (message := find_message(context, history, record.receives)) is not None:
        context.rows(SENT).put(discarded_message(message))
    return _count(history, record, -1)


def add_message(context: Context, history: History, message: HistoryMessage) -> History:
    """Store the next message. Raises RESOURCE_EXHAUSTED."""
    assert message.number == history.last_message + 1, message
    pending = history.pending + (message.state == "pending")
    if pending > PENDING_MAX:
        raise ApiError(
            RESOURCE_EXHAUSTED,
            f"failed to send the message: the job has reached the limit of {PENDING_MAX:,} pending messages; wait "
            "until it has received some",
        )
    context.rows(SENT).put(message)
    return replace(history, last_message=message.number, pending=pending)


# ---------------------------------------------------------------------- whole histories


def rewind(context: Context, history: History, first: int) -> History:
    """Discard the records from a number on, and the pending messages."""
    if first <= history.last_record:
        blocks = -(-first // BLOCK_RECORDS)  # those that have a number before `first`
        for number in range(first, min(blocks * BLOCK_RECORDS, history.last_record + 1)):
            context.search()
            if (record := find_record(context, history, number)) is not None and not record.discarded:
                history = _count(history, record, -1)
        before = [bound for bound in history.cuts if bound < first]
        cuts = (*before, *([] if len(before) % 2 else [first]), history.last_record + 1)
        history = replace(history, counts=history.counts[:blocks], sizes=history.sizes[:blocks], cuts=cuts)
    return _start_sweep(context, history if any(history.counts) else replace(history, format=0))


def start_over(context: Context, history: History) -> History:
    """Discard all of a history whose steps have been undone. A replay would return results that are no longer true."""
    return replace(rewind(context, history, 1), undone=UNSET, restarted_at_ms=context.wall_now_ms)


def succeed(context: Context, history_id: str, input_: bytes) -> None:
    """End the history of a task that has succeeded. Its content is kept for as long as its worker asked."""
    if (history := find(context, history_id)) is not None:
        if context.feature_level >= 8:
            history = replace(history, input=input_)
        keep_content(context, history, context.wall_now_ms + (history.keep_ms or 0))


def keep_content(context: Context, history: History, until_ms: int) -> None:
    """Store the history of a task that has succeeded, with its content if `until_ms` is still to come."""
    if until_ms > context.wall_now_ms:
        context.rows(HISTORIES).put(_start_sweep(context, replace(history, state=KEPT, kept_until_ms=until_ms)))
    else:
        _drop_content(context, history)


def _drop_content(context: Context, history: History) -> None:
    """Drop the input, bodies, the data of messages, and the records that are not listed."""
    history = replace(history, state=SUCCEEDED, sizes=(0,) * len(history.sizes), kept_until_ms=UNSET, input=UNSET)
    context.rows(HISTORIES).put(_start_sweep(context, history))


def delete_with(context: Context, history_id: str, message_id: str) -> None:
    """Delete the history of a task that is being deleted, unless a later generation has inherited it."""
    if (history := find(context, history_id)) is not None and history.message_id == message_id:
        context.rows(HISTORIES).put(_start_sweep(context, replace(history, state=DELETED)))


def _start_sweep(context: Context, history: History) -> History:
    return replace(history, pending=0, messages_cut=history.last_message, swept=0, sweep_at_ms=context.lease_now_ms)


def _sweep(context: Context, history: History, budget: int) -> int:
    """Store the effective form of the next records and messages. Return the budget spent."""
    number, last, spent = history.swept, max(history.last_record, history.last_message), 0
    while number < last and spent < budget:
        number += 1
        spent += _sweep_row(context, RECORDS, effective_record, history, number) or 1
        spent += _sweep_row(context, SENT, effective_message, history, number)
    context.examine(spent)
    rows = context.rows(HISTORIES)
    if number < last:
        rows.put(replace(history, swept=number, sweep_at_ms=context.lease_now_ms + 1))
    elif history.state == DELETED:
        rows.delete(history.id)
    else:
        rows.put(replace(history, cuts=(), swept=0, sweep_at_ms=None))
    return min(spent + 1, budget)


def _sweep_row(
    context: Context, table: Table[Row], effective: Callable[[History, Row], Row | None], history: History, number: int
) -> int:
    rows, key = context.rows(table), (history.id, number)
    if (stored := rows.get(key)) is None:
        return 0
    if (current := effective(history, stored)) is None:
        rows.delete(key)
    elif current != stored:
        rows.put(current)
    return 1 + table.size(stored) // BYTES_PER_RECORD


def _on_sweep_due(context: Context, history: History) -> None:
    _sweep(context, history, STEP_RECORDS)


def _remove(context: Context, scope_id: str, budget: int) -> int:
    """Delete a run's histories within the steps of its purge, which ends as soon as the space has room."""
    left = budget
    while left > 0 and (history := context.rows(HISTORIES).first(IN_RUN, scope_id)) is not None:
        if history.state != DELETED:
            history = _start_sweep(context, replace(history, state=DELETED))
        left -= _sweep(context, history, left)
    return budget - left


def _kept_until_ms(history: History) -> int | None:
    """A deleted history has no deadline, or `_drop_content` would bring it back while its sweep is in progress."""
    return (history.kept_until_ms or None) if history.state == KEPT else None


IN_RUN: Ordered[History] = Ordered(group=lambda h: h.scope_id, order=lambda h: h.id, key=order_is_key)

HISTORIES = Table(
    "histories",
    History,
    key=lambda h: h.id,
    space=lambda h: h.space,
    weight=lambda h: 512 + len(h.input or b""),
    size=lambda h: len(h.input or b""),
    indexes=(IN_RUN,),
    due=(
        Due("histories.sweep", "lease", at=lambda h: h.sweep_at_ms, run=_on_sweep_due),
        Due("histories.drop-content", "wall", at=_kept_until_ms, run=_drop_content),
    ),
    settled=lambda h: h.state in (KEPT, SUCCEEDED),
    segments_since=4,
)

cleanup_hooks.register_run("histories", remove=_remove)
