"""Quota records (`allowances` in the API), and the transitions that consume units and serve waiters.

Only a hold can correct what it consumed. Waiters are served in strict FIFO order: while a quota has a waiter, no new
request is granted, however small. Nothing is granted during a cooldown. Windows and cooldowns use wall time, and wait
timeouts use lease time.

Each quota has one deadline, `turn_at_ms`. With waiters, it is the time at which the first waiter can be served. The log
entry that reaches it serves as many waiters as there are units for, without any client request. Without waiters, it is
the time at which the quota is fully replenished, so that readers of an idle quota see it as full again. That time is
rounded up to a whole second. Every change that can move the deadline calls `reschedule`; nothing is written in between.
`leasing.waiter_outcomes` keeps the outcomes of finished waiters.

To take units atomically with other resources, call `shortage` and then `take` in one operation.
"""

from typing import Any

import msgspec
from msgspec import UNSET, UnsetType

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import event_types
from runstate_statemachine.leasing import keyed, wait_queue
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

WAIT_QUEUE_KIND = "allowances"  # stored in waiter records
GRANTED = "GRANTED"
QUOTAS_MAX = 10_000  # per space, because the list is not paginated
# On an idle cluster, each deadline costs a log entry. Quotas that are replenished within one step share theirs.
REPLENISH_STEP_MS = 1_000
SERVE_BATCH_MAX = 128  # waiters that one step serves or cancels
RETRY_AFTER_MS_MAX = 86_400_000  # upper bound of the retry hint

event_types(
    allowance_created="a quota was created",
    allowance_changed="the settings of a quota were changed",
    allowance_consumed="a client consumed units of a quota; `waiterId` is set if it waited",
    allowance_corrected="a hold used fewer or more units of a quota than it took; `units` is the amount used",
    allowance_paused="a cooldown was started or extended; the quota grants no units until `cooldownUntil`",
)


class Quota(Record, frozen=True):
    """A rate limit in a space. All times are wall time.

    Attributes:
        cooldown_until_ms: End of the latest cooldown, or 0 if there has been none.
        turn_at_ms: When the first waiter can be served or, without waiters, when the quota is fully replenished. None
            if the quota is full and has no waiters.
        key, key_update: See `leasing.keyed`.
    """

    id: str
    space: str
    name: str
    rate: Rate
    created_at_ms: int
    meter: Meter = Meter()
    cooldown_until_ms: int = 0
    turn_at_ms: int | None = None
    key: keyed.KeyOf | UnsetType = UNSET
    key_update: keyed.KeyUpdate | UnsetType = UNSET


# ---------------------------------------------------------------------- taking


def take(context: Context, quota: Quota, units: int, scope_id: str, holder: str) -> str:
    """Consume units and return the consumption ID. `shortage` must have returned None."""
    assert shortage(context, quota, units) is None, quota
    quota, consumption = _spend(context, quota, units, scope_id, holder)
    reschedule(context, quota)
    return consumption


def take_refundable(context: Context, quota: Quota, units: int, scope_id: str, holder: str) -> None:
    """Consume units that `correct` can refund. They must be available, and no waiter may be ahead of the caller."""
    reschedule(context, _spend(context, quota, units, scope_id, holder, refundable=True)[0])


def correct(context: Context, quota: Quota, taken: int, used: int, taken_ms: int, scope_id: str, holder: str) -> None:
    """Replace a refundable take at the wall time `taken_ms` by the units actually used."""
    rate, now_ms = quota.rate, context.wall_now_ms
    if used < taken:
        meter = algorithms.refund(rate, quota.meter, taken - used, taken_ms, now_ms)
    else:
        meter = algorithms.overdraw(rate, quota.meter, used - taken, now_ms)
    reschedule(context, context.rows(QUOTAS).put(msgspec.structs.replace(quota, meter=meter)))
    facts = {"units": used, "taken": taken, "holder": holder, "remaining": algorithms.left(rate, meter, now_ms)}
    context.emit("allowance.corrected", ("allowance", quota.id), scope_id, name=quota.name, **facts)


