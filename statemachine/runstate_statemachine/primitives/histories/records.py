"""The stored form of a history: its head, its records and its messages. The attribute names are persisted.

Stored records and messages can lag behind their head, because a sweep changes them in bounded steps. Readers use
`effective_record` and `effective_message`, which do not depend on the sweep's progress.
"""

from bisect import bisect_right
from collections.abc import Callable
from typing import Literal, TypeAlias

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Breakdown, Counts, Ordered, Table, Unique, group_and_order, order_is_key

Kind: TypeAlias = Literal["model", "step", "wait", "outcome", "part", "note"]
Ending: TypeAlias = Literal["succeeded", "failed", "timed_out"]
MessageState: TypeAlias = Literal["pending", "received", "discarded"]

STARTS = ("step", "wait")  # kinds that an outcome ends
LISTED = ("model", *STARTS)  # the other kinds serve only the replay

FORMAT_MAX = 16  # each format has its own dispatch buckets

# A KEPT history is that of a job that has succeeded, and still has its content.
OPEN, KEPT, SUCCEEDED, DELETED = "OPEN", "KEPT", "SUCCEEDED", "DELETED"


class History(Record, frozen=True):
    """The head of a history.

    Attributes:
        public_id: The API's `historyId`, which an import keeps. It can therefore occur in several spaces.
        root_id: The top-level run. With `mailbox_id`, it is the same for all generations.
        message_id: The task that owns the history, which is the newest generation that inherited it.
        scope_id: That task's run.
        format: The format that a worker needs, or 0 if any worker may run the task.
        counts: For each block of numbers, its records that are not discarded.
        sizes: For each block, their `HistoryRecord.size`.
        pending: The number of pending messages.
        appender: The lease generation of the last append, and the first number that this lease appended.
        delivery_floor: For an imported history, its last `delivery`, because lease generations then start again.
        rewound: The message ID of the last task that was retried from a step, and that step.
        cuts: Sorted pairs of bounds, as for `range`, of discarded records that the sweep may not have reached.
        messages_cut: Messages up to this number are no longer pending.
        swept: The number up to which the sweep has updated records and messages.
        sweep_at_ms: The lease time of the sweep's next step, or None if nothing is left to do.
        keep_ms: How long its content outlasts the job's success, as the last append asked.
        kept_until_ms: While it is KEPT, the wall time at which its content is deleted.
        input: The job's input, while it is KEPT.
        undone: Whether a failure hook has undone its steps, so that a retry discards them.
        restarted_at_ms: The wall time of the last such retry.
        fork_of: The task ID of the job that this one is a fork of.
        inherited: The last number that was copied from that job's history.
    """

    id: str
    public_id: str
    space: str
    root_id: str
    mailbox_id: str
    message_id: str
    scope_id: str
    state: str = OPEN
    format: int = 0
    last_record: int = 0
    last_message: int = 0
    counts: tuple[int, ...] = ()
    sizes: tuple[int, ...] = ()
    pending: int = 0
    appender: tuple[int, int] = (0, 0)
    delivery_floor: int | None = None
    rewound: tuple[str, int] | None = None
    cuts: tuple[int, ...] = ()
    messages_cut: int = 0
    swept: int = 0
    sweep_at_ms: int | None = None
    keep_ms: int | UnsetType = UNSET
    kept_until_ms: int | UnsetType = UNSET
    input: bytes | UnsetType = UNSET
    undone: bool | UnsetType = UNSET
    restarted_at_ms: int | UnsetType = UNSET
    fork_of: str | UnsetType = UNSET
    inherited: int | UnsetType = UNSET

    def is_cut(self, number: int) -> bool:
        return bisect_right(self.cuts, number) % 2 == 1


