"""Operations and queries on quotas: create, declare by name, change, consume, cool down, get and list.

Names are unique within a space. Creating or declaring an existing quota checks the given settings; only `PATCH` changes
them.
"""

from typing import Annotated, Any, Literal, TypeAlias

from msgspec import UNSET, Meta, UnsetType
from msgspec.structs import replace

from runstate_statemachine.core import settings_history
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import Audit, Permission, operation, query
from runstate_statemachine.leasing import keyed, wait_queue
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
from runstate_statemachine.schema.types import COUNT_MAX, Id, LimitKey, Name, Request, Response, Text, time_text

CONFIGURE = frozenset({Permission.RESOURCE_CONFIG})

Units: TypeAlias = Annotated[int, Meta(ge=1, le=COUNT_MAX)]
WindowSeconds: TypeAlias = Annotated[int, Meta(ge=1, le=86_400)]
Mode: TypeAlias = Literal["FIXED", "SLIDING", "TOKEN_BUCKET"]


class CreateAllowance(Request, frozen=True):
    """Create a quota. The `mode` of a new quota defaults to FIXED."""

    name: Name
    units_limit: Units
    window_seconds: WindowSeconds
    mode: Mode | None = None


class DeclareAllowance(Request, frozen=True):
    """Declare a quota. Without settings, only look it up."""

    name: Name
    units_limit: Units | None = None
    window_seconds: WindowSeconds | None = None
    mode: Mode | None = None
    accept_earlier: bool = False


class ChangeAllowance(Request, frozen=True):
    """Change a quota. Omitted settings are unchanged."""

    allowance_id: Id
    units_limit: Units | None = None
    window_seconds: WindowSeconds | None = None
    mode: Mode | None = None


class ListAllowances(Request, frozen=True):
    pass


class OneAllowance(Request, frozen=True):
    allowance_id: Id


class GetAllowance(Request, frozen=True):
    allowance_id: Id
    key: LimitKey | None = None


class ConsumeAllowance(Request, frozen=True):
    """Consume units. With `dry_run`, report the outcome without consuming any."""

    allowance_id: Id
    scope_id: Id
    holder: Name
    units: Units = 1
    dry_run: bool = False
    key: LimitKey | None = None


class CoolDownAllowance(Request, frozen=True):
    allowance_id: Id
    seconds: Annotated[int, Meta(ge=1, le=3600)]
    reason: Text | None = None
    key: LimitKey | None = None


class AllowanceSettings(Response, frozen=True):
    id: str
    name: str
    units_limit: int
    window_seconds: int
    mode: Mode


class AllowanceView(AllowanceSettings, frozen=True):
    """A quota and its current usage.

    - `windowStart`: The start of the period that `consumed` covers.
    - `cooldownUntil`: The end of the current cooldown, or null.
    - `consumed`: It exceeds the limit while the quota is in debt.
    - `waiting`: The number of waiters, including those for its keys.
    - `keys`: The number of keys that are in use or were recently, if any. Only `waiting` includes them.
    """

    window_start: str
    consumed: int
    remaining: int
    cooldown_until: str | None
    waiting: int
    created_at: str
    keys: int | UnsetType = UNSET


class Allowances(Response, frozen=True):
    allowances: list[AllowanceView]


class AllowanceConsumed(Response, frozen=True):
    """A consumption of units. `remaining` is what is left afterwards. `consumptionId` is absent in a dry run."""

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
    drains=True,
    audit=Audit.FULL,
    statuses=(200, 201),
    errors=(CONFLICT, RESOURCE_EXHAUSTED),
    events=("allowance.created",),
)
def create(context: Context, request: CreateAllowance) -> AllowanceSettings:
    """Create a quota.

    If a quota with this name and the given settings exists, it is returned. Fails with CONFLICT if its settings differ.
    """
    found = quotas.find_by_name(context, request.name)
    if found is not None:
        return _check_settings(context, found, request)
    return _add(context, request.name, request.units_limit, request.window_seconds, request.mode)


def _look_up(view: View, request: DeclareAllowance) -> AllowanceSettings | None:
    found = quotas.find_by_name(view, request.name)
    if found is not None:
        return _check_settings(view, found, request, accept_earlier=request.accept_earlier)
    if request.units_limit is None and request.window_seconds is None and request.mode is None:
        raise ApiError(NOT_FOUND, f"there is no quota named {request.name!r} in this space")
    return None


