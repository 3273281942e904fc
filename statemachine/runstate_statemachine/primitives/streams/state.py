"""The records of a stream, and its transitions from the first piece to its deletion.

Invariants:

- A stream only grows, so a cursor stays valid for as long as the stream exists.
- A stream that lacks a piece has the marker, and has it once.
- Each `Share` has no gaps: once one of its pieces is refused, so are the later ones. Only questions are exempt.
- From level 9, reasoning and tools stop at three quarters of their share, so that they cannot crowd out the answer.
- Each chunk lists the parts of its own lines, so a read needs no earlier chunk.
"""

from collections.abc import Sequence
from typing import Literal, TypeAlias

import msgspec
from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.cleanup_hooks import BYTES_PER_RECORD
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.primitives.queues.records import task_id_of
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Breakdown, Due, Ordered, Table, order_is_key

Kind: TypeAlias = Literal["model", "text", "question", "incomplete", "reasoning", "tool", "tool-result"]
Share: TypeAlias = Literal["own", "copies", "questions"]  # the pieces that have one limit
Line: TypeAlias = tuple[int, int, int, str]  # the number of its append, its index in `parts`, its flags, its text

DETAIL_KINDS = ("reasoning", "tool", "tool-result")

RESET = 1  # the flags of a line
END = 2

BYTES_MAX = 4 << 20  # of the job's own pieces, and the size of the whole stream at which copies stop
BYTES_WITH_QUESTIONS_MAX = 16 << 20
CHUNK_BYTES = 8_192  # from this size on, the tail becomes a chunk
PART_BYTES = 96  # what an entry of `parts` weighs, besides its strings
STEP_RECORDS = 256

_encode_lines = msgspec.json.Encoder().encode_lines


class Part(Record, frozen=True):
    """What the pieces of one part share.

    `job_id` is that of the job's first generation, in which `key` is unique. `scope_id` names its `Copies`, if any.
    `step` is the name of the step around a model call, and `step_number` is that step's record.
    """

    job_id: str
    queue: str
    kind: Kind
    key: str
    name: str = ""
    scope_id: str | UnsetType = UNSET
    step: str | UnsetType = UNSET
    step_number: int | UnsetType = UNSET


class Piece(Record, frozen=True):
    part: Part
    text: str
    reset: bool = False
    end: bool = False


class Chunk(Record, frozen=True):
    """A section of a stream. `lines` has one `Line` for each piece, as JSON. `size` includes `parts`."""

    stream_id: str
    index: int
    space: str
    parts: tuple[Part, ...] = ()
    lines: bytes = b""
    size: int = 0


class Stream(Record, frozen=True):
    """The head of a stream.

    Attributes:
        id: The `family_id` of its job, which all generations share.
        message_id: The generation that owns it, which is the newest.
        scope_id: That task's run.
        root_id: The top-level run. With `mailbox_id`, it is the same for all generations.
        tail: The chunk that is still growing. Those before it are rows of their own.
        earlier_bytes: Their total size.
        ancestors: The streams that get a copy of the job's pieces, or None until its worker has written.
        writer: The lease generation of the last write, and the number of pieces that this lease has written.
        questions: The IDs of the job's questions that it shows.
        keep_ms: How long it outlasts the job's success, if the last write asked for longer than usual.
        is_live: Whether the delivery that wrote last is still running.
        is_incomplete: Whether it has the marker.
        is_full: Whether it takes no further pieces, except questions.
        delete_at_ms: The wall time of its deletion, or of that deletion's next step.
        is_deleted: Whether the first step has run.
        copies_scope_id: The `scope_id` of its job's `Copies`, if it has any.
        other_bytes: The size of its copies and questions, which leave its own limit alone.
        refuses_copies: Whether a copy has not fitted.
    """

    id: str
    space: str
    message_id: str
    scope_id: str
    root_id: str
    mailbox_id: str
    tail: Chunk
    earlier_bytes: int = 0
    ancestors: tuple[str, ...] | None = None
    writer: tuple[int, int] = (0, 0)
    questions: tuple[str, ...] = ()
    keep_ms: int = 0
    is_live: bool = False
    is_incomplete: bool = False
    is_full: bool = False
    delete_at_ms: int | None = None
    is_deleted: bool = False
    copies_scope_id: str | UnsetType = UNSET
    other_bytes: int | UnsetType = UNSET
    refuses_copies: bool | UnsetType = UNSET


