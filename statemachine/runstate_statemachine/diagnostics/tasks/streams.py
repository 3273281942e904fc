"""The API query that reads the streams of many tasks at once."""

import re
from collections.abc import Iterator
from itertools import groupby
from typing import Annotated, Literal, TypeAlias

import msgspec
from msgspec import UNSET, Meta, UnsetType
from msgspec.structs import replace

from runstate_statemachine.core.context import View
from runstate_statemachine.core.declarations import query
from runstate_statemachine.core.steps import ITEMS_MAX
from runstate_statemachine.diagnostics.tasks import progress
from runstate_statemachine.diagnostics.tasks.progress import TreeProgress
from runstate_statemachine.primitives.queues import lifecycle
from runstate_statemachine.primitives.queues.records import SUCCEEDED, TASK_FINAL_STATES, Message, task_id_of
from runstate_statemachine.primitives.streams import state as streams
from runstate_statemachine.primitives.streams.state import CHUNKS, END, RESET, STREAMS, Chunk, Kind, Line, Part, Stream
from runstate_statemachine.primitives.streams.task_streams import was_imported
from runstate_statemachine.primitives.tasks import task_histories
from runstate_statemachine.primitives.tasks.views import State, state_of
from runstate_statemachine.schema.errors import CURSOR_EXPIRED, NOT_FOUND, ApiError
from runstate_statemachine.schema.types import Cursor, Id, Request, Response, WaitMs
from runstate_statemachine.store.tables import Topic

PAGE_BYTES = 128 << 10  # that are decoded of one stream
RESPONSE_BYTES = 512 << 10  # and of all
STATUS_BYTES = 256  # what the status of one task counts as
MARKER_TEXT = "[Some text is missing here. The job's result is not affected.]"

Extra: TypeAlias = Literal["reasoning", "tools", "ends", "status"]

# Released readers take an unknown kind for text, so a reader must ask for these.
_EXTRA_KINDS: dict[Kind, Extra] = {"reasoning": "reasoning", "tool": "tools", "tool-result": "tools"}
_CURSOR = re.compile(r"([0-9]{1,9})-([0-9]{1,9})-([0-9a-f]{1,20})")
_decode_lines = msgspec.json.Decoder(Line).decode_lines


class StreamPosition(Request, frozen=True):
    """`after` is the `cursor` of a piece or a page. With `own`, the pieces of the tasks below it are left out.

    `include` asks for what is otherwise left out: pieces of the kind `reasoning`; those of the kinds `tool` and
    `tool-result`; the field `end` of pieces; and the `status` of the page. With the last, the read does not wait.
    """

    task_id: Id
    after: Cursor | None = None
    own: bool = False
    include: Annotated[tuple[Extra, ...], Meta(max_length=4)] = ()


class ReadStreams(Request, frozen=True):
    streams: Annotated[tuple[StreamPosition, ...], Meta(min_length=1, max_length=ITEMS_MAX)]
    wait_ms: WaitMs = 0


class PieceView(Response, frozen=True):
    """Text to add to a part. `reset` first discards what the part had.

    `jobId` is the first ID of the task that has written it. A `question` has its ID as `part` and its data as JSON
    `text`, and is reset when it closes. A stream that lacks some text has one piece of the kind `incomplete`.

    `end` says that the part is complete. `step` is the name of the step around a model call, and `stepId` identifies
    that call of the step.
    """

    cursor: str
    part: str
    job_id: str
    queue: str
    kind: Kind
    text: str
    reset: bool
    name: str | UnsetType = UNSET
    end: bool | UnsetType = UNSET
    step: str | UnsetType = UNSET
    step_id: str | UnsetType = UNSET


class StreamError(Response, frozen=True):
    code: str
    message: str


