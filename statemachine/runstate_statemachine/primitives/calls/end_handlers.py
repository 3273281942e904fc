"""The operation that returns what a call acquired, and records its outcome.

Each step runs the handler of the single operation. All of them are idempotent and urgent, so this operation is too.
"""

from collections.abc import Callable, Mapping
from typing import Annotated, Any

from msgspec import UNSET, Meta, UnsetType

from runstate_statemachine.core.context import Context
from runstate_statemachine.core.declarations import Audit, operation
from runstate_statemachine.core.steps import run_step
from runstate_statemachine.primitives.budgets import reservation_handlers as budgets
from runstate_statemachine.primitives.calls.steps import STEPS_MAX, unwrap
from runstate_statemachine.primitives.holds import lease_handlers as holds
from runstate_statemachine.primitives.once import handlers as once
from runstate_statemachine.primitives.pools import grant_handlers as grants
from runstate_statemachine.schema.errors import ApiError
from runstate_statemachine.schema.types import Id, Key, Payload, Request, Response, Token


class CompleteOnceStep(Request, frozen=True):
    """Store a result, as `POST /once/complete` does."""

    scope_id: Id
    key: Key
    token: Token
    result: Payload


class ReleaseGrantStep(Request, frozen=True):
    """Release slots, as `POST /grants/{grantId}/release` does without an observation."""

    grant_id: Id
    token: Token


class EndStep(Request, frozen=True):
    """The path fields and body of one single operation. Give exactly one field."""

    complete_once: CompleteOnceStep | None = None
    fail_once: once.FailOnce | None = None
    release_once: once.ReleaseOnce | None = None
    renew_once: once.RenewOnce | None = None
    release_grant: ReleaseGrantStep | None = None
    settle_reservation: budgets.Settle | None = None
    void_reservation: budgets.Void | None = None
    settle_hold: holds.SettleHold | None = None
    release_hold: holds.ReleaseHold | None = None


class EndCall(Request, frozen=True):
    steps: Annotated[tuple[EndStep, ...], Meta(min_length=1, max_length=STEPS_MAX)]


class EndedStep(Response, frozen=True):
    """The response of a step's single operation, in the field that the step had, or else its `errorCode`."""

    complete_once: once.OnceDone | UnsetType = UNSET
    fail_once: once.OnceTried | UnsetType = UNSET
    release_once: once.OnceTried | UnsetType = UNSET
    renew_once: once.OnceRenewed | UnsetType = UNSET
    release_grant: grants.GrantReleased | UnsetType = UNSET
    settle_reservation: budgets.Settled | UnsetType = UNSET
    void_reservation: budgets.Voided | UnsetType = UNSET
    settle_hold: holds.HoldSettled | UnsetType = UNSET
    release_hold: holds.HoldSettled | UnsetType = UNSET
    error_code: str | UnsetType = UNSET


class CallEnded(Response, frozen=True):
    steps: list[EndedStep]


def _complete_once(context: Context, step: CompleteOnceStep) -> once.OnceDone | None:
    return once.complete(context, once.CompleteOnce(step.scope_id, step.key, step.token, step.result))


def _release_grant(context: Context, step: ReleaseGrantStep) -> grants.GrantReleased | None:
    return grants.release(context, grants.ReleaseGrant(step.grant_id, step.token))


_HANDLERS: Mapping[str, Callable[[Context, Any], Any]] = {
    "complete_once": _complete_once,
    "fail_once": once.fail,
    "release_once": once.release,
    "renew_once": once.renew,
    "release_grant": _release_grant,
    "settle_reservation": budgets.settle,
    "void_reservation": budgets.void,
    "settle_hold": holds.settle,
    "release_hold": holds.release,
}


@operation(
    "calls.end",
    "POST /calls/end",
    idempotent=True,
    urgent=True,
    audit=Audit.NONE,
    events=("once.completed", "once.failed", "once.exhausted", "once.released", "budget.voided", *holds.SETTLE_EVENTS),
    since=2,
    later_fields={
        f"steps.{step}.transient": 3 for step in ("settleReservation", "voidReservation", "settleHold", "releaseHold")
    }
    | {f"steps.settleHold.{field}": 3 for field in ("priceList", *holds.LATER_SETTLE_FIELDS)},
)
def end(context: Context, request: EndCall) -> CallEnded:
    """Settle, release and complete several resources in the given order.

    Steps succeed or fail independently. A failed step changes nothing and has an `errorCode`; its single operation
    returns the full error.
    """
    ended = []
    for kind, step in unwrap(request.steps):
        response = run_step(context, _HANDLERS[kind], step)
        if isinstance(response, ApiError):
            ended.append(EndedStep(error_code=response.error.code))
        else:
            ended.append(EndedStep(**{kind: response}))
    return CallEnded(ended)
