"""Explanations for waiters: the exact shortage for each kind of wait queue."""

from __future__ import annotations

from typing import Any

import pytest

from runstate_statemachine.diagnostics import explain
from runstate_statemachine.leasing import wait_queue
from runstate_statemachine.schema.types import time_text
from tests.statemachine.support.driver import Driver


class Lines:
    """A run with a pool (3 of 4 units held), a daily quota (4 of 5 units used) and a held claim."""

    def __init__(self) -> None:
        self.driver = driver = Driver()
        self.run = str(driver.do("scopes.create")["id"])
        self.pool = str(driver.do("permits.create", name="gpus", units=4)["id"])
        self.quota = str(driver.do("allowances.create", name="search", units_limit=5, window_seconds=86_400)["id"])
        self.grants = [
            driver.do(
                "permits.acquire",
                permit_id=self.pool,
                **self._who(f"own {units}"),
                units=units,
                holder_session="s",
                lease_seconds=seconds,
            )
            for units, seconds in ((1, 60), (2, 120))
        ]
        driver.do("allowances.consume", allowance_id=self.quota, **self._who("own"), units=4)
        self.claim = driver.do("claims.acquire", key="k", **self._who("own"), holder_session="s", lease_seconds=600)

    def join(self, kind: str, units: int = 1, holder: str = "ann", seconds: int = 3_600) -> str:
        """Join a wait queue and return the waiter ID."""
        driver, who = self.driver, self._who(holder)
        match kind:
            case "pool":
                made = driver.do("permits.wait", permit_id=self.pool, **who, units=units, ttl_seconds=seconds)
            case "quota":
                made = driver.do("allowances.wait", allowance_id=self.quota, **who, units=units, ttl_seconds=seconds)
            case _:
                made = driver.do("claims.acquire", key="k", **who, holder_session="s", wait_ms=30_000)
        return str(made["waiterId"])

    def told(self, waiter: str) -> Any:
        return self.driver.ask("ops.explain", id=waiter).body

    def reasons(self, waiter: str) -> list[dict[str, Any]]:
        """Return the reasons without their messages, which must be present."""
        found = self.told(waiter)["reasons"]
        assert all(reason.pop("message") for reason in found)
        return list(found)

    def after(self, ms: int) -> str:
        return time_text(self.driver.wall_ms + ms)

    def _who(self, holder: str) -> dict[str, str]:
        return {"scope_id": self.run, "holder": holder}


@pytest.fixture
def queues() -> Lines:
    return Lines()


def test_describes_a_waiter(queues: Lines) -> None:
    waiter = queues.join("pool", units=2)
    told = queues.told(waiter)
    del told["reasons"]
    assert told == {
        "id": waiter,
        "kind": "permit",
        "name": "gpus",
        "scopeId": queues.run,
        "holder": "ann",
        "units": 2,
        "since": queues.after(0),
        "state": "WAITING",
        "position": 1,
    }
    assert (queues.told(queues.join("quota", units=2))["kind"], queues.told(queues.join("claim"))["name"]) == (
        "allowance",
        "k",
    )


def test_pool_waiter_estimate_follows_lease_expiries(queues: Lines) -> None:
    first, second = queues.join("pool", units=2), queues.join("pool", units=2)
    assert queues.reasons(first) == [{"code": "UNITS", "free": 1, "missing": 1, "until": queues.after(60_000)}]
    assert queues.reasons(second) == [
        {"code": "LINE", "ahead": 1, "unitsAhead": 2},
        {"code": "UNITS", "free": 1, "missing": 3, "until": queues.after(120_000)},
    ]
    third = queues.join("pool", units=3)
    assert queues.reasons(third)[1] == {"code": "UNITS", "free": 1, "missing": 6}, (
        "the hold times of earlier waiters are unknown"
    )


def test_signaled_waiter_must_take_its_reserved_units(queues: Lines) -> None:
    first, second = queues.join("pool", units=2), queues.join("pool", units=1)
    grant = queues.grants[0]
    queues.driver.do("grants.release", grant_id=grant["grantId"], token=grant["token"])
    assert queues.told(first)["state"] == "SIGNALED"
    assert queues.reasons(first) == [{"code": "TAKE", "until": queues.after(10_000)}]
    # A signaled waiter blocks no other waiter, so the only reason is the shortage of units.
    assert queues.reasons(second) == [{"code": "UNITS", "free": 0, "missing": 1, "until": queues.after(120_000)}]


def test_quota_waiter_estimate_follows_the_windows(queues: Lines) -> None:
    first, second = queues.join("quota", units=2), queues.join("quota", units=4)
    day_ms = 86_400_000
    assert queues.reasons(first) == [{"code": "UNITS", "free": 1, "missing": 1, "until": queues.after(day_ms)}]
    assert queues.reasons(second) == [
        {"code": "LINE", "ahead": 1, "unitsAhead": 2},
        {"code": "UNITS", "free": 1, "missing": 5, "until": queues.after(2 * day_ms)},
    ]


