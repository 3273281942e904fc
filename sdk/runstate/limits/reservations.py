"""Reserve money from a budget, then charge or release it. For the private loop only.

A reservation that is not settled expires after an hour, or with its job's lease, and is then charged or released.
Work that takes longer replaces that with its cost. A cost that has no reservation left is charged directly.

The cluster deletes a recent reservation 15 minutes after its settlement (`transient`). A retry that finds it gone takes
it as settled, because an unsettled one is kept for a day.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from runstate._core.resources.lookup import forget, get_by_name
from runstate._core.runtime import clock
from runstate._core.session.background_retry import create_or_undo, send_charge, send_with_retries
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none
from runstate._core.transport.retrying import Reply
from runstate._core.values import money
from runstate._core.work.endings import send_end
from runstate._core.work.job_context import job_in
from runstate.errors import ConflictError, NotFoundError

SETTLE_SECONDS = 3600.0  # an unsettled reservation expires after this time
KEPT_SECONDS = 86_400.0  # an expired reservation is kept for this long
TRANSIENT_SECONDS = 3600.0  # an older reservation is not made transient, which leaves 23 hours for retries
RETRIES_KEPT_SECONDS = 600.0  # a settled, transient reservation is kept for longer than this
MINOR_MAX = 2**63 - 1

Budget = Mapping[str, Any]  # the server's JSON, from `get_by_name`

logger = logging.getLogger("runstate")


async def reserve(
    space: Space, budget: Budget, scope_id: str, amount: int, expiry: Mapping[str, str]
) -> Mapping[str, Any]:
    """Reserve money for work in a run. `expiry` has the fields that end the reservation, such as `settleBy`, if any.

    Raises BudgetExceededError if the budget does not cover the amount.
    """

    async def undo(reply: Reply) -> None:
        await void(space, budget, reply.body["reservationId"])

    body = {"scopeId": scope_id, "holder": space.session.holder, **expiry, "amount": money.text(amount)}
    return (await create_or_undo(space, f"/budgets/{budget['id']}/reserve", body, undo)).body


async def expiry_fields(space: Space, *, charge: bool = True) -> dict[str, str]:
    """Return the request fields that charge or release a call's reservation if this process dies."""
    job = job_in(space)
    message_id = None if job is None else job.delivery.lease.message_id
    settle_by = await space.timestamp_after(SETTLE_SECONDS)
    return drop_none(settleBy=settle_by, messageId=message_id, onExpiry="CHARGE" if charge else None)


async def void(space: Space, budget: Budget, reservation_id: str) -> None:
    """Release what remains of a reservation, unless it has already ended. Failures are logged, not raised."""
    failure = f"budget {budget['name']!r}: failed to release reservation {reservation_id}"
    await send_with_retries(lambda: _void(space, budget, reservation_id), failure)


async def _void(space: Space, budget: Budget, reservation_id: str, **fields: bool) -> bool:
    """Void a reservation, and return whether the budget has it."""
    body = {"reservationId": reservation_id, "workKey": f"void:{reservation_id}", **fields}
    try:
        await send_end(space, "voidReservation", f"/budgets/{budget['id']}/void", body, budgetId=budget["id"])
    except (ConflictError, NotFoundError) as error:
        logger.debug("the reservation has already ended: %s", error)
        if error.details.get("state") == "SETTLED":  # perhaps by its expiry, whose charge a final settlement replaces
            body |= {"workKey": f"settle:{reservation_id}", "final": True, "amount": "0"}
            with suppress(ConflictError, NotFoundError):
                await space.request("POST", f"/budgets/{budget['id']}/settle", body)
        return isinstance(error, ConflictError)
    return True