@operation(
    "allowances.declare",
    "PUT /allowances/by-name/{name}",
    permissions=CONFIGURE,
    idempotent=True,
    lookup=_look_up,
    later_fields=settings_history.LATER_FIELDS,
    drains=True,
    audit=Audit.FULL,
    statuses=(200, 201),
    errors=(NOT_FOUND, CONFLICT, RESOURCE_EXHAUSTED),
    events=("allowance.created",),
)
def declare(context: Context, request: DeclareAllowance) -> AllowanceSettings:
    """Get a quota by name, or create it.

    Creating a quota requires `unitsLimit` and `windowSeconds`. Fails with NOT_FOUND if the quota does not exist and no
    settings are given, and with CONFLICT if it exists with different settings.

    With `acceptEarlier`, settings that an update has replaced are accepted too, and the response has the current ones.
    Without it, that CONFLICT has `earlier: true` in its details.
    """
    if request.units_limit is None or request.window_seconds is None:
        missing = "unitsLimit" if request.units_limit is None else "windowSeconds"
        raise ApiError(
            VALIDATION_FAILED, f"{missing}: is required to create quota {request.name!r}, which does not exist yet"
        )
    return _add(context, request.name, request.units_limit, request.window_seconds, request.mode)


@operation(
    "allowances.change",
    "PATCH /allowances/{allowanceId}",
    permissions=CONFIGURE,
    when_full=True,
    idempotent=True,
    audit=Audit.FULL,
    errors=(NOT_FOUND,),
    events=("allowance.changed",),
)
def change(context: Context, request: ChangeAllowance) -> AllowanceSettings:
    """Change the settings of a quota. Units already consumed still count.

    Waiters that need more than the new limit are cancelled. A token bucket's deficit is capped at its size, so
    shrinking a bucket and then enlarging it discards any usage above the smaller size.
    """
    old = quotas.find(context, request.allowance_id)
    keyed.require_named(old)
    rate = Rate(
        mode=request.mode or old.rate.mode,
        limit=request.units_limit or old.rate.limit,
        window_ms=old.rate.window_ms if request.window_seconds is None else request.window_seconds * 1000,
    )
    if rate == old.rate:
        return _settings(old)
    settings_history.remember(context, old.id, "rate", _facts(old.rate))
    new = quotas.set_rate(context, old, rate)
    context.emit("allowance.changed", ("allowance", new.id), name=new.name, **_facts(rate))
    return _settings(new)


def _add(context: Context, name: str, units_limit: int, window_seconds: int, mode: Mode | None) -> AllowanceSettings:
    rows = context.rows(QUOTAS)
    if rows.count(IN_SPACE, context.space) >= QUOTAS_MAX:
        raise ApiError(
            RESOURCE_EXHAUSTED, f"failed to create quota {name!r}: the space has its maximum of {QUOTAS_MAX} quotas"
        )
    rate = Rate(mode or FIXED, units_limit, window_seconds * 1000)
    created = rows.put(Quota(context.new_id("alw"), context.space, name, rate, context.wall_now_ms))
    context.emit("allowance.created", ("allowance", created.id), name=name, **_facts(rate))
    context.mark_created()
    return _settings(created)


def _check_settings(
    view: View, found: Quota, request: CreateAllowance | DeclareAllowance, *, accept_earlier: bool = False
) -> AllowanceSettings:
    has = _facts(found.rate)
    wants = {"unitsLimit": request.units_limit, "windowSeconds": request.window_seconds, "mode": request.mode}
    wants = {field: value for field, value in wants.items() if value is not None}
    differs = [field for field, value in wants.items() if value != has[field]]
    earlier = bool(differs) and settings_history.had(view, found.id, "rate", wants)
    if differs and not (earlier and accept_earlier):
        pairs = ", ".join(f"{field} is {has[field]}, not {wants[field]}" for field in differs)
        raise settings_history.conflict(
            f"quota {found.name!r} already exists with different settings: {pairs}; "
            f"use the existing settings, or change them with PATCH /allowances/{found.id}",
            differs,
            earlier=earlier,
        )
    return _settings(found)


