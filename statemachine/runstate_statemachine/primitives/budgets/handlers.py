"""Operations and queries on budgets: create, declare by name, change, get and list.

Names are unique within a space. Creating or declaring an existing budget checks the given settings; only `PATCH`
changes them. The currency, the scale and how a budget is split can never change.
"""

from itertools import islice
from typing import Annotated, Any, Literal, TypeAlias

import msgspec
from msgspec import UNSET, Meta, UnsetType

from runstate_statemachine.core import settings_history
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import Audit, Permission, operation, query
from runstate_statemachine.leasing import wait_queue
from runstate_statemachine.primitives.budgets import accounts, amounts, caps, keys, reservations
from runstate_statemachine.primitives.budgets import state as budgets
from runstate_statemachine.primitives.budgets.reservations import NEWEST, RESERVATIONS, Reservation
from runstate_statemachine.primitives.budgets.state import BUDGETS, BUDGETS_MAX, IN_SPACE, Budget, Terms
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.handlers import TagName, TagValue
from runstate_statemachine.schema.errors import CONFLICT, NOT_FOUND, RESOURCE_EXHAUSTED, VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.types import Currency, Id, Minor, Name, Request, Response, minor, time_text

CONFIGURE = frozenset({Permission.RESOURCE_CONFIG})
CHANGEABLE = ("limitMinor", "softLimitMinor", "resetEvery")
SPLIT_FIELDS = {"per_run": 3, "by_tag": 3}

Scale: TypeAlias = Annotated[int, Meta(ge=0, le=9)]
ResetEvery: TypeAlias = Literal["NEVER", "DAY", "WEEK", "MONTH"]
PerRun: TypeAlias = Annotated[
    bool,
    Meta(description="Keep a total for each run that has a `key`, and for each top-level run, until it is purged."),
]
ByTag: TypeAlias = Annotated[TagName, Meta(description="Keep a total for each value of this tag of runs.")]


class CreateBudget(Request, frozen=True):
    """Create a budget.

    Attributes:
        soft_limit_minor: Spending at which an event is emitted. It blocks nothing. "0" means none.
        reset_every: Defaults to NEVER for a new budget.
    """

    name: Name
    currency: Currency
    scale: Scale
    limit_minor: Minor
    soft_limit_minor: Minor | None = None
    reset_every: ResetEvery | None = None
    per_run: PerRun | None = None
    by_tag: ByTag | None = None


class DeclareBudget(Request, frozen=True):
    """Declare a budget. Without settings, only look it up."""

    name: Name
    currency: Currency | None = None
    scale: Scale | None = None
    limit_minor: Minor | None = None
    soft_limit_minor: Minor | None = None
    reset_every: ResetEvery | None = None
    accept_earlier: bool = False
    per_run: PerRun | None = None
    by_tag: ByTag | None = None


class ChangeBudget(Request, frozen=True):
    """Change a budget. Omitted settings are unchanged. A `soft_limit_minor` of "0" removes the soft limit."""

    budget_id: Id
    limit_minor: Minor | None = None
    soft_limit_minor: Minor | None = None
    reset_every: ResetEvery | None = None


class BudgetSettings(Response, frozen=True):
    """The settings of a budget.

    Amounts are in minor units: 250 at scale 2 is 2.50. `resetsAt` is when spending resets to 0, or null if it never
    does. A *split* budget has `perRun` or `byTag`. Its limits apply to each *key*: a run's ID, or a value of the tag.
    """

    id: str
    name: str
    currency: str
    scale: int
    limit_minor: str
    soft_limit_minor: str | None
    reset_every: ResetEvery
    resets_at: str | None
    per_run: bool | UnsetType = UNSET
    by_tag: str | UnsetType = UNSET


# ---------------------------------------------------------------------- settings


