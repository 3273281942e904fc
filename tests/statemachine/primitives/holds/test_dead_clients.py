"""Dead clients delay the holds behind them once, however many of them wait."""

from __future__ import annotations

from typing import Any

import pytest

from runstate_statemachine.primitives.holds.state import READY_MS
from tests.statemachine.support.driver import Driver, Result
from tests.statemachine.support.money import Money

NEEDS = {
    "quotas": [{"name": "rpm"}],
    "pools": [{"name": "slots", "key": "acme"}],
    "budgets": [{"name": "llm", "reserve": "0.60"}],
}


@pytest.mark.parametrize("kind", NEEDS)
def test_dead_waiting_holds_delay_a_live_one_only_once(driver: Driver, kind: str) -> None:
    run = Money(driver).run
    quota = driver.do("allowances.create", name="rpm", units_limit=1, window_seconds=3_600)["id"]
    driver.do("permits.create", name="slots", units=1)

    def acquire(holder: str) -> Result:
        wait: dict[str, Any] = {"wait_ms": 30_000, "ttl_seconds": 600, "idempotency": (holder, bytes(16))}
        given = {"scope_id": run, "holder": holder, "holder_session": "s", "requirements": {kind: NEEDS[kind]}}
        return driver.do("holds.acquire", **given, **wait)

    first, *_, live = [acquire(f"agent-{number}") for number in range(10)]
    plain = driver.do("allowances.wait", allowance_id=quota, scope_id=run, holder="bob", units=1, ttl_seconds=600)
    driver.do("holds.release", hold_id=first["holdId"], token=first["token"])
    driver.apply()
    assert driver.resume(live, advance_ms=READY_MS // 2).status == 202
    assert driver.resume(live, advance_ms=READY_MS // 2).status == 201
    assert driver.ask("allowances.get", allowance_id=quota)["waiting"] == (plain["state"] == "WAITING")
