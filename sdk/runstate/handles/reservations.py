"""Reservations: money of a budget that somebody holds for work, charges as it is used, and gives back."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypedDict, cast

from runstate._operations.budgets import amount_field
from runstate._runtime import money
from runstate._runtime.loop import run_async, run_sync
from runstate._session.session import Space
from runstate.units import Amount, from_minor


class Settled(TypedDict):
    """charged, uncharged: of the amount. remaining: still reserved. Exact, in major units; `*Minor` is rounded up."""

    reservationId: str
    state: str
    chargedMinor: str
    unchargedMinor: str
    remainingMinor: str
    charged: str
    uncharged: str
    remaining: str


class Voided(TypedDict):
    """released: what is free again. Exact, in major units; `releasedMinor` is rounded up."""

    reservationId: str
    state: str
    releasedMinor: str
    released: str


class _Reservation:
    """What both colours of a reservation know and do.

    id: opaque. reserved_minor: what is left of it, in minor units, as this handle has last heard. state: ACTIVE until
    it is SETTLED, VOIDED or, past its time, RELEASED.
    """

    def __init__(self, space: Space, budget: Mapping[str, Any], answer: Mapping[str, Any]) -> None:
        self._space = space.pin()
        self._budget = budget
        self.id: str = answer["reservationId"]
        self.reserved_minor: str = answer["reservedMinor"]
        self._reserved: str = money.with_exact(answer, budget["scale"])["reserved"]
        self.state: str = answer["state"]

    @property
    def reserved(self) -> str:
        """What is left of it, exact and in major units."""
        return self._reserved

    async def _settle(self, amount: Amount, usage_key: str, allow_overrun: bool, final: bool) -> Settled:
        exact = money.parse(amount, "amount")
        body: dict[str, Any] = {"workKey": usage_key, "allowOverrun": allow_overrun}
        if final:
            await self._space.require_feature_level(2, "settle(final=True)")
            body["final"] = True
        body |= await amount_field(self._space, self._budget, exact)
        settled = await self._post("settle", body)
        self.reserved_minor, self._reserved = settled["remainingMinor"], settled["remaining"]
        return cast(Settled, settled)

    async def _void(self, usage_key: str) -> Voided:
        voided = await self._post("void", {"workKey": usage_key})
        self.reserved_minor, self._reserved = "0", from_minor("0", self._budget["scale"])
        return cast(Voided, voided)

    async def _post(self, how: str, body: Mapping[str, Any]) -> Mapping[str, Any]:
        path = f"/budgets/{self._budget['id']}/{how}"
        answer = (await self._space.request("POST", path, {"reservationId": self.id, **body})).body
        self.state = answer["state"]
        return money.with_exact(answer, self._budget["scale"])

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id} of {self._budget['name']!r}: {self.reserved} {self.state.lower()}>"


class BudgetReservation(_Reservation):
    """Money that is held for work, for asynchronous code."""

    async def settle(
        self, *, amount: Amount, usage_key: str, allow_overrun: bool = False, final: bool = False
    ) -> Settled:
        """Charge what was used. A part leaves the rest reserved; all of it ends the reservation.

        usage_key: names this use, so that telling it again charges nothing more.
        allow_overrun: charge more than is reserved, as far as the budget covers it.
        final: the work is over. Charge the amount in full, even above the limit or after the reservation has expired,
        and free the rest. Needs feature level 2.
        Raises ConflictError when the reservation has ended, or the amount is more than is left of it.
        """
        return await run_async(self._settle(amount, usage_key, allow_overrun, final), insist=True)

    async def void(self, *, usage_key: str) -> Voided:
        """Give back what is left. usage_key: as of `settle`. Raises ConflictError when the reservation has ended."""
        return await run_async(self._void(usage_key), insist=True)


class BlockingBudgetReservation(_Reservation):
    """Money that is held for work, for blocking code."""

    def settle(self, *, amount: Amount, usage_key: str, allow_overrun: bool = False, final: bool = False) -> Settled:
        """As `BudgetReservation.settle`."""
        return run_sync(self._settle(amount, usage_key, allow_overrun, final), insist=True)

    def void(self, *, usage_key: str) -> Voided:
        """As `BudgetReservation.void`."""
        return run_sync(self._void(usage_key), insist=True)