class StreamPage(Response, frozen=True, kw_only=True):
    """What is new in the stream at `index` of the request: its next pieces, its end, or an `error`.

    Continue after `cursor`. `more` says that further pieces are already stored. `state` is present once the task has
    ended and all its pieces have been read. `jobId` is what the task's own pieces have.
    `status` is present with `state`, and whenever the reader includes it.
    """

    index: int
    job_id: str
    pieces: list[PieceView]
    cursor: str | None
    more: bool = False
    state: State | UnsetType = UNSET
    error: StreamError | UnsetType = UNSET
    status: TreeProgress | UnsetType = UNSET


class StreamsRead(Response, frozen=True):
    pages: list[StreamPage]


def _newest(view: View, task_id: str) -> Message:
    *_, task = task_histories.generations(view, lifecycle.find_task(view, task_id))
    return task


def _topics(view: View, request: ReadStreams) -> Iterator[Topic]:
    """A task changes at each renewal, so it is watched only until it has a stream, which its end touches too."""
    for position in request.streams:
        task = _newest(view, position.task_id)
        yield STREAMS.name, task.family_id
        if task.family_id not in view.rows(STREAMS):
            yield lifecycle.topic(task.id)


@query(
    "streams.read",
    "POST /streams/read",
    topics=lambda view, request: list(_topics(view, request)),
    settled=lambda response: bool(response.pages),
)
def read(view: View, request: ReadStreams) -> StreamsRead:
    """Read the streams of up to 256 tasks, each from its start or after a cursor. Wait until one has something new.

    A stream has the pieces of a task's newest generation, of the earlier ones, and of 64 levels of tasks below it.
    Consecutive pieces of one part can arrive as one.

    The `error` of a page is NOT_FOUND if the task or its stream has been deleted, or if the task has succeeded without
    one. It is CURSOR_EXPIRED if the cursor is not from this stream, as after a restore from a backup.
    """
    reader = _Reader(view)
    pages = []
    for index, position in enumerate(request.streams):
        try:
            page = reader.read(index, position)
        except ApiError as error:
            problem = StreamError(error.error.code, error.message)
            page = StreamPage(index=index, job_id=position.task_id, pieces=[], cursor=position.after, error=problem)
        if page is not None:
            pages.append(page)
        if reader.decoded_bytes >= RESPONSE_BYTES:
            break
    return StreamsRead(pages)


class _Reader:
    """Reads the pages of one response."""

    def __init__(self, view: View) -> None:
        self._view = view
        self.decoded_bytes = 0

    def read(self, index: int, position: StreamPosition) -> StreamPage | None:
        """Return None if nothing is new. Raises NOT_FOUND, CONFLICT or CURSOR_EXPIRED."""
        view = self._view
        task = _newest(view, position.task_id)
        stream = streams.find(view, task.family_id)
        if stream is None:
            _check_not_lost(view, task, position.after)
        job_id = task_id_of(task.family_id)
        pieces: list[PieceView] = []
        more = False
        limit = self.decoded_bytes + PAGE_BYTES
        for chunk, offset in () if stream is None else self._unread_chunks(stream, position.after):
            if more := self.decoded_bytes >= limit:
                break
            self.decoded_bytes += len(chunk.lines) - offset
            pieces += _pieces(chunk, offset)
        state = state_of(view, task)
        has_ended = state in TASK_FINAL_STATES and not more
        has_status = has_ended or ("status" in position.include and state not in TASK_FINAL_STATES)
        if not (pieces or has_status):
            return None
        status = progress.of_tree(view, task) if has_status else UNSET
        if status is not UNSET:
            self.decoded_bytes += STATUS_BYTES * (1 + len(status.sub_agents))
        return StreamPage(
            index=index,
            job_id=job_id,
            pieces=list(_wanted(pieces, position, job_id)),
            cursor=pieces[-1].cursor if pieces else position.after,
            more=more,
            state=state if has_ended else UNSET,
            status=status,
        )

    def _unread_chunks(self, stream: Stream, after: str | None) -> Iterator[tuple[Chunk, int]]:
        """Yield each chunk that has lines after the cursor, with the offset of the first."""
        first = 0
        if after is not None:
            chunk, offset = self._locate(stream, after)
            first = chunk.index + 1
            if offset < len(chunk.lines):
                yield chunk, offset
        for index in range(first, stream.tail.index + 1):
            if (chunk := self._chunk(stream, index)).lines:
                yield chunk, 0

    def _chunk(self, stream: Stream, index: int) -> Chunk:
        return stream.tail if index == stream.tail.index else self._view.rows(CHUNKS)[stream.id, index]

    def _locate(self, stream: Stream, cursor: str) -> tuple[Chunk, int]:
        """Return the chunk and the end of a cursor's line. The number of its append is unique in the cluster."""
        found = _CURSOR.fullmatch(cursor)
        if found is not None and int(found[1]) <= stream.tail.index:
            chunk = self._chunk(stream, int(found[1]))
            offset = int(found[2])
            is_line_start = offset == 0 or chunk.lines.startswith(b"\n", offset - 1)
            if is_line_start and chunk.lines.startswith(b"[%d," % int(found[3], 16), offset):
                return chunk, chunk.lines.index(b"\n", offset) + 1
        raise _foreign_cursor()


