"""Operations on reservations: reserve, settle, void and charge directly.

Settling and voiding are idempotent by work key. A retry with the same reservation, action and work key returns the
first response, even after the reservation has ended. A retry with a different amount fails with IDEMPOTENCY_CONFLICT.
"""

from typing import Annotated, Literal, TypeAlias

from msgspec import UNSET, Meta, UnsetType

from runstate_statemachine.core.context import Context
from runstate_statemachine.core.declarations import Audit, operation
from runstate_statemachine.primitives.budgets import accounts, amounts, reservations
from runstate_statemachine.primitives.budgets import state as budgets
from runstate_statemachine.primitives.budgets.reservations import (
    ACTIVE,
    BY_CHARGE_KEY,
    PARTS_MAX,
    RESERVATIONS,
    SETTLE,
    VOID,
    Reservation,
    StoredResponse,
)
from runstate_statemachine.primitives.budgets.state import Budget
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.tombstones import TOMBSTONES
from runstate_statemachine.schema.errors import (
    CONFLICT,
    DEADLINE_EXCEEDED,
    IDEMPOTENCY_CONFLICT,
    INSUFFICIENT_BUDGET,
    NOT_FOUND,
    SCOPE_CANCELLED,
    VALIDATION_FAILED,
    ApiError,
)
from runstate_statemachine.schema.types import (
    Exact,
    Id,
    Key,
    Minor,
    Name,
    Request,
    Response,
    Time,
    minor,
    time_ms,
    time_text,
)

State: TypeAlias = Literal["ACTIVE", "SETTLED", "VOIDED", "RELEASED"]
OnExpiry: TypeAlias = Literal["RELEASE", "CHARGE"]
Transient: TypeAlias = Annotated[
    bool,
    Meta(description="Delete the ended reservation after 15 minutes instead of 7 days. Retry only within that time."),
]


class Reserve(Request, frozen=True):
    """Reserve an amount.

    Attributes:
        settle_by: When the unsettled remainder is released. Without it, the reservation has no deadline.
        amount: Exact, in major units. Give either this or `amount_minor`.
        on_expiry: With CHARGE, the remainder is charged at `settle_by`. A final settlement still replaces that charge.
        message_id: The message or task whose handler makes the call. If its worker dies, or it is cancelled, the
            reservation expires with the lease of that delivery.
    """

    budget_id: Id
    scope_id: Id
    holder: Name
    amount_minor: Minor | UnsetType = UNSET
    settle_by: Time | None = None
    amount: Exact | UnsetType = UNSET
    on_expiry: OnExpiry = "RELEASE"
    message_id: Id | UnsetType = UNSET

    def __post_init__(self) -> None:
        amounts.require_either("amountMinor", self.amount_minor, self.amount)


class Settle(Request, frozen=True, kw_only=True):
    """Charge a reservation.

    Attributes:
        allow_overrun: Charge more than is reserved, as far as the budget covers it.
        amount: Exact, in major units. Give either this or `amount_minor`.
        final: The amount is the cost of finished work. It is charged in full, even above the limit or after the
            reservation was voided or released, and the remainder is freed.
    """

    budget_id: Id
    reservation_id: Id
    amount_minor: Minor | UnsetType = UNSET
    work_key: Key
    allow_overrun: bool = False
    amount: Exact | UnsetType = UNSET
    final: bool = False
    transient: Transient = False

    def __post_init__(self) -> None:
        amounts.require_either("amountMinor", self.amount_minor, self.amount)


class Charge(Request, frozen=True):
    """Charge a budget directly.

    Attributes:
        scope_id: The run in which the money was spent. It may have ended or been purged.
        amount: Exact, in major units.
        work_key: Identifies this charge among the direct charges of the budget.
    """

    budget_id: Id
    scope_id: Id
    holder: Name
    amount: Exact
    work_key: Key


class Void(Request, frozen=True):
    budget_id: Id
    reservation_id: Id
    work_key: Key
    transient: Transient = False


class Reserved(Response, frozen=True):
    reservation_id: str
    reserved_minor: str
    state: State
    reserved: str | UnsetType = UNSET


class Settled(Response, frozen=True):
    """The outcome of a settlement.

    `charged` and `uncharged` add up to the requested amount. `remaining` is what is still reserved. The `*Minor` forms
    are rounded up.
    """

    reservation_id: str
    state: State
    charged_minor: str
    uncharged_minor: str
    remaining_minor: str
    charged: str | UnsetType = UNSET
    uncharged: str | UnsetType = UNSET
    remaining: str | UnsetType = UNSET


class Voided(Response, frozen=True):
    reservation_id: str
    state: State
    released_minor: str
    released: str | UnsetType = UNSET


