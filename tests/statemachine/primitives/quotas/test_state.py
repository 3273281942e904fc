"""Quotas: consumption, FIFO order, serving waiters in bounded steps, and the absence of writes while idle."""

from __future__ import annotations

from typing import Any

import pytest

from runstate_statemachine.core.context import Context
from runstate_statemachine.core.events import events_after
from runstate_statemachine.leasing import wait_queue
from runstate_statemachine.leasing.wait_queue import PASSED_MAX, WAITERS
from runstate_statemachine.leasing.waiter_outcomes import OUTCOMES
from runstate_statemachine.primitives.quotas import handlers as quota_handlers
from runstate_statemachine.primitives.quotas import state as quotas
from runstate_statemachine.primitives.quotas.state import QUOTAS, SERVE_BATCH_MAX, WAIT_QUEUE_KIND, Quota
from runstate_statemachine.schema.errors import ALLOWANCE_COOLDOWN, ALLOWANCE_EXHAUSTED
from runstate_statemachine.schema.types import COUNT_MAX, time_text
from tests.statemachine.support.driver import WALL_START_MS, Driver, Result

HOUR_MS = 3_600_000
MODES = ("FIXED", "SLIDING", "TOKEN_BUCKET")


class QuotaClient:
    """One quota of a driver's space, and a run."""

    def __init__(self, driver: Driver, limit: int = 3, window_seconds: int = 60, mode: str = "FIXED") -> None:
        self.driver = driver
        self.run = driver.do("scopes.create")["id"]
        settings = {"units_limit": limit, "window_seconds": window_seconds, "mode": mode}
        self.id: str = driver.do("allowances.create", name="q", **settings)["id"]

    def consume(self, units: int = 1, **options: Any) -> Result:
        call = {"allowance_id": self.id, "scope_id": self.run, "holder": "h", "units": units, **options}
        return self.driver.do("allowances.consume", **call)

    def waiting(self, units: int = 1, **options: Any) -> bytes:
        call = {"allowance_id": self.id, "scope_id": self.run, "holder": "h", "units": units, "ttl_seconds": 3600}
        return self.driver.operation("allowances.wait", **{**call, **options})

    def wait(self, units: int = 1, **options: Any) -> str:
        (result,) = self.driver.apply([self.waiting(units, **options)])
        return str(result["waiterId"])

    def state(self, waiter: str) -> str:
        return str(self.driver.ask("allowances.get-waiter", waiter_id=waiter)["state"])

    def states(self, waiters: list[str]) -> list[str]:
        return [self.state(waiter) for waiter in waiters]

    def look(self) -> Result:
        return self.driver.ask("allowances.get", allowance_id=self.id)

    def record(self) -> Quota:
        return self.driver.first.store.rows(QUOTAS)[self.id]

    def consumed(self) -> list[int]:
        """Times of all consumptions."""
        events = events_after(self.driver.first.store, self.driver.space)
        return [event.created_at_ms for event in events if event.type == "allowance.consumed"]


# ---------------------------------------------------------------------- effects of time


def test_new_window_serves_waiters_in_its_first_entry(driver: Driver) -> None:
    quota = QuotaClient(driver)
    quota.consume(3)
    waiters = [quota.wait(units) for units in (2, 1, 1)]
    assert driver.first.due_wall_ms == WALL_START_MS + 60_000
    driver.apply(advance_ms=59_999)
    assert quota.states(waiters) == ["WAITING"] * 3
    (other,) = driver.apply([driver.operation("scopes.create")], advance_ms=1)
    assert other.status == 201
    assert quota.states(waiters) == ["GRANTED", "GRANTED", "WAITING"]


def test_newcomer_does_not_overtake_waiters_in_a_new_window(driver: Driver) -> None:
    quota = QuotaClient(driver, limit=2)
    quota.consume(2)
    first = quota.wait(2)
    driver.advance(60_000)
    assert quota.consume().code == "ALLOWANCE_EXHAUSTED"
    assert quota.state(first) == "GRANTED"


