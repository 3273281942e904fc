"""Quotas, which the API calls allowances: units that may be spent at a rate. The rules; the calls are in
`allowance_calls` and `allowance_waiters`, how each mode counts in `allowance_meters`.

Units are spent for good; nothing is handed back. Strict order: while anyone waits for a quota, nobody overtakes,
however few units it wants. During a cooldown nobody is given anything. Windows and cooldowns are wall time, the
patience of waiters is lease time.

A quota with a line has a moment, `turn_at_ms`, at which the first in line can be served; the entry that reaches it
serves it and as many behind as there are units for, with no client asking. Whatever moves that moment (a take, a
cooldown, other settings, somebody who leaves in front) sets it anew; while nothing changes, nothing is written. Without
a line it is the moment from which on nothing counts any more, so that whoever looks at a quota nobody uses sees that it
is full again. Whoever was served, cancelled or ran out of time is remembered for a while (`endings`).

Who takes units together with other things asks `shortage`, then calls `take`, in one operation.
"""

from __future__ import annotations

from typing import Any

import msgspec

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import event_types
from runstate_statemachine.leasing import wait_queue
from runstate_statemachine.leasing.wait_queue import Waiter
from runstate_statemachine.leasing.waiter_outcomes import WaiterOutcome
from runstate_statemachine.primitives.quotas import algorithms
from runstate_statemachine.primitives.quotas.algorithms import Meter, Rate
from runstate_statemachine.schema.errors import (
    ALLOWANCE_COOLDOWN,
    ALLOWANCE_EXHAUSTED,
    NOT_FOUND,
    VALIDATION_FAILED,
    ApiError,
)
from runstate_statemachine.schema.types import Record, time_text
from runstate_statemachine.store.tables import Due, Ordered, Table, Topic, Unique

WAIT_QUEUE_KIND = "allowances"  # the kind of the lines
GRANTED = "GRANTED"
QUOTAS_MAX = 10_000  # of one space, for they are listed as a whole
SERVE_BATCH_MAX = 128  # waiters that one step serves or cancels
RETRY_AFTER_MS_MAX = 86_400_000  # of a hint when to ask again

event_types(
    allowance_created="a quota was made",
    allowance_changed="the settings of a quota were changed",
    allowance_consumed="units of a quota were taken; waiterId: through which place in its line, absent without",
    allowance_paused="a quota cools down: nobody is given anything until `cooldownUntil`",
)


class Quota(Record, frozen=True):
    """One quota of a space. Times are wall time.

    cooldown_until_ms: 0 before the first one. turn_at_ms: when time does something to it: the first in line can be
    served, or all that was taken counts no more; None while nothing counts and nobody waits.
    """

    id: str
    space: str
    name: str
    rate: Rate
    created_at_ms: int
    meter: Meter = Meter()
    cooldown_until_ms: int = 0
    turn_at_ms: int | None = None


# ---------------------------------------------------------------------- taking


def take(context: Context, allowance: Quota, units: int, scope_id: str, holder: str) -> str:
    """Spend units for a caller to whom `shortage` had nothing to say. Returns the id of the consumption."""
    assert shortage(context, allowance, units) is None, allowance
    allowance, consumption = _spend(context, allowance, units, scope_id, holder)
    reschedule(context, allowance)
    return consumption


def grant_without_waiting(context: Context, allowance: Quota, units: int, scope_id: str, holder: str) -> WaiterOutcome:
    """As `take`, for one who would have waited: the place in line that it passed through is remembered as granted."""
    consumption = take(context, allowance, units, scope_id, holder)
    return wait_queue.pass_through(
        context,
        WAIT_QUEUE_KIND,
        allowance.id,
        scope_id=scope_id,
        holder=holder,
        units=units,
        state=GRANTED,
        result=consumption,
    )


def _spend(
    context: Context, allowance: Quota, units: int, scope_id: str, holder: str, waiter: Waiter | None = None
) -> tuple[Quota, str]:
    """Count the units and tell about it; the only place where units go."""
    now_ms = context.wall_now_ms
    assert allowance.cooldown_until_ms <= now_ms, allowance
    meter = algorithms.take(allowance.rate, allowance.meter, units, now_ms)
    allowance = context.rows(QUOTAS).put(msgspec.structs.replace(allowance, meter=meter))
    consumption = context.new_id("con")
    context.emit(
        "allowance.consumed",
        ("allowance", allowance.id),
        scope_id,
        consumptionId=consumption,
        name=allowance.name,
        units=units,
        holder=holder,
        remaining=algorithms.left(allowance.rate, meter, now_ms),
        **({} if waiter is None else {"waiterId": waiter.id}),
    )
    return allowance, consumption


