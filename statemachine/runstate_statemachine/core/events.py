"""The event log of each space.

Events are replicated records written by the entry that caused them, so no node loses, duplicates or reorders one. The
events of one entry and space are stored together in a chunk, because they are rarely read alone and would otherwise
make up half of all records.

A space retains its newest chunks, up to its limits on event count and age. The floor is the position of the last
dropped event. A reader whose cursor is older gets CURSOR_EXPIRED instead of a gap.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice
from typing import Any

import msgspec

from runstate_statemachine.core.context import INDEX_SHIFT
from runstate_statemachine.core.notable_events import classify
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Due, Ordered, PackedEvent, Store, Sum, Table, group_and_order

CHUNK_EVENTS = 256  # further events of the same entry and space go into another chunk
TRIM = 256  # events that a space can hold beyond its limit; also the most chunks dropped at once
SKIPPED = 4  # events that can be skipped in the time that it takes to examine one
DAY_MS = 86_400_000
# Functions (context, retention in ms) -> retention in ms. `tenancy` registers one that applies the plan's limit.
AGE_BOUNDS: list[Callable[[Any, int], int]] = []

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[PackedEvent]).decode
_NONE = _encode([])


class Event(msgspec.Struct, frozen=True, gc=False):
    """A decoded event. `payload` is JSON."""

    space: str
    position: int
    type: str
    aggregate_type: str
    aggregate_id: str
    scope_id: str | None
    created_at_ms: int
    payload: bytes


class Chunk(Record, frozen=True):
    """The events of one entry and space.

    Attributes:
        position: The position of the last event.
        milestones: The notable events, as a MessagePack list of `PackedEvent`. They are stored separately because they
            are rare and are queried on their own.
        others: The remaining events, in the same encoding.
    """

    space: str
    position: int
    count: int
    created_at_ms: int
    milestones: bytes
    others: bytes


class Retention(Record, frozen=True):
    """A space's limits on event count and age, and the start of its retained events."""

    space: str
    count_max: int
    age_max_ms: int
    floor: int  # events at or below this position have been dropped
    sweep_at_ms: int


_IN_SPACE: Ordered[Chunk] = Ordered(
    group=lambda c: c.space, order=lambda c: c.position, fixed=True, key=group_and_order
)
_NOTABLE: Ordered[Chunk] = Ordered(
    group=lambda c: None if c.milestones == _NONE else c.space,
    order=lambda c: c.position,
    fixed=True,
    key=group_and_order,
)
_COUNT: Sum[Chunk] = Sum(group=lambda c: c.space, amount=lambda c: c.count, fixed=True)

EVENTS = Table(
    "events",
    Chunk,
    key=lambda c: (c.space, c.position),
    topic=lambda c: c.space,
    indexes=(_IN_SPACE, _NOTABLE, _COUNT),
)

# ---------------------------------------------------------------------- writing and retention


def record(store: Store, entry: int, wall_now_ms: int) -> None:
    """Store the entry's events, and drop the oldest events of spaces that exceed their limit.

    This is the last step of applying an entry. `entry` comes from `cluster_record.entry_number`.
    """
    by_space: dict[str, list[PackedEvent]] = defaultdict(list)
    for space, event in store.events:
        by_space[space].append(event)
    rows, retentions = store.rows(EVENTS), store.rows(RETENTION)
    for space, events in by_space.items():
        if space not in retentions:
            continue  # this entry deleted the space
        for start in range(0, len(events), CHUNK_EVENTS):
            some = events[start : start + CHUNK_EVENTS]
            position = entry << INDEX_SHIFT | some[-1][0]
            notable: list[PackedEvent] = []
            others: list[PackedEvent] = []
            for event in some:
                (others if classify(event[1], event[5]) is None else notable).append(event)
            rows.put(Chunk(space, position, len(some), wall_now_ms, _encode(notable), _encode(others)))
            retention = retentions[space]
            if rows.total(_COUNT, space) >= retention.count_max + TRIM:
                _drop(store, retention, keep_from_ms=wall_now_ms + 1, keep=retention.count_max)


def retain(store: Store, space: str, count_max: int, age_max_days: int, wall_now_ms: int) -> None:
    """Set a space's event retention limits."""
    old = store.rows(RETENTION).get(space)
    floor = 0 if old is None else old.floor
    store.rows(RETENTION).put(
        Retention(
            space=space,
            count_max=count_max,
            age_max_ms=age_max_days * DAY_MS,
            floor=floor,
            sweep_at_ms=wall_now_ms + DAY_MS // 24,
        )
    )


def floor(store: Store, space: str) -> int:
    """Return the position up to which the space's events have been dropped."""
    retention = store.rows(RETENTION).get(space)
    return 0 if retention is None else retention.floor


def remove(store: Store, space: str, budget: int) -> int:
    """Delete a space's events, then its retention record. Return the chunks deleted; below `budget` means done."""
    rows = store.rows(EVENTS)
    found = [chunk.position for chunk in islice(rows.ordered(_IN_SPACE, space), budget)]
    for position in found:
        rows.delete((space, position))
    if len(found) < budget and space in store.rows(RETENTION):
        store.rows(RETENTION).delete(space)
    return len(found)