def grant_without_waiting(context: Context, quota: Quota, units: int, scope_id: str, holder: str) -> WaiterOutcome:
    """Consume units for a wait request that can be served immediately, and record it as a GRANTED waiter."""
    consumption = take(context, quota, units, scope_id, holder)
    return wait_queue.pass_through(
        context,
        WAIT_QUEUE_KIND,
        quota.id,
        scope_id=scope_id,
        holder=holder,
        units=units,
        state=GRANTED,
        result=consumption,
    )


def _spend(
    context: Context,
    quota: Quota,
    units: int,
    scope_id: str,
    holder: str,
    waiter: Waiter | None = None,
    *,
    refundable: bool = False,
) -> tuple[Quota, str]:
    """Count the units and emit the event. All consumption goes through here."""
    now_ms = context.wall_now_ms
    assert quota.cooldown_until_ms <= now_ms, quota
    meter = algorithms.take(quota.rate, quota.meter, units, now_ms, refundable=refundable)
    quota = context.rows(QUOTAS).put(msgspec.structs.replace(quota, meter=meter))
    consumption = context.new_id("con")
    context.emit(
        "allowance.consumed",
        ("allowance", quota.id),
        scope_id,
        consumptionId=consumption,
        name=quota.name,
        units=units,
        holder=holder,
        remaining=algorithms.left(quota.rate, meter, now_ms),
        **({} if waiter is None else {"waiterId": waiter.id}),
    )
    return quota, consumption


def shortage(view: View, quota: Quota, units: int) -> ApiError | None:
    """Return the error that a new request for `units` would get now, or None if it can be granted.

    The error says when a retry may succeed: after the cooldown, once there are enough units for all waiters and for
    this request.
    """
    now_ms = view.wall_now_ms
    cooling = quota.cooldown_until_ms > now_ms
    remaining = algorithms.left(quota.rate, quota.meter, now_ms)
    waiting = wait_queue.head(view, WAIT_QUEUE_KIND, quota.id) is not None
    if not cooling and not waiting and remaining >= units:
        return None
    available_ms = available_at(view, quota, units)
    facts: dict[str, Any] = {"remaining": remaining, "waiting": wait_queue.length(view, WAIT_QUEUE_KIND, quota.id)}
    error, message = ALLOWANCE_EXHAUSTED, f"{quota.name!r} has {remaining} of {quota.rate.limit} units left"
    if cooling:
        until = time_text(quota.cooldown_until_ms)
        error, message, facts = ALLOWANCE_COOLDOWN, f"{quota.name!r} is in cooldown until {until}", {}
        facts["cooldownUntil"] = until
    elif waiting:
        message = f"other clients are already waiting for {quota.name!r}"
    hint_ms = min(available_ms - now_ms, RETRY_AFTER_MS_MAX)
    return ApiError(error, message, retry_after_ms=hint_ms, availableAt=time_text(available_ms), **facts)


def available_at(view: View, quota: Quota, units: int) -> int:
    """Estimate the wall time at which a new request for `units` can be granted.

    Units requested by waiters count as taken first. Callers that wait outside the wait queue retry at that time.
    """
    from_ms = max(view.wall_now_ms, quota.cooldown_until_ms)
    requested = wait_queue.requested_units(view, WAIT_QUEUE_KIND, quota.id)
    return algorithms.fits_at(quota.rate, quota.meter, requested + units, from_ms)


def require_units(quota: Quota, units: int) -> None:
    """Raise VALIDATION_FAILED if `units` exceeds the quota's limit."""
    if units > quota.rate.limit:
        raise ApiError(
            VALIDATION_FAILED, f"units: must be at most {quota.rate.limit}, the unitsLimit of {quota.name!r}"
        )


# ---------------------------------------------------------------------- changing a quota


def cool_down(context: Context, quota: Quota, until_ms: int, facts: dict[str, Any]) -> Quota:
    """Grant nothing until wall time `until_ms`. Never shortens a cooldown. `facts` is additional event data."""
    if until_ms <= quota.cooldown_until_ms:
        return quota
    quota = context.rows(QUOTAS).put(msgspec.structs.replace(quota, cooldown_until_ms=until_ms))
    context.emit(
        "allowance.paused",
        ("allowance", quota.id),
        name=quota.name,
        cooldownUntil=time_text(until_ms),
        **facts,
    )
    return reschedule(context, quota)


