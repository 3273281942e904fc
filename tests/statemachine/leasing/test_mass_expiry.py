"""When many leases expire at once, the sweep is bounded and requests are correct before it finishes."""

from __future__ import annotations

import pytest

from runstate_statemachine.core.events import events_after
from runstate_statemachine.machine import SWEPT_MAX
from tests.statemachine.support.driver import Driver

COUNT = 2 * SWEPT_MAX + 50


@pytest.fixture
def driver() -> Driver:
    return Driver(checked=False, reload_every=3)


def acquire(driver: Driver, run: str, key: str, seconds: int, holder: str = "ann") -> bytes:
    return driver.operation(
        "claims.acquire", scope_id=run, key=key, holder=holder, holder_session="s1", lease_seconds=seconds
    )


def lapsed(driver: Driver) -> list[str]:
    events = events_after(driver.first.store, driver.space)
    return [event.aggregate_id for event in events if event.type == "claim.lapsed"]


def test_mass_expiry_does_not_stall_other_requests(driver: Driver) -> None:
    run = driver.do("scopes.create")["id"]
    keys = [f"k{number:04}" for number in range(COUNT)]
    for start in range(0, COUNT, 200):
        driver.apply([acquire(driver, run, key, 5) for key in keys[start : start + 200]])
    (live,) = driver.apply([acquire(driver, run, "live", 3600)])
    driver.advance(5_000)

    # The first entry after the deadline can expire only some of the leases.
    last = keys[-1]
    stale = driver.ask("claims.list", scope_id=run, key=last)["claims"][0]
    renewal, taken, verified = driver.apply(
        [
            driver.operation("claims.renew", key="live", token=live["token"]),
            acquire(driver, run, last, 30, holder="bob"),
            driver.operation("claims.renew", key=last, token=f"{run}.1.made-up"),
        ]
    )
    assert renewal.status == 200
    assert (taken.status, taken["generation"]) == (201, stale["generation"] + 1)
    assert verified.code == "STALE_CLAIM"
    assert len(lapsed(driver)) == SWEPT_MAX + 1
    owned = driver.ask("claims.list", scope_id=run, limit=1000)["claims"]
    assert sorted(claim["key"] for claim in owned) == sorted([last, "live"]), "a reader also sees the leases as expired"

    # The rest follow immediately, a bounded number per entry, and each exactly once.
    driver.apply()
    assert len(lapsed(driver)) == 2 * SWEPT_MAX + 1
    driver.settle_due()
    assert sorted(lapsed(driver)) == keys


def test_lease_expires_on_time_among_many_live_leases(driver: Driver) -> None:
    run = driver.do("scopes.create")["id"]
    for start in range(0, 1_000, 250):
        driver.apply([acquire(driver, run, f"k{number}", 3600) for number in range(start, start + 250)])
    driver.apply([acquire(driver, run, "short", 2)])
    assert driver.first.due_lease_ms == driver.lease_ms + 2_000
    driver.apply(advance_ms=2_000)
    assert lapsed(driver) == ["short"]
