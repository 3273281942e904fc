"""Resource shortages: what blocks a task, when the resource becomes available, and how waiting workers are woken."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import pytest

from runstate_statemachine.primitives.queues import resources as queue_resources
from runstate_statemachine.primitives.queues.resources import ResourceRequirements, Shortage
from runstate_statemachine.store.tables import Topic
from tests.statemachine.support.driver import Driver

LEASE = {"holder": "ann", "holder_session": "s1", "lease_seconds": 600}


class Resources:
    """A driver with a run and the resources that a task can require."""

    def __init__(self) -> None:
        self.driver = Driver()
        self.run = self.new_run()
        self.pool = str(self.driver.do("permits.create", name="gpu", units=2)["id"])
        self.quota = str(self.driver.do("allowances.create", name="rate", units_limit=3, window_seconds=60)["id"])
        money = {"name": "money", "currency": "USD", "scale": 2, "limit_minor": "100"}
        self.budget = str(self.driver.do("budgets.create", **money)["id"])
        given = {"name": "few", "scope_id": self.run, "max_outstanding": 1}
        self.limit = str(self.driver.do("work-limits.create", **given)["id"])

    def new_run(self, **given: Any) -> str:
        return str(self.driver.do("scopes.create", **given)["id"])

    def needs(self, units: int = 0, quota: int = 0, minor: int | None = None) -> ResourceRequirements:
        pools = ((self.pool, units),) if units else ()
        quotas = ((self.quota, quota),) if quota else ()
        return ResourceRequirements(pools, quotas, () if minor is None else ((self.budget, minor),))

    def view(self) -> Any:
        return self.driver.first.view(self.driver.space, self.driver.actor)

    def short(self, wanted: ResourceRequirements, limit: str = "") -> list[Shortage]:
        return list(queue_resources.shortages(self.view(), wanted, limit))

    def times(self, wanted: ResourceRequirements, limit: str = "", most: int = 1_000) -> int:
        """Return how many times the requirements can be met, up to `most`."""
        if self.short(wanted, limit):
            return 0
        return min((most, *queue_resources.admission_capacity(self.view(), wanted, limit).values()))

    def touched(self) -> set[Topic]:
        return set(self.driver.applied.touched)

    def acquire(self, units: int) -> Any:
        return self.driver.do("permits.acquire", permit_id=self.pool, scope_id=self.run, units=units, **LEASE)

    def wait(self, units: int, run: str) -> Any:
        given = {"permit_id": self.pool, "scope_id": run, "units": units, "holder": "bob"}
        return self.driver.do("permits.wait", **given)


@pytest.fixture
def resources() -> Resources:
    return Resources()


def kinds(found: Iterable[Shortage]) -> list[str]:
    return [shortage.kind for shortage in found]


def test_empty_requirements_have_no_shortage(resources: Resources) -> None:
    assert resources.short(queue_resources.NO_REQUIREMENTS) == []
    assert resources.times(queue_resources.NO_REQUIREMENTS, most=7) == 7


def test_reports_every_shortage(resources: Resources) -> None:
    driver = resources.driver
    wanted = resources.needs(units=2, quota=2, minor=60)
    assert resources.short(wanted, resources.limit) == []
    assert resources.times(wanted, resources.limit) == 1
    resources.acquire(1)
    driver.do("allowances.consume", allowance_id=resources.quota, scope_id=resources.run, units=2, holder="ann")
    driver.do("budgets.reserve", budget_id=resources.budget, scope_id=resources.run, holder="ann", amount_minor="41")
    driver.do("work-limits.change", work_limit_id=resources.limit, max_outstanding=1)
    found = resources.short(wanted, resources.limit)
    assert kinds(found) == ["permit", "allowance", "budget"]
    assert [shortage.message for shortage in found] == [
        "the pool 'gpu' has 1 of 2 units free, 2 needed",
        "'rate' has 1 of 3 units left",
        "budget 'money' has 0.59 of 1.00 USD available, 0.60 needed",
    ]
    assert resources.times(wanted) == 0


def test_scarcest_resource_limits_admission_capacity(resources: Resources) -> None:
    assert resources.times(resources.needs(units=1)) == 2
    assert resources.times(resources.needs(units=2)) == 1
    assert resources.times(resources.needs(quota=1)) == 3
    assert resources.times(resources.needs(minor=30)) == 3
    assert resources.times(resources.needs(minor=0)) == 1_000
    assert resources.times(resources.needs(units=1, quota=1, minor=60)) == 1
    assert resources.times(resources.needs(units=1), resources.limit) == 1
    assert resources.times(resources.needs(units=1), most=1) == 1


def test_requirement_above_the_total_has_no_retry_time(resources: Resources) -> None:
    resources.driver.do("permits.resize", permit_id=resources.pool, units=1)
    (pool,) = resources.short(resources.needs(units=2))
    assert pool.message == "the pool 'gpu' has a total size of 1, 2 needed"
    for mode in ("FIXED", "SLIDING", "TOKEN_BUCKET"):
        resources.driver.do("allowances.change", allowance_id=resources.quota, mode=mode, units_limit=1)
        (quota,) = resources.short(resources.needs(quota=2))
        assert quota.message == "the quota 'rate' has a unitsLimit of 1, 2 needed", mode
        assert quota.again_at_ms is None, "the node would keep polling"


@pytest.mark.parametrize("mode", ["FIXED", "SLIDING", "TOKEN_BUCKET"])
def test_quota_shortage_ends_exactly_at_its_retry_time(resources: Resources, mode: str) -> None:
    driver, wanted = resources.driver, resources.needs(quota=2)
    driver.do("allowances.change", allowance_id=resources.quota, mode=mode)
    driver.advance(7_000)
    driver.do("allowances.consume", allowance_id=resources.quota, scope_id=resources.run, units=2, holder="ann")
    (quota,) = resources.short(wanted)
    assert quota.again_at_ms is not None
    driver.apply(wall_ms=quota.again_at_ms - 1)
    assert kinds(resources.short(wanted)) == ["allowance"]
    driver.apply(wall_ms=quota.again_at_ms)
    assert resources.short(wanted) == []


def test_cooldown_shortage_ends_at_its_retry_time(resources: Resources) -> None:
    driver, wanted = resources.driver, resources.needs(quota=1)
    driver.do("allowances.cool-down", allowance_id=resources.quota, seconds=5)
    (quota,) = resources.short(wanted)
    assert quota.again_at_ms == driver.wall_ms + 5_000
    driver.apply(wall_ms=quota.again_at_ms)
    assert resources.short(wanted) == []


# ---------------------------------------------------------------------- wakeups


def wakes(resources: Resources, wanted: ResourceRequirements, limit: str, what: str, **given: Any) -> None:
    """Check that the call resolves a shortage and touches a topic that the blocked request waits on."""
    shortage = queue_resources.shortage(resources.view(), wanted, limit)
    assert shortage is not None
    assert not resources.driver.do(what, **given).code
    left = queue_resources.shortage(resources.view(), wanted, limit)
    assert left is None or left.kind != shortage.kind
    assert resources.touched().intersection(shortage.topics), what


def test_pool_release_and_resize_wake_workers(resources: Resources) -> None:
    wanted, grant = resources.needs(units=2), resources.acquire(1)
    wakes(resources, wanted, "", "grants.release", grant_id=grant["grantId"], token=grant["token"])
    resources.driver.do("permits.resize", permit_id=resources.pool, units=1)
    wakes(resources, wanted, "", "permits.resize", permit_id=resources.pool, units=2)


def test_grant_expiry_wakes_workers(resources: Resources) -> None:
    resources.acquire(1)
    shortage = queue_resources.shortage(resources.view(), resources.needs(units=2), "")
    assert shortage is not None
    resources.driver.apply(advance_ms=600_000)
    assert resources.short(resources.needs(units=2)) == []
    assert resources.touched().intersection(shortage.topics)


def test_departing_pool_waiter_wakes_workers(resources: Resources) -> None:
    wanted, own = resources.needs(units=1), resources.new_run()
    resources.acquire(1)
    waiter = resources.wait(2, own)
    wakes(resources, wanted, "", "permit-waiters.cancel", waiter_id=waiter["waiterId"])
    resources.wait(2, own)
    # The waiter stops blocking when its run ends, even before the cleanup reaches it.
    wakes(resources, wanted, "", "scopes.cancel", scope_id=own)


def test_departing_quota_waiter_wakes_workers(resources: Resources) -> None:
    driver, own = resources.driver, resources.new_run()
    driver.do("allowances.consume", allowance_id=resources.quota, scope_id=resources.run, units=2, holder="ann")
    given = {"allowance_id": resources.quota, "scope_id": own, "units": 2, "holder": "bob", "ttl_seconds": 600}
    waiter = driver.do("allowances.wait", **given)
    wakes(resources, resources.needs(quota=1), "", "allowances.cancel-waiter", waiter_id=waiter["waiterId"])
    driver.do("allowances.wait", **given)
    wakes(resources, resources.needs(quota=1), "", "scopes.cancel", scope_id=own)


def test_raised_quota_limit_wakes_workers(resources: Resources) -> None:
    resources.driver.do("allowances.change", allowance_id=resources.quota, units_limit=1)
    wanted = resources.needs(quota=2)
    wakes(resources, wanted, "", "allowances.change", allowance_id=resources.quota, units_limit=2)


def test_voided_reservation_and_raised_budget_wake_workers(resources: Resources) -> None:
    driver, wanted, budget = resources.driver, resources.needs(minor=60), resources.budget

    def reserve(minor: str, **given: Any) -> str:
        held = {"budget_id": budget, "scope_id": resources.run, "holder": "ann", "amount_minor": minor, **given}
        return str(driver.do("budgets.reserve", **held)["reservationId"])

    void = {"budget_id": budget, "reservation_id": reserve("50"), "work_key": "w"}
    wakes(resources, wanted, "", "budgets.void", **void)
    settle = {"budget_id": budget, "reservation_id": reserve("50"), "work_key": "w", "amount_minor": "1"}
    shortage = queue_resources.shortage(resources.view(), wanted, "")
    driver.do("budgets.settle", **settle)
    driver.do("budgets.void", budget_id=budget, reservation_id=settle["reservation_id"], work_key="v")
    assert resources.short(wanted) == []
    assert shortage is not None
    assert resources.touched().intersection(shortage.topics)
    reserve("50")
    wakes(resources, wanted, "", "budgets.change", budget_id=budget, limit_minor="200")


def test_reservation_expiry_wakes_workers(resources: Resources) -> None:
    driver = resources.driver
    given = {"budget_id": resources.budget, "scope_id": resources.run, "holder": "ann", "amount_minor": "50"}
    driver.do("budgets.reserve", settle_by="2026-01-01T00:00:10Z", **given)
    shortage = queue_resources.shortage(resources.view(), resources.needs(minor=60), "")
    assert shortage is not None
    driver.apply(advance_ms=10_000)
    assert resources.short(resources.needs(minor=60)) == []
    assert resources.touched().intersection(shortage.topics)


def test_budget_reset_wakes_workers(resources: Resources) -> None:
    driver = resources.driver
    driver.do("budgets.change", budget_id=resources.budget, reset_every="DAY")
    given = {"budget_id": resources.budget, "scope_id": resources.run, "holder": "ann", "amount_minor": "50"}
    reserved = driver.do("budgets.reserve", **given)["reservationId"]
    settle = {"budget_id": resources.budget, "reservation_id": reserved, "work_key": "w", "amount_minor": "50"}
    driver.do("budgets.settle", **settle)
    shortage = queue_resources.shortage(resources.view(), resources.needs(minor=60), "")
    assert shortage is not None
    driver.apply(advance_ms=86_400_000)
    assert resources.short(resources.needs(minor=60)) == []
    assert resources.touched().intersection(shortage.topics)


def test_freed_slot_and_raised_work_limit_wake_workers(resources: Resources) -> None:
    driver, run = resources.driver, resources.run
    box = driver.do("mailboxes.create", name="jobs")["id"]
    driver.do("tasks.submit", scope_id=run, mailbox_id=box, task_key="a", work_limit="few")
    admitted = driver.do("tasks.admit", scope_id=run, mailbox_id=box, **LEASE)
    settle = {"message_id": admitted["messageId"], "token": admitted["token"]}
    raise_limit = {"work_limit_id": resources.limit, "max_outstanding": 2}
    wakes(resources, queue_resources.NO_REQUIREMENTS, resources.limit, "work-limits.change", **raise_limit)
    driver.do("work-limits.change", work_limit_id=resources.limit, max_outstanding=1)
    wakes(resources, queue_resources.NO_REQUIREMENTS, resources.limit, "messages.complete", **settle)


def test_deleted_work_limit_is_a_permanent_shortage(resources: Resources) -> None:
    (shortage,) = resources.short(queue_resources.NO_REQUIREMENTS, "wlm_unheard")
    assert (shortage.kind, shortage.topics, shortage.again_at_ms) == ("work-limit", (), None)
