"""The key of a purged run stays ended for the retention period."""

import pytest

from runstate_statemachine.runs.ended_keys import ENDED_KEYS
from runstate_statemachine.tenancy.spaces import DAY_MS

MINUTE_MS = 60_000


@pytest.fixture
def root(driver):
    return driver.do("runs.join", name="shop")["id"]


def wait(driver, ms):
    for step_ms in (ms, 1, 1, 1):
        driver.apply(advance_ms=step_ms)


def request(driver, root, key="order-17"):
    return driver.do("scopes.create", parent_id=root, key=key)


def purge(driver, run, ending="scopes.complete", **options):
    driver.do(ending, scope_id=run)
    driver.do("purges.create", scope_id=run, **options)
    wait(driver, 1)
    assert driver.ask("scopes.get", scope_id=run).code == "NOT_FOUND"


@pytest.mark.parametrize("erase", [False, True])
@pytest.mark.parametrize(("ending", "state"), [("scopes.complete", "COMPLETED"), ("scopes.cancel", "CANCELLED")])
def test_key_gives_an_ended_run_until_the_first_one_would_have_been_deleted(driver, root, ending, state, erase):
    purge(driver, request(driver, root)["id"], ending, erase=erase)
    assert request(driver, root, "order-18")["effective"] == "ACTIVE"
    assert request(driver, driver.do("runs.join", name="other")["id"])["effective"] == "ACTIVE"
    wait(driver, 6 * DAY_MS)
    repeated = request(driver, root)
    assert (repeated.status, repeated["effective"]) == (200, state)
    assert request(driver, root)["id"] == repeated["id"]
    purge(driver, repeated["id"])
    wait(driver, DAY_MS)
    assert request(driver, root)["effective"] == "ACTIVE"


def test_full_space_waits_an_hour_and_then_keeps_the_key(driver, root):
    first = request(driver, root)["id"]
    driver.do("scopes.complete", scope_id=first)
    driver.do("spaces.change", space_id=driver.space, settings={"maxRecords": 2})
    wait(driver, 59 * MINUTE_MS)
    assert request(driver, root)["id"] == first
    wait(driver, 2 * MINUTE_MS)
    assert driver.ask("scopes.get", scope_id=first).code == "NOT_FOUND"
    driver.do("spaces.change", space_id=driver.space, settings={"maxRecords": 100})
    assert request(driver, root)["effective"] == "COMPLETED"


def test_keys_are_deleted_with_their_parent(driver, root):
    purge(driver, request(driver, root)["id"])
    request(driver, root, "order-18")
    purge(driver, root)
    assert not driver.first.store.rows(ENDED_KEYS)