def drop_older(store: Store, space: str, before_ms: int, keep: int) -> None:
    """Drop a bounded number of the events from before a wall time, leaving at least `keep`."""
    _drop(store, store.rows(RETENTION)[space], keep_from_ms=before_ms, keep=keep)


def edit_chunk_before(
    store: Store, space: str, position: object, edit: Callable[[PackedEvent], PackedEvent]
) -> Chunk | None:
    """Rewrite and return the newest chunk before a position. `edit` must not change what `classify` says."""
    rows = store.rows(EVENTS)
    chunk = next(rows.backwards(_IN_SPACE, space, before=position), None)
    if chunk is None:
        return None
    milestones = _encode([edit(event) for event in _decode(chunk.milestones)])
    others = _encode([edit(event) for event in _decode(chunk.others)])
    edited = msgspec.structs.replace(chunk, milestones=milestones, others=others)
    return chunk if edited == chunk else rows.put(edited)


def _drop(store: Store, retention: Retention, keep_from_ms: int, keep: int = 0) -> int:
    """Drop up to TRIM chunks older than `keep_from_ms`, leaving at least `keep` events. Return their number."""
    rows, space = store.rows(EVENTS), retention.space
    left = rows.total(_COUNT, space)
    oldest: list[Chunk] = []
    for chunk in islice(rows.ordered(_IN_SPACE, space), TRIM):
        left -= chunk.count
        if left < keep or chunk.created_at_ms >= keep_from_ms:
            break
        oldest.append(chunk)
    for chunk in oldest:
        rows.delete((space, chunk.position))
    if oldest:
        store.rows(RETENTION).put(msgspec.structs.replace(retention, floor=oldest[-1].position))
    return len(oldest)


def _sweep(context: Any, retention: Retention) -> None:
    context.space = retention.space
    age_max_ms = min(bound(context, retention.age_max_ms) for bound in AGE_BOUNDS)
    dropped = _drop(context.store, retention, keep_from_ms=context.wall_now_ms - age_max_ms)
    rows = context.rows(RETENTION)
    pause_ms = 0 if dropped == TRIM else DAY_MS // 24
    rows.put(msgspec.structs.replace(rows[retention.space], sweep_at_ms=context.wall_now_ms + max(1, pause_ms)))


RETENTION = Table(
    "event_retention",
    Retention,
    key=lambda r: r.space,
    due=(Due("events.sweep", "wall", at=lambda r: r.sweep_at_ms, run=_sweep),),
)

# ---------------------------------------------------------------------- reading


def cursor_of(position: int) -> str:
    return f"evt_{position:020x}"


def declared_type(type_: str) -> str:
    """Return one of the cluster's event types unchanged, and "application" for any other."""
    return type_ if "." in type_ else "application"


def events_after(store: Store, space: str, position: int | None = None) -> Iterator[Event]:
    """Yield a space's events after a position, oldest first. None yields all."""
    for chunk in store.rows(EVENTS).ordered(_IN_SPACE, space, after=position):
        for event in _unpack(chunk):
            if position is None or event.position > position:
                yield event


def events_before(
    store: Store, space: str, position: int | None = None, runs: Callable[[str | None], bool] | None = None
) -> Iterator[Event]:
    """Yield a space's events before a position, newest first. None yields all.

    Of a chunk in which `runs` accepts no event's run, only every SKIPPED-th event is built and yielded. Those let the
    reader advance its cursor and bound its work.
    """
    return _backwards(store, _IN_SPACE, _unpack if runs is None else partial(_unpack_for, runs), space, position)


def notable_before(store: Store, space: str, position: int | None = None) -> Iterator[Event]:
    """Like `events_before`, but yield only notable events."""
    return _backwards(store, _NOTABLE, _unpack_notable, space, position)


def _backwards(
    store: Store,
    index: Ordered[Chunk],
    unpack: Callable[[Chunk], list[Event]],
    space: str,
    position: int | None,
) -> Iterator[Event]:
    rows = store.rows(EVENTS)
    if position is not None:  # the position can be inside a chunk
        for chunk in islice(rows.ordered(index, space, after=position - 1), 1):
            yield from (event for event in reversed(unpack(chunk)) if event.position < position)
    for chunk in rows.backwards(index, space, before=position):
        yield from reversed(unpack(chunk))


def _unpack(chunk: Chunk) -> list[Event]:
    return _events(chunk, sorted(_decode(chunk.milestones) + _decode(chunk.others)))


def _unpack_for(runs: Callable[[str | None], bool], chunk: Chunk) -> list[Event]:
    packed = sorted(_decode(chunk.milestones) + _decode(chunk.others))
    return _events(chunk, packed if any(map(runs, {event[4] for event in packed})) else packed[::SKIPPED])


def _unpack_notable(chunk: Chunk) -> list[Event]:
    return _events(chunk, _decode(chunk.milestones))


def _events(chunk: Chunk, packed: list[PackedEvent]) -> list[Event]:
    space, entry, at_ms = chunk.space, chunk.position >> INDEX_SHIFT, chunk.created_at_ms
    return [
        Event(space, entry << INDEX_SHIFT | number, type_, kind, id_, scope_id, at_ms, payload)
        for number, type_, kind, id_, scope_id, payload in packed
    ]
