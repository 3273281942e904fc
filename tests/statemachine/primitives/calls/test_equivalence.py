"""`calls.begin` and `calls.end` leave the same records and events as their single operations in one entry."""

from __future__ import annotations

import re
from random import Random
from typing import Any

import pytest

from runstate_statemachine.schema.log_entry import decode_entry, encode_entry
from runstate_statemachine.schema.types import time_text
from tests.statemachine.support.driver import Driver, Result
from tests.statemachine.support.result import decoded
from tests.statemachine.support.state import differences, snapshot

pytestmark = pytest.mark.slow

SINGLE = {
    "once": "once.acquire",
    "quota": "allowances.consume",
    "pool": "permits.acquire",
    "budget": "budgets.reserve",
    "hold": "holds.acquire",
    "completeOnce": "once.complete",
    "failOnce": "once.fail",
    "releaseOnce": "once.release",
    "renewOnce": "once.renew",
    "releaseGrant": "grants.release",
    "settleReservation": "budgets.settle",
    "voidReservation": "budgets.void",
    "settleHold": "holds.settle",
    "releaseHold": "holds.release",
}
SECRET = re.compile(r"(?<=\.)[0-9a-f]{32}\b")  # depends on the operation's position in its entry

Step = tuple[str, dict[str, Any]]


def masked(value: Any) -> str:
    return SECRET.sub("", repr(value))