def set_rate(context: Context, quota: Quota, rate: Rate) -> Quota:
    """Change the settings of a quota and its keys. Waiters that need more than the new limit are cancelled."""
    _update_keys(context, _set_own_rate(context, quota, rate), "")
    return context.rows(QUOTAS)[quota.id]


def _set_own_rate(context: Context, quota: Quota, rate: Rate) -> Quota:
    if rate == quota.rate:
        return quota
    meter = algorithms.convert(quota.rate, rate, quota.meter, context.wall_now_ms)
    quota = context.rows(QUOTAS).put(msgspec.structs.replace(quota, rate=rate, meter=meter))
    wait_queue.give_up_above(context, WAIT_QUEUE_KIND, quota.id, rate.limit, SERVE_BATCH_MAX)
    return reschedule(context, quota)


def reschedule(context: Context, quota: Quota) -> Quota:
    """Recompute `turn_at_ms`. Call this after any change that the deadline depends on."""
    rate, meter, now_ms = quota.rate, quota.meter, context.wall_now_ms
    first = wait_queue.head(context, WAIT_QUEUE_KIND, quota.id)
    turn_at_ms = None if first is None else _servable_at(context, quota, first)
    if first is not None and first.hold_id is not UNSET and turn_at_ms == now_ms:
        wait_queue.wake_hold(context, first)
        turn_at_ms = None
    if turn_at_ms is None and algorithms.used(rate, meter, now_ms) > 0:
        turn_at_ms = algorithms.fits_at(rate, meter, rate.limit, now_ms)
        if first is None and context.feature_level >= 4:
            turn_at_ms = -(-turn_at_ms // REPLENISH_STEP_MS) * REPLENISH_STEP_MS
    elif turn_at_ms is None:
        meter = Meter()
    if (turn_at_ms, meter) == (quota.turn_at_ms, quota.meter):
        return quota
    return context.rows(QUOTAS).put(msgspec.structs.replace(quota, turn_at_ms=turn_at_ms, meter=meter))


def _servable_at(view: View, quota: Quota, first: Waiter) -> int:
    """Return when the first waiter can be served, or the next millisecond if oversized waiters must be cancelled."""
    if wait_queue.any_above(view, WAIT_QUEUE_KIND, quota.id, quota.rate.limit):
        return view.wall_now_ms + 1
    from_ms = max(view.wall_now_ms, quota.cooldown_until_ms)
    return algorithms.fits_at(quota.rate, quota.meter, first.units, from_ms)


def _continue_later(context: Context, quota: Quota) -> Quota:
    """Schedule the remaining work for the next millisecond."""
    at_ms = context.wall_now_ms + 1
    return context.rows(QUOTAS).put(msgspec.structs.replace(quota, turn_at_ms=at_ms))


def _serve_waiters(context: Context, quota: Quota) -> None:
    """Serve waiters in FIFO order, in a batch of bounded size."""
    initial = wait_queue.length(context, WAIT_QUEUE_KIND, quota.id)
    wait_queue.give_up_above(context, WAIT_QUEUE_KIND, quota.id, quota.rate.limit, SERVE_BATCH_MAX)
    if wait_queue.any_above(context, WAIT_QUEUE_KIND, quota.id, quota.rate.limit):
        _continue_later(context, quota)
        return
    while initial - wait_queue.length(context, WAIT_QUEUE_KIND, quota.id) < SERVE_BATCH_MAX:
        first = wait_queue.select_next(context, WAIT_QUEUE_KIND, quota.id)
        if first is None or first.hold_id is not UNSET or _servable_at(context, quota, first) > context.wall_now_ms:
            break
        quota, consumption = _spend(context, quota, first.units, first.scope_id, first.holder, first)
        wait_queue.serve(context, first, GRANTED, consumption)
    quota = reschedule(context, quota)
    if quota.turn_at_ms is not None and quota.turn_at_ms <= context.wall_now_ms:
        _continue_later(context, quota)


def _on_head_changed(context: Context, queue_id: str) -> None:
    quota = context.rows(QUOTAS).get(queue_id)
    if quota is not None:
        reschedule(context, quota)


# ---------------------------------------------------------------------- keys


def for_key(context: Context, quota: Quota, key: str | None) -> Quota:
    """Return the record that counts a key's usage, and create it if necessary. Without a key, return the quota."""
    if key is None:
        return quota
    found = keyed.find(context, QUOTAS, quota.id, key)
    if found is not None:
        return _set_own_rate(context, found, quota.rate)  # an update may not have reached it yet
    return context.rows(QUOTAS).put(unused_key(context, quota, key, context.new_id("alw")))


def unused_key(view: View, quota: Quota, key: str, id_: str) -> Quota:
    """Return a record for a key that has no usage, without storing it."""
    fields = keyed.new_fields(view, quota, key)
    return Quota(id_, quota.space, rate=quota.rate, created_at_ms=view.wall_now_ms, **fields)


def _update_keys(context: Context, quota: Quota, after_id: str) -> None:
    keyed.update(context, QUOTAS, quota, after_id, lambda one: _set_own_rate(context, one, quota.rate))


def _continue_update(context: Context, quota: Quota) -> None:
    assert quota.key_update is not UNSET, quota
    _update_keys(context, quota, quota.key_update.after_id)


def _delete_if_idle(context: Context, quota: Quota) -> None:
    now_ms = context.wall_now_ms
    idle_ms = algorithms.fits_at(quota.rate, quota.meter, quota.rate.limit, max(now_ms, quota.cooldown_until_ms))
    if idle_ms > now_ms or wait_queue.size(context, WAIT_QUEUE_KIND, quota.id):
        keyed.keep(context, QUOTAS, quota, idle_ms)
    else:
        context.rows(QUOTAS).delete(quota.id)


# ---------------------------------------------------------------------- lookups


def find(view: View, allowance_id: str) -> Quota:
    """Return the quota with this ID in the request's space. Raises NOT_FOUND."""
    quota = view.rows(QUOTAS).get(allowance_id)
    if quota is None or quota.space != view.space:
        raise ApiError(NOT_FOUND, f"there is no quota {allowance_id!r} in this space")
    return quota


def find_by_name(view: View, name: str) -> Quota | None:
    """Return the quota with this name in the request's space, or None."""
    return view.rows(QUOTAS).find(BY_NAME, (view.space, name))


def topics(allowance_id: str) -> tuple[Topic, ...]:
    """Return the topics that are notified when the quota or its wait queue changes. Time alone notifies neither."""
    return (QUOTAS.name, allowance_id), (wait_queue.WAITERS.name, allowance_id)


# ---------------------------------------------------------------------- table

BY_NAME: Unique[Quota] = Unique(by=lambda a: (a.space, a.name) if a.key is UNSET else None)
IN_SPACE: Ordered[Quota] = Ordered(group=lambda a: a.space if a.key is UNSET else None, order=lambda a: a.id)
IN_NAME_ORDER: Ordered[Quota] = Ordered(group=IN_SPACE.group, order=lambda a: a.name, fixed=True)

QUOTAS = Table(
    "allowances",
    Quota,
    key=lambda a: a.id,
    space=lambda a: a.space,
    weight=lambda a: 512 + len(a.name) + 16 * len(a.meter.log),
    indexes=(BY_NAME, IN_SPACE, IN_NAME_ORDER, *keyed.INDEXES),
    due=(
        Due("allowances.turn", "wall", at=lambda a: a.turn_at_ms, run=_serve_waiters),
        Due("allowances.idle-key", "wall", at=keyed.check_at, run=_delete_if_idle),
        Due("allowances.update-keys", "wall", at=keyed.update_at, run=_continue_update),
    ),
)

wait_queue.declare(
    WAIT_QUEUE_KIND,
    moved=_on_head_changed,
    kept=True,
    describe=lambda view, queue_id: {"allowanceId": queue_id, "name": view.rows(QUOTAS)[queue_id].name},
    parent=lambda view, queue_id: keyed.parent_of(view.rows(QUOTAS)[queue_id]),
)
cleanup_hooks.register_space("allowances", remove=cleanup_hooks.delete_step(QUOTAS, IN_SPACE))
cleanup_hooks.register_space("allowances.keys", remove=cleanup_hooks.delete_step(QUOTAS, keyed.IN_SPACE))
