"""Why one that waits does not have what it waits for: its place in line, and the exact shortage that keeps it. Of a
task, or a message, that is told by `task_explained`.

For people and tools that diagnose. What is told is judged by now, from the same sums that decide; nothing is decided
by it. It is exact as long as nobody comes, goes, renews or gives back, and as far as LOOKED_AT_MAX others matter.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Literal

from msgspec import UNSET, UnsetType

from statemachine import allowance_meters, allowances, lines, ownership, permits, pools
from statemachine.allowances import Allowance
from statemachine.context import View
from statemachine.declare import READ, query
from statemachine.endings import Ended
from statemachine.errors import NOT_FOUND, Refused
from statemachine.leases import Lease
from statemachine.lines import LINE, SIGNALED, WAITERS, Waiter
from statemachine.message_records import LEASED, Message, message_id_of
from statemachine.message_states import seen
from statemachine.messages import MESSAGES
from statemachine.places import Judge
from statemachine.task_explained import Reason, reasons
from statemachine.task_views import shown
from statemachine.types import Answer, Id, Request, time_text

LOOKED_AT_MAX = 1_000  # waiters before it, and leases that hold what it waits for
KINDS = {pools.LINES: "permit", allowances.LINES: "allowance", ownership.LINES: "claim"}


class Explain(Request, frozen=True):
    id: Id


class Explained(Answer, frozen=True):
    """name: of the pool or quota, or the key, of a message without one its id. position: 1 for the first in line, 0 for
    one that waits no more, or not yet. state: how it stands, or how it ended. reasons: of a waiter that waits no more
    none. holder: of a task who works on it, "" for nobody. units: of a task 0, for it may need several things.
    """

    id: str
    kind: Literal["permit", "allowance", "claim", "task", "message"]
    name: str
    scope_id: str
    holder: str
    units: int
    since: str
    state: str
    position: int
    reasons: list[Reason]


@query("ops.explain", "GET /ops/explain/{id}", permissions=READ, errors=(NOT_FOUND,))
def explain(view: View, request: Explain) -> Explained:
    """What keeps a waiter from what it waits for, or a task from being started: its place, and what is short."""
    message = view.rows(MESSAGES).get(message_id_of(request.id) or request.id)
    if message is not None and message.space == view.space:
        return _explained_message(view, message)
    waiter = lines.find(view, request.id)
    if waiter is not None:
        return _explained(view, waiter, waiter.state, lines.position(view, waiter), list(_reasons(view, waiter)))
    ended = lines.ended(view, request.id)
    if ended is None:
        raise Refused(
            NOT_FOUND,
            f"no waiter or task is known as {request.id!r}: it takes a waiterId, as GET /ops/waits lists them, "
            "a taskId or a messageId",
        )
    return _explained(view, ended, ended.state, 0, [])


def _explained(view: View, waiter: Waiter | Ended, state: str, position: int, reasons: list[Reason]) -> Explained:
    return Explained(
        id=waiter.id,
        kind=KINDS[waiter.kind],  # type: ignore[arg-type]
        name=_name(view, waiter),
        scope_id=waiter.scope_id,
        holder=waiter.holder,
        units=waiter.units,
        since=time_text(waiter.since_ms),
        state=state,
        position=position,
        reasons=reasons,
    )


def _explained_message(view: View, message: Message) -> Explained:
    ending = seen(view, message)
    position, found = reasons(view, message)
    held = message.lease is not None and ending.state == LEASED
    return Explained(
        id=message.task_id if message.task else message.id,
        kind="task" if message.task else "message",
        name=message.key or message.id,
        scope_id=message.scope_id,
        holder=message.lease.holder if held and message.lease is not None else "",
        units=0,
        since=time_text(message.created_at_ms),
        state=shown(ending) if message.task else ending.state,
        position=position,
        reasons=found,
    )


def _name(view: View, waiter: Waiter | Ended) -> str:
    match waiter.kind:
        case pools.LINES:
            return view.rows(pools.POOLS)[waiter.line].name
        case allowances.LINES:
            return view.rows(allowances.ALLOWANCES)[waiter.line].name
    return ownership.key_of(waiter.line)


# ---------------------------------------------------------------------- what keeps it


def _reasons(view: View, waiter: Waiter) -> Iterator[Reason]:
    if waiter.state == SIGNALED:
        until = view.lease_text(waiter.due_ms)
        yield Reason("TAKE", f"what it waits for is set aside until {until}, and has yet to be taken", until)
        return
    if waiter.state == lines.ABSENT:
        yield Reason("LINE", "its client is not connected; it keeps its position and is skipped until it reconnects")
        return
    judge = Judge(view)
    before = [one for one in _before(view, waiter) if one.state != SIGNALED and judge.waits(one)]
    units_ahead = sum(one.units for one in before)
    if before:
        text = f"{len(before)} stand in line before it"
        if waiter.kind != ownership.LINES:
            text += f", and ask for {units_ahead} units in all"
        yield Reason("LINE", text, ahead=len(before), units_ahead=units_ahead)
    match waiter.kind:
        case pools.LINES:
            yield from _of_pool(view, waiter, units_ahead)
        case allowances.LINES:
            yield from _of_allowance(view, waiter, before)
        case ownership.LINES:
            yield from _of_claim(view, waiter)
        case _:
            raise AssertionError(f"it is not known what those lack who wait for {waiter.kind}")


def _before(view: View, waiter: Waiter) -> Iterator[Waiter]:
    """Who has a place before it, the first of them first; LOOKED_AT_MAX at most."""
    for one in islice(view.rows(WAITERS).ordered(LINE, (waiter.kind, waiter.line)), LOOKED_AT_MAX):
        if one.place >= waiter.place:
            return
        yield one


def _of_pool(view: View, waiter: Waiter, units_ahead: int) -> Iterator[Reason]:
    pool = view.rows(pools.POOLS)[waiter.line]
    free = permits.available(view, pool, LOOKED_AT_MAX)
    missing = units_ahead + waiter.units - free
    if missing <= 0:
        return
    until: str | UnsetType = UNSET
    left = missing
    for grant in islice(permits.held(view, pool), LOOKED_AT_MAX):
        left -= grant.units
        if left <= 0:
            until = _end_of(view, grant.lease)
            break
    text = f"{free} of {pool.units} units are free; {missing} more have to come free until its turn"
    yield Reason("UNITS", text, until, free=free, missing=missing)


def _of_allowance(view: View, waiter: Waiter, before: list[Waiter]) -> Iterator[Reason]:
    allowance = view.rows(allowances.ALLOWANCES)[waiter.line]
    rate, now_ms = allowance.rate, view.wall_now_ms
    if allowance.cooldown_until_ms > now_ms:
        until = time_text(allowance.cooldown_until_ms)
        yield Reason("COOLDOWN", f"nobody is given anything until {until}", until)
    free = allowance_meters.left(rate, allowance.meter, now_ms)
    missing = sum(one.units for one in before) + waiter.units - free
    if missing > 0:
        until = time_text(_served_at(allowance, [*before, waiter], max(now_ms, allowance.cooldown_until_ms)))
        text = f"{free} of {rate.limit} units are left now; {missing} more have to come free until its turn"
        yield Reason("UNITS", text, until, free=free, missing=missing)


def _served_at(allowance: Allowance, line: list[Waiter], from_ms: int) -> int:
    """The wall time at which the last of these is served, one after the other."""
    rate, meter, at_ms = allowance.rate, allowance.meter, from_ms
    for one in line:
        if one.units > rate.limit:
            continue  # it is cancelled soon
        at_ms = allowance_meters.fits_at(rate, meter, one.units, at_ms)
        meter = allowance_meters.take(rate, meter, one.units, at_ms)
    return at_ms


def _of_claim(view: View, waiter: Waiter) -> Iterator[Reason]:
    claim = view.rows(ownership.CLAIMS).get((waiter.scope_id, ownership.key_of(waiter.line)))
    if claim is not None and ownership.owned(view, claim):
        until, holder = _end_of(view, claim.lease), claim.lease.holder
        yield Reason("OWNED", f"{holder!r} owns the key, until {until} unless it renews", until, holder=holder)


def _end_of(view: View, lease: Lease) -> str:
    return view.lease_text(lease.deadline_ms)