@operation(
    "budgets.create",
    "POST /budgets",
    permissions=CONFIGURE,
    later_fields=SPLIT_FIELDS,
    drains=True,
    audit=Audit.FULL,
    statuses=(200, 201),
    errors=(CONFLICT, RESOURCE_EXHAUSTED),
    events=("budget.created",),
)
def create(context: Context, request: CreateBudget) -> BudgetSettings:
    """Create a budget.

    If a budget with this name and the given settings exists, it is returned. Fails with CONFLICT if its settings
    differ.
    """
    requested = _requested_settings(request)
    found = budgets.find_by_name(context, request.name)
    return _add(context, request, requested) if found is None else _check_settings(context, found, requested)


def _look_up(view: View, request: DeclareBudget) -> BudgetSettings | None:
    requested = _requested_settings(request)
    found = budgets.find_by_name(view, request.name)
    if found is not None:
        return _check_settings(view, found, requested, accept_earlier=request.accept_earlier)
    if not requested:
        raise ApiError(NOT_FOUND, f"there is no budget {request.name!r} in this space")
    return None


@operation(
    "budgets.declare",
    "PUT /budgets/by-name/{name}",
    permissions=CONFIGURE,
    idempotent=True,
    lookup=_look_up,
    later_fields=settings_history.LATER_FIELDS | SPLIT_FIELDS,
    drains=True,
    audit=Audit.FULL,
    statuses=(200, 201),
    errors=(NOT_FOUND, CONFLICT, RESOURCE_EXHAUSTED),
    events=("budget.created",),
)
def declare(context: Context, request: DeclareBudget) -> BudgetSettings:
    """Get a budget by name, or create it.

    Creating a budget requires `currency`, `scale` and `limitMinor`. Fails with NOT_FOUND if the budget does not exist
    and no settings are given, and with CONFLICT if it exists with different settings.

    With `acceptEarlier`, settings that an update has replaced are accepted too, and the response has the current ones.
    Without it, that CONFLICT has `earlier: true` in its details.
    """
    requested = _requested_settings(request)
    for field in ("currency", "scale", "limitMinor"):
        if field not in requested:
            raise ApiError(
                VALIDATION_FAILED, f"{field}: is required to create budget {request.name!r}, which does not exist yet"
            )
    return _add(context, request, requested)


@operation(
    "budgets.change",
    "PATCH /budgets/{budgetId}",
    permissions=CONFIGURE,
    when_full=True,
    audit=Audit.FULL,
    errors=(NOT_FOUND, CONFLICT),
    events=("budget.changed", "budget.soft-limit-reached", "budget.reset", "budget.released"),
)
def change(context: Context, request: ChangeBudget) -> BudgetSettings:
    """Change the limit, soft limit or reset period of a budget.

    Fails with CONFLICT if the limit is lowered below the amount that is spent and reserved, unless the budget is split.
    """
    requested = _requested_settings(request)
    budget = budgets.find(context, request.budget_id)
    terms = _terms(requested, budget.terms, per_run=bool(budget.per_run))
    if terms == budget.terms:
        return settings(context, budget)
    if terms.limit_minor < budget.terms.limit_minor and not budget.is_split:
        budget = reservations.current(context, budget)
        spent, reserved = budget.spent, reservations.held(context, budget)
        if amounts.join(terms.limit_minor) < spent + reserved:
            raise ApiError(
                CONFLICT,
                f"limitMinor: must be at least {amounts.round_up(spent + reserved)}, the amount spent or reserved",
                **amounts.facts(context, budget.scale, spent=spent, reserved=reserved),
            )
    settings_history.remember(context, budget.id, "terms", _as_change(_current_settings(budget)))
    return settings(context, budgets.change(context, budget, terms))


def _requested_settings(request: CreateBudget | DeclareBudget | ChangeBudget) -> dict[str, Any]:
    """Return the settings that the request specifies, normalized and keyed by their JSON names."""
    requested: dict[str, Any] = {}
    if not isinstance(request, ChangeBudget):
        # Uppercase as bytes: `str.upper` depends on Unicode tables, which differ between Python versions.
        currency = None if request.currency is None else request.currency.encode().upper().decode()
        requested = {"currency": currency, "scale": request.scale, "perRun": request.per_run, "byTag": request.by_tag}
    for field, digits in (("limitMinor", request.limit_minor), ("softLimitMinor", request.soft_limit_minor)):
        requested[field] = None if digits is None else minor(field, digits)
    requested["resetEvery"] = request.reset_every
    return {field: value for field, value in requested.items() if value is not None}