class Copies(Record, frozen=True):
    """Says that a stream has text from a run that can be deleted without it, in the chunks from `chunk` on."""

    scope_id: str
    stream_id: str
    space: str
    chunk: int


def find(view: View, stream_id: str) -> Stream | None:
    """Return a stream, unless it is being deleted."""
    stream = view.rows(STREAMS).get(stream_id)
    if stream is None or stream.delete_at_ms is None:
        return stream
    return None if stream.is_deleted or stream.delete_at_ms <= view.wall_now_ms else stream


def append(context: Context, stream: Stream, pieces: Sequence[Piece]) -> Stream:
    """Add pieces, or the marker if they do not fit. They are of one share, and only the first can be a marker.

    The caller stores the head that this returns.
    """
    if pieces and context.feature_level >= 9:
        stream, pieces = _drop_late_details(context, stream, pieces)
    if stream.is_incomplete and pieces and pieces[0].part.kind == "incomplete":
        pieces = pieces[1:]
    if not pieces:
        return stream
    share = _share_of(stream, pieces[0].part) if context.feature_level >= 8 else "own"
    if share != "questions" and (stream.is_full or (share == "copies" and stream.refuses_copies)):
        return stream
    tail = _extended(context, stream.tail, pieces)
    added_bytes = tail.size - stream.tail.size
    context.examine(added_bytes // BYTES_PER_RECORD)
    if added_bytes > _free_bytes(stream, share):
        return _refuse(context, stream, share, pieces[0].part)
    if share != "own":
        stream = replace(stream, other_bytes=(stream.other_bytes or 0) + added_bytes)
    if pieces[0].part.kind == "incomplete":
        stream = replace(stream, is_incomplete=True)
    if tail.size < CHUNK_BYTES:
        return replace(stream, tail=tail)
    context.rows(CHUNKS).put(tail)
    next_tail = Chunk(stream.id, tail.index + 1, stream.space)
    return replace(stream, tail=next_tail, earlier_bytes=stream.earlier_bytes + tail.size)


def _drop_late_details(context: Context, stream: Stream, pieces: Sequence[Piece]) -> tuple[Stream, Sequence[Piece]]:
    """Keep the last quarter of a share for text. A reset still counts, or readers would keep a discarded call."""
    details = [piece for piece in pieces if piece.part.kind in DETAIL_KINDS]
    if not details or _free_bytes(stream, _share_of(stream, details[0].part)) > BYTES_MAX // 4:
        return stream, pieces
    kept = [
        replace(piece, text="") if piece.part.kind in DETAIL_KINDS else piece
        for piece in pieces
        if piece.reset or piece.part.kind not in DETAIL_KINDS
    ]
    has_lost_text = any(piece.text for piece in details)
    return _marked(context, stream, details[0].part) if has_lost_text else stream, kept


def _share_of(stream: Stream, part: Part) -> Share:
    if part.kind == "question":
        return "questions"
    return "own" if part.job_id == task_id_of(stream.id) else "copies"


def _free_bytes(stream: Stream, share: Share) -> int:
    used = stream.earlier_bytes + stream.tail.size
    if share == "own":
        return BYTES_MAX - used + (stream.other_bytes or 0)
    return (BYTES_MAX if share == "copies" else BYTES_WITH_QUESTIONS_MAX) - used


def _marked(context: Context, stream: Stream, part: Part) -> Stream:
    if stream.is_incomplete:
        return stream
    return replace(stream, tail=_extended(context, stream.tail, [marker(part)]), is_incomplete=True)


def _refuse(context: Context, stream: Stream, share: Share, part: Part) -> Stream:
    stream = _marked(context, stream, part)
    if share == "own":
        return replace(stream, is_full=True)
    return replace(stream, refuses_copies=True) if share == "copies" else stream


def marker(part: Part) -> Piece:
    """Return the piece that says that text of a part's job is missing. The query words it."""
    return Piece(Part(part.job_id, part.queue, "incomplete", "incomplete"), "")


def _extended(context: Context, chunk: Chunk, pieces: Sequence[Piece]) -> Chunk:
    number = context.number()
    parts = chunk.parts
    size = chunk.size
    lines: list[Line] = []
    for piece in pieces:
        part = piece.part
        if part not in parts:
            parts = (*parts, part)
            size += PART_BYTES + len(part.queue) + len(part.key) + len(part.name) + len(part.step or "")
        lines.append((number, parts.index(part), RESET * piece.reset + END * piece.end, piece.text))
    encoded = _encode_lines(lines)
    return Chunk(chunk.stream_id, chunk.index, chunk.space, parts, chunk.lines + encoded, size + len(encoded))


def _delete_some(context: Context, stream: Stream, budget: int) -> int:
    """Delete the last chunks, or else the head. Return the budget spent."""
    chunks = context.rows(CHUNKS)
    index = stream.tail.index
    earlier_bytes = stream.earlier_bytes
    spent = 1 + cleanup_hooks.delete_step(COPIES, COPIES_IN_STREAM)(context, stream.id, budget)
    while index > 0 and spent < budget:
        index -= 1
        size = chunks[stream.id, index].size
        spent += 1 + size // BYTES_PER_RECORD
        earlier_bytes -= size
        chunks.delete((stream.id, index))
    context.examine(spent)
    if index == 0 and not context.rows(COPIES).count(COPIES_IN_STREAM, stream.id):
        context.rows(STREAMS).delete(stream.id)
        return min(spent, budget)
    left = replace(stream, tail=Chunk(stream.id, index, stream.space), earlier_bytes=earlier_bytes)
    context.rows(STREAMS).put(replace(left, is_deleted=True, delete_at_ms=context.wall_now_ms + 1))
    return budget


def _on_due(context: Context, stream: Stream) -> None:
    _delete_some(context, stream, STEP_RECORDS)


def _remove(context: Context, scope_id: str, budget: int) -> int:
    left = budget
    while left > 0 and (stream := context.rows(STREAMS).first(IN_RUN, scope_id)) is not None:
        left -= _delete_some(context, stream, left)
    return budget - left


def _weight(stream: Stream) -> int:
    """The head is charged for the text of all chunks, so that the storage report has one figure for a queue."""
    return 512 + stream.earlier_bytes + stream.tail.size


IN_RUN: Ordered[Stream] = Ordered(group=lambda s: s.scope_id, order=lambda s: s.id, key=order_is_key)
USAGE: Breakdown[Stream] = Breakdown(group=lambda s: s.space, part=lambda s: (s.root_id, s.mailbox_id), weight=_weight)

# A head is settled between deliveries, or each waiting job would keep its tail in memory.
STREAMS = Table(
    "streams",
    Stream,
    key=lambda s: s.id,
    space=lambda s: s.space,
    weight=_weight,
    size=lambda s: s.tail.size,
    indexes=(IN_RUN, USAGE),
    due=(Due("streams.delete", "wall", at=lambda s: s.delete_at_ms, run=_on_due),),
    settled=lambda s: not s.is_live,
    segments_since=7,
)
CHUNKS = Table(
    "stream_chunks",
    Chunk,
    key=lambda c: (c.stream_id, c.index),
    space=lambda c: c.space,
    size=lambda c: c.size,
    watchable=False,
    settled=lambda _: True,
    segments_since=7,
)

COPIES_OF_RUN: Ordered[Copies] = Ordered(group=lambda c: c.scope_id, order=lambda c: c.stream_id, fixed=True)
COPIES_IN_STREAM: Ordered[Copies] = Ordered(group=lambda c: c.stream_id, order=lambda c: c.scope_id, fixed=True)

COPIES = Table(
    "stream_copies",
    Copies,
    key=lambda c: (c.scope_id, c.stream_id),
    space=lambda c: c.space,
    watchable=False,
    indexes=(COPIES_OF_RUN, COPIES_IN_STREAM),
)

cleanup_hooks.register_run("streams", remove=_remove)