def _facts(rate: Rate) -> dict[str, Any]:
    return {"unitsLimit": rate.limit, "windowSeconds": rate.window_ms // 1000, "mode": rate.mode}


def _settings(quota: Quota) -> AllowanceSettings:
    rate = quota.rate
    return AllowanceSettings(
        quota.id,
        quota.name,
        rate.limit,
        rate.window_ms // 1000,
        rate.mode,  # type: ignore[arg-type]
    )


# ---------------------------------------------------------------------- consumption and cooldown


@operation(
    "allowances.consume",
    "POST /allowances/{allowanceId}/consume",
    permissions=CONFIGURE,
    drains=True,
    audit=Audit.NONE,
    statuses=(200, 201),
    errors=(NOT_FOUND, SCOPE_CANCELLED, DEADLINE_EXCEEDED, ALLOWANCE_EXHAUSTED, ALLOWANCE_COOLDOWN),
    events=("allowance.consumed",),
    later_fields=keyed.LATER_FIELDS,
)
def consume(context: Context, request: ConsumeAllowance) -> AllowanceConsumed:
    """Consume units of a quota without waiting.

    Fails with ALLOWANCE_EXHAUSTED if too few units are left or other clients are waiting, and with ALLOWANCE_COOLDOWN
    during a cooldown.
    """
    runs.require_active(context, request.scope_id)
    quota = quotas.find(context, request.allowance_id)
    quota = _peek(context, quota, request.key) if request.dry_run else quotas.for_key(context, quota, request.key)
    quotas.require_units(quota, request.units)
    shortage = quotas.shortage(context, quota, request.units)
    if shortage is not None:
        raise shortage
    rate, now_ms = quota.rate, context.wall_now_ms
    remaining = algorithms.left(rate, quota.meter, now_ms) - request.units
    window_start = time_text(algorithms.window_start(rate, now_ms))
    if request.dry_run:
        return AllowanceConsumed(request.units, window_start, remaining)
    consumption = quotas.take(context, quota, request.units, request.scope_id, request.holder)
    context.mark_created()
    return AllowanceConsumed(request.units, window_start, remaining, consumption)


@operation(
    "allowances.cool-down",
    "POST /allowances/{allowanceId}/cooldown",
    permissions=CONFIGURE,
    drains=True,
    audit=Audit.NONE,
    errors=(NOT_FOUND,),
    events=("allowance.paused",),
    later_fields=keyed.LATER_FIELDS,
)
def cool_down(context: Context, request: CoolDownAllowance) -> AllowanceCooledDown:
    """Start a cooldown. The quota grants no units for `seconds`. A longer existing cooldown is not shortened."""
    quota = quotas.for_key(context, quotas.find(context, request.allowance_id), request.key)
    facts = {} if request.reason is None else {"reason": request.reason}
    until_ms = context.wall_now_ms + request.seconds * 1000
    quota = quotas.cool_down(context, quota, until_ms, facts)
    return AllowanceCooledDown(time_text(quota.cooldown_until_ms))


# ---------------------------------------------------------------------- queries


@query("allowances.get", "GET /allowances/{allowanceId}", errors=(NOT_FOUND,))
def get(view: View, request: GetAllowance) -> AllowanceView:
    """Get the settings, remaining units and number of waiters of a quota, or of one of its keys."""
    quota = _peek(view, quotas.find(view, request.allowance_id), request.key)
    return replace(_view(view, quota), id=quota.id or request.allowance_id)


@query("allowances.list", "GET /allowances")
def list_all(view: View, request: ListAllowances) -> Allowances:
    """List the quotas of the space, oldest first. A space has at most 10,000."""
    rows = view.rows(QUOTAS).ordered(IN_SPACE, view.space)
    return Allowances([_view(view, quota) for quota in rows])


def _peek(view: View, quota: Quota, key: str | None) -> Quota:
    """Return what `quotas.for_key` would, without creating a key."""
    if key is None:
        return quota
    found = keyed.find(view, QUOTAS, quota.id, key) or quotas.unused_key(view, quota, key, "")
    meter = algorithms.convert(found.rate, quota.rate, found.meter, view.wall_now_ms)
    return replace(found, rate=quota.rate, meter=meter)  # an update may not have reached the key yet


def _view(view: View, quota: Quota) -> AllowanceView:
    rate, meter, now_ms = quota.rate, quota.meter, view.read_now_ms
    cooling = quota.cooldown_until_ms > now_ms
    return AllowanceView(
        quota.id,
        quota.name,
        rate.limit,
        rate.window_ms // 1000,
        rate.mode,  # type: ignore[arg-type]
        window_start=time_text(algorithms.window_start(rate, now_ms)),
        consumed=algorithms.used(rate, meter, now_ms),
        remaining=algorithms.left(rate, meter, now_ms),
        cooldown_until=time_text(quota.cooldown_until_ms) if cooling else None,
        waiting=wait_queue.length(view, WAIT_QUEUE_KIND, quota.id) + wait_queue.length_of_keys(view, quota.id),
        created_at=time_text(quota.created_at_ms),
        keys=keyed.count(view, QUOTAS, quota.id) or UNSET,
    )
