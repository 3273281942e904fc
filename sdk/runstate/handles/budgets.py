"""A budget is a spending limit shared by all runs in a space. Workers reserve money before they spend it.

Amounts are in major units, such as dollars, and are exact to 12 decimal places. A budget's `scale` defines the minor
unit of its limit and of the `*Minor` fields. At scale 2, "31" means 0.31.

Example:
    await rs.budgets.ensure("llm", currency="USD", scale=2, limit="50.00")
    reservation = await run.budget("llm").reserve(amount="0.40")
    await reservation.settle(amount="0.31", usage_key="call-7")
    await reservation.void(usage_key="call-7")  # releases the remaining 0.09
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypedDict, cast

from runstate._operations import resource_settings
from runstate._operations.billing import budgets
from runstate._operations.billing.settings import budget_settings
from runstate._operations.lookup import Resource, get_by_name, put_by_name, with_named
from runstate._runtime import money, timestamps
from runstate._runtime.loop import private_loop, run_async, run_sync
from runstate._runtime.timestamps import Moment
from runstate._session.session import Space
from runstate.errors import NotFoundError
from runstate.handles.reservations import BlockingBudgetReservation, BudgetReservation
from runstate.units import Amount


class BudgetSettings(TypedDict):
    """The settings of a budget.

    Attributes:
        currency: A three-letter code, such as `USD`.
        scale: The number of decimal places of the minor unit.
        limitMinor: The limit in minor units, as a string of digits.
    """

    id: str
    name: str
    currency: str
    scale: int
    limitMinor: str


class ReservationStatus(TypedDict):
    """A reservation, as listed in a budget's status.

    Attributes:
        holder: The worker that made the reservation.
        reserved, spent: The exact amounts still reserved and already charged, in major units.
        reservedMinor, spentMinor: The same amounts in minor units.
        state: `ACTIVE`, `SETTLED`, `VOIDED`, or `RELEASED` if it expired.
        settleBy: When the reservation expires (RFC 3339), or `None`.
    """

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
    """The settings and balance of a budget.

    Attributes:
        limit, spent, reserved, available: Exact amounts in major units.
        spentMinor: The spending in minor units, rounded up, excluding any overdraft.
        availableMinor: The available amount in minor units, rounded down.
        reservedMinor: The remainder of the limit, in minor units.
        reservations: The active reservations and the most recently ended ones.
    """

    spentMinor: str
    reservedMinor: str
    availableMinor: str
    limit: str
    spent: str
    reserved: str
    available: str
    reservations: list[ReservationStatus]


async def _ensure(space: Space, name: str, settings: Mapping[str, Any]) -> BudgetSettings:
    return cast(BudgetSettings, await put_by_name(space, "budgets", name, settings))


async def _update(space: Space, name: str, limit: Amount) -> BudgetSettings:
    budget = await resource_settings.find(space, "budgets", name)
    minor = budget_settings(budget["currency"], budget["scale"], limit)["limitMinor"]
    return cast(BudgetSettings, await resource_settings.patch(space, "budgets", budget, {"limitMinor": minor}))


class BudgetsAPI:
    """Creates, updates and deletes the budgets of a space. Available as `rs.budgets`."""

    def __init__(self, space: Space) -> None:
        self._space = space

    async def ensure(self, name: str, *, currency: str, scale: int, limit: Amount) -> BudgetSettings:
        """Create a budget if it does not exist, and return its settings. An existing budget is never changed.

        Args:
            name: The budget's name, unique in the space.
            currency: A three-letter code, such as `"USD"`.
            scale: The number of decimal places of the minor unit, from 0 to 9. Use 2 for cents.
            limit: The spending limit in major units, such as `"50.00"`. A string must fit the scale exactly. A number
                is rounded to the nearest minor unit, with a warning if that raises the limit.

        Raises:
            ConfigError: An argument is invalid.
            ConflictError: The budget exists with different settings. `details["differs"]` lists them.
        """
        return await run_async(_ensure(self._space, name, budget_settings(currency, scale, limit)))

    async def update(self, name: str, *, limit: Amount) -> BudgetSettings:
        """Change a budget's limit for all workers at once, and return its settings.

        Spending is kept, and the currency and scale cannot be changed.
        Requires feature level 2 and the `resource_config` permission.

        Args:
            name: The budget's name.
            limit: The new limit in major units, as in `ensure`.

        Raises:
            ConflictError: The limit is below the amount that is spent or reserved.
            NotFoundError: The budget does not exist.
        """
        return await run_async(_update(self._space, name, limit))

    async def delete(self, name: str) -> None:
        """Delete a budget and its record of spending. Requires feature level 2 and the `resource_config` permission.

        Raises:
            ConflictError: The budget has an active reservation, or a queue or an unfinished job requires it.
            NotFoundError: The budget does not exist.
        """
        await run_async(resource_settings.delete(self._space, "budgets", name))


class BlockingBudgetsAPI:
    """Blocking version of `BudgetsAPI`."""

    def __init__(self, space: Space) -> None:
        self._space = space

    def ensure(self, name: str, *, currency: str, scale: int, limit: Amount) -> BudgetSettings:
        """Create a budget if it does not exist, and return its settings. See `BudgetsAPI.ensure`."""
        return run_sync(_ensure(self._space, name, budget_settings(currency, scale, limit)))

    def update(self, name: str, *, limit: Amount) -> BudgetSettings:
        """Change a budget's limit, and return its settings. See `BudgetsAPI.update`."""
        return run_sync(_update(self._space, name, limit))

    def delete(self, name: str) -> None:
        """Delete a budget and its record of spending. See `BudgetsAPI.delete`."""
        run_sync(resource_settings.delete(self._space, "budgets", name))


