"""The calls of the API on quotas: make, look up, change, list, consume, cool down. Waiting is in `allowance_waiters`.

A quota's name is its identity in the space. Making one that exists checks it: the settings that are given must be those
that it has. Changing them on purpose is a call of its own.
"""

from __future__ import annotations

from typing import Annotated, Any, Literal, TypeAlias

from msgspec import UNSET, Meta, UnsetType

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import Permission, operation, query
from runstate_statemachine.leasing import wait_queue
from runstate_statemachine.primitives.quotas import algorithms
from runstate_statemachine.primitives.quotas import state as quotas
from runstate_statemachine.primitives.quotas.algorithms import FIXED, Rate
from runstate_statemachine.primitives.quotas.state import IN_SPACE, QUOTAS, QUOTAS_MAX, WAIT_QUEUE_KIND, Quota
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.errors import (
    ALLOWANCE_COOLDOWN,
    ALLOWANCE_EXHAUSTED,
    CONFLICT,
    DEADLINE_EXCEEDED,
    NOT_FOUND,
    RESOURCE_EXHAUSTED,
    SCOPE_CANCELLED,
    VALIDATION_FAILED,
    ApiError,
)
from runstate_statemachine.schema.types import COUNT_MAX, Id, Name, Request, Response, Text, time_text

CONFIGURE = frozenset({Permission.RESOURCE_CONFIG})

Units: TypeAlias = Annotated[int, Meta(ge=1, le=COUNT_MAX)]
WindowSeconds: TypeAlias = Annotated[int, Meta(ge=1, le=86_400)]
Mode: TypeAlias = Literal["FIXED", "SLIDING", "TOKEN_BUCKET"]


class CreateAllowance(Request, frozen=True):
    """mode: FIXED for a new one when absent."""

    name: Name
    units_limit: Units
    window_seconds: WindowSeconds
    mode: Mode | None = None


class DeclareAllowance(Request, frozen=True):
    """Without settings it only looks up."""

    name: Name
    units_limit: Units | None = None
    window_seconds: WindowSeconds | None = None
    mode: Mode | None = None


class ChangeAllowance(Request, frozen=True):
    """What is absent stays."""

    allowance_id: Id
    units_limit: Units | None = None
    window_seconds: WindowSeconds | None = None
    mode: Mode | None = None


class ListAllowances(Request, frozen=True):
    pass


class OneAllowance(Request, frozen=True):
    allowance_id: Id


class ConsumeAllowance(Request, frozen=True):
    """dry_run: tell what would happen, and take nothing."""

    allowance_id: Id
    scope_id: Id
    holder: Name
    units: Units = 1
    dry_run: bool = False


class CoolDownAllowance(Request, frozen=True):
    allowance_id: Id
    seconds: Annotated[int, Meta(ge=1, le=3600)]
    reason: Text | None = None


class AllowanceSettings(Response, frozen=True):
    id: str
    name: str
    units_limit: int
    window_seconds: int
    mode: Mode


class AllowanceView(AllowanceSettings, frozen=True):
    """window_start: since when `consumed` is counted. cooldown_until: null when it does not cool down. waiting: how
    many stand in line.
    """

    window_start: str
    consumed: int
    remaining: int
    cooldown_until: str | None
    waiting: int
    created_at: str


class Allowances(Response, frozen=True):
    allowances: list[AllowanceView]


class AllowanceConsumed(Response, frozen=True):
    """consumption_id: absent from a dry run. remaining: after it."""

    units: int
    window_start: str
    remaining: int
    consumption_id: str | UnsetType = UNSET


class AllowanceCooledDown(Response, frozen=True):
    cooldown_until: str


# ---------------------------------------------------------------------- settings