@pytest.mark.parametrize(("level", "deadlines_ms"), [(3, [120, 151]), (4, [1_000])])
def test_idle_quotas_share_the_entry_that_replenishes_them(level: int, deadlines_ms: list[int]) -> None:
    driver = Driver(feature_level=level)
    run = driver.do("scopes.create")["id"]
    for name, limit, units in (("rpm", 500, 1), ("tpm", 200_000, 501)):
        quota = driver.do("allowances.create", name=name, units_limit=limit, window_seconds=60, mode="TOKEN_BUCKET")
        driver.do("allowances.consume", allowance_id=quota["id"], scope_id=run, holder="h", units=units)
    entries_ms = []
    while (due_ms := driver.first.due_wall_ms) is not None and due_ms < WALL_START_MS + 60_000:
        entries_ms.append(due_ms - WALL_START_MS)
        driver.advance(due_ms - driver.wall_ms)
        driver.apply()
    assert entries_ms == deadlines_ms


@pytest.mark.parametrize("mode", MODES)
def test_idle_quota_replenishes(driver: Driver, mode: str) -> None:
    quota = QuotaClient(driver, mode=mode)
    quota.consume(2)
    assert (quota.look()["consumed"], quota.look()["remaining"]) == (2, 1)
    assert driver.first.due_wall_ms is not None
    driver.advance(driver.first.due_wall_ms - driver.wall_ms)
    driver.settle_due()
    assert (quota.look()["consumed"], quota.look()["remaining"]) == (0, 3)
    assert quota.record().turn_at_ms is None


@pytest.mark.parametrize("mode", MODES)
def test_waiting_writes_nothing_however_many_wait(driver: Driver, mode: str) -> None:
    driver.checked = driver.first.checked = False
    quota = QuotaClient(driver, limit=1, window_seconds=600, mode=mode)
    quota.consume()
    driver.apply([quota.waiting()] * (PASSED_MAX + 1))
    before = driver.first.index
    assert driver.first.due_wall_ms == driver.wall_ms + 600_000
    driver.advance(599_999)
    driver.settle_due()
    assert driver.first.index == before
    driver.advance(1)
    driver.settle_due()
    assert driver.first.index == before + 1
    assert len(driver.first.store.rows(WAITERS)) == PASSED_MAX


def test_many_waiters_are_served_in_bounded_entries(driver: Driver) -> None:
    driver.checked = driver.first.checked = False
    quota, count = QuotaClient(driver, limit=5_000), 3 * SERVE_BATCH_MAX + 10
    quota.consume(5_000)
    last = driver.apply([quota.waiting()] * count)[-1]["waiterId"]
    driver.advance(60_000)
    entries = 0
    while quota.state(last) == "WAITING":
        before = len(driver.first.store.rows(WAITERS))
        driver.apply(advance_ms=1)
        entries += 1
        assert 0 < before - len(driver.first.store.rows(WAITERS)) <= SERVE_BATCH_MAX
        assert quota.consume().code == ("ALLOWANCE_EXHAUSTED" if quota.state(last) == "WAITING" else "")
    assert entries == 4
    assert quota.look()["consumed"] == count + 1
    assert all(ended.state == "GRANTED" for ended in driver.first.store.rows(OUTCOMES).all())


def test_many_timed_out_waiters_do_not_block_the_next(driver: Driver) -> None:
    driver.checked = driver.first.checked = False
    quota = QuotaClient(driver, limit=1)
    quota.consume()
    driver.apply([quota.waiting(ttl_seconds=60) for _ in range(3 * PASSED_MAX)])
    here = quota.wait()
    driver.advance(60_000)
    driver.settle_due()
    assert quota.state(here) == "GRANTED"
    assert len(driver.first.store.rows(WAITERS)) == 0