_ReserveResult = tuple[Mapping[str, Any], Mapping[str, Any]]  # the budget and the reserve response


class _Budget:
    """Shared implementation of the async and blocking budget handles."""

    def __init__(self, space: Space, scope_id: str, name: str) -> None:
        self._space = space
        self.scope_id = scope_id
        self.name = name

    async def _reserve(self, amount: Amount, settle_by: Moment | None) -> _ReserveResult:
        by = timestamps.to_rfc3339(settle_by, "settle_by")

        async def reserve(budget: Resource) -> _ReserveResult:
            return budget, await budgets.reserve(self._space, budget, self.scope_id, money.parse(amount, "amount"), by)

        return await with_named(self._space, "budgets", self.name, reserve)

    def _void_abandoned(self, reserved: _ReserveResult) -> None:
        budget, response = reserved
        private_loop().spawn(budgets.void(self._space, budget, response["reservationId"]))

    async def _status(self) -> BudgetStatus:
        space = self._space
        reply = await with_named(space, "budgets", self.name, lambda one: space.request("GET", f"/budgets/{one['id']}"))
        status = reply.body
        status["reservations"] = [money.with_exact(row, status["scale"]) for row in status["reservations"]]
        return cast(BudgetStatus, money.with_exact(status, status["scale"]))

    async def _reservation(self, reservation_id: str) -> _ReserveResult:
        status = await self._status()
        for row in status["reservations"]:
            if row["id"] == reservation_id:
                return await get_by_name(self._space, "budgets", self.name), {**row, "reservationId": reservation_id}
        raise NotFoundError(f"budget {self.name!r} lists no reservation {reservation_id!r}; check the budget's name")


class BudgetRef(_Budget):
    """A handle for using a budget from one run. Returned by `run.budget(name)`."""

    async def reserve(self, *, amount: Amount, settle_by: Moment | None = None) -> BudgetReservation:
        """Reserve money before spending it.

        Args:
            amount: The amount in major units.
            settle_by: When the unsettled remainder is released automatically, as an RFC 3339 string or a timezone-aware
                `datetime`. By default, the reservation lasts until it is settled or voided, or its run is deleted.

        Raises:
            BudgetExceededError: The available amount is less than `amount`.
            NotFoundError: The budget does not exist.
        """
        return BudgetReservation(self._space, *await run_async(self._reserve(amount, settle_by), self._void_abandoned))

    async def reservation(self, reservation_id: str) -> BudgetReservation:
        """Look up a reservation by ID, such as one from the `resources` of an admitted task.

        Raises:
            NotFoundError: The budget does not exist, or does not list this reservation.
        """
        return BudgetReservation(self._space, *await run_async(self._reservation(reservation_id)))

    async def status(self) -> BudgetStatus:
        """Return the budget's current balance and reservations."""
        return await run_async(self._status())


class BlockingBudgetRef(_Budget):
    """Blocking version of `BudgetRef`."""

    def reserve(self, *, amount: Amount, settle_by: Moment | None = None) -> BlockingBudgetReservation:
        """Reserve money before spending it. See `BudgetRef.reserve`."""
        return BlockingBudgetReservation(self._space, *run_sync(self._reserve(amount, settle_by), self._void_abandoned))

    def reservation(self, reservation_id: str) -> BlockingBudgetReservation:
        """Look up a reservation by ID, such as one from the `resources` of an admitted task.

        See `BudgetRef.reservation`.
        """
        return BlockingBudgetReservation(self._space, *run_sync(self._reservation(reservation_id)))

    def status(self) -> BudgetStatus:
        """Return the budget's current balance and reservations. See `BudgetRef.status`."""
        return run_sync(self._status())