@operation(
    "allowances.create",
    "POST /allowances",
    permissions=CONFIGURE,
    audited=True,
    errors=(CONFLICT, RESOURCE_EXHAUSTED),
    events=("allowance.created",),
)
def create(context: Context, request: CreateAllowance) -> AllowanceSettings:
    """Make a quota. One that has the name already is answered if the settings given are its own, else CONFLICT."""
    found = quotas.find_by_name(context, request.name)
    if found is not None:
        return _check_settings(found, request)
    return _add(context, request.name, request.units_limit, request.window_seconds, request.mode)


def _look_up(view: View, request: DeclareAllowance) -> AllowanceSettings | None:
    found = quotas.find_by_name(view, request.name)
    if found is not None:
        return _check_settings(found, request)
    if request.units_limit is None and request.window_seconds is None and request.mode is None:
        raise ApiError(NOT_FOUND, f"there is no allowance named {request.name!r} in this space")
    return None


@operation(
    "allowances.declare",
    "PUT /allowances/by-name/{name}",
    permissions=CONFIGURE,
    repeatable=True,
    audited=True,
    lookup=_look_up,
    errors=(NOT_FOUND, CONFLICT, RESOURCE_EXHAUSTED),
    events=("allowance.created",),
)
def declare(context: Context, request: DeclareAllowance) -> AllowanceSettings:
    """Look a quota up by its name, check the settings given against its own, or make it.

    Without settings one that does not exist is NOT_FOUND. Making one needs `unitsLimit` and `windowSeconds`.
    """
    if request.units_limit is None or request.window_seconds is None:
        missing = "unitsLimit" if request.units_limit is None else "windowSeconds"
        raise ApiError(VALIDATION_FAILED, f"{missing}: is needed to make the allowance {request.name!r}, which is new")
    return _add(context, request.name, request.units_limit, request.window_seconds, request.mode)


@operation(
    "allowances.change",
    "PATCH /allowances/{allowanceId}",
    permissions=CONFIGURE,
    repeatable=True,
    audited=True,
    errors=(NOT_FOUND,),
    events=("allowance.changed",),
)
def change(context: Context, request: ChangeAllowance) -> AllowanceSettings:
    """Change settings of a quota on purpose. What was consumed goes on counting.

    A token bucket lacks at most its size: made small and then big again, it has all but the small one's units at once.
    Whoever waits for more units than the new limit is cancelled.
    """
    old = quotas.find(context, request.allowance_id)
    rate = Rate(
        mode=request.mode or old.rate.mode,
        limit=request.units_limit or old.rate.limit,
        window_ms=old.rate.window_ms if request.window_seconds is None else request.window_seconds * 1000,
    )
    if rate == old.rate:
        return _settings(old)
    new = quotas.set_rate(context, old, rate)
    context.emit("allowance.changed", ("allowance", new.id), name=new.name, **_facts(rate))
    return _settings(new)


def _add(context: Context, name: str, units_limit: int, window_seconds: int, mode: Mode | None) -> AllowanceSettings:
    rows = context.rows(QUOTAS)
    if rows.count(IN_SPACE, context.space) >= QUOTAS_MAX:
        raise ApiError(RESOURCE_EXHAUSTED, f"the space has its maximum of {QUOTAS_MAX} allowances")
    rate = Rate(mode or FIXED, units_limit, window_seconds * 1000)
    made = rows.put(Quota(context.new_id("alw"), context.space, name, rate, context.wall_now_ms))
    context.emit("allowance.created", ("allowance", made.id), name=name, **_facts(rate))
    context.mark_created()
    return _settings(made)


def _check_settings(found: Quota, request: CreateAllowance | DeclareAllowance) -> AllowanceSettings:
    has = _facts(found.rate)
    wants = {"unitsLimit": request.units_limit, "windowSeconds": request.window_seconds, "mode": request.mode}
    differs = [field for field, value in wants.items() if value not in (None, has[field])]
    if differs:
        pairs = ", ".join(f"{field} is {has[field]}, not {wants[field]}" for field in differs)
        raise ApiError(CONFLICT, f"allowance {found.name!r} exists with other settings: {pairs}", differs=differs)
    return _settings(found)