def shortage(view: View, allowance: Quota, units: int) -> ApiError | None:
    """Why a newcomer cannot have so many units now, as the refusal that says it; None if it can.

    It says when a next attempt may succeed: once the cooldown is over, the units are there, and all who stand in line
    before have theirs.
    """
    now_ms = view.wall_now_ms
    cooling = allowance.cooldown_until_ms > now_ms
    remaining = algorithms.left(allowance.rate, allowance.meter, now_ms)
    waiting = wait_queue.head(view, WAIT_QUEUE_KIND, allowance.id) is not None
    if not cooling and not waiting and remaining >= units:
        return None
    available_ms = available_at(view, allowance, units)
    facts: dict[str, Any] = {"remaining": remaining, "waiting": wait_queue.length(view, WAIT_QUEUE_KIND, allowance.id)}
    error, message = ALLOWANCE_EXHAUSTED, f"{allowance.name!r} has {remaining} of {allowance.rate.limit} units left"
    if cooling:
        until = time_text(allowance.cooldown_until_ms)
        error, message, facts = ALLOWANCE_COOLDOWN, f"{allowance.name!r} cools down until {until}", {}
        facts["cooldownUntil"] = until
    elif waiting:
        message = f"others wait in line for {allowance.name!r}"
    hint_ms = min(available_ms - now_ms, RETRY_AFTER_MS_MAX)
    return ApiError(error, message, retry_after_ms=hint_ms, availableAt=time_text(available_ms), **facts)


def available_at(view: View, allowance: Quota, units: int) -> int:
    """The wall time in milliseconds at which a newcomer may have so many units, as far as can be known now.

    What is asked for in line counts as taken before. Who waits for a quota outside its line looks again then.
    """
    from_ms = max(view.wall_now_ms, allowance.cooldown_until_ms)
    asked = wait_queue.requested_units(view, WAIT_QUEUE_KIND, allowance.id)
    return algorithms.fits_at(allowance.rate, allowance.meter, asked + units, from_ms)


def require_units(allowance: Quota, units: int) -> None:
    """Raises VALIDATION_FAILED for more units than there can ever be at once."""
    if units > allowance.rate.limit:
        raise ApiError(
            VALIDATION_FAILED, f"units: must be at most {allowance.rate.limit}, the unitsLimit of {allowance.name!r}"
        )


# ---------------------------------------------------------------------- changing a quota


def cool_down(context: Context, allowance: Quota, until_ms: int, facts: dict[str, Any]) -> Quota:
    """Give nobody anything until that wall time, or the later one that is set already. facts: for the event."""
    if until_ms <= allowance.cooldown_until_ms:
        return allowance
    allowance = context.rows(QUOTAS).put(msgspec.structs.replace(allowance, cooldown_until_ms=until_ms))
    context.emit(
        "allowance.paused",
        ("allowance", allowance.id),
        name=allowance.name,
        cooldownUntil=time_text(until_ms),
        **facts,
    )
    return reschedule(context, allowance)


def set_rate(context: Context, allowance: Quota, rate: Rate) -> Quota:
    """Go on with other settings. Whoever waits for more units than there can be from now on is cancelled."""
    meter = algorithms.convert(allowance.rate, rate, allowance.meter, context.wall_now_ms)
    allowance = context.rows(QUOTAS).put(msgspec.structs.replace(allowance, rate=rate, meter=meter))
    wait_queue.give_up_above(context, WAIT_QUEUE_KIND, allowance.id, rate.limit, SERVE_BATCH_MAX)
    return reschedule(context, allowance)


def reschedule(context: Context, allowance: Quota) -> Quota:
    """Set the moment at which time does something to a quota, after anything that it depends on."""
    rate, meter, now_ms = allowance.rate, allowance.meter, context.wall_now_ms
    first = wait_queue.head(context, WAIT_QUEUE_KIND, allowance.id)
    turn_at_ms: int | None = None
    if first is not None:
        turn_at_ms = _servable_at(context, allowance, first)
    elif algorithms.used(rate, meter, now_ms) > 0:
        turn_at_ms = algorithms.fits_at(rate, meter, rate.limit, now_ms)
    else:
        meter = Meter()
    if (turn_at_ms, meter) == (allowance.turn_at_ms, allowance.meter):
        return allowance
    return context.rows(QUOTAS).put(msgspec.structs.replace(allowance, turn_at_ms=turn_at_ms, meter=meter))