class HistoryRecord(Record, frozen=True):
    """A record that a worker appended. `POST /messages/{messageId}/steps` describes most fields.

    Attributes:
        at_ms: The wall time of the append.
        delivery: The lease generation of the append, plus `History.delivery_floor`.
        size: What it counts against the history's limit: its body, its question, and the data of the message that it
            receives.
        ended_by: For a start, the number of its outcome. `ending` and `duration_ms` then come from that.
        question: What a wait asks, as JSON, or empty once dropped. Its `name` is then its ID.
        answer: The number of the message that names this wait, which must receive it.
        answered_by: Who has sent that message, if the sender said so.
        closes: The topic that the outcome of a wait has closed.
    """

    history_id: str
    number: int
    space: str
    root_id: str
    mailbox_id: str
    kind: Kind
    at_ms: int
    attempt: int
    generation: int
    delivery: int
    holder: str
    size: int
    body: str | UnsetType = UNSET
    name: str | UnsetType = UNSET
    parent: int | UnsetType = UNSET
    ends: int | UnsetType = UNSET
    receives: int | UnsetType = UNSET
    failed: bool | UnsetType = UNSET
    until_ms: int | UnsetType = UNSET
    duration_ms: int | UnsetType = UNSET
    input_tokens: int | UnsetType = UNSET
    output_tokens: int | UnsetType = UNSET
    cost: str | UnsetType = UNSET
    estimated: bool | UnsetType = UNSET
    discarded: bool | UnsetType = UNSET
    ended_by: int | UnsetType = UNSET
    ending: Ending | UnsetType = UNSET
    topics: tuple[str, ...] | UnsetType = UNSET
    question: bytes | UnsetType = UNSET
    answer: int | UnsetType = UNSET
    answered_by: str | UnsetType = UNSET
    closes: str | UnsetType = UNSET
    waited_ms: int | UnsetType = UNSET

    @property
    def content_bytes(self) -> int:
        return len(self.body or "") + len(self.question or b"")


class HistoryMessage(Record, frozen=True):
    """A message for a task's handler.

    Attributes:
        data: JSON, or empty once dropped.
        received_by: The number of an outcome.
        step: The number of the only wait that may receive it. Such a message is an *answer*.
        offer: Its sender was told that the task can read it, so the task cannot succeed while it is pending.
    """

    history_id: str
    number: int
    space: str
    root_id: str
    mailbox_id: str
    topic: str
    key: str
    at_ms: int
    data: bytes
    state: MessageState = "pending"
    received_by: int = 0
    step: int | UnsetType = UNSET
    offer: bool | UnsetType = UNSET


def _without_content(record: HistoryRecord) -> HistoryRecord:
    return replace(record, body=UNSET, question=UNSET if record.question is UNSET else b"")


def discarded_record(record: HistoryRecord) -> HistoryRecord:
    return replace(_without_content(record), discarded=True)


def discarded_message(message: HistoryMessage) -> HistoryMessage:
    return replace(message, state="discarded", data=b"", received_by=0)


def without_outcome(start: HistoryRecord) -> HistoryRecord:
    """Return a start that is in progress again. The message that a wait had received is discarded."""
    return replace(start, ended_by=UNSET, ending=UNSET, duration_ms=UNSET, answer=UNSET, answered_by=UNSET)


def effective_record(history: History, record: HistoryRecord) -> HistoryRecord | None:
    """Return a record as the sweep will leave it, or None if the sweep deletes it."""
    if history.state == DELETED or (history.state == SUCCEEDED and record.kind not in LISTED):
        return None
    if history.is_cut(record.number):
        record = discarded_record(record)
    if record.ended_by is not UNSET and history.is_cut(record.ended_by):
        record = without_outcome(record)
    if record.ended_by is UNSET and record.answer is not UNSET and record.answer <= history.messages_cut:
        record = without_outcome(record)  # its answer was discarded while it was pending
    return _without_content(record) if history.state == SUCCEEDED else record


def effective_message(history: History, message: HistoryMessage) -> HistoryMessage | None:
    """Return a message as the sweep will leave it, or None if the sweep deletes it."""
    if history.state == DELETED:
        return None
    if history.is_cut(message.received_by) or (message.state == "pending" and message.number <= history.messages_cut):
        return discarded_message(message)
    return replace(message, data=b"") if history.state == SUCCEEDED else message