@pytest.mark.parametrize("hours", [1, -1])
@pytest.mark.parametrize("mode", MODES)
def test_wall_clock_step_does_not_exceed_the_limit(driver: Driver, mode: str, hours: int) -> None:
    quota = QuotaClient(driver, limit=2, mode=mode)
    quota.consume(2)
    waiters = [quota.wait(2) for _ in range(2)]
    driver.apply(wall_ms=driver.wall_ms + hours * HOUR_MS)
    driver.settle_due()
    if hours > 0:
        assert quota.states(waiters) == ["GRANTED", "WAITING"]
        assert quota.look()["remaining"] == 0
    else:  # the state machine's clock stops until the leader's catches up
        assert quota.states(waiters) == ["WAITING", "WAITING"]
        driver.apply(wall_ms=WALL_START_MS + 59_999)
        assert quota.states(waiters) == ["WAITING", "WAITING"]
        driver.apply(wall_ms=WALL_START_MS + 60_000)
        assert quota.states(waiters) == ["GRANTED", "WAITING"]


def test_wait_timeout_uses_lease_time_and_windows_use_wall_time(driver: Driver) -> None:
    quota = QuotaClient(driver, limit=1)
    quota.consume()
    waiter = quota.wait(ttl_seconds=5)
    driver.apply(wall_ms=driver.wall_ms + 59_000)
    assert quota.state(waiter) == "WAITING"
    driver.apply(lease_ms=driver.lease_ms + 5_000)
    assert quota.state(waiter) == "EXPIRED"
    assert quota.consume().code == "ALLOWANCE_EXHAUSTED"


# ---------------------------------------------------------------------- settings


def test_lowered_limit_cancels_oversized_waiters_in_bounded_steps(driver: Driver) -> None:
    driver.checked = driver.first.checked = False
    quota = QuotaClient(driver, limit=5)
    quota.consume(5)
    small = [quota.wait(1) for _ in range(2)]
    large = [str(result["waiterId"]) for result in driver.apply([quota.waiting(4) for _ in range(SERVE_BATCH_MAX * 3)])]
    driver.do("allowances.change", allowance_id=quota.id, units_limit=3)
    assert quota.states(large).count("CANCELLED") == SERVE_BATCH_MAX
    for _ in range(3):
        driver.advance(1)
        driver.settle_due()
    assert set(quota.states(large)) == {"CANCELLED"}
    assert quota.states(small) == ["WAITING", "WAITING"]
    assert quota.look()["waiting"] == 2
    assert quota.record().turn_at_ms == WALL_START_MS + 60_000


@pytest.mark.parametrize("mode", MODES)
def test_cancelling_oversized_waiters_continues_after_other_changes(driver: Driver, mode: str) -> None:
    """Computed from a waiter that can never be served, the next due time would be in the year 10^15."""
    driver.checked = driver.first.checked = False
    quota = QuotaClient(driver, limit=COUNT_MAX, window_seconds=86_400, mode=mode)
    quota.consume(COUNT_MAX)
    line = [quota.waiting(COUNT_MAX) for _ in range(SERVE_BATCH_MAX * 2)]
    waiters = [str(result["waiterId"]) for result in driver.apply(line)]
    change = driver.operation("allowances.change", allowance_id=quota.id, units_limit=1)
    leave = driver.operation("allowances.cancel-waiter", waiter_id=waiters[SERVE_BATCH_MAX])
    pause = driver.operation("allowances.cool-down", allowance_id=quota.id, seconds=3600)
    driver.apply([change, leave, pause])
    assert quota.record().turn_at_ms == driver.wall_ms + 1
    driver.advance(1)
    driver.settle_due()
    assert set(quota.states(waiters)) == {"CANCELLED"}


