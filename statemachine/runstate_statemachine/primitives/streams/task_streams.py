"""Link a task to its stream: its worker's writes, their copies for its ancestors, its questions and its end.

Every job has a stream of its own, with its own cursors, limit and retention. A job that sends many others therefore
cannot fill their streams, or take them along when it is deleted.
"""

from collections.abc import Iterator, Sequence
from itertools import islice

from msgspec import UNSET
from msgspec.structs import replace

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.primitives.histories import state as histories
from runstate_statemachine.primitives.histories.records import QUESTIONS_IN_HISTORY, RECORDS
from runstate_statemachine.primitives.histories.waits import WaitStates
from runstate_statemachine.primitives.queues import lifecycle
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import FAILED, SUCCEEDED, UNSETTLED, Message, task_id_of
from runstate_statemachine.primitives.queues.state import QUEUES, UNDO
from runstate_statemachine.primitives.streams import state as streams
from runstate_statemachine.primitives.streams.state import COPIES, STREAMS, Chunk, Copies, Kind, Part, Piece, Stream
from runstate_statemachine.runs import state as runs

KEEP_MS = 3_600_000  # after the job's success, so that a page can still be reloaded
ANCESTORS_MAX = 64  # tasks that are read on the way up, including their earlier generations
QUESTIONS_MAX = 64  # of one job that are shown at once


def part_of(view: View, task: Message, kind: Kind, key: str, name: str = "") -> Part:
    return Part(task_id_of(task.family_id), view.rows(QUEUES)[task.mailbox_id].name, kind, key, name)


def was_imported(view: View, task: Message) -> bool:
    """Return whether a task has records from an export, which has no streams."""
    history = histories.find(view, task.history_id)
    return history is not None and bool(history.delivery_floor)


def write(context: Context, task: Message, first: int, pieces: Sequence[Piece], keep_ms: int) -> Stream:
    """Append the pieces that a running task's delivery has numbered from `first` on, except those already stored."""
    assert task.lease is not None
    stream = context.rows(STREAMS).get(task.family_id) or _new(context, task)
    is_new_delivery = stream.writer[0] != task.lease.generation
    written = 0 if is_new_delivery else stream.writer[1]
    new = list(pieces[max(written + 1 - first, 0) :])
    if not (new or is_new_delivery):
        return stream
    has_gap = first > written + 1
    if stream.ancestors is None:
        stream = _open_ancestors(context, task, stream)
        history = histories.find(context, task.history_id)
        has_gap |= history is not None and history.last_record > 0  # an earlier worker did not stream
    if has_gap:
        new.insert(0, _marker(context, task))
    writer = (task.lease.generation, max(written, first - 1 + len(pieces)))
    stream = _append(context, task, replace(stream, writer=writer, keep_ms=keep_ms, is_live=True), new)
    if is_new_delivery:  # a retry reopens questions
        return show_questions(context, task) or stream
    return stream


def note_missing(context: Context, task: Message) -> None:
    """Add the marker if a job that has streamed continues on a worker that does not."""
    stream = context.rows(STREAMS).get(task.family_id)
    if stream is not None and stream.ancestors is not None and not stream.is_incomplete:
        _append(context, task, stream, [_marker(context, task)])


def show_questions(context: Context, task: Message) -> Stream | None:
    """Add the open questions of a job that streams, and reset those that have closed. Return its stream."""
    stream = context.rows(STREAMS).get(task.family_id)
    if stream is None or stream.ancestors is None:
        return stream
    shown = stream.questions
    questions = _open_questions(context, task)
    if tuple(questions) == shown:
        return stream
    closed = [Piece(part_of(context, task, "question", id_), "", True) for id_ in shown if id_ not in questions]
    stream = _append(context, task, replace(stream, questions=tuple(questions)), closed)
    for id_, data in questions.items():
        if id_ not in shown:  # one at a time, which bounds the size of a chunk
            piece = Piece(part_of(context, task, "question", id_), data.decode(errors="replace"))
            stream = _append(context, task, stream, [piece])
    return stream


def inherit(context: Context, successor: Message) -> None:
    """Pass a job's stream on to its new generation."""
    if (stream := streams.find(context, successor.family_id)) is not None:
        context.rows(STREAMS).put(replace(stream, message_id=successor.id, scope_id=successor.scope_id))


def _new(context: Context, task: Message) -> Stream:
    tail = Chunk(task.family_id, 0, task.space)
    stream = Stream(task.family_id, task.space, task.id, task.scope_id, task.path[0], task.mailbox_id, tail)
    return streams.append(context, stream, [_marker(context, task)] if was_imported(context, task) else [])


def _marker(view: View, task: Message) -> Piece:
    return streams.marker(part_of(view, task, "incomplete", ""))


