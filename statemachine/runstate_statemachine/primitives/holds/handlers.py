"""Operations that acquire a hold, or wait for it. Only the response to a successful acquire contains the token."""

from operator import itemgetter
from typing import Annotated, Any

import msgspec
from msgspec import UNSET, Meta, UnsetType

from runstate_statemachine.core.context import Context
from runstate_statemachine.core.declarations import Audit, Wait, operation
from runstate_statemachine.leasing import leases, wait_queue, waiter_probes
from runstate_statemachine.leasing.wait_timeout import WaitTtlSeconds, timeout_ms
from runstate_statemachine.primitives.budgets import accounts, amounts
from runstate_statemachine.primitives.budgets import state as budgets
from runstate_statemachine.primitives.budgets.reservation_handlers import OnExpiry
from runstate_statemachine.primitives.holds import state as holds
from runstate_statemachine.primitives.holds.resources import API_KINDS, BUDGET, POOL, QUOTA, Need
from runstate_statemachine.primitives.holds.state import CANCELLED, HELD, READY, WAITING, Hold
from runstate_statemachine.primitives.pools import state as pools
from runstate_statemachine.primitives.queues.operations.requirements import (
    NeededMoney,
    NeededUnits,
    Requirements,
    resolve,
)
from runstate_statemachine.primitives.quotas import state as quotas
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.errors import (
    CAPACITY_UNAVAILABLE,
    CONCURRENCY_LIMITED,
    DEADLINE_EXCEEDED,
    INSUFFICIENT_BUDGET,
    NOT_FOUND,
    SCOPE_CANCELLED,
    VALIDATION_FAILED,
    ApiError,
)
from runstate_statemachine.schema.types import (
    LEASE_SECONDS_DEFAULT,
    Id,
    LeaseSeconds,
    LimitKey,
    Name,
    Request,
    Response,
    WaitingResponse,
    WaitMs,
)

BUDGETS_MAX = 4  # per hold
THIRD_BUDGET = "budgets.2"  # in `later_fields`


class HeldUnits(NeededUnits, frozen=True):
    """Units of a quota or pool, or of one of its keys."""

    key: LimitKey | None = None


class HoldRequirements(Request, frozen=True):
    """The resources of a hold. It waits for keys first, then for quotas, pools and budgets, each in the given order.

    The keys include those of split budgets.
    """

    quotas: Annotated[tuple[HeldUnits, ...], Meta(max_length=8)] = ()
    pools: Annotated[tuple[HeldUnits, ...], Meta(max_length=4)] = ()
    budgets: Annotated[tuple[NeededMoney, ...], Meta(max_length=BUDGETS_MAX)] = ()


class AcquireHold(Request, frozen=True):
    """Acquire a hold.

    Attributes:
        on_expiry: Whether an expired lease releases or charges the reserved money.
        model: The model that the money is spent on, for the spending report.
        tentative: If the key of a budget refuses this request, the client will ask again, perhaps for less. The refusal
            emits no `budget.key-refused`, and does not put the key at its cap.
        task_id: The task whose handler is asking. Its status then shows a wait. With `model`, its cost includes what
            the first budget in USD is charged.
    """

    scope_id: Id
    holder: Name
    holder_session: Name
    requirements: HoldRequirements
    lease_seconds: LeaseSeconds | None = None
    wait_ms: WaitMs = 0
    ttl_seconds: WaitTtlSeconds | None = None
    on_expiry: OnExpiry = "RELEASE"
    model: Name | UnsetType = UNSET
    tentative: bool = False
    task_id: Id | None = None


class TakeHold(Request, frozen=True):
    hold_id: Id
    leave: bool


class HeldGrant(Response, frozen=True):
    """A pool grant that is renewed and released with its hold."""

    grant_id: str
    token: str


class HoldAcquired(Response, frozen=True):
    """A hold and its lease, with its pool grants and the IDs of its budget reservations."""

    hold_id: str
    token: str
    lease_expires_at: str
    grants: list[HeldGrant]
    reservations: list[str]


class HoldWaiting(WaitingResponse, frozen=True):
    """`shortage` has the `kind` and `name` of the resource that was short, and the `key` of a split budget."""

    waiter_id: str
    hold_id: str
    shortage: dict[str, str]


