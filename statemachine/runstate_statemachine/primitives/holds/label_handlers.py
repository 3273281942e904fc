"""Operations that let another client settle a hold, because the cost of its work becomes known only later."""

from runstate_statemachine.core.context import Context
from runstate_statemachine.core.declarations import Audit, operation
from runstate_statemachine.primitives.holds import state as holds
from runstate_statemachine.primitives.holds.lease_handlers import find_by_token
from runstate_statemachine.primitives.holds.resources import BUDGET, QUOTA
from runstate_statemachine.primitives.holds.state import BY_LABEL, HOLDS, SETTLED
from runstate_statemachine.schema.errors import STALE_CLAIM
from runstate_statemachine.schema.types import Id, Key, Request, Response, Text, Token


class LabelHold(Request, frozen=True):
    """Label a hold.

    Attributes:
        label: Identifies the work, such as by a provider's ID.
        note: What another client must know to compute the cost.
    """

    hold_id: Id
    token: Token
    label: Key
    note: Text = ""


class FindHold(Request, frozen=True):
    label: Key


class HoldLabelled(Response, frozen=True):
    hold_id: str
    state: str


class LabelledHold(Response, frozen=True):
    """`quotas` has the units that the hold took, by name, and `budgets` the names of its budgets."""

    hold_id: str
    token: str
    note: str
    quotas: dict[str, int]
    budgets: tuple[str, ...]


class HoldFound(Response, frozen=True):
    """`hold` is null if no unsettled hold has the label."""

    hold: LabelledHold | None


@operation(
    "holds.label",
    "POST /holds/{holdId}/label",
    idempotent=True,
    urgent=True,
    audit=Audit.NONE,
    errors=(STALE_CLAIM,),
    since=9,
)
def label(context: Context, request: LabelHold) -> HoldLabelled:
    """Let any client find a hold and settle it, for seven days after its lease has expired.

    A settled hold is left as it is.
    """
    hold = find_by_token(context, request.hold_id, request.token)
    if hold.state != SETTLED:
        holds.label(context, hold, request.label, request.note)
    return HoldLabelled(hold.id, hold.state)


@operation("holds.find", "POST /holds/find", idempotent=True, urgent=True, audit=Audit.NONE, since=9)
def find(context: Context, request: FindHold) -> HoldFound:
    """Return the oldest unsettled hold with a label. This is no query, because it reveals the hold's token."""
    hold = context.rows(HOLDS).first(BY_LABEL, (context.space, request.label))
    if hold is None:
        return HoldFound(None)
    assert hold.lease is not None, hold
    quotas = {need.name: need.amount for need in hold.needs if need.kind == QUOTA}
    budgets = tuple([need.name for need in hold.needs if need.kind == BUDGET])
    return HoldFound(LabelledHold(hold.id, hold.lease.token, hold.note or "", quotas, budgets))
