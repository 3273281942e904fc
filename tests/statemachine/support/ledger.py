"""An independent ledger that rebuilds a budget's balances from its events and checks them after each one."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any


class Ledger:
    """The books of one budget, and what must hold of them at every instant.

    spent + reserved is never above the limit; a reservation ends once; nothing is charged, given back or released that
    was not there; what an event says is left agrees with the books.
    """

    def __init__(self, budget_id: str) -> None:
        self.budget_id = budget_id
        self.limit = 0
        self.spent = 0  # in the present period
        self.charged = 0  # over all periods
        self.held: dict[str, int] = {}  # of active reservations
        self.ended: dict[str, str] = {}  # reservation to the state in which it stays

    @property
    def reserved(self) -> int:
        return sum(self.held.values())

    def read(self, events: Iterable[Mapping[str, Any]]) -> Ledger:
        """Go on with the events of the space, oldest first; those of other things are passed over."""
        for event in events:
            if event["aggregate"] == {"type": "budget", "id": self.budget_id}:
                self._take(event["type"], event["payload"])
                assert self.spent >= 0, event
                assert self.spent + self.reserved <= self.limit, (event, self.spent, self.reserved, self.limit)
        return self

    def _take(self, type_: str, facts: Mapping[str, Any]) -> None:
        reservation = facts.get("reservationId", "")
        match type_.removeprefix("budget."):
            case "created" | "changed":
                self.limit = int(facts["limitMinor"])
            case "reserved":
                assert reservation not in self.held, facts
                assert reservation not in self.ended, facts
                self.held[reservation] = int(facts["amountMinor"])
                assert int(facts["availableMinor"]) == self.limit - self.spent - self.reserved, facts
            case "settled":
                charged, remaining = int(facts["chargedMinor"]), int(facts["remainingMinor"])
                left = self.held.pop(reservation)
                if facts["state"] == "ACTIVE":
                    assert left - charged == remaining > 0, (facts, left)
                    self.held[reservation] = remaining
                else:
                    assert remaining == 0, facts
                    self._end(reservation, facts["state"])
                self.spent += charged
                self.charged += charged
            case "voided" | "released":
                assert self.held.pop(reservation) == int(facts["releasedMinor"]), facts
                self._end(reservation, facts["state"])
            case "reset":
                assert self.spent == int(facts["spentMinor"]) > 0, facts
                self.spent = 0
            case "soft-limit-reached":
                assert self.spent == int(facts["spentMinor"]) >= int(facts["softLimitMinor"]), facts
            case _:
                raise AssertionError(f"it is not known what {type_} does to the books")

    def _end(self, reservation: str, state: str) -> None:
        assert reservation not in self.ended, (reservation, state)
        self.ended[reservation] = state