def _facts(rate: Rate) -> dict[str, Any]:
    return {"unitsLimit": rate.limit, "windowSeconds": rate.window_ms // 1000, "mode": rate.mode}


def _settings(allowance: Quota) -> AllowanceSettings:
    rate = allowance.rate
    return AllowanceSettings(
        allowance.id,
        allowance.name,
        rate.limit,
        rate.window_ms // 1000,
        rate.mode,  # type: ignore[arg-type]
    )


# ---------------------------------------------------------------------- taking units, and none


@operation(
    "allowances.consume",
    "POST /allowances/{allowanceId}/consume",
    permissions=CONFIGURE,
    errors=(NOT_FOUND, SCOPE_CANCELLED, DEADLINE_EXCEEDED, ALLOWANCE_EXHAUSTED, ALLOWANCE_COOLDOWN),
    events=("allowance.consumed",),
)
def consume(context: Context, request: ConsumeAllowance) -> AllowanceConsumed:
    """Spend units at once. ALLOWANCE_EXHAUSTED: they are not there, or others wait in line for them."""
    runs.require_active(context, request.scope_id)
    allowance = quotas.find(context, request.allowance_id)
    quotas.require_units(allowance, request.units)
    shortage = quotas.shortage(context, allowance, request.units)
    if shortage is not None:
        raise shortage
    rate, now_ms = allowance.rate, context.wall_now_ms
    remaining = algorithms.left(rate, allowance.meter, now_ms) - request.units
    window_start = time_text(algorithms.window_start(rate, now_ms))
    if request.dry_run:
        return AllowanceConsumed(request.units, window_start, remaining)
    consumption = quotas.take(context, allowance, request.units, request.scope_id, request.holder)
    context.mark_created()
    return AllowanceConsumed(request.units, window_start, remaining, consumption)


@operation(
    "allowances.cool-down",
    "POST /allowances/{allowanceId}/cooldown",
    permissions=CONFIGURE,
    errors=(NOT_FOUND,),
    events=("allowance.paused",),
)
def cool_down(context: Context, request: CoolDownAllowance) -> AllowanceCooledDown:
    """Give nobody any units for so many seconds; one that lasts longer already is not shortened."""
    allowance = quotas.find(context, request.allowance_id)
    facts = {} if request.reason is None else {"reason": request.reason}
    until_ms = context.wall_now_ms + request.seconds * 1000
    allowance = quotas.cool_down(context, allowance, until_ms, facts)
    return AllowanceCooledDown(time_text(allowance.cooldown_until_ms))


# ---------------------------------------------------------------------- looking


@query("allowances.get", "GET /allowances/{allowanceId}", errors=(NOT_FOUND,))
def get(view: View, request: OneAllowance) -> AllowanceView:
    """A quota: its settings, what of it is left now, and how many wait."""
    return _view(view, quotas.find(view, request.allowance_id))


@query("allowances.list", "GET /allowances")
def list_all(view: View, request: ListAllowances) -> Allowances:
    """All quotas of the space, oldest first; there are at most 10,000."""
    rows = view.rows(QUOTAS).ordered(IN_SPACE, view.space)
    return Allowances([_view(view, allowance) for allowance in rows])


def _view(view: View, allowance: Quota) -> AllowanceView:
    rate, meter, now_ms = allowance.rate, allowance.meter, view.wall_now_ms
    cooling = allowance.cooldown_until_ms > now_ms
    return AllowanceView(
        allowance.id,
        allowance.name,
        rate.limit,
        rate.window_ms // 1000,
        rate.mode,  # type: ignore[arg-type]
        window_start=time_text(algorithms.window_start(rate, now_ms)),
        consumed=algorithms.used(rate, meter, now_ms),
        remaining=algorithms.left(rate, meter, now_ms),
        cooldown_until=time_text(allowance.cooldown_until_ms) if cooling else None,
        waiting=wait_queue.length(view, WAIT_QUEUE_KIND, allowance.id),
        created_at=time_text(allowance.created_at_ms),
    )
