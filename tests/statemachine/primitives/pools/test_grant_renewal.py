"""Renewing and releasing grants: token checks, ended runs and events."""

from __future__ import annotations

from typing import Any

import pytest

from chaos.harness.events import all_events
from runstate_statemachine.leasing.leases import OBSERVATION_EVENT_BYTES_MAX
from tests.statemachine.support.driver import Driver, Result


@pytest.fixture
def run(driver: Driver) -> str:
    return str(driver.do("scopes.create")["id"])


def acquire(driver: Driver, run: str, name: str = "slots", **more: Any) -> Result:
    pool = driver.do("permits.create", name=name, units=1)["id"]
    return driver.do("permits.acquire", permit_id=pool, scope_id=run, holder="ann", holder_session="s1", **more)


def call(driver: Driver, what: str, grant: Result, **more: Any) -> Result:
    return driver.do(f"grants.{what}", **{"grant_id": grant["grantId"], "token": grant["token"], **more})


def test_token_is_valid_only_for_its_own_grant(driver: Driver, run: str) -> None:
    one, two = acquire(driver, run, "one"), acquire(driver, run, "two")
    for what in ("renew", "release"):
        assert call(driver, what, one, token=two["token"]).code == "STALE_CLAIM"
        assert call(driver, what, one, token="x").code == "STALE_CLAIM"
        assert call(driver, what, one, grant_id="grt_unheard").code == "STALE_CLAIM"
    assert call(driver, "renew", one).status == 200


def test_grant_of_another_space_is_stale(driver: Driver, run: str) -> None:
    grant = acquire(driver, run)
    other = driver.new_space("other")
    actor = driver.key("other", "work", space=other)
    for what in ("renew", "release"):
        assert call(driver, what, grant, space=other, actor=actor).code == "STALE_CLAIM"


def test_stale_token_error_precedes_ended_run_error(driver: Driver, run: str) -> None:
    grant = acquire(driver, run, lease_seconds=5)
    driver.do("scopes.cancel", scope_id=run)
    assert call(driver, "renew", grant).code == "SCOPE_CANCELLED"
    driver.apply(advance_ms=5_000)
    assert call(driver, "renew", grant).code == "STALE_CLAIM"
    assert call(driver, "release", grant).code == "STALE_CLAIM"


def test_retried_release_changes_nothing(driver: Driver, run: str) -> None:
    grant = acquire(driver, run)
    wait = {"permit_id": grant["permitId"], "scope_id": run, "units": 1, "holder": "bob"}
    first, second = (driver.do("permits.wait", **wait)["waiterId"] for _ in range(2))
    call(driver, "release", grant, observation="x")
    assert call(driver, "release", grant, observation="x").body == {"released": True}
    assert not driver.applied.touched
    assert call(driver, "release", grant, observation="y").code == "STALE_CLAIM"
    states = [driver.ask("permit-waiters.get", waiter_id=waiter)["state"] for waiter in (first, second)]
    assert states == ["SIGNALED", "WAITING"]


@pytest.mark.parametrize("over", [False, True])
def test_release_event_has_the_observation_or_its_size(driver: Driver, run: str, over: bool) -> None:
    grant = acquire(driver, run)
    text = "x" * (OBSERVATION_EVENT_BYTES_MAX - 2 + over)
    call(driver, "release", grant, observation=text)
    (released,) = [event for event in all_events(driver.first.store) if event.type == "grant.released"]
    assert (text in released.payload.decode()) is not over
    assert ("observationBytes" in released.payload.decode()) is over


def test_full_space_accepts_renewal_and_release(driver: Driver) -> None:
    driver.space = driver.new_space("small", max_records=4)  # the key, the run, the pool, the grant
    driver.actor = driver.key("small", "work", "resource_config", "read")
    run = str(driver.do("scopes.create")["id"])
    grant = acquire(driver, run)
    assert driver.do("scopes.create").code == "RESOURCE_EXHAUSTED"
    assert call(driver, "renew", grant).status == 200
    for _ in range(2):
        assert call(driver, "release", grant, observation="x").status == 200
    assert driver.ask("permits.get", permit_id=grant["permitId"])["unitsInUse"] == 0