def test_largest_settings_and_units_cause_no_internal_error(driver: Driver) -> None:
    for mode in MODES:
        settings = {"units_limit": COUNT_MAX, "window_seconds": 86_400, "mode": mode}
        allowance = driver.do("allowances.declare", name=mode, **settings)["id"]
        call = {"allowance_id": allowance, "scope_id": driver.do("scopes.create")["id"], "holder": "h"}
        assert driver.do("allowances.consume", units=COUNT_MAX, **call)["remaining"] == 0
        for _ in range(3):
            waiting = driver.do("allowances.wait", units=COUNT_MAX, ttl_seconds=3600, **call)
            assert waiting["state"] == "WAITING"
        refused = driver.do("allowances.consume", units=COUNT_MAX, **call)
        assert refused.retry_after_ms == quotas.RETRY_AFTER_MS_MAX
        driver.do("allowances.change", allowance_id=allowance, units_limit=1)
        assert driver.do("allowances.consume", **call).code == "ALLOWANCE_EXHAUSTED"


def test_retry_after_is_capped(driver: Driver) -> None:
    quota = QuotaClient(driver, limit=1, window_seconds=86_400)
    quota.consume()
    driver.do("allowances.change", allowance_id=quota.id, units_limit=COUNT_MAX)
    driver.do("allowances.cool-down", allowance_id=quota.id, seconds=3600)
    for _ in range(3):
        quota.wait(COUNT_MAX)
    refused = quota.consume(COUNT_MAX)
    assert (refused.code, refused.retry_after_ms) == ("ALLOWANCE_COOLDOWN", quotas.RETRY_AFTER_MS_MAX)


def test_quotas_per_space_are_limited(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quota_handlers, "QUOTAS_MAX", 3)
    settings = {"units_limit": 1, "window_seconds": 1}
    made = [driver.do("allowances.declare", name=f"q{number}", **settings) for number in range(4)]
    assert [result.code for result in made] == ["", "", "", "RESOURCE_EXHAUSTED"]
    assert driver.do("allowances.create", name="q3", **settings).code == "RESOURCE_EXHAUSTED"
    assert driver.do("allowances.create", name="q2", **settings).status == 200
    names = [row["name"] for row in driver.ask("allowances.list")["allowances"]]
    assert names == ["q0", "q1", "q2"]


def test_quotas_of_another_space_are_not_found(driver: Driver) -> None:
    quota = QuotaClient(driver, limit=1)
    quota.consume()
    waiter = quota.wait()
    driver.space = driver.new_space("other")
    driver.actor = driver.key("other", "work", "read", "resource_config")
    run = driver.do("scopes.create")["id"]
    call = {"allowance_id": quota.id, "scope_id": run, "holder": "h", "units": 1}
    assert driver.do("allowances.consume", **call).code == "NOT_FOUND"
    assert driver.do("allowances.wait", ttl_seconds=5, **call).code == "NOT_FOUND"
    assert driver.do("allowances.change", allowance_id=quota.id, units_limit=9).code == "NOT_FOUND"
    assert driver.do("allowances.cool-down", allowance_id=quota.id, seconds=9).code == "NOT_FOUND"
    assert driver.do("allowances.cancel-waiter", waiter_id=waiter).code == "NOT_FOUND"
    assert driver.ask("allowances.get-waiter", waiter_id=waiter).code == "NOT_FOUND"
    assert driver.ask("allowances.get", allowance_id=quota.id).code == "NOT_FOUND"
    assert driver.ask("allowances.list")["allowances"] == []
    assert driver.do("allowances.declare", name="q", units_limit=7, window_seconds=7).status == 201


def test_waiter_of_another_primitive_is_not_found(driver: Driver) -> None:
    run = driver.do("scopes.create")["id"]
    claim = {"scope_id": run, "key": "k", "holder": "h", "holder_session": "s"}
    driver.do("claims.acquire", **claim)
    waiter = driver.do("claims.acquire", wait_ms=9_000, **claim)["waiterId"]
    assert driver.ask("allowances.get-waiter", waiter_id=waiter).code == "NOT_FOUND"
    assert driver.do("allowances.cancel-waiter", waiter_id=waiter).code == "NOT_FOUND"
    assert wait_queue.find(driver.first.view(driver.space, driver.actor), waiter) is not None


