"""Handles for budget reservations: settle what was spent and release the rest."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypedDict, cast

from runstate._core.runtime.blocking import Blocking, blocking, run_call
from runstate._core.session.session import Space
from runstate._core.values import money
from runstate.config.units import Amount, from_minor


class Settled(TypedDict):
    """The result of `BudgetReservation.settle`.

    Amounts are exact and in major units. The `*Minor` fields give them in minor units, rounded up.

    Attributes:
        state: The reservation's new state.
        charged: The part of the amount that was charged.
        uncharged: The part that was not charged, because it exceeded the budget's limit.
        remaining: The amount that is still reserved.
    """

    reservationId: str
    state: str
    chargedMinor: str
    unchargedMinor: str
    remainingMinor: str
    charged: str
    uncharged: str
    remaining: str


class Voided(TypedDict):
    """The result of `BudgetReservation.void`.

    Attributes:
        released: The exact amount that became available again, in major units.
        releasedMinor: The same amount in minor units, rounded up.
    """

    reservationId: str
    state: str
    releasedMinor: str
    released: str


class BudgetReservation:
    """Money reserved from a budget. The attributes reflect this handle's last request.

    Attributes:
        id: The reservation's ID.
        reserved_minor: The amount that is still reserved, in minor units.
        state: `ACTIVE`, `SETTLED`, `VOIDED`, or `RELEASED` if it expired.
    """

    def __init__(self, space: Space, budget: Mapping[str, Any], response: Mapping[str, Any]) -> None:
        self._space = space.pin()
        self._budget = budget
        self.id: str = response["reservationId"]
        self.reserved_minor: str = response["reservedMinor"]
        self._reserved: str = response["reserved"]
        self.state: str = response["state"]

    @property
    def reserved(self) -> str:
        """The exact amount that is still reserved, in major units, as of this handle's last request."""
        return self._reserved

    async def settle(
        self, *, amount: Amount, usage_key: str, allow_overrun: bool = False, final: bool = False
    ) -> Settled:
        """Charge an amount to the reservation. Any remainder stays reserved, unless `final` is true.

        Args:
            amount: The cost in major units. Charging the whole reserved amount ends the reservation.
            usage_key: An idempotency key for this charge. Settling again with the same key charges nothing more.
            allow_overrun: Whether to charge more than is reserved, up to the budget's limit.
            final: Charge the full amount and release the remainder. This works even above the limit or after the
                reservation has expired.

        Raises:
            ConflictError: The reservation has ended, or `amount` exceeds what is reserved, and the options do not allow
                that.
            ConfigError: `amount` is invalid.
        """
        return await run_call(self._settle(amount, usage_key, allow_overrun, final), shield=True)

    async def void(self, *, usage_key: str) -> Voided:
        """Release the amount that is still reserved, and end the reservation.

        Args:
            usage_key: An idempotency key for this release.

        Raises:
            ConflictError: The reservation has already ended.
        """
        return await run_call(self._void(usage_key), shield=True)

    async def _settle(self, amount: Amount, usage_key: str, allow_overrun: bool, final: bool) -> Settled:
        exact = money.parse(amount, "amount")
        body: dict[str, Any] = {"amount": money.text(exact), "workKey": usage_key, "allowOverrun": allow_overrun}
        if final:
            body["final"] = True
        settled = await self._post("settle", body)
        self.reserved_minor, self._reserved = settled["remainingMinor"], settled["remaining"]
        return cast(Settled, settled)

    async def _void(self, usage_key: str) -> Voided:
        voided = await self._post("void", {"workKey": usage_key})
        self.reserved_minor, self._reserved = "0", from_minor("0", self._budget["scale"])
        return cast(Voided, voided)

    async def _post(self, action: str, body: Mapping[str, Any]) -> Mapping[str, Any]:
        path = f"/budgets/{self._budget['id']}/{action}"
        response = (await self._space.request("POST", path, {"reservationId": self.id, **body})).body
        self.state = response["state"]
        return response

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id} of {self._budget['name']!r}: {self.reserved} {self.state.lower()}>"


class BlockingBudgetReservation(Blocking[BudgetReservation]):
    """Blocking version of `BudgetReservation`."""

    id: str
    reserved_minor: str
    state: str

    settle = blocking(BudgetReservation.settle)
    void = blocking(BudgetReservation.void)

    @property
    def reserved(self) -> str:
        """The amount that is still reserved. See `BudgetReservation.reserved`."""
        return self._handle.reserved
