"""Check budgets against an independent reference ledger of charges and reservations.

The ledger keeps no totals: it recomputes the spent, reserved and available amounts from the full history. The driver
compares two replicas after every entry, and checks that rejected operations change no state.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from fractions import Fraction
from math import ceil, floor
from typing import Any

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from chaos.harness.events import all_events
from runstate_statemachine.schema.types import time_text
from tests.statemachine.support.driver import Driver, Result

DAY_MS = 86_400_000
HUGE = 9_223_372_036_854_775_807
FRACTIONS = ["0.0000000001", "0.04", "0.96", "2.5", "9.9999999999", HUGE - Fraction(1, 2)]
AMOUNTS = st.sampled_from([0, 1, 3, 7, 10, 25, 40, 100, HUGE, *FRACTIONS]).map(Fraction)  # in cents
LIMITS = st.sampled_from([10, 30, 60, 100, 100, HUGE])
STEPS_MS = st.sampled_from([0, 1, 999, 60_000, 3_600_000, DAY_MS - 1, DAY_MS, 3 * DAY_MS, 8 * DAY_MS])
SETTLE_WITHIN_MS = st.sampled_from([None, None, 1, 1_000, 3_600_000, 2 * DAY_MS])
KEYS = st.sampled_from(["k", "k", "l", "m"])
BACK = st.sampled_from((1, 1, 1, 2, 3, 6))
WHICH = st.sampled_from((0, 0, 0, 1))
EVERY = st.sampled_from(("NEVER", "DAY", "WEEK", "MONTH"))


def dollars(cents: Fraction) -> str:
    digits = f"{int(cents * 10**10):013}"
    return f"{digits[:-12]}.{digits[-12:-10]}{digits[-10:].rstrip('0')}"


def both(**amounts: Fraction) -> dict[str, str]:
    """Return the exact and the rounded field of each amount."""
    exact = {name: dollars(cents) for name, cents in amounts.items()}
    return exact | {f"{name}Minor": str(ceil(cents)) for name, cents in amounts.items()}


def asked(cents: Fraction) -> dict[str, str]:
    return {"amount_minor": f"00{cents}"} if cents.denominator == 1 else {"amount": dollars(cents)}


@dataclass
class Held:
    """One reservation. `answers` maps an action and work key to the requested amount and the response."""

    run: int | None
    amount: Fraction
    settle_by_ms: int | None
    begun_ms: int
    state: str = "ACTIVE"
    ended_ms: int = 0
    left: Fraction = Fraction()
    charged: Fraction = Fraction()
    answers: dict[tuple[str, str], tuple[Fraction | None, dict[str, Any]]] = field(default_factory=dict)


@dataclass
class Book:
    """One budget. `charges` has every charge, and those from `counted_from` on are in the current period."""

    limit: int
    soft: int
    every: str
    ends_ms: int | None = None
    charges: list[Fraction] = field(default_factory=list)
    counted_from: int = 0
    held: dict[str, Held] = field(default_factory=dict)

    def spent(self) -> Fraction:
        return sum(self.charges[self.counted_from :])

    def reserved(self) -> Fraction:
        return sum(held.left for held in self.held.values() if held.state == "ACTIVE")

    def available(self) -> Fraction:
        return max(self.limit - self.spent() - self.reserved(), Fraction())

    def over_soft(self) -> bool:
        return self.soft > 0 and self.spent() >= self.soft


class BudgetsModel(RuleBasedStateMachine):
    @initialize(limit=LIMITS, every=EVERY, soft=st.sampled_from([0, 5, 10]))
    def begin(self, limit: int, every: str, soft: int) -> None:
        self.driver = Driver(reload_every=3)
        self.books: dict[str, Book] = {}
        self.position = 0
        for name, much, low, often in (("a", limit, soft, every), ("b", 100, 0, "DAY")):
            given = {"limit_minor": str(much), "soft_limit_minor": str(low), "reset_every": often}
            made = self.driver.do("budgets.create", name=name, currency="usd", scale=2, **given)
            self.books[made["id"]] = Book(much, low, often, self.next_ms(often))
        self.runs = [str(self.driver.do("scopes.create")["id"]) for _ in range(2)]
        self.ended_ms: dict[int, int] = {}
        self.ids: list[tuple[str, str]] = []  # budget, reservation
        self.direct: dict[tuple[str, str], str] = {}  # the reservation of each budget's direct charges, by work key

    # ------------------------------------------------------------------ effects of time

    def now(self) -> int:
        return self.driver.wall_ms

    def next_ms(self, every: str) -> int | None:
        """Return the start of the next day, week or month, using the standard library's calendar."""
        if every == "NEVER":
            return None
        day = datetime.fromtimestamp(self.now() // 1000, UTC).replace(hour=0, minute=0, second=0)
        match every:
            case "DAY":
                then = day + timedelta(days=1)
            case "WEEK":
                then = day + timedelta(days=7 - day.weekday())
            case _:
                then = (day.replace(day=1) + timedelta(days=31)).replace(day=1)
        return int(then.timestamp()) * 1000

    def forgotten(self, run: int) -> bool:
        return run in self.ended_ms and self.ended_ms[run] + 7 * DAY_MS <= self.now()

    def tick(self) -> None:
        """Process what is due at the next entry's wall time."""
        for book in self.books.values():
            if book.ends_ms is not None and book.ends_ms <= self.now():
                book.counted_from, book.ends_ms = len(book.charges), self.next_ms(book.every)
            for name, held in list(book.held.items()):
                late = held.settle_by_ms is not None and held.settle_by_ms <= self.now()
                if held.state == "ACTIVE" and (late or self.forgotten(held.run)):
                    self.end(held, "RELEASED")
                kept_ms = DAY_MS if held.state == "RELEASED" else 7 * DAY_MS
                if held.state != "ACTIVE" and held.ended_ms + kept_ms <= self.now():
                    del book.held[name]

    def end(self, held: Held, state: str) -> None:
        assert held.state == "ACTIVE" or held.state != state == "SETTLED", "the reservation ended twice"
        held.state, held.ended_ms, held.left = state, self.now(), 0

    def warned(self) -> int:
        """Return the number of soft limit events since the last call."""
        rows = all_events(self.driver.first.store)
        fresh = [event for event in rows if event.position > self.position]
        self.position = max((event.position for event in fresh), default=self.position)
        return sum(event.type == "budget.soft-limit-reached" for event in fresh)

    # ------------------------------------------------------------------ calls

    @rule(which=WHICH, run=WHICH, amount=AMOUNTS, within_ms=SETTLE_WITHIN_MS, key=st.sampled_from(["", "", "i"]))
    def reserve(self, which: int, run: int, amount: Fraction, within_ms: int | None, key: str) -> None:
        self.tick()
        budget_id, book = list(self.books.items())[which]
        by_ms = None if within_ms is None else self.now() + within_ms
        call = {
            "budget_id": budget_id,
            "scope_id": self.runs[run],
            "holder": "ann",
            **asked(amount),
            "settle_by": None if by_ms is None else time_text(by_ms),
            "idempotency": (f"{key}{len(self.driver.log)}", b"f") if key else None,
        }
        result = self.driver.do("budgets.reserve", **call)
        if run in self.ended_ms:
            assert result.code == ("NOT_FOUND" if self.forgotten(run) else "SCOPE_CANCELLED")
        elif amount > book.available():
            assert result.code == "INSUFFICIENT_BUDGET"
            expected = {"availableMinor": str(floor(book.available())), "available": dollars(book.available())}
            expected["name"] = "ab"[which]
            if book.ends_ms is not None:
                expected["resetsAt"] = time_text(book.ends_ms)
            assert result.details == expected
        else:
            id_ = str(result["reservationId"])
            assert result.body == {"reservationId": id_, **both(reserved=amount), "state": "ACTIVE"}
            assert id_ not in book.held
            book.held[id_] = Held(run, amount, by_ms, self.now(), left=amount)
            self.ids.append((budget_id, id_))
            if key:
                again = self.driver.do("budgets.reserve", **call)
                assert (again.replayed, again.body) == (True, result.body)

    def picked(self, back: int) -> tuple[str, str, Book, Held | None]:
        budget_id, id_ = self.ids[-min(back, len(self.ids))]
        book = self.books[budget_id]
        return budget_id, id_, book, book.held.get(id_)

    @precondition(lambda self: self.ids)
    @rule(back=BACK, amount=AMOUNTS, key=KEYS, overrun=st.booleans(), final=st.booleans())
    def settle(self, back: int, amount: Fraction, key: str, overrun: bool, final: bool) -> None:
        self.tick()
        budget_id, id_, book, held = self.picked(back)
        before = book.over_soft()
        result = self.driver.do(
            "budgets.settle",
            budget_id=budget_id,
            reservation_id=id_,
            **asked(amount),
            final=final,
            work_key=key,
            allow_overrun=overrun,
        )
        if self.answered(result, held, "settle", key, amount):
            assert not self.warned()
            return
        assert held is not None
        refused = held.state != "ACTIVE" or (amount > held.left and not overrun)
        if held.state == "SETTLED" or (refused and not final):
            assert result.code == "CONFLICT"
            return
        covered = held.left + (HUGE - book.spent() - book.reserved() if final else book.available())
        charged = min(amount, covered)
        held.left, whole = max(held.left - amount, 0), amount >= held.left
        held.charged += charged
        book.charges.append(charged)
        if whole or final:
            self.end(held, "SETTLED")
        expected = {
            "reservationId": id_,
            "state": held.state,
            **both(charged=charged, uncharged=amount - charged, remaining=held.left),
        }
        assert result.body == expected
        held.answers["settle", key] = amount, expected
        assert self.warned() == (book.over_soft() and not before)

    @rule(which=WHICH, run=WHICH, amount=AMOUNTS, key=KEYS)
    def charge(self, which: int, run: int, amount: Fraction, key: str) -> None:
        self.tick()
        budget_id, book = list(self.books.items())[which]
        before = book.over_soft()
        given = {"scope_id": self.runs[run], "holder": "ann", "amount": dollars(amount), "work_key": key}
        result = self.driver.do("budgets.charge", budget_id=budget_id, **given)
        if (first := book.held.get(self.direct.get((budget_id, key), ""))) is not None:
            assert self.answered(result, first, "settle", key, amount)
            return
        id_, charged = result["reservationId"], min(amount, HUGE - book.spent() - book.reserved())
        amounts = both(charged=charged, uncharged=amount - charged, remaining=Fraction())
        assert result.body == {"reservationId": id_, "state": "SETTLED", **amounts}
        held = Held(None if self.forgotten(run) else run, Fraction(), None, self.now(), charged=charged)
        self.end(held, "SETTLED")
        held.answers["settle", key] = amount, result.body
        book.held[id_], self.direct[budget_id, key] = held, id_
        book.charges.append(charged)
        self.ids.append((budget_id, id_))
        assert self.warned() == (book.over_soft() and not before)

    @precondition(lambda self: self.ids)
    @rule(back=BACK, key=KEYS)
    def void(self, back: int, key: str) -> None:
        self.tick()
        budget_id, id_, _, held = self.picked(back)
        result = self.driver.do("budgets.void", budget_id=budget_id, reservation_id=id_, work_key=key)
        if self.answered(result, held, "void", key, None):
            return
        assert held is not None
        if held.state != "ACTIVE":
            assert result.code == "CONFLICT"
            return
        expected = {"reservationId": id_, "state": "VOIDED", **both(released=held.left)}
        self.end(held, "VOIDED")
        assert result.body == expected
        held.answers["void", key] = None, expected

    def answered(self, result: Result, held: Held | None, action: str, key: str, amount: Fraction | None) -> bool:
        """If the call is a retry or names a purged reservation, check its response and return True."""
        if held is None:
            assert result.code == "NOT_FOUND"
            return True
        first = held.answers.get((action, key))
        if first is None:
            return False
        if first[0] != amount:
            assert result.code == "IDEMPOTENCY_CONFLICT"
        else:
            assert result.body == first[1]
        return True

    @rule(limit=LIMITS | st.none(), soft=st.sampled_from([None, 0, 1, 10, 30]), every=EVERY | st.none())
    def change(self, limit: int | None, soft: int | None, every: str | None) -> None:
        self.tick()
        budget_id, book = next(iter(self.books.items()))
        before = book.over_soft()
        self.warned()
        given = {"limit_minor": limit, "soft_limit_minor": soft}
        result = self.driver.do(
            "budgets.change",
            budget_id=budget_id,
            reset_every=every,
            **{name: None if value is None else str(value) for name, value in given.items()},
        )
        limit, soft = book.limit if limit is None else limit, book.soft if soft is None else soft
        if soft > limit:
            assert result.code == "VALIDATION_FAILED"
        elif limit < min(book.limit, book.spent() + book.reserved()):
            assert result.code == "CONFLICT"
        else:
            assert result.status == 200
            book.limit, book.soft = limit, soft
            if every not in (None, book.every):
                book.every, book.ends_ms = str(every), self.next_ms(str(every))
            assert result["resetsAt"] == (None if book.ends_ms is None else time_text(book.ends_ms))
            assert self.warned() == (book.over_soft() and not before)

    # ------------------------------------------------------------------ time and runs

    @rule(ms=STEPS_MS)
    def wait(self, ms: int) -> None:
        self.driver.advance(ms)
        self.tick()
        self.driver.apply()

    @rule(run=WHICH, sure=st.integers(0, 5))
    def cancel(self, run: int, sure: int) -> None:
        if sure:
            return
        self.tick()
        if not self.forgotten(run):
            self.driver.do("scopes.cancel", scope_id=self.runs[run])
            self.ended_ms.setdefault(run, self.now())

    # ------------------------------------------------------------------ invariants

    @invariant()
    def reads_agree(self) -> None:
        for budget_id, book in getattr(self, "books", {}).items():
            view = self.driver.ask("budgets.get", budget_id=budget_id).body
            sums = [int(view[f"{name}Minor"]) for name in ("limit", "spent", "reserved", "available")]
            exact = [view[name] for name in ("limit", "spent", "reserved", "available")]
            assert exact == [*map(dollars, (book.limit, book.spent(), book.reserved(), book.available()))]
            assert sums[0] == book.limit == sum(sums[1:])
            assert sums[1] == ceil(min(book.spent(), book.limit - book.reserved()))
            assert sums[2] >= 0
            assert sums[3] == floor(book.available())
            shown = {one["id"]: one for one in view["reservations"]}
            assert {*shown} == {*book.held}
            for id_, held in book.held.items():
                one = shown[id_]
                assert one["state"] == held.state
                assert both(amount=held.amount, reserved=held.left, spent=held.charged).items() <= one.items()
                assert one["scopeId"] == ("" if held.run is None else self.runs[held.run])
                stale = held.state == "ACTIVE" and held.settle_by_ms is None
                assert one["stale"] == (stale and held.begun_ms + 3_600_000 <= self.now())


TestBudgets = pytest.mark.slow(BudgetsModel.TestCase)