def _terms(requested: dict[str, Any], old: Terms, *, per_run: bool) -> Terms:
    """Apply the requested settings to `old`. Raises VALIDATION_FAILED if they contradict each other."""
    soft_minor = requested.get("softLimitMinor", old.soft_limit_minor) or None
    terms = Terms(
        requested.get("limitMinor", old.limit_minor), soft_minor, requested.get("resetEvery", old.reset_every)
    )
    if soft_minor is not None and soft_minor > terms.limit_minor:
        raise ApiError(VALIDATION_FAILED, f"softLimitMinor: must be at most limitMinor ({terms.limit_minor})")
    if per_run and terms.reset_every != budgets.NEVER:
        raise ApiError(VALIDATION_FAILED, "resetEvery: a budget per run never resets; omit it")
    return terms


def _add(context: Context, request: CreateBudget | DeclareBudget, requested: dict[str, Any]) -> BudgetSettings:
    if request.per_run and request.by_tag is not None:
        raise ApiError(VALIDATION_FAILED, "byTag: cannot be combined with perRun; use two budgets")
    terms = _terms(requested, Terms(0), per_run=bool(request.per_run))
    if context.rows(BUDGETS).count(IN_SPACE, context.space) >= BUDGETS_MAX:
        raise ApiError(
            RESOURCE_EXHAUSTED,
            f"failed to create budget {request.name!r}: the space has its maximum of {BUDGETS_MAX} budgets",
        )
    currency, scale = requested["currency"], requested["scale"]
    created = budgets.create(
        context, request.name, currency, scale, terms, per_run=request.per_run or UNSET, by_tag=request.by_tag or UNSET
    )
    context.mark_created()
    return settings(context, created)


def _current_settings(budget: Budget) -> dict[str, Any]:
    """Return a budget's settings in the form of `_requested_settings`."""
    return {
        "currency": budget.currency,
        "scale": budget.scale,
        "limitMinor": budget.terms.limit_minor,
        "softLimitMinor": budget.terms.soft_limit_minor or 0,
        "resetEvery": budget.terms.reset_every,
        "perRun": bool(budget.per_run),
        "byTag": budget.by_tag or None,
    }


def _as_change(requested: dict[str, Any]) -> dict[str, str]:
    """Return the changeable settings as the fields of a `ChangeBudget` request."""
    return {field: str(value) for field, value in requested.items() if field in CHANGEABLE}


def _check_settings(
    view: View, found: Budget, requested: dict[str, Any], *, accept_earlier: bool = False
) -> BudgetSettings:
    has = _current_settings(found)
    differs = [field for field, value in requested.items() if value != has[field]]
    changeable = bool(differs) and all(field in CHANGEABLE for field in differs)
    earlier = changeable and settings_history.had(view, found.id, "terms", _as_change(requested))
    if differs and not (earlier and accept_earlier):
        pairs = ", ".join(f"{field} is {has[field]}, not {requested[field]}" for field in differs)
        raise settings_history.conflict(
            f"budget {found.name!r} already exists with different settings: {pairs}; use the existing settings, "
            f"or change the limits or reset period with PATCH /budgets/{found.id}",
            differs,
            earlier=earlier,
        )
    return settings(view, found)


def settings(view: View, budget: Budget) -> BudgetSettings:
    """Build the response that describes a budget's settings."""
    terms, resets_at_ms = budget.terms, budgets.resets_at(view, budget)
    return BudgetSettings(
        budget.budget_id,
        budget.name,
        budget.currency,
        budget.scale,
        str(terms.limit_minor),
        None if terms.soft_limit_minor is None else str(terms.soft_limit_minor),
        terms.reset_every,  # type: ignore[arg-type]
        None if resets_at_ms is None else time_text(resets_at_ms),
        budget.per_run,
        budget.by_tag,
    )


