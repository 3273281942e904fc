"""Operations on an acquired hold: renew, settle, release and withdraw.

A hold can be settled after its run has ended or been purged, and after its lease has expired, because the work may have
cost money in any case.
"""

from hashlib import blake2b
from typing import Annotated, TypeAlias

import msgspec
from msgspec import Meta

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import Audit, operation
from runstate_statemachine.idempotency import state as idempotency
from runstate_statemachine.leasing import leases
from runstate_statemachine.primitives.budgets import amounts, reservations, spending
from runstate_statemachine.primitives.budgets.reservation_handlers import Transient
from runstate_statemachine.primitives.holds import state as holds
from runstate_statemachine.primitives.holds.handlers import BUDGETS_MAX, RESOURCE_EVENTS, THIRD_BUDGET
from runstate_statemachine.primitives.holds.resources import BUDGET, POOL, QUOTA, Need
from runstate_statemachine.primitives.holds.state import EXPIRED, HELD, READY, SETTLED, WAITING, Hold, Usage
from runstate_statemachine.primitives.queues.operations.receive_handlers import Withdraw
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.errors import (
    CONFLICT,
    DEADLINE_EXCEEDED,
    LEASE_RENEWALS_EXHAUSTED,
    SCOPE_CANCELLED,
    STALE_CLAIM,
    VALIDATION_FAILED,
    ApiError,
)
from runstate_statemachine.schema.types import (
    COUNT_MAX,
    Exact,
    Id,
    LeaseSeconds,
    Name,
    Request,
    Response,
    ShortName,
    Token,
)

Count: TypeAlias = Annotated[int, Meta(ge=0, le=COUNT_MAX)]

SETTLE_EVENTS = (*RESOURCE_EVENTS, "allowance.paused", "budget.settled", "budget.soft-limit-reached")
LATER_SETTLE_FIELDS = {"estimated": 3, THIRD_BUDGET: 3}


class RenewHold(Request, frozen=True):
    """Renew a hold for `lease_seconds` from now, by default for the last requested duration."""

    hold_id: Id
    token: Token
    lease_seconds: LeaseSeconds | None = None


class UsedUnits(Request, frozen=True):
    """The units of a quota that were used. `cooldownMs` also pauses the quota, or the hold's key of it."""

    name: Name
    units: Count
    cooldown_ms: Annotated[int, Meta(ge=1, le=3_600_000)] | None = None


class UsedMoney(Request, frozen=True):
    """The cost to charge to a budget, in major units."""

    name: Name
    amount: Exact


class SettleHold(Request, frozen=True):
    """Settle a hold. The token counts are for the spending report.

    Attributes:
        estimated: The report shows the money as an estimate.
        price_list: The name and version of the price list that gave the cost, for the report.
    """

    hold_id: Id
    token: Token
    quotas: Annotated[tuple[UsedUnits, ...], Meta(max_length=8)] = ()
    budgets: Annotated[tuple[UsedMoney, ...], Meta(max_length=BUDGETS_MAX)] = ()
    input_tokens: Count = 0
    output_tokens: Count = 0
    transient: Transient = False
    estimated: bool = False
    price_list: ShortName | None = None


class ReleaseHold(Request, frozen=True):
    hold_id: Id
    token: Token
    transient: Transient = False


class HoldRenewed(Response, frozen=True):
    lease_expires_at: str
    generation: int


class HoldSettled(Response, frozen=True):
    hold_id: str
    state: str


class HoldWithdrawn(Response, frozen=True):
    """`holdId` is the hold that was cancelled or released, or null."""

    hold_id: str | None


class _StoredHold(msgspec.Struct, frozen=True, rename="camel"):
    hold_id: str = ""


@operation(
    "holds.renew",
    "POST /holds/{holdId}/renew",
    idempotent=True,
    urgent=True,
    renews=lambda view, request: find_by_token(view, request.hold_id, request.token).lease,
    audit=Audit.NONE,
    errors=(STALE_CLAIM, SCOPE_CANCELLED, DEADLINE_EXCEEDED, LEASE_RENEWALS_EXHAUSTED),
    since=2,
)
def renew(context: Context, request: RenewHold) -> HoldRenewed:
    """Renew the lease of a hold and of its pool grants. Fails once the run has ended."""
    hold = find_by_token(context, request.hold_id, request.token)
    if hold.state != HELD or hold.lease is None or not leases.live(context, hold.lease):
        raise leases.stale()
    runs.require_active(context, hold.scope_id)
    lease = leases.renewed(context, hold.lease, request.lease_seconds)
    holds.renew(context, hold, lease)
    return HoldRenewed(context.lease_text(lease.deadline_ms), lease.generation)


