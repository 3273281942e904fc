"""Find the leases and waiters of runs, and group the leases by holder.

`walk` visits one run after another, and within each run the record types in SECTIONS. It can resume from a `Position`,
which queries return as their cursor.
"""

from collections.abc import Callable, Hashable, Iterator
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple, TypeAlias

from msgspec import UNSET, UnsetType

from runstate_statemachine.core.context import View
from runstate_statemachine.leasing import keyed, leases, wait_queue
from runstate_statemachine.leasing.leases import Lease
from runstate_statemachine.primitives.claims import state as claims
from runstate_statemachine.primitives.claims.state import Claim
from runstate_statemachine.primitives.holds import state as holds
from runstate_statemachine.primitives.holds.state import Hold
from runstate_statemachine.primitives.once import state as once
from runstate_statemachine.primitives.once.state import Once
from runstate_statemachine.primitives.pools import state as pools
from runstate_statemachine.primitives.pools.state import Grant
from runstate_statemachine.primitives.queues import lifecycle
from runstate_statemachine.primitives.queues import records as queue_records
from runstate_statemachine.primitives.queues.records import Message
from runstate_statemachine.runs.state import RUNS, Run, is_hidden
from runstate_statemachine.schema.errors import VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.types import Response, time_text
from runstate_statemachine.store.pagination import decode_cursor
from runstate_statemachine.store.tables import Ordered, Table


class Holding(Response, frozen=True, kw_only=True):
    """A lease held by a client.

    `id` is the ID of the claim, grant, hold, task or message, or the key of a `once`.
    `name` is the key or the pool name; for a message without a key it is the ID. For a hold it is the model, or else
    the names of its resources. The pool units of a hold are also listed as grants.
    `leaseSeconds` is the lease duration after each renewal. A holder with less than a sixth of it left is renewing
    late.
    `units` is present for a pool grant, `attempt` for a task or message, and `label` for a task.
    """

    kind: Literal["claim", "once", "permit", "task", "message", "hold"]
    id: str
    name: str
    scope_id: str
    generation: int
    since: str
    lease_expires_at: str
    lease_seconds: int
    units: int | UnsetType = UNSET
    attempt: int | UnsetType = UNSET
    label: str | UnsetType = UNSET


class HeldLease(NamedTuple):
    """A lease and the resource that it covers."""

    lease: Lease
    kind: str
    id: str
    name: str
    scope_id: str
    units: int | UnsetType = UNSET
    attempt: int | UnsetType = UNSET
    label: str | UnsetType = UNSET


def _claim(_: View, claim: Claim) -> HeldLease:
    return HeldLease(claim.lease, "claim", claim.id, claim.key, claim.scope_id)


def _once(_: View, once: Once) -> HeldLease:
    return HeldLease(once.lease, "once", once.key, once.key, once.scope_id)


def _grant(view: View, grant: Grant) -> HeldLease:
    name = view.rows(pools.POOLS)[grant.pool_id].name
    return HeldLease(grant.lease, "permit", grant.id, name, grant.scope_id, grant.units)


def _hold(_: View, hold: Hold) -> HeldLease:
    assert hold.lease is not None, hold
    return HeldLease(hold.lease, "hold", hold.id, hold_name(hold), hold.scope_id)


def hold_name(hold: Hold) -> str:
    """Return the hold's model, or else the names of its resources."""
    names = (need.name if need.key is None else keyed.full_name(need.name, need.key) for need in hold.needs)
    return hold.model or " + ".join(dict.fromkeys(names))


def _message(_: View, message: Message) -> HeldLease:
    assert message.lease is not None, message
    kind, id_ = ("task", message.task_id) if message.task else ("message", message.id)
    name, label = message.key or message.id, message.display_name if message.task else UNSET
    return HeldLease(message.lease, kind, id_, name, message.scope_id, UNSET, message.attempt, label)


@dataclass(frozen=True)
class Section:
    """One type of record that `walk` visits in each run.

    Attributes:
        group: Maps a run ID to its group in the index.
        order: Type of the index's sort key, used to validate cursors.
        held: Extracts the lease from a record. None for waiters.
    """

    table: Table[Any]
    index: Ordered[Any]
    group: Callable[[str], Hashable]
    order: type
    held: Callable[[View, Any], HeldLease] | None = None