def _servable_at(view: View, allowance: Quota, first: Waiter) -> int:
    """When the first in line can be served; at once if there is anybody in line whom a lowered limit never lets be."""
    if wait_queue.any_above(view, WAIT_QUEUE_KIND, allowance.id, allowance.rate.limit):
        return view.wall_now_ms + 1
    from_ms = max(view.wall_now_ms, allowance.cooldown_until_ms)
    return algorithms.fits_at(allowance.rate, allowance.meter, first.units, from_ms)


def _continue_later(context: Context, allowance: Quota) -> Quota:
    """There is more to do than one step does: go on with the next entry."""
    at_ms = context.wall_now_ms + 1
    return context.rows(QUOTAS).put(msgspec.structs.replace(allowance, turn_at_ms=at_ms))


def _serve_waiters(context: Context, allowance: Quota) -> None:
    """Serve those whose turn it is, in order, a bounded number of them."""
    begun = wait_queue.length(context, WAIT_QUEUE_KIND, allowance.id)
    wait_queue.give_up_above(context, WAIT_QUEUE_KIND, allowance.id, allowance.rate.limit, SERVE_BATCH_MAX)
    if wait_queue.any_above(context, WAIT_QUEUE_KIND, allowance.id, allowance.rate.limit):
        _continue_later(context, allowance)
        return
    while begun - wait_queue.length(context, WAIT_QUEUE_KIND, allowance.id) < SERVE_BATCH_MAX:
        first = wait_queue.select_next(context, WAIT_QUEUE_KIND, allowance.id)
        if first is None or _servable_at(context, allowance, first) > context.wall_now_ms:
            break
        allowance, consumption = _spend(context, allowance, first.units, first.scope_id, first.holder, first)
        wait_queue.serve(context, first, GRANTED, consumption)
    allowance = reschedule(context, allowance)
    if allowance.turn_at_ms is not None and allowance.turn_at_ms <= context.wall_now_ms:
        _continue_later(context, allowance)


def _on_head_changed(context: Context, line: str) -> None:
    allowance = context.rows(QUOTAS).get(line)
    if allowance is not None:
        reschedule(context, allowance)


# ---------------------------------------------------------------------- looking


def find(view: View, allowance_id: str) -> Quota:
    """The quota of that id in the request's space. Raises NOT_FOUND."""
    allowance = view.rows(QUOTAS).get(allowance_id)
    if allowance is None or allowance.space != view.space:
        raise ApiError(NOT_FOUND, f"there is no allowance {allowance_id!r} in this space")
    return allowance


def find_by_name(view: View, name: str) -> Quota | None:
    """The quota of that name in the request's space."""
    return view.rows(QUOTAS).find(BY_NAME, (view.space, name))


def topics(allowance_id: str) -> tuple[Topic, ...]:
    """What is touched when units may be there, or nobody waits for them any more; time alone touches nothing."""
    return (QUOTAS.name, allowance_id), (wait_queue.WAITERS.name, allowance_id)


# ---------------------------------------------------------------------- the table

BY_NAME: Unique[Quota] = Unique(by=lambda a: (a.space, a.name))
IN_SPACE: Ordered[Quota] = Ordered(group=lambda a: a.space, order=lambda a: a.id)

QUOTAS = Table(
    "allowances",
    Quota,
    key=lambda a: a.id,
    space=lambda a: a.space,
    weight=lambda a: 512 + len(a.name) + 16 * len(a.meter.log),
    indexes=(BY_NAME, IN_SPACE),
    due=(Due("allowances.turn", "wall", at=lambda a: a.turn_at_ms, run=_serve_waiters),),
)

wait_queue.declare(
    WAIT_QUEUE_KIND,
    moved=_on_head_changed,
    kept=True,
    told=lambda view, line: {"allowanceId": line, "name": view.rows(QUOTAS)[line].name},
)
cleanup_hooks.register_space("allowances", remove=cleanup_hooks.delete_step(QUOTAS, IN_SPACE))
