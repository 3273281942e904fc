"""Creating, declaring and looking up pools, and the limits on their number and on response size."""

from __future__ import annotations

import pytest

from runstate_statemachine.primitives.pools import handlers as pool_handlers
from tests.statemachine.support.driver import Driver


def test_lookup_needs_only_read_permission_and_no_log_entry(driver: Driver) -> None:
    made = driver.do("permits.create", name="slots", units=2)
    reader = driver.key("reader", "read")
    machine = driver.first
    for units in (None, 2):
        request = pool_handlers.DeclarePool(name="slots", units=units)
        found = machine.look_up("permits.declare", request, driver.space, reader)
        assert found == pool_handlers.PoolDeclared(made["id"], "slots", 2, 2)
    missing = pool_handlers.DeclarePool(name="other", units=2)
    assert machine.look_up("permits.declare", missing, driver.space, reader) is None


def test_a_declaration_that_changes_nothing_leaves_no_audit_row(driver: Driver) -> None:
    driver.do("permits.declare", name="slots", units=2)
    pool = driver.do("permits.declare", name="slots")["id"]
    driver.do("permits.create", name="slots", units=2)
    driver.do("permits.resize", permit_id=pool, units=2)
    assert not driver.applied.touched
    rows = driver.ask("audit.list")["audit"]
    assert [row["operation"] for row in rows if row["operation"].startswith("permits.")] == ["permits.declare"]


def test_pools_per_space_are_limited(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pool_handlers, "POOLS_MAX", 2)
    for name in ("one", "two"):
        driver.do("permits.create", name=name, units=1)
    assert driver.do("permits.create", name="three", units=1).code == "RESOURCE_EXHAUSTED"
    assert driver.do("permits.declare", name="three", units=1).code == "RESOURCE_EXHAUSTED"
    assert driver.do("permits.create", name="two", units=1).status == 200
    assert len(driver.ask("permits.list")["permits"]) == 2


def test_response_lists_a_bounded_number_of_grants_and_counts_all(
    driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pool_handlers, "GRANTS_SHOWN_MAX", 3)
    run = driver.do("scopes.create")["id"]
    for name in ("one", "two"):
        pool = driver.do("permits.create", name=name, units=9)["id"]
        for seconds in (30, 20, 10, 40):
            driver.do(
                "permits.acquire",
                permit_id=pool,
                scope_id=run,
                holder="ann",
                holder_session="s1",
                lease_seconds=seconds,
                units=2,
            )
    one, two = driver.ask("permits.list")["permits"]
    assert ([len(row["grants"]) for row in (one, two)], two["unitsInUse"]) == ([3, 0], 8)
    assert [row["grantCount"] for row in (one, two)] == [4, 4]
    ends = [row["leaseExpiresAt"] for row in driver.ask("permits.get", permit_id=two["id"])["grants"]]
    assert (len(ends), ends) == (3, sorted(ends))