@operation(
    "budgets.reserve",
    "POST /budgets/{budgetId}/reserve",
    drains=True,
    audit=Audit.NONE,
    statuses=(201,),
    errors=(NOT_FOUND, SCOPE_CANCELLED, DEADLINE_EXCEEDED, INSUFFICIENT_BUDGET),
    events=("budget.reserved", "budget.released", "budget.reset", "budget.key-refused"),
    later_fields={"amount": 2, "on_expiry": 2, "message_id": 4},
)
def reserve(context: Context, request: Reserve) -> Reserved:
    """Reserve an amount of a budget before spending it.

    Fails with INSUFFICIENT_BUDGET if the amount is not available. To wait for money that is only reserved, use a
    hold. A split budget reserves from the key of the run, and fails with VALIDATION_FAILED if the run lacks its tag.
    The details of its INSUFFICIENT_BUDGET have the `key`, and `exhausted` if spending alone leaves too little.
    In the run of a batch, a budget that is not split reports that as `stopsBatch`.
    """
    settle_by_ms = None if request.settle_by is None else time_ms(request.settle_by)
    if settle_by_ms is not None and settle_by_ms <= context.wall_now_ms:
        raise ApiError(VALIDATION_FAILED, f"settleBy: must be later than now, {time_text(context.wall_now_ms)}")
    charged = request.on_expiry == "CHARGE"
    if charged and settle_by_ms is None:
        raise ApiError(VALIDATION_FAILED, "onExpiry: CHARGE needs settleBy, the time at which the reservation expires")
    budget, amount = _budget_and_amount(context, request)
    budget = accounts.for_run(context, budget, runs.require_active(context, request.scope_id))
    shortage = reservations.shortage(context, budget, amount, request.scope_id)
    if shortage is not None:
        raise shortage
    created = reservations.reserve(
        context,
        budget,
        request.scope_id,
        request.holder,
        amount,
        settle_by_ms,
        charge_on_expiry=charged,
        message_id=request.message_id,
    )
    context.mark_created()
    return Reserved(
        created.id, str(amounts.round_up(amount)), "ACTIVE", **amounts.exact(context, budget.scale, reserved=amount)
    )


@operation(
    "budgets.settle",
    "POST /budgets/{budgetId}/settle",
    idempotent=True,
    urgent=True,
    audit=Audit.NONE,
    errors=(NOT_FOUND, CONFLICT, IDEMPOTENCY_CONFLICT),
    events=("budget.settled", "budget.released", "budget.reset", "budget.soft-limit-reached"),
    later_fields={"amount": 2, "final": 2, "transient": 3},
)
def settle(context: Context, request: Settle) -> Settled:
    """Charge a reservation.

    A partial charge leaves the remainder reserved. Charging all of it, or more, ends the reservation. Fails with
    CONFLICT if the reservation has ended, or if the amount exceeds the remainder and `allowOverrun` is not set. With
    `final`, the amount is charged in full, even above the budget's limit, and the remainder is freed; this fails with
    CONFLICT only if the reservation is already settled. A task's reservation that ended with its lease still accepts
    partial charges.
    """
    budget, amount = _budget_and_amount(context, request)
    reservation = reservations.find(context, budget, request.reservation_id)
    stored = reservations.find_response(context, reservation.id, SETTLE, request.work_key)
    if stored is None and not request.final and reservations.expired_as_orphan(context, reservation):
        _require_covered(context, budget, reservation.amount - reservation.charged, amount, request.allow_overrun)
        stored = reservations.settle_orphaned(context, reservation, amount, request.work_key)
    elif stored is None:
        if not request.final or not reservation.accepts_final:
            _require_active(context, reservation)
            _require_covered(context, budget, reservation.left, amount, request.allow_overrun)
            _require_part_allowed(reservation, amount)
        stored = reservations.settle(context, reservation, amount, request.work_key, final=request.final)
        if request.transient:
            reservations.keep_for_retries(context, reservation.id)
    _require_same_amount(context, budget, stored, amount)
    return _settle_response(context, budget, stored)


@operation(
    "budgets.charge",
    "POST /budgets/{budgetId}/charge",
    idempotent=True,
    urgent=True,
    audit=Audit.NONE,
    errors=(NOT_FOUND, IDEMPOTENCY_CONFLICT),
    events=("budget.reserved", "budget.settled", "budget.released", "budget.reset", "budget.soft-limit-reached"),
    since=3,
)
def charge(context: Context, request: Charge) -> Settled:
    """Record the cost of finished work whose reservation is already settled or gone.

    The amount is charged in full, even above the budget's limit and while new work is rejected. It is recorded as a
    settled reservation. A retry with the same `workKey` charges nothing more, for as long as that is retained.

    A split budget charges the key of the run. If that is unknown, the amount counts only in the budget's own `spent`.
    """
    budget = budgets.find(context, request.budget_id)
    amount, key = amounts.parse("amount", request.amount, budget.scale), request.work_key
    reservation = context.rows(RESERVATIONS).find(BY_CHARGE_KEY, (budget.id, key))
    if reservation is None:
        scope_id = _run_or_heir(context, request.scope_id)
        account = accounts.for_past_work(context, budget, request.scope_id)
        reservation = reservations.reserve(context, account, scope_id, request.holder, 0, charge_key=key)
        stored = reservations.settle(context, reservation, amount, key, final=True)
    else:
        stored = context.rows(reservations.RESPONSES)[reservation.id, SETTLE, key]
        _require_same_amount(context, budget, stored, amount)
    return _settle_response(context, budget, stored)


