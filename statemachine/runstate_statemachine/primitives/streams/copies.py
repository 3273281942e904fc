"""Remove the text of a deleted run from the streams of its jobs' ancestors in other runs."""

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.cleanup_hooks import BYTES_PER_RECORD
from runstate_statemachine.core.context import Context
from runstate_statemachine.primitives.streams import state as streams
from runstate_statemachine.primitives.streams.state import CHUNKS, COPIES, COPIES_OF_RUN, STREAMS, Chunk, Copies, Line

LINES_PER_RECORD = 16  # rewriting this many takes about as long as changing a record

_decode_line = msgspec.json.Decoder(Line).decode


def _remove(context: Context, scope_id: str, budget: int) -> int:
    spent = 0
    while spent < budget and (copies := context.rows(COPIES).first(COPIES_OF_RUN, scope_id)) is not None:
        spent += _blank_next_chunk(context, copies)
    context.examine(spent)
    return min(spent, budget)


def _blank_next_chunk(context: Context, copies: Copies) -> int:
    """Return the budget spent. The marker comes with the first change, so no reader misses text without it."""
    stream = context.rows(STREAMS)[copies.stream_id]
    is_tail = copies.chunk >= stream.tail.index
    chunk = stream.tail if is_tail else context.rows(CHUNKS)[stream.id, copies.chunk]
    spent = 1 + chunk.size // BYTES_PER_RECORD
    parts = [at for at, part in enumerate(chunk.parts) if part.scope_id == copies.scope_id]
    if parts:
        spent += 2 + chunk.lines.count(b"\n") // LINES_PER_RECORD
        if is_tail:
            stream = replace(stream, tail=_blank(chunk, parts))
        else:
            context.rows(CHUNKS).put(_blank(chunk, parts))
        context.rows(STREAMS).put(streams.append(context, stream, [streams.marker(chunk.parts[parts[0]])]))
    if is_tail:
        context.rows(COPIES).delete(COPIES.key(copies))
    else:
        context.rows(COPIES).put(replace(copies, chunk=copies.chunk + 1))
    return spent


def _blank(chunk: Chunk, indexes: list[int]) -> Chunk:
    """Turn the lines of some parts into resets without text. They keep their lengths, because cursors have offsets."""
    lines = []
    for line in chunk.lines.splitlines():
        number, part_index, _, _ = _decode_line(line)
        kept = msgspec.json.encode((number, part_index, streams.RESET, "")) if part_index in indexes else line
        lines.append(kept.ljust(len(line)) + b"\n")
    parts = list(chunk.parts)
    for at in indexes:
        if parts[at].kind != "question":  # whose key is a random ID, by which a page closes it
            parts[at] = replace(parts[at], key="erased", name="", step=UNSET, step_number=UNSET)
    return replace(chunk, parts=tuple(parts), lines=b"".join(lines))


cleanup_hooks.register_run("streams.copies", remove=_remove)