def _topic(response: Any) -> Any:
    return wait_queue.topic(response["holdId"])


def _resume(response: Any, leave: bool) -> TakeHold:
    return TakeHold(hold_id=response["holdId"], leave=leave)


ACQUIRE_ERRORS = (
    NOT_FOUND,
    SCOPE_CANCELLED,
    DEADLINE_EXCEEDED,
    CAPACITY_UNAVAILABLE,
    INSUFFICIENT_BUDGET,
    CONCURRENCY_LIMITED,
)
RESOURCE_EVENTS = (
    "allowance.corrected",
    "budget.released",
    "budget.reset",
    "grant.lapsed",
    "grant.released",
    "permit.waiter-signaled",
)
ACQUIRE_EVENTS = (
    *RESOURCE_EVENTS,
    "allowance.consumed",
    "budget.key-refused",
    "budget.reserved",
    "grant.acquired",
    "waiter.joined",
)


@operation(
    "holds.acquire",
    "POST /holds",
    drains=True,
    audit=Audit.NONE,
    statuses=(201,),
    errors=ACQUIRE_ERRORS,
    events=ACQUIRE_EVENTS,
    wait=Wait(take="holds.take", topic=_topic, resume=_resume),
    since=2,
    later_fields={f"requirements.{THIRD_BUDGET}": 3, "tentative": 4, "task_id": 8},
)
def acquire(context: Context, request: AcquireHold) -> HoldAcquired | HoldWaiting:
    """Acquire quota units, pool slots and money together, or none of them.

    With `waitMs`, the request waits in FIFO order. Fails with CAPACITY_UNAVAILABLE while a resource is short, which
    includes money that is only reserved; its details have the `kind` and `name` of that resource, and for a quota
    `cooldownUntil`, which is null outside a cooldown. Fails with INSUFFICIENT_BUDGET if spending alone leaves too
    little, and with VALIDATION_FAILED if the run lacks the tag of a split budget.
    """
    id_, run = context.new_id("hld"), runs.require_active(context, request.scope_id)
    hold = Hold(
        id=id_,
        space=context.space,
        scope_id=run.id,
        holder=request.holder,
        session=request.holder_session,
        lease_seconds=request.lease_seconds or LEASE_SECONDS_DEFAULT,
        needs=_needs(context, run, request),
        charge_on_expiry=request.on_expiry == "CHARGE",
        since_ms=context.wall_now_ms,
        due_ms=0,
        model=request.model,
        tentative=request.tentative or UNSET,
    )
    shortage = holds.first_shortage(context, hold)
    if shortage is None:
        return _acquired(context, holds.grant(context, hold, HELD))
    if not request.wait_ms:
        raise shortage.error
    due_ms = context.lease_now_ms + timeout_ms(context, request.wait_ms, request.ttl_seconds)
    hold = msgspec.structs.replace(hold, due_ms=due_ms, keyed=context.keyed, task_id=request.task_id or UNSET)
    return _waiting(context, holds.wait_for(context, hold, shortage))


def _needs(context: Context, run: runs.Run, request: AcquireHold) -> tuple[Need, ...]:
    """Resolve the requirements, and put them in the order in which the hold waits for them."""
    wanted = request.requirements
    task_id = request.task_id if request.model is not UNSET and context.feature_level >= 9 else None
    money = dict(resolve(context, Requirements(wanted.pools, wanted.quotas, wanted.budgets)).money())
    ranked: list[tuple[int, Need]] = []  # the narrowest first: a run's money, other keys, shared resources
    for kind, one in [(QUOTA, one) for one in wanted.quotas] + [(POOL, one) for one in wanted.pools]:
        found = (quotas.find_by_name if kind == QUOTA else pools.find_by_name)(context, one.name)
        assert found is not None, one
        ranked.append((2 if one.key is None else 1, Need(kind, found.id, one.name, one.key, one.units, 0)))
    for position, reserved in enumerate(wanted.budgets):
        budget = budgets.find_by_name(context, reserved.name)
        assert budget is not None, reserved
        units = amounts.round_up(money[budget.id])
        fields: dict[str, Any] = {"amount_minor": amounts.split(money[budget.id])}
        if (key := accounts.for_run(context, budget, run).key) is not None:
            fields["position"] = position
        if task_id is not None and budget.currency == "USD":
            fields["task_id"] = task_id
            task_id = None  # the other budgets are charged for the same call
        need = Need(BUDGET, budget.id, budget.name, key, units, 0, budget.scale, **fields)
        ranked.append((2 if key is None else 0 if budget.per_run else 1, need))
    if not ranked:
        raise ApiError(VALIDATION_FAILED, "requirements: must list at least one quota, pool or budget")
    ranked.sort(key=itemgetter(0))
    return tuple([msgspec.structs.replace(need, place=context.number()) for _, need in ranked])