@operation(
    "holds.settle",
    "POST /holds/{holdId}/settle",
    idempotent=True,
    urgent=True,
    audit=Audit.NONE,
    errors=(STALE_CLAIM, CONFLICT),
    events=SETTLE_EVENTS,
    since=2,
    later_fields={"transient": 3, "price_list": 3, **LATER_SETTLE_FIELDS},
)
def settle(context: Context, request: SettleHold) -> HoldSettled:
    """Record what a hold used, and free the rest. A quota or budget that is not listed was used in full.

    Unused quota units are refunded, and further ones become debt. Money is charged in full, even above the limit. For
    an hour after the lease has expired, this replaces what the expiry charged. A retry succeeds for five minutes, and
    fails with CONFLICT if its amounts differ.
    """
    hold = find_by_token(context, request.hold_id, request.token)
    used: dict[str, int] = {}
    cooldowns_ms = {}
    for units in request.quotas:
        quota_id = _listed(hold, QUOTA, "quotas", units.name, used).resource_id
        used[quota_id], cooldowns_ms[quota_id] = units.units, units.cooldown_ms or 0
    for money in request.budgets:
        need = _listed(hold, BUDGET, "budgets", money.name, used)
        used[need.resource_id] = amounts.parse("budgets.amount", money.amount, need.scale)
    report = spending.Report(request.input_tokens, request.output_tokens, request.estimated, request.price_list)
    usage = Usage(used, cooldowns_ms, report)
    return _settle(context, hold, usage, transient=request.transient)


@operation(
    "holds.release",
    "POST /holds/{holdId}/release",
    idempotent=True,
    urgent=True,
    audit=Audit.NONE,
    errors=(STALE_CLAIM, CONFLICT),
    events=SETTLE_EVENTS,
    since=2,
    later_fields={"transient": 3},
)
def release(context: Context, request: ReleaseHold) -> HoldSettled:
    """Settle a hold of which nothing was used."""
    hold = find_by_token(context, request.hold_id, request.token)
    return _settle(context, hold, holds.nothing_used(hold), transient=request.transient)


@operation(
    "holds.withdraw",
    "POST /holds/withdraw",
    idempotent=True,
    urgent=True,
    audit=Audit.NONE,
    events=SETTLE_EVENTS,
    since=2,
)
def withdraw(context: Context, request: Withdraw) -> HoldWithdrawn:
    """Withdraw an acquire request whose response the client will not read, so that it is not charged.

    `idempotencyKey` identifies that request. Its wait is cancelled, or its hold is released. If the request arrives
    after the withdrawal, it fails with IDEMPOTENCY_CONFLICT. Other requests cannot be withdrawn.
    """
    stored = context.rows(idempotency.RESPONSES).get((context.space, request.idempotency_key))
    hold_id = "" if stored is None or not stored.body else msgspec.json.decode(stored.body, type=_StoredHold).hold_id
    if stored is not None and not hold_id:
        return HoldWithdrawn(None)
    hold = holds.find(context, hold_id)
    if hold is not None and hold.state in (WAITING, READY):
        holds.cancel(context, hold)
    elif hold is not None and hold.state in (HELD, EXPIRED):
        _settle(context, hold, holds.nothing_used(hold))
    else:
        hold = None
    idempotency.withdraw(context, request.idempotency_key)
    return HoldWithdrawn(None if hold is None else hold.id)


def _settle(context: Context, hold: Hold, usage: Usage, *, transient: bool = False) -> HoldSettled:
    used = [str(usage.amounts.get(need.resource_id, need.amount)) for need in hold.needs if need.kind != POOL]
    digest = blake2b(" ".join(used).encode(), digest_size=16).digest()
    if hold.state != SETTLED:
        holds.settle(context, hold, usage, digest)
        for reservation_id in hold.taken(BUDGET) if transient else ():
            reservations.keep_for_retries(context, reservation_id)
    elif hold.returned != digest:
        raise ApiError(CONFLICT, f"failed to settle hold {hold.id}: it is already settled with other amounts")
    return HoldSettled(hold.id, SETTLED)


def _listed(hold: Hold, kind: str, field: str, name: str, seen: dict[str, int]) -> Need:
    """Return the hold's need with this name. Raises VALIDATION_FAILED."""
    need = next((need for need in hold.needs if (need.kind, need.name) == (kind, name)), None)
    if need is None:
        raise ApiError(VALIDATION_FAILED, f"{field}: {name!r} is not among the requirements of this hold")
    if need.resource_id in seen:
        raise ApiError(VALIDATION_FAILED, f"{field}: {name!r} is listed more than once")
    return need


def find_by_token(view: View, hold_id: str, token: str) -> Hold:
    """Return a hold that its client has received, even if it has ended. Raises STALE_CLAIM."""
    hold = holds.find(view, hold_id)
    if hold is None or hold.lease is None or hold.lease.token != token or hold.state not in (HELD, EXPIRED, SETTLED):
        raise leases.stale()
    return hold
