"""The API operation that appends to the streams of running tasks."""

from typing import Annotated, Literal, TypeAlias

from msgspec import UNSET, Meta, UnsetType
from msgspec.structs import replace

from runstate_statemachine.core import steps
from runstate_statemachine.core.context import Context
from runstate_statemachine.core.declarations import Audit, operation
from runstate_statemachine.primitives.queues.operations.message_handlers import find_leased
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
    """Text to add to a part. `key` identifies the part within its job. `reset` first discards what the part had.

    `end` says that the part is complete. `step` is the name of the step around a model call, and `stepNumber` is that
    step's record.
    """

    key: Annotated[str, Meta(min_length=1, max_length=512)]
    kind: Literal["model", "text", "reasoning", "tool", "tool-result"] = "model"
    name: Annotated[str, Meta(max_length=256)] = ""
    text: Annotated[str, Meta(max_length=CHARACTERS_MAX)] = ""
    reset: bool = False
    end: bool = False
    step: Annotated[str, Meta(max_length=256)] | UnsetType = UNSET
    step_number: Annotated[int, Meta(ge=1, le=NUMBER_MAX)] | UnsetType = UNSET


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


def later_fields(path: str) -> dict[str, int]:
    """Return the `later_fields` of a request that has a `StreamWrite` at `path`."""
    names = ("end", "step", "stepNumber", "kind.reasoning", "kind.tool", "kind.tool-result")
    return {f"{path}.pieces.{name}": 8 for name in names}


@operation(
    "streams.append",
    "POST /streams/append",
    idempotent=True,
    drains=False,
    audit=Audit.NONE,
    since=7,
    later_fields=later_fields("writes.stream"),
)
def append(context: Context, request: AppendToStreams) -> StreamsAppended:
    """Append to the streams of up to 512 running tasks, and to those of their ancestors.

    A write is `stale` if its token is not that of a task's current delivery. It is `full` once the task has written
    4 MiB, and the stream then has a piece of the kind `incomplete`. The response can cover only the first writes. Send
    the others again.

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
    pieces = [_piece(context, task, one) for one in new.pieces]
    return "full" if task_streams.write(context, task, new.first, pieces, new.keep_ms).is_full else "written"


def _piece(context: Context, task: Message, new: NewPiece) -> Piece:
    part = task_streams.part_of(context, task, new.kind, new.key, new.name)
    return Piece(replace(part, step=new.step, step_number=new.step_number), new.text, new.reset, new.end)