def test_quota_estimate_matches_the_time_of_the_grant(queues: Lines) -> None:
    """The estimated earliest time is exact if no other waiter joins or leaves."""
    driver = queues.driver
    waiting = [queues.join("quota", units=units) for units in (2, 4, 1)]
    driver.do("allowances.cool-down", allowance_id=queues.quota, seconds=3_600)
    assert [reason["code"] for reason in queues.reasons(waiting[0])] == ["COOLDOWN", "UNITS"]
    until = [queues.reasons(waiter)[-1]["until"] for waiter in waiting]
    granted: dict[str, str] = {}
    for _ in range(80):
        for waiter in waiting:
            if queues.told(waiter)["state"] == "GRANTED":
                granted.setdefault(waiter, queues.after(0))
        driver.wall_ms += 3_600_000  # wait timeouts use lease time, which does not advance
        driver.apply()
    assert [granted[waiter] for waiter in waiting] == until


def test_reports_a_cooldown_while_units_remain(queues: Lines) -> None:
    queues.driver.do("allowances.cool-down", allowance_id=queues.quota, seconds=60)
    waiter = queues.join("quota")
    assert queues.reasons(waiter) == [{"code": "COOLDOWN", "until": queues.after(60_000)}]


def test_estimate_skips_a_waiter_that_exceeds_a_lowered_limit(queues: Lines, monkeypatch: pytest.MonkeyPatch) -> None:
    gone, waiter = queues.join("quota", units=5), queues.join("quota", units=2)
    monkeypatch.setattr("runstate_statemachine.primitives.quotas.state.SERVE_BATCH_MAX", 0)
    queues.driver.do("allowances.change", allowance_id=queues.quota, units_limit=4)
    assert queues.told(gone)["state"] == "WAITING", "test setup: it must not be cancelled"
    assert queues.reasons(waiter)[1]["until"] == queues.after(86_400_000)
    assert queues.reasons(gone)[0]["code"] == "UNITS"


def test_claim_waiter_reports_the_owner_and_the_waiters_ahead(queues: Lines) -> None:
    first, second = queues.join("claim"), queues.join("claim", holder="bob")
    owned = {"code": "OWNED", "holder": "own", "until": queues.after(600_000)}
    assert queues.reasons(first) == [owned]
    assert queues.reasons(second) == [{"code": "LINE", "ahead": 1, "unitsAhead": 1}, owned]
    assert queues.claim["token"] not in str(queues.told(second))


def test_expired_waiter_is_not_counted_before_the_sweep(queues: Lines, monkeypatch: pytest.MonkeyPatch) -> None:
    queues.join("pool", units=4, seconds=5)
    waiter = queues.join("pool", units=2)
    assert queues.reasons(waiter)[0] == {"code": "LINE", "ahead": 1, "unitsAhead": 4}
    monkeypatch.setattr("runstate_statemachine.machine.SWEPT_MAX", 0)
    queues.driver.apply(advance_ms=5_000)
    assert [reason["code"] for reason in queues.reasons(waiter)] == ["UNITS"]
    assert len(queues.driver.first.store.rows(wait_queue.WAITERS)) == 2, "test setup: it must not be swept yet"
    monkeypatch.undo()


@pytest.mark.parametrize(("kind", "end"), [("pool", "EXPIRED"), ("quota", "CANCELLED"), ("quota", "GRANTED")])
def test_reports_the_outcome_of_a_finished_waiter(queues: Lines, kind: str, end: str) -> None:
    waiter = queues.join(kind, units=2, seconds=5)
    driver = queues.driver
    match end:
        case "EXPIRED":
            driver.apply(advance_ms=5_000)
        case "CANCELLED":
            driver.do("allowances.cancel-waiter", waiter_id=waiter)
        case _:
            driver.do("allowances.change", allowance_id=queues.quota, units_limit=9)
            driver.settle_due()
    told = queues.told(waiter)
    assert (told["state"], told["position"], told["reasons"]) == (end, 0, [])


def test_rejects_foreign_ids_run_ids_and_keys_without_read(queues: Lines) -> None:
    driver = queues.driver
    waiter = queues.join("claim")
    other = driver.new_space("other")
    stranger = driver.key("stranger", "read", space=other)
    assert driver.ask("ops.explain", id=waiter, space=other, actor=stranger).code == "NOT_FOUND"
    assert driver.ask("ops.explain", id=queues.run).code == "NOT_FOUND"
    worker = driver.key("worker", "work")
    assert driver.ask("ops.explain", id=waiter, actor=worker).code == "FORBIDDEN"


def test_count_of_waiters_ahead_stops_at_the_scan_limit(queues: Lines, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(explain, "SCAN_MAX", 3)
    waiting = [queues.join("quota") for _ in range(6)]
    told = queues.told(waiting[5])
    assert told["position"] == 5, "one was granted at once"
    assert told["reasons"][0]["ahead"] == 3