class Charge:
    """The charge of one call to one budget.

    scope_id: the call's run. reservation_ids: those that came with the call; at most one belongs to this budget.
    reserved_at: when the money was reserved, by `clock.now`, if that was not just now.
    """

    def __init__(
        self,
        space: Space,
        budget: Budget,
        scope_id: str,
        reservation_ids: Sequence[str],
        reserved_at: float | None = None,
    ) -> None:
        self.budget = budget
        self._space = space
        self._scope_id = scope_id
        self._reservation_ids = list(reservation_ids)
        self._reserved_at = clock.now() if reserved_at is None else reserved_at
        self._charged = 0

    @property
    def name(self) -> str:
        """The budget's name."""
        return str(self.budget["name"])

    async def settle(self, total: int) -> None:
        """Charge the call's cost and release the rest. A later, higher total adds the difference. Raises nothing."""
        amount = self._chargeable(total) - self._charged
        held, self._reservation_ids = self._reservation_ids, []
        if amount <= 0:
            if held:
                failure = f"budget {self.budget['name']!r}: failed to release reservation {', '.join(held)}"
                await send_with_retries(lambda: self._release(held), failure)
            return
        self._charged += amount
        failure = f"budget {self.budget['name']!r}: failed to charge {money.text(amount)} {self.budget['currency']}"
        payment = _Payment(amount, held, clock.now())
        await send_charge(lambda in_doubt: self._pay(payment, in_doubt), failure)

    async def settle_expired(
        self, reservation_id: str, total: int, charged_at_expiry: int, in_doubt: bool, first_sent_at: float
    ) -> None:
        """Settle the reservation of a hold that the cluster has purged. Call it under `send_charge`."""
        try:
            await self._charge(reservation_id, total)
        except ConflictError as error:
            logger.debug("the hold was settled by a request whose response was lost: %s", error)
        except NotFoundError:
            if not ((in_doubt or _may_be_deleted(first_sent_at)) and self._was_settled(total)):
                await self.settle(total - charged_at_expiry)
            elif await self._follow_name():
                await self.settle_expired(reservation_id, total, charged_at_expiry, in_doubt, first_sent_at)

    def _chargeable(self, total: int) -> int:
        return min(total, MINOR_MAX * money.minor_unit(self.budget["scale"]))

    def _was_settled(self, amount: int) -> bool:
        """Return whether an attempt in doubt must have settled a reservation that is gone. Warn if that is unknown."""
        if clock.now() - self._reserved_at < KEPT_SECONDS:
            return True
        text = "budget %r: a cost of %s may be counted twice, because its reservation is gone and an earlier attempt"
        logger.warning(f"{text} got no response. Compare the spending with your bill.", self.name, money.text(amount))
        return False

    async def _pay(self, payment: _Payment, in_doubt: bool) -> None:
        """Make one attempt to charge one of the reservations, or else the budget itself."""
        if payment.work_key is None:
            if await self._pay_held(payment, in_doubt):
                return
            payment.work_key = secrets.token_hex(16)
        body = {
            "scopeId": self._scope_id,
            "holder": self._space.session.holder,
            "amount": money.text(payment.amount),
            "workKey": payment.work_key,
        }
        try:
            await self._space.request("POST", f"/budgets/{self.budget['id']}/charge", body)
        except NotFoundError:
            if not await self._follow_name():
                raise
            payment.work_key, payment.first_sent_at = None, clock.now()
            await self._pay(payment, in_doubt=False)

    async def _pay_held(self, payment: _Payment, in_doubt: bool) -> bool:
        """Return whether one of the reservations has been charged, now or by an attempt whose response was lost."""
        unsettled = False
        for reservation_id in payment.held:
            try:
                await self._charge(reservation_id, payment.amount)
            except NotFoundError:
                continue
            except ConflictError as error:
                if error.details.get("state") not in ("RELEASED", "VOIDED"):
                    raise
                unsettled = True
            else:
                return True
        in_doubt = not unsettled and (in_doubt or _may_be_deleted(payment.first_sent_at))
        if not (payment.held and in_doubt and self._was_settled(payment.amount)):
            return False
        return not await self._follow_name() or await self._pay_held(payment, in_doubt)

    async def _follow_name(self) -> bool:
        """Look the budget up again, and return whether a new one has replaced it. Raises NotFoundError."""
        stale = self.budget
        forget(self._space, stale)
        self.budget = await get_by_name(self._space, "budgets", stale["name"])
        return bool(self.budget["id"] != stale["id"])

    async def _release(self, held: list[str]) -> None:
        transient = transient_field(self._reserved_at)
        found = [await _void(self._space, self.budget, reservation_id, **transient) for reservation_id in held]
        if not any(found) and await self._follow_name():
            await self._release(held)

    async def _charge(self, reservation_id: str, amount: int) -> None:
        space, budget = self._space, self.budget
        body = {
            "reservationId": reservation_id,
            "workKey": f"settle:{reservation_id}",
            "final": True,
            "amount": money.text(amount),
            **transient_field(self._reserved_at),
        }
        path = f"/budgets/{budget['id']}/settle"
        settled = await send_end(space, "settleReservation", path, body, budgetId=budget["id"])
        if settled["unchargedMinor"] != "0":
            text = "budget %r has reached the largest total that it can store: %s of a cost of %s was not charged"
            logger.warning(text, budget["name"], settled["uncharged"], money.text(amount))


@dataclass
class _Payment:
    """An amount to charge, and what its attempts share so that it is charged once.

    Attributes:
        held: The reservations to try.
        work_key: Set from the first attempt at a direct charge on.
        first_sent_at: When the first attempt began, by `clock.now`.
    """

    amount: int
    held: list[str]
    first_sent_at: float
    work_key: str | None = None


def transient_field(reserved_at: float) -> dict[str, bool]:
    """Return the request field that lets the cluster delete a reservation soon after it ends, if that is safe."""
    recent = clock.now() - reserved_at < TRANSIENT_SECONDS
    return {"transient": True} if recent else {}


def _may_be_deleted(first_sent_at: float) -> bool:
    """Return whether a settlement is so old that its own first attempt may have had the reservation deleted.

    That attempt is in doubt even if no error said so: the transport, and a merged request, retry by themselves.
    """
    return clock.now() - first_sent_at > RETRIES_KEPT_SECONDS
