"""The operation that acquires what a call needs: a `once` key, quota units, pool slots, money and holds.

Each step runs the handler of the single operation, so records, leases, events and fairness are those of the same
requests sent one after another. No step waits. The operation stops at the first step that is not granted at once and
keeps the earlier ones, which is the state in which a client would send that step alone.
"""

from typing import Annotated, Any

from msgspec import UNSET, Meta, UnsetType

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import OPERATIONS, Audit, operation
from runstate_statemachine.core.steps import run_step
from runstate_statemachine.primitives.budgets.reservation_handlers import OnExpiry, Reserve, Reserved
from runstate_statemachine.primitives.calls.steps import STEPS_MAX, unwrap
from runstate_statemachine.primitives.holds.handlers import (
    ACQUIRE_EVENTS,
    THIRD_BUDGET,
    AcquireHold,
    HoldAcquired,
    HoldRequirements,
)
from runstate_statemachine.primitives.once.handlers import AcquireOnce, OnceAcquired, known_outcome
from runstate_statemachine.primitives.pools.grant_handlers import AcquireUnits, UnitsGranted
from runstate_statemachine.primitives.pools.handlers import Units as Slots
from runstate_statemachine.primitives.quotas.handlers import AllowanceConsumed, ConsumeAllowance, Units
from runstate_statemachine.schema.errors import ApiError
from runstate_statemachine.schema.types import (
    Exact,
    Id,
    Key,
    LeaseSeconds,
    LimitKey,
    Name,
    Request,
    Response,
    Time,
    TtlMs,
)
from runstate_statemachine.tenancy import spaces
from runstate_statemachine.tenancy.authorization import authenticate, require_permission


class OnceStep(Request, frozen=True):
    """Acquire a key, as `POST /once/acquire` does."""

    key: Key
    lease_seconds: LeaseSeconds | None = None
    fingerprint: Name | None = None
    ttl_ms: TtlMs | None = None
    owner_key: Key | None = None
    owner_id: Id | None = None


class QuotaStep(Request, frozen=True):
    """Take units, as `POST /allowances/{allowanceId}/consume` does."""

    allowance_id: Id
    units: Units = 1
    key: LimitKey | None = None


class PoolStep(Request, frozen=True):
    """Acquire slots, as `POST /permits/{permitId}/acquire` does."""

    permit_id: Id
    units: Slots = 1
    key: LimitKey | None = None
    lease_seconds: LeaseSeconds | None = None


class BudgetStep(Request, frozen=True):
    """Reserve money, as `POST /budgets/{budgetId}/reserve` does."""

    budget_id: Id
    amount: Exact
    settle_by: Time | None = None
    message_id: Id | UnsetType = UNSET
    on_expiry: OnExpiry = "RELEASE"


class HoldStep(Request, frozen=True):
    """Acquire a hold, as `POST /holds` does."""

    requirements: HoldRequirements
    lease_seconds: LeaseSeconds | None = None
    on_expiry: OnExpiry = "RELEASE"


class BeginStep(Request, frozen=True):
    """One resource of a call. Give exactly one field."""

    once: OnceStep | None = None
    quota: QuotaStep | None = None
    pool: PoolStep | None = None
    budget: BudgetStep | None = None
    hold: HoldStep | None = None


class BeginCall(Request, frozen=True):
    scope_id: Id
    holder: Name
    holder_session: Name
    steps: Annotated[tuple[BeginStep, ...], Meta(min_length=1, max_length=STEPS_MAX)]


class BegunStep(Response, frozen=True):
    """The response of a step's single operation, in the field that the step had."""

    once: OnceAcquired | UnsetType = UNSET
    quota: AllowanceConsumed | UnsetType = UNSET
    pool: UnitsGranted | UnsetType = UNSET
    budget: Reserved | UnsetType = UNSET
    hold: HoldAcquired | UnsetType = UNSET


class CallBegun(Response, frozen=True):
    """The leading steps that were granted, which may be none.

    If the first step is a `once` key that was not acquired, `once` has its state or result.
    """

    steps: list[BegunStep]
    once: OnceAcquired | UnsetType = UNSET


def _single_request(call: BeginCall, step: Any) -> tuple[str, Any]:
    """Return the name and the request of a step's single operation."""
    run, holder, session = call.scope_id, call.holder, call.holder_session
    match step:
        case OnceStep():
            options = step.lease_seconds, step.fingerprint, step.ttl_ms, step.owner_key, step.owner_id
            return "once.acquire", AcquireOnce(run, step.key, holder, session, *options)
        case QuotaStep():
            return "allowances.consume", ConsumeAllowance(step.allowance_id, run, holder, step.units, key=step.key)
        case PoolStep():
            slots = AcquireUnits(step.permit_id, run, holder, session, step.units, step.lease_seconds, key=step.key)
            return "permits.acquire", slots
        case BudgetStep():
            money = Reserve(
                step.budget_id, run, holder, UNSET, step.settle_by, step.amount, step.on_expiry, step.message_id
            )
            return "budgets.reserve", money
    hold = AcquireHold(run, holder, session, step.requirements, step.lease_seconds, on_expiry=step.on_expiry)
    return "holds.acquire", hold


def _known_outcome(view: View, request: BeginCall) -> CallBegun | None:
    first = request.steps[0].once
    known = None if first is None else known_outcome(view, _single_request(request, first)[1])
    if known is None:
        return None
    unwrap(request.steps)
    return CallBegun([], known)


def _apply(context: Context, single: tuple[str, Any]) -> Any:
    """Run a single operation, which may need another permission than the call."""
    name, request = single
    declared = OPERATIONS[name]
    require_permission(authenticate(context, declared), declared)
    return declared.apply(context, request)


@operation(
    "calls.begin",
    "POST /calls/begin",
    always_stored=True,
    drains=False,
    audit=Audit.NONE,
    events=("once.acquired", "once.lapsed", "once.exhausted", *ACQUIRE_EVENTS),
    shortcut=_known_outcome,
    since=2,
    later_fields={
        "steps.once.ttlMs": 3,
        f"steps.hold.requirements.{THIRD_BUDGET}": 3,
        "steps.budget.messageId": 4,
        "steps.budget.onExpiry": 9,
        "steps.once.ownerKey": 9,
        "steps.once.ownerId": 9,
    },
)
def begin(context: Context, request: BeginCall) -> CallBegun:
    """Acquire several resources in the given order, without waiting.

    It stops before the first step that would wait, that is rejected, or whose `once` key is not acquired. Send that
    step as its single operation, to wait or to get its error. The earlier steps stay granted. Each is renewed and ended
    as if it had been acquired alone, or with `POST /calls/end`.
    """
    keyed, granted = context.keyed, list[BegunStep]()
    for kind, step in unwrap(request.steps):
        if granted and spaces.full_error(context) is not None:
            break
        response = run_step(context, _apply, _single_request(request, step))
        if isinstance(response, ApiError):
            break
        if isinstance(response, OnceAcquired) and response.state != "ACQUIRED":
            if not granted:  # as for `once.acquire`, no response is stored
                return CallBegun([], response)
            break
        granted.append(BegunStep(**{kind: response}))
    # A response without steps is stored too, so that a delayed copy of the request cannot acquire anything.
    context.keyed = keyed if granted or spaces.full_error(context) is None else None
    context.created = False
    return CallBegun(granted)