def require_split(budget: Budget) -> Budget:
    """Return the budget. Raises VALIDATION_FAILED unless it is split."""
    if not budget.is_split:
        text = f"budget {budget.name!r} has no keys, because it is not split by run or by a tag"
        raise ApiError(VALIDATION_FAILED, text)
    return budget


def require_key(view: View, budget: Budget, key: str) -> None:
    """Raise VALIDATION_FAILED or NOT_FOUND unless the budget can have this key."""
    if require_split(budget).per_run and (keyed_id := runs.nearest_keyed(view, runs.find(view, key)).id) != key:
        text = f"key: run {key} has no total of its own in budget {budget.name!r}; its charges count for run {keyed_id}"
        raise ApiError(VALIDATION_FAILED, text, key=keyed_id)


OPEN_SHOWN_MAX = 10_000  # per response: active reservations and those released in the last day
ENDED_SHOWN_MAX = 1_000  # per response: settled and voided reservations
STALE_MS = 3_600_000  # wall time after which an active reservation without `settleBy` is reported as stale

State: TypeAlias = Literal["ACTIVE", "SETTLED", "VOIDED", "RELEASED"]


class OneBudget(Request, frozen=True):
    budget_id: Id


class GetBudget(Request, frozen=True):
    """Get a budget.

    Attributes:
        key: Get this key of a split budget: a value of its tag, or the ID of a run.
    """

    budget_id: Id
    key: TagValue | None = None


class ListBudgets(Request, frozen=True):
    pass


class ReservationView(Response, frozen=True):
    """A reservation of a budget. Amounts are exact, in major units; their `*Minor` forms are rounded up.

    - `amount`: The amount originally reserved.
    - `reserved`: The amount still held.
    - `spent`: The amount charged.
    - `stale`: The reservation has no `settleBy` and has been active for an hour or more.
    - `key`: Its key, in a split budget.
    """

    id: str
    scope_id: str
    holder: str
    amount_minor: str
    reserved_minor: str
    spent_minor: str
    state: State
    settle_by: str | None
    created_at: str
    stale: bool
    amount: str
    reserved: str
    spent: str
    ended_at: str | UnsetType = UNSET
    key: str | UnsetType = UNSET


class BudgetView(BudgetSettings, frozen=True, kw_only=True):
    """A budget and its balance in the current period.

    `limit`, `spent`, `reserved` and `available` are exact, in major units. `spentMinor` (rounded up), `reservedMinor`
    and `availableMinor` (rounded down) add up to `limitMinor`, so only `spent` shows an overdraft.

    `reservations` contains the newest 10,000 that are active or were released in the last 24 hours, followed by the
    newest 1,000 that were settled or voided. It is absent when budgets are listed.

    `waiting` is the number of holds that wait for reserved money, if any.

    Of a split budget, `spent`, `reserved` and `waiting` are sums over all keys, `available` is what an unused key has,
    and `keys` counts the keys that `GET /budgets/{budgetId}/keys` lists. `keysAtCap` counts those at their cap, if any.
    If one `key` was requested, all figures are its own, `overridden` and `atCap` are as in that list, and
    `reservations` has those of the budget's list that are its.
    """

    spent_minor: str
    reserved_minor: str
    available_minor: str
    limit: str
    spent: str
    reserved: str
    available: str
    created_at: str
    reservations: list[ReservationView] | UnsetType = UNSET
    waiting: int | UnsetType = UNSET
    keys: int | UnsetType = UNSET
    key: str | UnsetType = UNSET
    overridden: bool | UnsetType = UNSET
    keys_at_cap: int | UnsetType = UNSET
    at_cap: bool | UnsetType = UNSET


class Budgets(Response, frozen=True):
    budgets: list[BudgetView]