def _append(context: Context, task: Message, stream: Stream, pieces: Sequence[Piece]) -> Stream:
    """Store a job's stream with further pieces, and copy them to its ancestors."""
    rows = context.rows(STREAMS)
    are_questions = context.feature_level >= 8 and any(piece.part.kind == "question" for piece in pieces)
    if task.unstreamed and not are_questions:
        pieces = ()
    stream = rows.put(streams.append(context, stream, pieces))
    if not (pieces and stream.ancestors):
        return stream
    copies = [_marker(context, task)] if stream.is_full and not are_questions else pieces
    if stream.copies_scope_id is not UNSET:
        copies = [replace(piece, part=replace(piece.part, scope_id=stream.copies_scope_id)) for piece in copies]
    context.examine(len(stream.ancestors))
    for stream_id in stream.ancestors:
        ancestor = streams.find(context, stream_id)
        if ancestor is not None and (longer := streams.append(context, ancestor, copies)) is not ancestor:
            rows.put(longer)
    return stream


def _open_ancestors(context: Context, task: Message, stream: Stream) -> Stream:
    """Give each ancestor a stream, unless it has already succeeded. Return the job's stream, which lists them."""
    rows = context.rows(STREAMS)
    lineage = runs.lineage(context, context.rows(runs.RUNS)[task.scope_id])
    scope_id = next(run.id for run in lineage if not run.holds_results_of_parent)
    found: list[str] = []
    for ancestor in _ancestors(context, task):
        if ancestor.state != SUCCEEDED and ancestor.family_id not in rows:
            rows.put(_new(context, ancestor))
        if ancestor.family_id in rows and ancestor.family_id not in (task.family_id, *found):
            found.append(ancestor.family_id)
            if scope_id not in ancestor.path:
                stream = replace(stream, copies_scope_id=scope_id)
                _note_copies(context, scope_id, rows[ancestor.family_id])
    return replace(stream, ancestors=tuple(found))


def _note_copies(context: Context, scope_id: str, stream: Stream) -> None:
    if (scope_id, stream.id) not in context.rows(COPIES):
        context.rows(COPIES).put(Copies(scope_id, stream.id, stream.space, stream.tail.index))


def _ancestors(view: View, task: Message) -> Iterator[Message]:
    """Yield the newest generation of each ancestor, from the parent upwards."""
    next_id = task.parent_id
    for _ in range(ANCESTORS_MAX):
        ancestor = None if next_id is UNSET else view.rows(MESSAGES).get(next_id)
        if ancestor is None:
            return
        view.examine()
        if ancestor.retried_as is not UNSET:
            next_id = ancestor.retried_as
            continue
        if runs.is_visible(view, ancestor):
            yield ancestor
        next_id = ancestor.parent_id


def _open_questions(view: View, task: Message) -> dict[str, bytes]:
    """Return a job's oldest open questions by their IDs. Those of a failed job stay open if its retry resumes."""
    history = histories.find(view, task.history_id)
    can_resume = task.state == FAILED and view.rows(QUEUES)[task.mailbox_id].on_failure != UNDO
    if history is None or not (task.state in UNSETTLED or can_resume):
        return {}
    states = WaitStates(view, history)
    keys = islice(view.rows(RECORDS).ordered_keys(QUESTIONS_IN_HISTORY, history.id), QUESTIONS_MAX)
    waits = (histories.find_record(view, history, number) for _, number in keys)
    return {one.name or "": one.question or b"" for one in waits if one and states.state_of(one) == "open"}


def _on_delivery_ended(context: Context, task: Message) -> None:
    rows = context.rows(STREAMS)
    if task.family_id in rows and not rows.is_settled(task.family_id):
        rows.put(replace(rows[task.family_id], is_live=False))


def _on_ended(context: Context, task: Message) -> None:
    """The head is stored even if it is unchanged, because that wakes its readers."""
    if (stream := show_questions(context, task)) is not None:
        if task.state == SUCCEEDED:
            history = histories.find(context, task.history_id)  # a lead that only has copies has written no `keep_ms`
            keep_ms = max(KEEP_MS, stream.keep_ms, 0 if history is None else history.keep_ms or 0)
            stream = replace(stream, delete_at_ms=context.wall_now_ms + keep_ms)
        context.rows(STREAMS).put(stream)


def _on_deleted(context: Context, task: Message) -> None:
    stream = streams.find(context, task.family_id)
    if stream is not None and stream.message_id == task.id:
        context.rows(STREAMS).put(replace(stream, delete_at_ms=context.wall_now_ms))


lifecycle.on_task_ended("streams", _on_ended)
lifecycle.DELIVERY_ENDED_HOOKS.append(_on_delivery_ended)
lifecycle.DELETED_HOOKS.append(_on_deleted)