# ---------------------------------------------------------------------- tables


def _record_weight(record: HistoryRecord) -> int:
    names = len(record.name or "") + sum(map(len, record.topics or ())) + len(record.closes or "")
    return 256 + record.content_bytes + names + len(record.holder) + len(record.answered_by or "")


def _message_weight(message: HistoryMessage) -> int:
    return 256 + len(message.data) + len(message.topic) + len(message.key)


def _unanswered_questions(group: Callable[[HistoryRecord], str]) -> Ordered[HistoryRecord]:
    return Ordered(
        group=lambda r: group(r) if r.question and r.ending is UNSET and r.answer is UNSET else None,
        order=lambda r: (r.history_id, r.number),
        key=order_is_key,
    )


RECORD_USAGE: Breakdown[HistoryRecord] = Breakdown(
    group=lambda r: r.space, part=lambda r: (r.root_id, r.mailbox_id), weight=_record_weight
)
MESSAGE_USAGE: Breakdown[HistoryMessage] = Breakdown(
    group=lambda m: m.space, part=lambda m: (m.root_id, m.mailbox_id), weight=_message_weight
)
BY_KEY: Unique[HistoryMessage] = Unique(by=lambda m: (m.history_id, m.topic, m.key) if m.key else None, fixed=True)
# The pending messages that any wait on their topic can receive. The topic "" counts all of a history.
PENDING_ON_TOPIC: Counts[HistoryMessage] = Counts(
    groups=lambda m: ((m.history_id, m.topic), (m.history_id, "")) if m.state == "pending" and m.step is UNSET else ()
)
PENDING_OFFERS: Ordered[HistoryMessage] = Ordered(
    group=lambda m: m.history_id if m.offer and m.state == "pending" else None,
    order=lambda m: m.number,
    key=group_and_order,
)
OPEN_WAITS: Ordered[HistoryRecord] = Ordered(
    group=lambda r: r.history_id if r.kind == "wait" and r.ending is UNSET and not r.discarded else None,
    order=lambda r: r.number,
    key=group_and_order,
)
CLOSING: Ordered[HistoryRecord] = Ordered(
    group=lambda r: (r.history_id, r.closes) if r.closes and not r.discarded else None,
    order=lambda r: (r.history_id, r.number),
    key=order_is_key,
)
QUESTION_BY_ID: Unique[HistoryRecord] = Unique(
    by=lambda r: None if r.question is UNSET else (r.space, r.name), fixed=True, many=True
)
# The questions without an answer or an outcome, by space, by queue and by history. All have the same order.
QUESTIONS_IN_SPACE = _unanswered_questions(lambda r: r.space)
QUESTIONS_IN_QUEUE = _unanswered_questions(lambda r: r.mailbox_id)
QUESTIONS_IN_HISTORY = _unanswered_questions(lambda r: r.history_id)

# Numbers are consecutive, so neither table needs an ordered index of all rows, which would cost memory for each.
RECORDS = Table(
    "history_records",
    HistoryRecord,
    key=lambda r: (r.history_id, r.number),
    space=lambda r: r.space,
    weight=_record_weight,
    size=lambda r: r.content_bytes,
    watchable=False,
    indexes=(
        RECORD_USAGE,
        OPEN_WAITS,
        CLOSING,
        QUESTION_BY_ID,
        QUESTIONS_IN_SPACE,
        QUESTIONS_IN_QUEUE,
        QUESTIONS_IN_HISTORY,
    ),
    settled=lambda _: True,
    segments_since=4,
)
SENT = Table(
    "history_messages",
    HistoryMessage,
    key=lambda m: (m.history_id, m.number),
    space=lambda m: m.space,
    weight=_message_weight,
    size=lambda m: len(m.data),
    watchable=False,
    indexes=(BY_KEY, PENDING_ON_TOPIC, PENDING_OFFERS, MESSAGE_USAGE),
    settled=lambda _: True,
    segments_since=4,
)