@query("budgets.get", "GET /budgets/{budgetId}", errors=(NOT_FOUND,))
def get(view: View, request: GetBudget) -> BudgetView:
    """Get the spent, reserved and available amounts of a budget or of one of its keys, and the reservations."""
    budget, key, overridden, at_cap = budgets.find(view, request.budget_id), request.key, False, False
    if key is not None:
        require_key(view, budget, key)
        total = accounts.total_of(view, budget, key)
        overridden, at_cap = total.limit_minor is not None, caps.is_at_cap(view, budget, total)
    account = accounts.of_key(view, budget, key)
    return msgspec.structs.replace(
        _view(view, account),
        reservations=_reservations(view, account),
        key=key or UNSET,
        overridden=overridden or UNSET,
        at_cap=at_cap or UNSET,
    )


@query("budgets.list", "GET /budgets")
def list_all(view: View, request: ListBudgets) -> Budgets:
    """List the budgets of the space, oldest first. A space has at most 10,000."""
    return Budgets([_view(view, budget) for budget in view.rows(BUDGETS).ordered(IN_SPACE, view.space)])


def _view(view: View, budget: Budget) -> BudgetView:
    spent, reserved = budgets.spent(view, budget), reservations.reserved(view, budget)
    reserved += view.rows(RESERVATIONS).total(reservations.RESERVED_IN_KEYS, budget.id)
    available = budget.limit if budget.is_split else reservations.available(view, budget)
    waiting = wait_queue.length(view, budgets.WAIT_QUEUE_KIND, budget.id) + wait_queue.length_of_keys(view, budget.id)
    spent_minor, reserved_minor, available_minor = amounts.balance(budget.limit, spent, reserved)
    return BudgetView(
        **msgspec.structs.asdict(settings(view, budget)),
        spent_minor=str(spent_minor),
        reserved_minor=str(reserved_minor),
        available_minor=str(available_minor),
        limit=amounts.text(budget.limit, budget.scale),
        spent=amounts.text(spent, budget.scale),
        reserved=amounts.text(reserved, budget.scale),
        available=amounts.text(available, budget.scale),
        created_at=time_text(budget.created_at_ms),
        waiting=waiting or UNSET,
        keys=keys.count(view, budget.id) if budget.is_split else UNSET,
        keys_at_cap=caps.count(view, budget) or UNSET,
    )


def _reservations(view: View, budget: Budget) -> list[ReservationView]:
    rows = view.rows(RESERVATIONS)
    shown: list[Reservation] = []
    for open_, most in ((True, OPEN_SHOWN_MAX), (False, ENDED_SHOWN_MAX)):
        shown += islice(rows.ordered(NEWEST, (budget.budget_id, open_)), most)
    return [
        _reservation(view, one, budget.scale)
        for one in shown
        if (one.forget_at_ms is None or one.forget_at_ms > view.wall_now_ms) and budget.key in (None, one.key)
    ]


def _reservation(view: View, reservation: Reservation, scale: int) -> ReservationView:
    state = reservations.state(view, reservation)
    active, settle_by_ms = state == "ACTIVE", reservation.settle_by_ms
    stale = active and settle_by_ms is None and reservation.created_at_ms + STALE_MS <= view.wall_now_ms
    ended_at_ms = settle_by_ms if state != reservation.state else reservation.ended_at_ms
    left = reservation.left if active else 0
    return ReservationView(
        reservation.id,
        reservation.scope_id,
        reservation.holder,
        str(amounts.round_up(reservation.amount)),
        str(amounts.round_up(left)),
        str(amounts.round_up(reservation.charged)),
        state,  # type: ignore[arg-type]
        None if settle_by_ms is None else time_text(settle_by_ms),
        time_text(reservation.created_at_ms),
        stale,
        amounts.text(reservation.amount, scale),
        amounts.text(left, scale),
        amounts.text(reservation.charged, scale),
        UNSET if ended_at_ms is None else time_text(ended_at_ms),
        reservation.key,
    )