def test_space_deletion_removes_quotas_and_waiters(driver: Driver) -> None:
    other = driver.new_space("other")
    actor = driver.key("other", "work", "read", "resource_config", space=other)
    mine = {"space": other, "actor": actor}
    run = driver.do("scopes.create", **mine)["id"]
    allowance = driver.do("allowances.create", name="q", units_limit=1, window_seconds=60, **mine)["id"]
    call = {"allowance_id": allowance, "scope_id": run, "holder": "h", "units": 1, "ttl_seconds": 600, **mine}
    assert [driver.do("allowances.wait", **call)["state"] for _ in range(2)] == ["GRANTED", "WAITING"]
    driver.do("spaces.delete", space_id=other)
    driver.settle_due()
    for table in (QUOTAS, WAITERS, OUTCOMES):
        assert len(driver.first.store.rows(table)) == 0


# ---------------------------------------------------------------------- interaction with other features


def _context(driver: Driver) -> Context:
    machine = driver.first
    index = machine.index + 1
    clocks = machine.lease_now_ms, machine.wall_now_ms
    return Context(machine.store, driver.space, driver.actor, index, *clocks, position=0, entropy=bytes(16))


def test_other_primitives_respect_the_limit_waiters_and_cooldown(driver: Driver) -> None:
    quota = QuotaClient(driver)
    context = _context(driver)
    found = quotas.find_by_name(context, "q")
    assert found is not None
    assert quotas.shortage(context, found, 3) is None
    consumption = quotas.take(context, found, 2, quota.run, "h")
    assert consumption.startswith("con_")
    shortage = quotas.shortage(context, quotas.find(context, quota.id), 2)
    assert shortage is not None
    assert (shortage.error, shortage.retry_after_ms) == (ALLOWANCE_EXHAUSTED, 60_000)
    with pytest.raises(AssertionError):
        quotas.take(context, quota.record(), 2, quota.run, "h")
    driver.first.store.undo(0, 0)
    quota.consume(2)
    waiter = quota.wait(2)
    context = _context(driver)
    overtaking = quotas.shortage(context, quota.record(), 1)
    assert overtaking is not None
    assert overtaking.error == ALLOWANCE_EXHAUSTED
    assert quotas.available_at(context, quota.record(), 1) == WALL_START_MS + 60_000
    driver.do("allowances.cancel-waiter", waiter_id=waiter)
    driver.do("allowances.cool-down", allowance_id=quota.id, seconds=10)
    cooling = quotas.shortage(_context(driver), quota.record(), 1)
    assert cooling is not None
    assert (cooling.error, cooling.retry_after_ms) == (ALLOWANCE_COOLDOWN, 10_000)
    assert cooling.details["availableAt"] == time_text(WALL_START_MS + 10_000)


def test_cancelled_waiter_unblocks_a_newcomer(driver: Driver) -> None:
    quota = QuotaClient(driver)
    quota.consume(2)
    waiter = quota.wait(3)
    assert quota.consume().code == "ALLOWANCE_EXHAUSTED"
    driver.do("allowances.cancel-waiter", waiter_id=waiter)
    assert quota.consume()["remaining"] == 0
    assert wait_queue.length(_context(driver), WAIT_QUEUE_KIND, quota.id) == 0


def test_dry_run_consumes_nothing_and_is_not_replayed(driver: Driver) -> None:
    quota = QuotaClient(driver)
    before = quota.record()
    keyed = {"idempotency": ("i", b"f" * 16)}
    assert quota.consume(3, dry_run=True, **keyed)["remaining"] == 0
    assert quota.record() == before
    assert quota.consume(3, **keyed)["remaining"] == 0
    assert quota.consume(3, **keyed).replayed
    assert len(quota.consumed()) == 1