@operation(
    "budgets.void",
    "POST /budgets/{budgetId}/void",
    idempotent=True,
    urgent=True,
    audit=Audit.NONE,
    errors=(NOT_FOUND, CONFLICT),
    events=("budget.voided", "budget.released", "budget.reset"),
    later_fields={"transient": 3},
)
def void(context: Context, request: Void) -> Voided:
    """Void a reservation and free its uncharged amount.

    Fails with CONFLICT if the reservation has ended, unless it ended with the lease of its task.
    """
    budget = budgets.find(context, request.budget_id)
    reservation = reservations.find(context, budget, request.reservation_id)
    stored = reservations.find_response(context, reservation.id, VOID, request.work_key)
    if stored is None and not reservations.expired_as_orphan(context, reservation):
        _require_active(context, reservation)
        stored = reservations.void(context, reservation, request.work_key)
        if request.transient:
            reservations.keep_for_retries(context, reservation.id)
    released = 0 if stored is None else stored.released
    exact = amounts.exact(context, budget.scale, released=released)
    return Voided(reservation.id, "VOIDED", str(amounts.round_up(released)), **exact)


def _budget_and_amount(context: Context, request: Reserve | Settle) -> tuple[Budget, int]:
    if request.amount_minor is UNSET:
        assert request.amount is not UNSET
        budget = budgets.find(context, request.budget_id)
        return budget, amounts.parse("amount", request.amount, budget.scale)
    if request.amount is not UNSET:
        raise ApiError(VALIDATION_FAILED, "amount: give either amount or amountMinor, not both")
    amount = amounts.join(minor("amountMinor", request.amount_minor))  # checked before the budget is looked up
    return budgets.find(context, request.budget_id), amount


def _run_or_heir(context: Context, scope_id: str) -> str:
    """Return the ID of the run, of the ancestor that took over its spending, or "" if the space has neither."""
    while (tombstone := context.rows(TOMBSTONES).get(scope_id)) is not None:
        scope_id = tombstone.ancestor_id
    run = context.rows(runs.RUNS).get(scope_id)
    return run.id if run is not None and run.space == context.space else ""


def _require_same_amount(context: Context, budget: Budget, stored: StoredResponse, amount: int) -> None:
    if stored.amount != amount:
        first, now = amounts.text(stored.amount, budget.scale), amounts.text(amount, budget.scale)
        raise ApiError(
            IDEMPOTENCY_CONFLICT,
            f"workKey {stored.work_key!r} already settled {first} {budget.currency}, not {now}; use a new workKey",
            **amounts.facts(context, budget.scale, amount=stored.amount),
        )


def _require_active(context: Context, reservation: Reservation) -> None:
    state = reservations.state(context, reservation)
    if state != ACTIVE:
        raise ApiError(CONFLICT, f"reservation {reservation.id} is {state}", state=state)


def _require_covered(context: Context, budget: Budget, remaining: int, amount: int, overrun: bool) -> None:
    if amount > remaining and not overrun:
        left = amounts.text(remaining, budget.scale)
        raise ApiError(
            CONFLICT,
            f"only {left} {budget.currency} of the reservation is left; set `allowOverrun` to charge more",
            **amounts.facts(context, budget.scale, remaining=remaining),
        )


def _require_part_allowed(reservation: Reservation, amount: int) -> None:
    if amount < reservation.left and reservation.parts >= PARTS_MAX:
        raise ApiError(
            CONFLICT,
            f"the reservation has its maximum of {PARTS_MAX} partial settlements; settle the remainder or void it",
        )


def _settle_response(context: Context, budget: Budget, stored: StoredResponse) -> Settled:
    charged, uncharged, remaining = stored.charged, stored.amount - stored.charged, stored.remaining
    return Settled(
        stored.reservation_id,
        stored.state,  # type: ignore[arg-type]
        str(amounts.round_up(charged)),
        str(amounts.round_up(uncharged)),
        str(amounts.round_up(remaining)),
        **amounts.exact(context, budget.scale, charged=charged, uncharged=uncharged, remaining=remaining),
    )
