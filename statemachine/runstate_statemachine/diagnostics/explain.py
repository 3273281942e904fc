"""Why one that waits does not have what it waits for: its place in line, and the exact shortage that keeps it. Of a
task, or a message, that is told by `task_explained`.

For people and tools that diagnose. What is told is judged by now, from the same sums that decide; nothing is decided
by it. It is exact as long as nobody comes, goes, renews or gives back, and as far as LOOKED_AT_MAX others matter.

Why a task, or a message, is not being worked on: its place in the queue, and what keeps it. Part of `explain`.

The place is that among all that is ready in its mailbox in its whole tree of runs, as one sees it who asks through the
root. What is looked at for it is bounded. Nothing is decided by it.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Literal, TypeAlias

from msgspec import UNSET, UnsetType

from runstate_statemachine.core.context import View
from runstate_statemachine.core.declarations import READ, query
from runstate_statemachine.diagnostics.waiters import WaiterFilter
from runstate_statemachine.leasing import wait_queue
from runstate_statemachine.leasing.leases import Lease
from runstate_statemachine.leasing.wait_queue import QUEUE, SIGNALED, WAITERS, Waiter
from runstate_statemachine.leasing.waiter_outcomes import WaiterOutcome
from runstate_statemachine.primitives.claims import state as claims
from runstate_statemachine.primitives.pools import state as pools
from runstate_statemachine.primitives.queues import dispatch
from runstate_statemachine.primitives.queues import resources as queue_resources
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import (
    DELAYED,
    DISPATCH,
    LEASED,
    PLAIN,
    READY,
    Message,
    bucket_key,
    effective_status,
    message_id_of,
    ready_order,
    subtree_partition,
)
from runstate_statemachine.primitives.queues.resources import Shortage, ShortageCache
from runstate_statemachine.primitives.queues.state import QUEUES, Queue
from runstate_statemachine.primitives.quotas import algorithms
from runstate_statemachine.primitives.quotas import state as quotas
from runstate_statemachine.primitives.quotas.state import Quota
from runstate_statemachine.primitives.tasks.views import public_state
from runstate_statemachine.schema.errors import NOT_FOUND, ApiError
from runstate_statemachine.schema.types import Id, Request, Response, time_text

LANES_MAX = 1_000  # lines of the queue that are looked at

Code: TypeAlias = Literal["LINE", "UNITS", "COOLDOWN", "OWNED", "TAKE", "MONEY", "SLOT", "DELAYED", "ENDED"]


class Reason(Response, frozen=True):
    """One thing that keeps a waiter or a task.

    LINE: others stand before it; ahead: how many (of a task, how many that could start), units_ahead: what they ask for
    in all. UNITS: fewer are free than it and those before it want; free: how many, missing: how many more it takes.
    COOLDOWN: a quota gives nothing to anybody. OWNED: somebody owns the key, or works on the task. TAKE: what it waits
    for is set aside, or the task could start, and has yet to be taken by a client. Of tasks alone, MONEY: a budget has
    too little; SLOT: its work limit is full; DELAYED: it is not ready yet; ENDED: it is over.

    until: when this ends, by what is known now: of the UNITS of a quota when all before it have theirs and it has its
    own; of OWNED and the UNITS of a pool when leases end that are not renewed; of TAKE when the units pass on. Absent
    where that is not known. name: of the pool, quota, budget or work limit that a task lacks something of.
    """

    code: Code
    message: str
    until: str | UnsetType = UNSET
    ahead: int | UnsetType = UNSET
    units_ahead: int | UnsetType = UNSET
    free: int | UnsetType = UNSET
    missing: int | UnsetType = UNSET
    holder: str | UnsetType = UNSET
    name: str | UnsetType = UNSET


def message_reasons(view: View, message: Message) -> tuple[int, list[Reason]]:
    """The place of a task or message, 1 for the first and 0 for one that is not ready, and what keeps it."""
    ending, mailbox = effective_status(view, message), view.rows(QUEUES)[message.mailbox_id]
    if ending.state == READY:
        before, could_start = _count_ahead(view, mailbox, message)
        return before + 1, list(_ready_reasons(view, mailbox, message, before, could_start))
    if ending.state == DELAYED:
        until = view.lease_text(message.due_ms)
        return 0, [Reason("DELAYED", f"it is ready at {until}", until)]
    if ending.state == LEASED:
        assert message.lease is not None
        holder, until = message.lease.holder, view.lease_text(message.lease.deadline_ms)
        return 0, [Reason("OWNED", f"{holder!r} works on it, until {until} unless it renews", until, holder=holder)]
    return 0, [Reason("ENDED", f"it is {ending.state}" + (f": {ending.reason}" if ending.reason else ""))]


def _ready_reasons(view: View, mailbox: Queue, message: Message, before: int, could_start: int) -> Iterator[Reason]:
    if message.inbox and before:
        yield Reason("LINE", f"{before} stand before it in its run, which has one after the other", ahead=before)
        return
    short = []
    if message.task:
        short = list(queue_resources.shortages(view, *dispatch.bucket_requirements(mailbox, bucket_key(message))))
    yield from (_shortage_reason(view, shortage) for shortage in short)
    if not short and could_start:
        yield Reason("LINE", f"{could_start} that could start stand before it", ahead=could_start)
    elif not short:
        yield Reason("TAKE", "it could start, and nobody has asked for it")


def _shortage_reason(view: View, shortage: Shortage) -> Reason:
    until = UNSET if shortage.again_at_ms is None else time_text(shortage.again_at_ms)
    code: Code = "UNITS"
    match shortage.kind:
        case "allowance":
            allowance = view.rows(quotas.QUOTAS)[shortage.id]
            code = "COOLDOWN" if allowance.cooldown_until_ms > view.wall_now_ms else "UNITS"
        case "budget":
            code = "MONEY"
        case "work-limit":
            code = "SLOT"
    return Reason(code, shortage.message, until, name=shortage.name)


def _count_ahead(view: View, mailbox: Queue, message: Message) -> tuple[int, int]:
    """How many stand before a ready one, and how many of those could start now."""
    shelves, order = view.rows(MESSAGES).dispatch_index(DISPATCH), ready_order(message)
    if message.inbox:
        return shelves.before(DISPATCH.lane(message), order), 0
    known: ShortageCache = {}
    at, looked_at, before, could_start = subtree_partition(mailbox.id, message.path[0]), 0, 0, 0
    for first_order, wanted in shelves.buckets(at):
        if first_order >= order or looked_at >= LANES_MAX:
            break
        if message.task and wanted == PLAIN:
            continue
        can = wanted == PLAIN or dispatch.bucket_shortage(view, mailbox, wanted, known) is None
        for line_order, key in shelves.heads(at, wanted):
            if line_order >= order or looked_at >= LANES_MAX:
                break
            looked_at += 1
            first = view.rows(MESSAGES)[key]
            if effective_status(view, first).state != READY:
                continue
            there = shelves.before(DISPATCH.lane(first), order)
            before += there
            could_start += there if can else 0
    return before, could_start


SCAN_MAX = 1_000  # waiters before it, and leases that hold what it waits for
KINDS = {pools.WAIT_QUEUE_KIND: "permit", quotas.WAIT_QUEUE_KIND: "allowance", claims.WAIT_QUEUE_KIND: "claim"}


class Explain(Request, frozen=True):
    id: Id


class Explained(Response, frozen=True):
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
        return _explain_message(view, message)
    waiter = wait_queue.find(view, request.id)
    if waiter is not None:
        return _explain_waiter(
            view, waiter, waiter.state, wait_queue.position(view, waiter), list(_waiter_reasons(view, waiter))
        )
    ended = wait_queue.ended(view, request.id)
    if ended is None:
        raise ApiError(
            NOT_FOUND,
            f"no waiter or task is known as {request.id!r}: it takes a waiterId, as GET /ops/waits lists them, "
            "a taskId or a messageId",
        )
    return _explain_waiter(view, ended, ended.state, 0, [])


def _explain_waiter(
    view: View, waiter: Waiter | WaiterOutcome, state: str, position: int, reasons: list[Reason]
) -> Explained:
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


def _explain_message(view: View, message: Message) -> Explained:
    ending = effective_status(view, message)
    position, found = message_reasons(view, message)
    held = message.lease is not None and ending.state == LEASED
    return Explained(
        id=message.task_id if message.task else message.id,
        kind="task" if message.task else "message",
        name=message.key or message.id,
        scope_id=message.scope_id,
        holder=message.lease.holder if held and message.lease is not None else "",
        units=0,
        since=time_text(message.created_at_ms),
        state=public_state(ending) if message.task else ending.state,
        position=position,
        reasons=found,
    )


def _name(view: View, waiter: Waiter | WaiterOutcome) -> str:
    match waiter.kind:
        case pools.WAIT_QUEUE_KIND:
            return view.rows(pools.POOLS)[waiter.line].name
        case quotas.WAIT_QUEUE_KIND:
            return view.rows(quotas.QUOTAS)[waiter.line].name
    return claims.key_of(waiter.line)


# ---------------------------------------------------------------------- what keeps it


def _waiter_reasons(view: View, waiter: Waiter) -> Iterator[Reason]:
    if waiter.state == SIGNALED:
        until = view.lease_text(waiter.due_ms)
        yield Reason("TAKE", f"what it waits for is set aside until {until}, and has yet to be taken", until)
        return
    if waiter.state == wait_queue.ABSENT:
        yield Reason("LINE", "its client is not connected; it keeps its position and is skipped until it reconnects")
        return
    judge = WaiterFilter(view)
    before = [one for one in _waiters_ahead(view, waiter) if one.state != SIGNALED and judge.is_waiting(one)]
    units_ahead = sum(one.units for one in before)
    if before:
        text = f"{len(before)} stand in line before it"
        if waiter.kind != claims.WAIT_QUEUE_KIND:
            text += f", and ask for {units_ahead} units in all"
        yield Reason("LINE", text, ahead=len(before), units_ahead=units_ahead)
    match waiter.kind:
        case pools.WAIT_QUEUE_KIND:
            yield from _pool_reasons(view, waiter, units_ahead)
        case quotas.WAIT_QUEUE_KIND:
            yield from _quota_reasons(view, waiter, before)
        case claims.WAIT_QUEUE_KIND:
            yield from _claim_reasons(view, waiter)
        case _:
            raise AssertionError(f"it is not known what those lack who wait for {waiter.kind}")


def _waiters_ahead(view: View, waiter: Waiter) -> Iterator[Waiter]:
    """Who has a place before it, the first of them first; LOOKED_AT_MAX at most."""
    for one in islice(view.rows(WAITERS).ordered(QUEUE, (waiter.kind, waiter.line)), SCAN_MAX):
        if one.place >= waiter.place:
            return
        yield one


def _pool_reasons(view: View, waiter: Waiter, units_ahead: int) -> Iterator[Reason]:
    pool = view.rows(pools.POOLS)[waiter.line]
    free = pools.available(view, pool, SCAN_MAX)
    missing = units_ahead + waiter.units - free
    if missing <= 0:
        return
    until: str | UnsetType = UNSET
    left = missing
    for grant in islice(pools.live_grants(view, pool), SCAN_MAX):
        left -= grant.units
        if left <= 0:
            until = _expiry_text(view, grant.lease)
            break
    text = f"{free} of {pool.units} units are free; {missing} more have to come free until its turn"
    yield Reason("UNITS", text, until, free=free, missing=missing)


def _quota_reasons(view: View, waiter: Waiter, before: list[Waiter]) -> Iterator[Reason]:
    allowance = view.rows(quotas.QUOTAS)[waiter.line]
    rate, now_ms = allowance.rate, view.wall_now_ms
    if allowance.cooldown_until_ms > now_ms:
        until = time_text(allowance.cooldown_until_ms)
        yield Reason("COOLDOWN", f"nobody is given anything until {until}", until)
    free = algorithms.left(rate, allowance.meter, now_ms)
    missing = sum(one.units for one in before) + waiter.units - free
    if missing > 0:
        until = time_text(_served_at_ms(allowance, [*before, waiter], max(now_ms, allowance.cooldown_until_ms)))
        text = f"{free} of {rate.limit} units are left now; {missing} more have to come free until its turn"
        yield Reason("UNITS", text, until, free=free, missing=missing)


def _served_at_ms(allowance: Quota, line: list[Waiter], from_ms: int) -> int:
    """The wall time at which the last of these is served, one after the other."""
    rate, meter, at_ms = allowance.rate, allowance.meter, from_ms
    for one in line:
        if one.units > rate.limit:
            continue  # it is cancelled soon
        at_ms = algorithms.fits_at(rate, meter, one.units, at_ms)
        meter = algorithms.take(rate, meter, one.units, at_ms)
    return at_ms


def _claim_reasons(view: View, waiter: Waiter) -> Iterator[Reason]:
    claim = view.rows(claims.CLAIMS).get((waiter.scope_id, claims.key_of(waiter.line)))
    if claim is not None and claims.is_owned(view, claim):
        until, holder = _expiry_text(view, claim.lease), claim.lease.holder
        yield Reason("OWNED", f"{holder!r} owns the key, until {until} unless it renews", until, holder=holder)


def _expiry_text(view: View, lease: Lease) -> str:
    return view.lease_text(lease.deadline_ms)