class Twins:
    """Two clusters with the same history. One gets merged operations, and the other single ones."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.merged, self.single = Driver(reload_every=20), Driver(reload_every=1_000, checked=False)
        self.run = self.both("scopes.create")["id"]
        self.quota = self.both("allowances.create", name="x", units_limit=12, window_seconds=20)["id"]
        self.pool = self.both("permits.create", name="x", units=4)["id"]
        self.budget = self.both("budgets.create", name="x", currency="USD", scale=2, limit_minor="900")["id"]
        self.granted: list[tuple[str, dict[str, Any], Any, Any]] = []  # kind, step, and each cluster's response
        self.seen: set[str] = set()

    def both(self, name: str, /, **arguments: Any) -> Result:
        self.single.do(name, **arguments)
        return self.merged.do(name, **arguments)

    def check(self) -> None:
        assert masked(self.merged.applied.events) == masked(self.single.applied.events)
        one, other = (
            {name: {key: masked(record) for key, record in part.items()} for name, part in records}
            for driver in (self.merged, self.single)
            if (records := [each for each in snapshot(driver.first.store).items() if each[0].startswith("records")])
        )
        assert not differences(one, other)

    def begin(self) -> None:
        steps = [self._begin_step() for _ in range(self.random.randint(1, 5))]
        caller = {"scopeId": self.run, "holder": "ann", "holderSession": "s"}
        singles = []
        for kind, step in steps:
            known = caller if kind in ("once", "pool", "hold") else {"scopeId": self.run, "holder": "ann"}
            singles.append(self.single.operation(SINGLE[kind], **known, **step))
        trial = self._try(singles, steps)
        refused = (n for n, one in enumerate(trial) if one.code or (steps[n][0] == "once" and "token" not in one))
        count = next(refused, len(steps))
        expected = self.single.apply(singles[: count + 1])
        begun = self.merged.do("calls.begin", **caller, steps=[{kind: step} for kind, step in steps])
        assert begun.status == 200
        assert masked(begun["steps"]) == masked([{steps[n][0]: expected[n].body} for n in range(count)])
        known_once = not count and not expected[0].code
        assert begun.body.get("once") == (expected[0].body if known_once else None)
        for (kind, step), got, single in zip(steps, begun["steps"], expected, strict=False):
            self.granted.append((kind, step, got[kind], single.body))
        self.seen.add("all" if count == len(steps) else "some" if count else "none")

    def _try(self, singles: list[bytes], steps: list[Step]) -> list[Result]:
        """Return the outcomes that the single operations would have now."""
        driver, origins = self.single, [("n1", 1, number) for number in range(len(singles))]
        entry = decode_entry(encode_entry(driver.lease_ms, driver.wall_ms, bytes(16), singles, origins))
        outcomes = driver.first.reloaded().apply(len(driver.log) + 1, entry).outcomes
        return [decoded(SINGLE[kind], outcome) for (kind, _), outcome in zip(steps, outcomes, strict=True)]

    def _begin_step(self) -> Step:
        random = self.random
        units = {"units": random.choice([1, 1, 2, 5]), **random.choice([{}, {}, {"key": "tenant"}])}
        lease = {"leaseSeconds": random.choice([5, 30])}
        settle_by = time_text(self.merged.wall_ms + 40_000)
        needs = {"quotas": [{"name": "x", **units}], "budgets": [{"name": "x", "reserve": "0.25"}]}
        return random.choice(
            [
                ("once", {"key": f"k{random.randrange(12)}", "fingerprint": random.choice("ffffg"), **lease}),
                ("quota", {"allowanceId": random.choice([self.quota] * 9 + ["alw_deleted"]), **units}),
                ("pool", {"permitId": self.pool, **units, **lease}),
                ("budget", {"budgetId": self.budget, "amount": random.choice(["0.0004", "3"]), "settleBy": settle_by}),
                ("hold", {"requirements": needs, "onExpiry": random.choice(["RELEASE", "CHARGE"]), **lease}),
            ]
        )

    def end(self) -> None:
        endable = [each for each in self.granted if each[0] != "quota"][-8:]
        if not endable:
            return
        chosen = [(each, self.random.randrange(12)) for each in self.random.choices(endable, k=4)]
        merged = [self._end_step(kind, step, got, choice) for (kind, step, got, _), choice in chosen]
        singles = [self._end_step(kind, step, got, choice) for (kind, step, _, got), choice in chosen]
        expected = self.single.apply([self.single.operation(SINGLE[kind], **step) for kind, step in singles])
        ended = self.merged.do("calls.end", steps=[{kind: step} for kind, step in merged])
        assert ended["steps"] == [
            {"errorCode": one.code} if one.code else {kind: one.body}
            for (kind, _), one in zip(singles, expected, strict=True)
        ]
        self.seen.update("failed" if one.code else "ended" for one in expected)

    def _end_step(self, kind: str, step: dict[str, Any], got: dict[str, Any], choice: int) -> Step:
        options: list[Step]
        if kind == "once":
            owned = {"scopeId": self.run, "key": step["key"], "token": got["token"]}
            options = [
                ("completeOnce", {**owned, "result": {"pages": 7}}),
                ("failOnce", {**owned, "error": "busy", "maxAttempts": 2}),
                ("releaseOnce", owned),
                ("renewOnce", {**owned, "leaseSeconds": 1}),
            ]
        elif kind == "pool":
            options = [("releaseGrant", {"grantId": got["grantId"], "token": got["token"]})]
        elif kind == "budget":
            owned = {"budgetId": self.budget, "reservationId": got["reservationId"], "workKey": "w"}
            options = [("settleReservation", {**owned, "amount": "0.03", "final": True}), ("voidReservation", owned)]
        else:
            owned = {"holdId": got["holdId"], "token": got["token"]}
            options = [("settleHold", {**owned, "quotas": [{"name": "x", "units": 1}]}), ("releaseHold", owned)]
        return options[choice % len(options)]

    def add_waiter(self) -> None:
        """Put another client into a wait queue, which later steps must not overtake."""
        waiter = {"scope_id": self.run, "holder": "bob", "ttl_seconds": 5}
        if self.random.randrange(2):
            self.both("allowances.wait", allowance_id=self.quota, units=12, **waiter)
        else:
            self.both("permits.wait", permit_id=self.pool, units=4, **waiter)

    def pass_time(self) -> None:
        ms = self.random.choice([500, 6_000, 21_000])
        self.merged.advance(ms)
        self.single.advance(ms)


@pytest.mark.parametrize("seed", range(6))
def test_merged_operations_equal_single_ones(seed: int) -> None:
    random = Random(seed)
    twins = Twins(random)
    for action in random.choices([twins.begin, twins.end, twins.pass_time, twins.add_waiter], [6, 4, 3, 1], k=100):
        action()
        twins.check()
    assert twins.seen == {"all", "some", "none", "ended", "failed"}