@operation(
    "holds.take",
    idempotent=True,
    urgent=True,
    errors=ACQUIRE_ERRORS,
    events=(*ACQUIRE_EVENTS, "waiter.returned"),
    since=2,
)
def take(context: Context, request: TakeHold) -> HoldAcquired | HoldWaiting:
    """Fetch the hold of a waiting acquire request, or end its wait. A retry returns a live hold again."""
    hold = holds.find(context, request.hold_id)
    if hold is None:
        raise _wait_ended_error()
    if hold.state == WAITING and not request.leave:
        for waiter_id in hold.waiter_ids:
            waiter_probes.confirm(context, waiter_id)
        hold = holds.advance(context, context.rows(holds.HOLDS)[hold.id])
        if hold.state == WAITING:
            return _waiting(context, hold)
        if hold.state == CANCELLED:  # raising would undo that, and leave a waiter without a client
            context.fail_without_undo(_refusal(context, hold))
            return HoldWaiting("", hold.id, {})
    live = hold.lease is not None and leases.live(context, hold.lease) and not request.leave
    if live and hold.state == HELD:
        return _acquired(context, hold)
    if live and hold.state == READY and runs.ended(context, runs.find(context, hold.scope_id)) is None:
        context.keyed = hold.keyed
        return _acquired(context, holds.fetch(context, hold))
    if hold.state not in (WAITING, READY):
        raise _refusal(context, hold)
    error = _refusal(context, hold) if hold.state == WAITING else _wait_ended_error()
    holds.cancel(context, hold)
    context.fail_without_undo(error)
    return HoldWaiting("", hold.id, {})


def _refusal(context: Context, hold: Hold) -> ApiError:
    """Return the error that the hold's request would get if it did not wait."""
    try:
        shortage = holds.first_shortage(context, hold)
    except ApiError as error:
        return error.with_traceback(None)  # the caller's frame would form a reference cycle with it
    return _wait_ended_error() if shortage is None else shortage.error


def _wait_ended_error() -> ApiError:
    return ApiError(CAPACITY_UNAVAILABLE, "the wait ended without acquiring the hold; retry the request")


def _waiting(context: Context, hold: Hold) -> HoldWaiting:
    context.mark_waiting()
    need = next(need for need in hold.needs if wait_queue.id_of(need.place) == hold.waiter_ids[-1])
    key = {"key": need.key} if need.kind == BUDGET and need.key is not None else {}
    return HoldWaiting(hold.waiter_ids[-1], hold.id, {"kind": API_KINDS[need.kind], "name": need.name, **key})


def _acquired(context: Context, hold: Hold) -> HoldAcquired:
    assert hold.lease is not None, hold
    context.mark_created()
    found = [context.rows(pools.GRANTS).get(id_) for id_ in hold.taken(POOL)]
    grants = [HeldGrant(grant.id, grant.lease.token) for grant in found if grant is not None]
    expires_at = context.lease_text(hold.lease.deadline_ms)
    return HoldAcquired(hold.id, hold.lease.token, expires_at, grants, _reservation_ids(hold))


def _reservation_ids(hold: Hold) -> list[str]:
    """Return the reservations in the order of the request's budgets, by which clients tell them apart."""
    found = [need.taken_id for need in hold.needs if need.kind == BUDGET and need.position is UNSET]
    for position, id_ in sorted((need.position, need.taken_id) for need in hold.needs if need.position is not UNSET):
        found.insert(position, id_)
    return found