def _wanted(pieces: list[PieceView], position: StreamPosition, job_id: str) -> Iterator[PieceView]:
    for piece in pieces:
        extra = _EXTRA_KINDS.get(piece.kind)
        if (position.own and piece.job_id != job_id) or (extra is not None and extra not in position.include):
            continue
        if not piece.end or "ends" in position.include:
            yield piece
        elif piece.text or piece.reset:
            yield replace(piece, end=UNSET)


def _check_not_lost(view: View, task: Message, after: str | None) -> None:
    """Raise unless a task without a stream simply has not written anything yet."""
    if task.state == SUCCEEDED or was_imported(view, task):
        raise ApiError(
            NOT_FOUND,
            f"job {task.task_id} has no stream: its queue lacks stream=True, the stream was deleted an hour after the "
            "job's success, or the job was imported; call job.result() for its answer",
        )
    if after is not None:
        raise _foreign_cursor()


def _foreign_cursor() -> ApiError:
    return ApiError(
        CURSOR_EXPIRED,
        "after: the cursor is not from this job's stream, or a restore has lost its piece; discard the pieces so far, "
        "and read the stream from its start",
    )


def _pieces(chunk: Chunk, offset: int) -> Iterator[PieceView]:
    """Yield a chunk's pieces from an offset on. Consecutive lines of one part are joined."""
    unread = chunk.lines[offset:]
    lines = zip(_decode_lines(unread), unread.split(b"\n"), strict=False)
    for part_index, same_part in groupby(lines, key=lambda pair: pair[0][1]):
        texts: list[str] = []
        has_reset = False
        for (number, _, flags, text), raw in same_part:
            has_ended = bool(flags & END)
            if flags & RESET:
                has_reset = True
                texts.clear()
            texts.append(text)
            position = number, offset
            offset += len(raw) + 1
        cursor = f"{chunk.index}-{position[1]}-{position[0]:x}"
        yield _piece_view(cursor, chunk.parts[part_index], "".join(texts), reset=has_reset, end=has_ended)


def _piece_view(cursor: str, part: Part, text: str, *, reset: bool, end: bool) -> PieceView:
    part_id = part.key if part.kind in ("question", "incomplete") else f"{part.job_id}.{part.key}"
    shown = MARKER_TEXT if part.kind == "incomplete" else text
    return PieceView(
        cursor=cursor,
        part=part_id,
        job_id=part.job_id,
        queue=part.queue,
        kind=part.kind,
        text=shown,
        reset=reset,
        name=part.name or UNSET,
        end=end or UNSET,
        step=part.step,
        step_id=UNSET if part.step_number is UNSET else f"{part.job_id}.{part.step_number}",
    )
