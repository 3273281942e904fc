"""Plan limits within one entry, in wait queues, in deliveries and across month boundaries."""

from __future__ import annotations

from typing import Any

import pytest

from runstate_statemachine.core.declarations import OPERATIONS
from runstate_statemachine.tenancy.metering import COUNTS
from tests.statemachine.support.driver import Driver
from tests.statemachine.support.result import Result

DAY_MS = 86_400_000


@pytest.fixture
def driver() -> Driver:
    return Driver()


def plan(driver: Driver, **bounds: int) -> None:
    assert driver.do("organizations.change", organization_id="org_default", plan=bounds).status == 200


def used(driver: Driver, what: str) -> int:
    found = driver.ask("usage.get")["organization"][what]["used"]
    assert isinstance(found, int)
    return found


def claim(driver: Driver, run: str, key: str, holder: str = "ann", **more: Any) -> Result:
    return driver.do("claims.acquire", scope_id=run, key=key, holder=holder, holder_session="s", **more)


def runs(driver: Driver, count: int) -> list[bytes]:
    return [driver.operation("scopes.create") for _ in range(count)]


def test_operation_limit_is_exact_within_an_entry(driver: Driver) -> None:
    plan(driver, operationsPerMonth=3)
    assert [one.code for one in driver.apply(runs(driver, 5))] == ["", "", "", *["OPERATIONS_EXHAUSTED"] * 2]
    assert used(driver, "operations") == 3


def test_new_plan_counts_earlier_operations_of_its_entry(driver: Driver) -> None:
    change = driver.operation("organizations.change", organizationId="org_default", plan={"operationsPerMonth": 3})
    codes = [one.code for one in driver.apply([*runs(driver, 2), change, *runs(driver, 2)])]
    assert codes == ["", "", "", "", "OPERATIONS_EXHAUSTED"]


def test_metering_writes_one_record_per_entry(driver: Driver) -> None:
    driver.first.freeze()
    driver.apply(runs(driver, 20))
    dirty = driver.first.freeze().dirty
    assert [key for table, key in dirty if table == COUNTS.name] == [driver.space]
    assert used(driver, "operations") == 20


def test_a_request_that_waits_counts_once(driver: Driver) -> None:
    run = driver.do("scopes.create")["id"]
    token = claim(driver, run, "k")["token"]
    waiting = claim(driver, run, "k", "bob", wait_ms=30_000)
    assert used(driver, "operations") == 3
    driver.do("claims.release", key="k", token=token)
    assert driver.resume(waiting).status == 201
    assert used(driver, "operations") == 4


def test_once_result_is_returned_after_the_operation_limit(driver: Driver) -> None:
    """This holds even when the request records a use of the key."""
    run = driver.do("scopes.create")["id"]
    acquire = {"scope_id": run, "key": "k", "holder": "ann", "holder_session": "s"}
    token = driver.do("once.acquire", **acquire)["token"]
    driver.do("once.complete", scope_id=run, key="k", token=token, result=7)
    plan(driver, operationsPerMonth=1)
    assert driver.do("once.acquire", **acquire, advance_ms=DAY_MS)["result"] == 7
    assert used(driver, "operations") == 3


@pytest.mark.parametrize("seconds_before", [1, 0])
def test_a_month_begins_at_midnight_of_utc(driver: Driver, seconds_before: int) -> None:
    plan(driver, operationsPerMonth=1)
    driver.do("scopes.create")
    again = driver.do("scopes.create", advance_ms=31 * DAY_MS - seconds_before * 1_000)
    assert again.code == ("OPERATIONS_EXHAUSTED" if seconds_before else "")


def test_usage_reads_as_zero_in_the_next_month(driver: Driver) -> None:
    driver.do("scopes.create")
    for machine in (driver.first, driver.second):
        machine.read_wall_ms = lambda: driver.wall_ms + 31 * DAY_MS
    answer = driver.ask("usage.get")
    assert (answer["space"]["operations"], answer["organization"]["operations"]["used"]) == (0, 0)
    assert answer["organization"]["resetsAt"] == "2026-03-01T00:00:00.000Z"


def test_renewals_releases_and_cancellations_are_urgent() -> None:
    """This defines what `urgent` means for plans. The list is short enough to review."""
    urgent = {name for name, declared in OPERATIONS.items() if declared.urgent}
    assert urgent >= {
        "claims.renew", "claims.release", "once.renew", "once.complete", "once.fail", "grants.renew", "grants.release",
        "messages.renew", "messages.complete", "messages.nack", "budgets.settle", "budgets.void", "timers.ack",
        "scopes.cancel", "scopes.complete", "tasks.cancel",
    }  # fmt: skip


