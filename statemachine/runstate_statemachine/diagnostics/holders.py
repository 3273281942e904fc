"""What somebody holds, as it is told to people, and the walk over all that is held and waited for in a run.

A walk goes on from a position: a run, the number of a section, and the order value of what was looked at last there.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple, TypeAlias

from msgspec import UNSET, UnsetType

from runstate_statemachine.core.context import View
from runstate_statemachine.leasing import leases, wait_queue
from runstate_statemachine.leasing.leases import Lease
from runstate_statemachine.primitives.claims import state as claims
from runstate_statemachine.primitives.claims.state import Claim
from runstate_statemachine.primitives.once import state as once
from runstate_statemachine.primitives.once.state import Once
from runstate_statemachine.primitives.pools import state as pools
from runstate_statemachine.primitives.pools.state import Grant
from runstate_statemachine.primitives.queues import lifecycle
from runstate_statemachine.primitives.queues import records as queue_records
from runstate_statemachine.primitives.queues.records import Message
from runstate_statemachine.runs.state import RUNS, Run
from runstate_statemachine.schema.errors import VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.types import Response, time_text
from runstate_statemachine.store.pagination import decode_cursor
from runstate_statemachine.store.tables import Ordered, Table


class Holding(Response, frozen=True, kw_only=True):
    """One thing that somebody holds. id: of the claim, grant, task or message, the key of a once. name: the key, or the
    pool's name, of a message its id if it has no key. lease_seconds: what each renewal makes of the lease; who has less
    than a sixth of it left renews late. units: of a pool. attempt: of a task or message.
    """

    kind: Literal["claim", "once", "permit", "task", "message"]
    id: str
    name: str
    scope_id: str
    generation: int
    since: str
    lease_expires_at: str
    lease_seconds: int
    units: int | UnsetType = UNSET
    attempt: int | UnsetType = UNSET


class HeldLease(NamedTuple):
    """A lease with what it is for."""

    lease: Lease
    kind: str
    id: str
    name: str
    scope_id: str
    units: int | UnsetType = UNSET
    attempt: int | UnsetType = UNSET


def _claim(_: View, claim: Claim) -> HeldLease:
    return HeldLease(claim.lease, "claim", claim.id, claim.key, claim.scope_id)


def _once(_: View, once: Once) -> HeldLease:
    return HeldLease(once.lease, "once", once.key, once.key, once.scope_id)


def _grant(view: View, grant: Grant) -> HeldLease:
    name = view.rows(pools.POOLS)[grant.pool_id].name
    return HeldLease(grant.lease, "permit", grant.id, name, grant.scope_id, grant.units)


def _message(_: View, message: Message) -> HeldLease:
    assert message.lease is not None, message
    kind, id_ = ("task", message.task_id) if message.task else ("message", message.id)
    return HeldLease(message.lease, kind, id_, message.key or message.id, message.scope_id, UNSET, message.attempt)


@dataclass(frozen=True)
class Section:
    """Records of a run that are told. group: of the index, for a run's id. order: the type of what the index sorts by.

    held: what is held by such a record; None for waiters.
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
)

# (id of a run, number of a section, order value in it): what was looked at last. The number behind the last section
# stands for the run itself.
Position: TypeAlias = tuple[str, int, Any]


def walk(
    view: View, first: Run | None, behind: Callable[[Run], Run | None], after: Position | None
) -> Iterator[tuple[Position, Section | None, Any]]:
    """What is to be looked at in one run after the other, behind the position; for each run itself, nothing.

    first: the run to begin with when there is no position. behind: the run that comes after one; None at the end.
    """
    scope, number, order = first, 0, None
    if after is not None:
        scope, number, order = view.rows(RUNS)[after[0]], after[1], after[2]
    while scope is not None:
        for place in range(number, len(SECTIONS)):
            section = SECTIONS[place]
            for record in view.rows(section.table).ordered(section.index, section.group(scope.id), after=order):
                yield (scope.id, place, section.index.order(record)), section, record
            order = None
        if number < len(SECTIONS):
            yield (scope.id, len(SECTIONS), 0), None, None
        scope, number, order = behind(scope), 0, None


def position(view: View, cursor: str | None, walked: Callable[[Run], bool]) -> Position | None:
    """Where a cursor goes on. walked: whether a run belongs to the walk. Raises VALIDATION_FAILED."""
    match decode_cursor(cursor):
        case None:
            return None
        case (str(scope_id), int(number), order) if 0 <= number <= len(SECTIONS):
            known = SECTIONS[number].order if number < len(SECTIONS) else int
            scope = view.rows(RUNS).get(scope_id)
            if type(order) is known and scope is not None and walked(scope):
                return scope_id, number, order
    raise ApiError(VALIDATION_FAILED, "cursor: not one that this view answered")


class HolderCollector:
    """Collects who holds what."""

    def __init__(self, view: View) -> None:
        self._view = view
        self._held: dict[str, list[HeldLease]] = {}

    def add(self, section: Section, record: Any) -> None:
        """Look at a record of a section that tells what is held."""
        assert section.held is not None
        held = section.held(self._view, record)
        if leases.live(self._view, held.lease):
            self._held.setdefault(held.lease.holder, []).append(held)

    def to_views(self) -> list[Worker]:
        """All of them, by name."""
        return [self._worker(holder, things) for holder, things in sorted(self._held.items())]

    def _worker(self, holder: str, things: list[HeldLease]) -> Worker:
        view, earliest_ms = self._view, min(held.lease.deadline_ms for held in things)
        holds = [holding(view, held) for held in things]
        return Worker(holder, [held.name for held in things], view.lease_text(earliest_ms), holds)


class Worker(Response, frozen=True):
    """keys: the names of what it holds. holds: the same, with all that is known."""

    holder: str
    keys: list[str]
    earliest_lease_expiry: str
    holds: list[Holding]


def holding(view: View, held: HeldLease) -> Holding:
    """One held thing as it is told."""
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
    )