SECTIONS = (
    Section(claims.CLAIMS, claims.HELD_IN_RUN, lambda s: s, str, _claim),
    Section(once.ONCE, once.HELD_IN_RUN, lambda s: s, str, _once),
    Section(pools.GRANTS, pools.HELD_IN_RUN, lambda s: s, str, _grant),
    Section(lifecycle.MESSAGES, queue_records.HELD_IN_RUN, lambda s: s, int, _message),
    Section(wait_queue.WAITERS, wait_queue.IN_RUN, lambda s: s, int),
    Section(holds.HOLDS, holds.HELD_IN_RUN, lambda s: s, str, _hold),
)

# (run ID, section number, sort key) of the last record visited. The section number len(SECTIONS) marks the end of the
# run.
Position: TypeAlias = tuple[str, int, Any]


def walk(
    view: View, first: Run | None, next_run: Callable[[Run], Run | None], after: Position | None
) -> Iterator[tuple[Position, Section | None, Any]]:
    """Yield (position, section, record) for the records of each run, and (position, None, None) at the end of a run.

    Args:
        first: The run to start with if `after` is None.
        next_run: Returns the run that follows a run, or None at the end.
        after: The position after which to resume.
    """
    run, number, order = first, 0, None
    if after is not None:
        run, number, order = view.rows(RUNS)[after[0]], after[1], after[2]
    while run is not None:
        for position in range(number, len(SECTIONS)):
            section = SECTIONS[position]
            for record in view.rows(section.table).ordered(section.index, section.group(run.id), after=order):
                yield (run.id, position, section.index.order(record)), section, record
            order = None
        if number < len(SECTIONS):
            yield (run.id, len(SECTIONS), 0), None, None
        run, number, order = next_run(run), 0, None


def position(view: View, cursor: str | None, walked: Callable[[Run], bool]) -> Position | None:
    """Decode a cursor. `walked` returns whether a run belongs to this walk. Raises VALIDATION_FAILED."""
    match decode_cursor(cursor):
        case None:
            return None
        case (str(scope_id), int(number), order) if 0 <= number <= len(SECTIONS):
            known = SECTIONS[number].order if number < len(SECTIONS) else int
            run = view.rows(RUNS).get(scope_id)
            if type(order) is known and run is not None and walked(run):
                return scope_id, number, order
    raise ApiError(VALIDATION_FAILED, "cursor: invalid; use nextCursor from the previous page of this query")


class HolderCollector:
    """Groups unexpired leases by holder."""

    def __init__(self, view: View) -> None:
        self._view = view
        self._held: dict[str, list[HeldLease]] = {}

    def add(self, section: Section, record: Any) -> None:
        """Add a record's lease, unless it has expired."""
        assert section.held is not None
        held = section.held(self._view, record)
        if leases.live(self._view, held.lease) and not is_hidden(self._view, held.scope_id):
            self._held.setdefault(held.lease.holder, []).append(held)

    def to_views(self) -> list[Worker]:
        """Return the holders, sorted by name."""
        return [self._worker(holder, held_leases) for holder, held_leases in sorted(self._held.items())]

    def _worker(self, holder: str, held_leases: list[HeldLease]) -> Worker:
        view, earliest_ms = self._view, min(held.lease.deadline_ms for held in held_leases)
        details = [holding(view, held) for held in held_leases]
        return Worker(holder, [held.name for held in held_leases], view.lease_text(earliest_ms), details)


class Worker(Response, frozen=True):
    """A holder and its leases. `keys` lists the names of the held resources, and `holds` has their details."""

    holder: str
    keys: list[str]
    earliest_lease_expiry: str
    holds: list[Holding]


def holding(view: View, held: HeldLease) -> Holding:
    """Return the API representation of a lease."""
    lease = held.lease
    return Holding(
        kind=held.kind,  # type: ignore[arg-type]
        id=held.id,
        name=held.name,
        scope_id=held.scope_id,
        generation=lease.generation,
        since=time_text(lease.since_ms),
        lease_expires_at=view.lease_text(lease.deadline_ms),
        lease_seconds=lease.seconds,
        units=held.units,
        attempt=held.attempt,
        label=held.label,
    )
