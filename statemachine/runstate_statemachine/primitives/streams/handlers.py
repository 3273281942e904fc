"""The API operation that appends to the streams of running tasks. From feature level 7."""

from __future__ import annotations

from typing import Annotated, Literal, TypeAlias

from msgspec import Meta

from runstate_statemachine.core import steps
from runstate_statemachine.core.context import Context
from runstate_statemachine.core.declarations import Audit, operation
from runstate_statemachine.primitives.queues.message_handlers import find_leased
from runstate_statemachine.primitives.queues.records import Message
from runstate_statemachine.primitives.streams import task_streams
from runstate_statemachine.primitives.streams.state import Piece
from runstate_statemachine.schema.errors import VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.types import Id, Request, Response, Token, TtlMs

WRITES_MAX = 512
PIECES_MAX = 256
CHARACTERS_MAX = 65_536  # of one write
NUMBER_MAX = 1 << 32

Outcome: TypeAlias = Literal["written", "full", "stale"]


class NewPiece(Request, frozen=True):
    """Text to add to a part. `key` identifies the part within its job. `reset` first discards what the part had."""

    key: Annotated[str, Meta(min_length=1, max_length=512)]
    kind: Literal["model", "text"] = "model"
    name: Annotated[str, Meta(max_length=256)] = ""
    text: Annotated[str, Meta(max_length=CHARACTERS_MAX)] = ""
    reset: bool = False


class StreamWrite(Request, frozen=True):
    """Up to 256 pieces with 65,536 characters in all.

    Each delivery numbers its pieces from 1, and `first` is the number of the first one here. Those that are already
    stored are skipped. The stream outlasts the task's success by an hour, or by `keepMs` if that is longer.
    """

    first: Annotated[int, Meta(ge=1, le=NUMBER_MAX)]
    pieces: Annotated[tuple[NewPiece, ...], Meta(max_length=PIECES_MAX)] = ()
    keep_ms: TtlMs = 0


class FencedWrite(Request, frozen=True):
    message_id: Id
    token: Token
    stream: StreamWrite


class AppendToStreams(Request, frozen=True):
    writes: Annotated[tuple[FencedWrite, ...], Meta(min_length=1, max_length=WRITES_MAX)]


class StreamsAppended(Response, frozen=True):
    """The outcomes of a prefix of the request's writes, in the same order."""

    outcomes: list[Outcome]


@operation("streams.append", "POST /streams/append", idempotent=True, drains=False, audit=Audit.NONE, since=7)
def append(context: Context, request: AppendToStreams) -> StreamsAppended:
    """Append to the streams of up to 512 running tasks, and to those of their ancestors.

    A write is `stale` if its token is not that of a task's current delivery. A stream is `full` from 4 MiB on, and then
    ends with a piece of the kind `incomplete`. The response can cover only the first writes. Send the others again.

    An overloaded node sheds this request before other new work. `POST /messages/{messageId}/steps` also takes pieces,
    so that no record has to wait for its text.
    """
    return StreamsAppended([_write_if_leased(context, one) for one in steps.bounded(context, request.writes)])


def _write_if_leased(context: Context, fenced: FencedWrite) -> Outcome:
    try:
        task = find_leased(context, fenced.message_id, fenced.token)
    except ApiError:
        return "stale"
    return write(context, task, fenced.stream) if task.task else "stale"


def write(context: Context, task: Message, new: StreamWrite) -> Outcome:
    """Apply one write to the stream of a running task. Raises VALIDATION_FAILED."""
    if (characters := sum(len(piece.text) for piece in new.pieces)) > CHARACTERS_MAX:
        raise ApiError(
            VALIDATION_FAILED,
            f"stream.pieces: have {characters} characters, and the limit is {CHARACTERS_MAX}; split the write",
        )
    pieces = [
        Piece(task_streams.part_of(context, task, one.kind, one.key, one.name), one.text, one.reset)
        for one in new.pieces
    ]
    return "full" if task_streams.write(context, task, new.first, pieces, new.keep_ms).is_full else "written"