# ---------------------------------------------------------------------- active agents


def test_agent_stops_counting_when_it_holds_nothing(driver: Driver) -> None:
    plan(driver, agentsAtOnce=1)
    run = driver.do("scopes.create")["id"]
    tokens = [claim(driver, run, key)["token"] for key in "ab"]
    for key, token in zip("ab", tokens, strict=True):
        assert claim(driver, run, "c", "bob").code == "CONCURRENCY_LIMITED"
        driver.do("claims.release", key=key, token=token)
    assert claim(driver, run, "c", "bob").status == 201
    assert claim(driver, run, "d", "cem", advance_ms=29_999).code == "CONCURRENCY_LIMITED"
    assert claim(driver, run, "d", "cem", advance_ms=1).status == 201, "an expired lease does not count"


def test_claim_passes_on_from_a_waiter_over_the_agent_limit(driver: Driver) -> None:
    """A waiter that exceeds the agent limit does not block the next one."""
    run = driver.do("scopes.create")["id"]
    token = claim(driver, run, "k")["token"]
    claim(driver, run, "other")
    bob, cem = (claim(driver, run, "k", holder, wait_ms=30_000) for holder in ("bob", "cem"))
    plan(driver, agentsAtOnce=1)
    driver.do("claims.release", key="k", token=token)
    assert used(driver, "agents") == 1, "a waiter that has not collected its key is not active"
    assert driver.resume(bob).code == "CONCURRENCY_LIMITED"
    (held,) = driver.ask("claims.list", scope_id=run, key="k")["claims"]
    assert held["holder"] == "cem"
    plan(driver, agentsAtOnce=2)
    assert driver.resume(cem).status == 201
    assert used(driver, "agents") == 2


def test_pool_units_are_freed_from_a_waiter_over_the_agent_limit(driver: Driver) -> None:
    run = driver.do("scopes.create")["id"]
    pool = driver.do("permits.create", name="p", units=1)["id"]
    acquire = {"permit_id": pool, "scope_id": run, "holder_session": "s"}
    grant = driver.do("permits.acquire", **acquire, holder="ann")
    claim(driver, run, "k")
    bob = driver.do("permits.acquire", **acquire, holder="bob", wait_ms=30_000)
    plan(driver, agentsAtOnce=1)
    driver.do("grants.release", grant_id=grant["grantId"], token=grant["token"])
    assert driver.resume(bob).code == "CONCURRENCY_LIMITED"
    assert driver.do("permits.acquire", **acquire, holder="ann").status == 201


@pytest.mark.parametrize("call", ["messages.receive", "tasks.admit"])
def test_delivery_respects_the_agent_limit(driver: Driver, call: str) -> None:
    plan(driver, agentsAtOnce=1)
    run = driver.do("scopes.create")["id"]
    box = driver.do("mailboxes.create", name="box")["id"]
    ask = {"mailbox_id": box, "scope_id": run, "holder_session": "s"}
    claim(driver, run, "k")
    assert driver.do(call, **ask, holder="bob").status == 204, "there is no work, so nothing is rejected"
    driver.do("tasks.submit", mailbox_id=box, scope_id=run, task_key="t")
    assert driver.do(call, **ask, holder="bob").code == "CONCURRENCY_LIMITED"
    assert driver.do(call, **ask, holder="ann").status in (200, 201)


# ---------------------------------------------------------------------- retention


def test_finished_work_is_kept_for_the_plans_retention(driver: Driver) -> None:
    plan(driver, retentionDays=2)
    endless = driver.do("scopes.create")["id"]
    token = driver.do("once.acquire", scope_id=endless, key="k", holder="a", holder_session="s")["token"]
    driver.do("once.complete", scope_id=endless, key="k", token=token, result=7)
    ended = driver.do("scopes.create")["id"]
    driver.do("scopes.complete", scope_id=ended)
    driver.advance(2 * DAY_MS - 1)
    driver.settle_due()
    assert driver.ask("scopes.get", scope_id=ended).status == 200
    assert driver.ask("once.get", scope_id=endless, key="k")["state"] == "DONE"
    driver.advance(DAY_MS // 24 + 1)
    driver.settle_due()
    assert driver.ask("scopes.get", scope_id=ended).code == "NOT_FOUND"
    assert driver.ask("once.get", scope_id=endless, key="k")["state"] == "OPEN"
    assert driver.ask("events.list")["events"] == []
