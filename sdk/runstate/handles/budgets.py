"""Budgets: a ceiling of money for everybody in a space, from which work reserves before it spends.

    await rs.budgets.ensure("llm", currency="USD", scale=2, limit="50.00")
    held = await run.budget("llm").reserve(amount="0.40")
    await held.settle(amount="0.31", usage_key="call-7")
    await held.void(usage_key="call-7")                    # what is left is free again

Amounts are in major units and exact to 12 decimal places. The budget's `scale` defines the minor unit of its limit and
of the `*Minor` fields: 31 is 0.31 at scale 2.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Mapping
from typing import Any, TypedDict, cast

from runstate._operations import budgets
from runstate._operations.lookup import get_by_name
from runstate._runtime import money, timestamps
from runstate._runtime.loop import private_loop, run_async, run_sync
from runstate._runtime.timestamps import Moment
from runstate._session.session import Space
from runstate._transport.retrying import quote_segment
from runstate.errors import ConfigError, NotFoundError
from runstate.handles.reservations import BlockingBudgetReservation, BudgetReservation
from runstate.units import Amount, check_count, to_minor

SCALE_MAX = 9


class BudgetSettings(TypedDict):
    """scale: decimal places of the minor unit. limitMinor: in minor units, digits."""

    id: str
    name: str
    currency: str
    scale: int
    limitMinor: str


class ReservationStatus(TypedDict):
    """reservedMinor: what is left of it. state: ACTIVE, SETTLED, VOIDED or RELEASED. settleBy: RFC 3339."""

    id: str
    scopeId: str
    holder: str
    reservedMinor: str
    spentMinor: str
    state: str
    settleBy: str | None
    reserved: str
    spent: str


class BudgetStatus(BudgetSettings):
    """limit, spent, reserved, available: exact, in major units. `spentMinor` is rounded up and `availableMinor` down.

    reservations: the active ones, and the latest of those that ended.
    """

    spentMinor: str
    reservedMinor: str
    availableMinor: str
    limit: str
    spent: str
    reserved: str
    available: str
    reservations: list[ReservationStatus]


def budget_settings(currency: str, scale: int, limit: Amount) -> dict[str, Any]:
    """By their names on the wire. Raises ConfigError."""
    check_count(scale, "scale", 0, SCALE_MAX)
    if not isinstance(currency, str) or re.fullmatch("[A-Za-z]{3}", currency) is None:
        raise ConfigError(f"currency: must be three letters, such as USD, not {currency!r:.80}")
    minor = to_minor(limit, scale, "limit")
    rounded = int(minor) * money.minor_unit(scale)
    if rounded > money.parse(limit, "limit"):  # only a warning: existing budgets were declared with the rounded limit
        text = f"limit: {limit} is rounded up to {money.text(rounded)} at scale={scale}. Pass a higher scale=."
        warnings.warn(text, stacklevel=4)
    return {"currency": currency.upper(), "scale": scale, "limitMinor": minor}


async def _ensure(space: Space, name: str, settings: Mapping[str, Any]) -> BudgetSettings:
    return cast(BudgetSettings, (await space.request("PUT", f"/budgets/by-name/{quote_segment(name)}", settings)).body)


class BudgetsAPI:
    """Makes and checks budgets of the space, for asynchronous code."""

    def __init__(self, space: Space) -> None:
        self._space = space

    async def ensure(self, name: str, *, currency: str, scale: int, limit: Amount) -> BudgetSettings:
        """Make the budget, or check the one that there is.

        scale: decimal places, 0 to 9; 2 for cents. limit: in major units, "50.00".
        Raises ConflictError, whose `details["differs"]` says in what it differs.
        """
        return await run_async(_ensure(self._space, name, budget_settings(currency, scale, limit)))


class BlockingBudgetsAPI:
    """Makes and checks budgets of the space, for blocking code."""

    def __init__(self, space: Space) -> None:
        self._space = space

    def ensure(self, name: str, *, currency: str, scale: int, limit: Amount) -> BudgetSettings:
        """As `BudgetsAPI.ensure`."""
        return run_sync(_ensure(self._space, name, budget_settings(currency, scale, limit)))


_ReserveResult = tuple[Mapping[str, Any], Mapping[str, Any]]  # the budget, and the answer


class _Budget:
    """A budget, as work of one run sees it."""

    def __init__(self, space: Space, scope_id: str, name: str) -> None:
        self._space = space
        self.scope_id = scope_id
        self.name = name

    async def _reserve(self, amount: Amount, settle_by: Moment | None) -> _ReserveResult:
        by = timestamps.to_rfc3339(settle_by, "settle_by")
        budget = await get_by_name(self._space, "budgets", self.name)
        exact = money.parse(amount, "amount")
        return budget, await budgets.reserve(self._space, budget, self.scope_id, exact, by)

    def _void_abandoned(self, reserved: _ReserveResult) -> None:
        budget, answer = reserved
        private_loop().spawn(budgets.void(self._space, budget, answer["reservationId"]))

    async def _status(self) -> BudgetStatus:
        budget = await get_by_name(self._space, "budgets", self.name)
        status = (await self._space.request("GET", f"/budgets/{budget['id']}")).body
        status["reservations"] = [money.with_exact(row, budget["scale"]) for row in status["reservations"]]
        return cast(BudgetStatus, money.with_exact(status, budget["scale"]))

    async def _reservation(self, reservation_id: str) -> _ReserveResult:
        status = await self._status()
        for row in status["reservations"]:
            if row["id"] == reservation_id:
                return await get_by_name(self._space, "budgets", self.name), {**row, "reservationId": reservation_id}
        raise NotFoundError(f"budget {self.name!r} lists no reservation {reservation_id!r}; check the budget's name")


class BudgetRef(_Budget):
    """A budget, for asynchronous code. Making it sends nothing."""

    async def reserve(self, *, amount: Amount, settle_by: Moment | None = None) -> BudgetReservation:
        """Hold money before it is spent.

        settle_by: when what is not settled is free again by itself, RFC 3339 or a datetime with time zone. Without it
        the reservation stays until somebody ends it.
        Raises BudgetExceededError when the budget does not cover it, NotFoundError when there is no such budget.
        """
        return BudgetReservation(self._space, *await run_async(self._reserve(amount, settle_by), self._void_abandoned))

    async def reservation(self, reservation_id: str) -> BudgetReservation:
        """Look up a reservation, such as one in the `resources` of an admitted task. Raises NotFoundError."""
        return BudgetReservation(self._space, *await run_async(self._reservation(reservation_id)))

    async def status(self) -> BudgetStatus:
        """The budget as it is now."""
        return await run_async(self._status())


class BlockingBudgetRef(_Budget):
    """A budget, for blocking code. Making it sends nothing."""

    def reserve(self, *, amount: Amount, settle_by: Moment | None = None) -> BlockingBudgetReservation:
        """As `BudgetRef.reserve`."""
        return BlockingBudgetReservation(self._space, *run_sync(self._reserve(amount, settle_by), self._void_abandoned))

    def reservation(self, reservation_id: str) -> BlockingBudgetReservation:
        """As `BudgetRef.reservation`."""
        return BlockingBudgetReservation(self._space, *run_sync(self._reservation(reservation_id)))

    def status(self) -> BudgetStatus:
        """As `BudgetRef.status`."""
        return run_sync(self._status())
