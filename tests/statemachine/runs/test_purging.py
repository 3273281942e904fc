"""Ended runs are purged on request and when their space is almost full, without harming work that continues."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from runstate_statemachine.core.events import TRIM
from runstate_statemachine.primitives.budgets.reservations import RETRY_RETENTION_MS
from runstate_statemachine.primitives.holds import state as holds
from runstate_statemachine.runs.purging import PURGES, RESCAN_MS, RETENTION_MS, STEP_RECORDS
from runstate_statemachine.runs.state import RUNS
from runstate_statemachine.runs.tombstones import TOMBSTONES
from runstate_statemachine.store.tables import TABLES
from runstate_statemachine.tenancy.spaces import DEFAULT_GRACE_SECONDS, usage_of
from tests.statemachine.support.driver import Driver
from tests.statemachine.support.result import Result

GRACE_MS = DEFAULT_GRACE_SECONDS * 1000
WORKER = {"holder": "ann", "holder_session": "1"}


def ok(result: Result) -> Result:
    assert not result.code, result
    return result


def usage(driver: Driver) -> tuple[int, int]:
    return usage_of(driver.first.view("", b""), driver.space)


def configure(driver: Driver, **settings: int) -> None:
    ok(driver.do("spaces.change", space_id=driver.space, settings=settings))


def wait(driver: Driver, ms: int) -> None:
    driver.advance(ms)
    driver.settle_due()


def store_result(driver: Driver, run: str, key: str, size: int = 10) -> None:
    token = ok(driver.do("once.acquire", scope_id=run, key=key, **WORKER))["token"]
    ok(driver.do("once.complete", scope_id=run, key=key, token=token, result="x" * size))


def ended_run(driver: Driver, name: str, size: int = 10) -> str:
    run = str(driver.do("runs.join", name=name)["id"])
    store_result(driver, run, "page", size)
    ok(driver.do("scopes.complete", scope_id=run))
    return run


def exists(driver: Driver, run: str) -> bool:
    return run in driver.first.store.rows(RUNS)


def purge(driver: Driver, **which: Any) -> Result:
    started = ok(driver.do("purges.create", **(which or {"older_than_seconds": 0})))
    driver.settle_due()
    done = driver.ask("purges.get", purge_id=started["id"])
    assert done["state"] == "DONE"
    return done


def purge_events(driver: Driver) -> list[tuple[str, str]]:
    events = driver.ask("events.list", limit=1000)["events"]
    return sorted((one["payload"]["name"], one["payload"]["reason"]) for one in events if one["type"] == "scope.purged")


def resources(driver: Driver) -> dict[str, str]:
    return {
        "queue": driver.do("mailboxes.create", name="jobs")["id"],
        "pool": driver.do("permits.create", name="gpu", units=1)["id"],
        "quota": driver.do("allowances.create", name="rate", units_limit=9, window_seconds=60)["id"],
        "budget": driver.do("budgets.create", name="usd", currency="USD", scale=2, limit_minor="1000")["id"],
    }


def reserve(driver: Driver, budget: str, run: str, **more: Any) -> dict[str, str]:
    made = ok(driver.do("budgets.reserve", budget_id=budget, scope_id=run, holder="ann", amount_minor="100", **more))
    return {"budget_id": budget, "reservation_id": made["reservationId"]}


def start_task(driver: Driver, queue: str, run: str, key: str = "task") -> Result:
    ok(driver.do("tasks.submit", scope_id=run, mailbox_id=queue, task_key=key, input=1))
    return ok(driver.do("tasks.admit", scope_id=run, mailbox_id=queue, **WORKER))


# ---------------------------------------------------------------------- what a purge deletes and keeps


@pytest.mark.parametrize("how", ["scopes.complete", "scopes.cancel", "deadline"])
def test_no_record_of_a_purged_run_remains(driver: Driver, how: str) -> None:
    made = resources(driver)
    queue, active = made["queue"], driver.do("runs.join", name="active")["id"]
    root = driver.do("runs.join", name="old", deadline="2026-01-01T00:00:10Z")["id"]
    run = driver.do("scopes.create", parent_id=root)["id"]
    store_result(driver, run, "page", 60_000)
    done = start_task(driver, queue, run, "done")
    ok(driver.do("tasks.join", task_id=done["taskId"], subscriber_id="bob", scope_id=active))
    ok(driver.do("messages.complete", message_id=done["messageId"], token=done["token"]))
    failed = start_task(driver, queue, run, "failed")
    ok(driver.do("messages.nack", message_id=failed["messageId"], token=failed["token"], retry=False))
    ok(driver.do("messages.send", mailbox_id=queue, scope_id=run, payload=1))
    group = driver.do("groups.create", mailbox_id=queue, condition="ALL_TERMINAL", parent_scope_id=run)["groupId"]
    ok(driver.do("groups.submit", group_id=group, task_key="member", input=1))
    barrier = driver.do("barriers.create", scope_id=run, target=3)["id"]
    ok(driver.do("barriers.arrive", barrier_id=barrier, arrival_key="ann"))
    ok(driver.do("timers.create", scope_id=run, every_seconds=1))
    ok(driver.do("work-limits.create", name="few", scope_id=run, max_outstanding=1))
    ok(driver.do("claims.acquire", scope_id=run, key="k", lease_seconds=1, **WORKER))
    ok(driver.do("permits.acquire", permit_id=made["pool"], scope_id=run, lease_seconds=1, **WORKER))
    needs = {"quotas": [{"name": "rate", "units": 1}]}
    ok(driver.do("holds.acquire", scope_id=run, requirements=needs, lease_seconds=1, **WORKER))
    ok(driver.do("budgets.settle", amount_minor="40", work_key="w", final=True, **reserve(driver, made["budget"], run)))
    wait(driver, 2_000)
    if how != "deadline":
        ok(driver.do(how, scope_id=root))
    wait(driver, 8_000)
    records, size = usage(driver)

    result = purge(driver)
    assert (result["purged"], result["skipped"]) == (1, 0)
    assert usage(driver) == (records - result["freedRecords"], size - result["freedBytes"])
    assert purge_events(driver) == [("old", "requested")]
    wait(driver, holds.RETENTION_MS[holds.EXPIRED])
    store = driver.first.store
    charged = {name for name, table in TABLES.items() if table.space and len(store.rows(table))}
    assert charged == {
        "allowances",
        "budgets",
        "mailboxes",
        "permits",
        "keys",
        "scopes",
        "run_spending",
        "model_spending",
    }
    assert [one.id for one in store.rows(RUNS).all()] == [active]
    assert driver.ask("budgets.get", budget_id=made["budget"])["spentMinor"] == "40"
    assert [row["kind"] for row in driver.ask("spending.list", budget_id=made["budget"], by="run")["spending"]] == [
        "PURGED_RUNS"
    ]


@pytest.mark.slow
def test_a_run_is_not_found_while_it_is_deleted_in_bounded_steps() -> None:
    driver = Driver(checked=False, reload_every=3)
    root = driver.do("runs.join", name="old")["id"]
    children = driver.apply([driver.operation("scopes.create", parent_id=root)] * (2 * STEP_RECORDS))
    last = children[-1]["id"]
    store_result(driver, last, "page")
    barrier = driver.do("barriers.create", scope_id=last, target=2)["id"]
    driver.do("scopes.complete", scope_id=root)
    purge_id, hidden_steps = driver.do("purges.create", scope_id=root)["id"], 0
    while driver.ask("purges.get", purge_id=purge_id)["state"] != "DONE":
        before, _ = usage(driver)
        driver.apply(advance_ms=1)
        assert before - usage(driver)[0] <= STEP_RECORDS
        read = driver.ask("once.get", scope_id=last, key="page")
        assert read.code == driver.ask("barriers.get", barrier_id=barrier).code
        if read.code:
            assert read.code == driver.do("once.acquire", scope_id=last, key="page", **WORKER).code == "NOT_FOUND"
            hidden_steps += exists(driver, last)
        else:
            assert read["state"] == "DONE"
            assert len(driver.first.store.rows(RUNS)) == len(children) + 1
    assert hidden_steps >= 1
    assert not exists(driver, root)


def test_the_next_run_of_the_same_name_keeps_its_results(driver: Driver) -> None:
    old = ended_run(driver, "nightly")
    new = driver.do("runs.join", name="nightly")["id"]
    store_result(driver, new, "page")
    assert purge(driver)["purged"] == 1
    assert not exists(driver, old)
    assert driver.do("runs.join", name="nightly")["id"] == new
    assert driver.do("once.acquire", scope_id=new, key="page", **WORKER)["state"] == "DONE"


HOLDINGS: dict[str, Callable[[Driver, dict[str, str], str], object]] = {
    "claim": lambda d, _, run: ok(d.do("claims.acquire", scope_id=run, key="k", **WORKER)),
    "once": lambda d, _, run: ok(d.do("once.acquire", scope_id=run, key="k", **WORKER)),
    "grant": lambda d, made, run: ok(d.do("permits.acquire", permit_id=made["pool"], scope_id=run, **WORKER)),
    "task": lambda d, made, run: start_task(d, made["queue"], run),
    "hold": lambda d, _, run: ok(
        d.do("holds.acquire", scope_id=run, requirements={"quotas": [{"name": "rate", "units": 1}]}, **WORKER)
    ),
    "reservation": lambda d, made, run: reserve(d, made["budget"], run, settle_by="2026-01-01T00:00:30Z"),
}


@pytest.mark.parametrize("holding", HOLDINGS)
def test_a_run_is_skipped_while_a_client_holds_something_in_a_descendant(driver: Driver, holding: str) -> None:
    root = driver.do("runs.join", name="busy")["id"]
    HOLDINGS[holding](driver, resources(driver), driver.do("scopes.create", parent_id=root)["id"])
    driver.do("scopes.cancel", scope_id=root)
    ended_run(driver, "idle")
    result = purge(driver)
    assert (result["purged"], result["skipped"], exists(driver, root)) == (1, 1, True)
    assert purge(driver, scope_id=root)["skipped"] == 1
    wait(driver, 31_000)
    assert purge(driver, scope_id=root)["purged"] == 1


def test_a_settlement_can_be_retried_or_arrive_late_after_a_purge(driver: Driver) -> None:
    budget, run = resources(driver)["budget"], driver.do("runs.join", name="old")["id"]
    long_ago = reserve(driver, budget, run)
    ok(driver.do("budgets.settle", amount_minor="1", work_key="w", final=True, **long_ago))
    expired = reserve(driver, budget, run, settle_by="2026-01-01T00:00:30Z")
    wait(driver, RETRY_RETENTION_MS)
    recent = reserve(driver, budget, run)
    ok(driver.do("budgets.settle", amount_minor="20", work_key="w", final=True, **recent))
    driver.do("scopes.complete", scope_id=run)
    assert purge(driver)["purged"] == 1
    assert driver.do("budgets.settle", amount_minor="1", work_key="w", final=True, **long_ago).code == "NOT_FOUND"
    ok(driver.do("budgets.settle", amount_minor="20", work_key="w", final=True, **recent))
    ok(driver.do("budgets.settle", amount_minor="70", work_key="w", final=True, **expired))
    assert driver.ask("budgets.get", budget_id=budget)["spentMinor"] == "91"


@pytest.mark.parametrize("on_expiry", ["CHARGE", "RELEASE"])
def test_a_late_settlement_counts_for_the_parent_of_a_purged_run(driver: Driver, on_expiry: str) -> None:
    budget, root = resources(driver)["budget"], driver.do("runs.join", name="active")["id"]
    child = driver.do("scopes.create", parent_id=root, name="batch")["id"]
    leaf = driver.do("scopes.create", parent_id=child)["id"]
    expired = reserve(driver, budget, leaf, settle_by="2026-01-01T00:00:30Z", on_expiry=on_expiry)
    wait(driver, 30_000)
    driver.do("scopes.complete", scope_id=child)
    assert purge(driver)["purged"] == 1
    ok(driver.do("budgets.settle", amount_minor="10", work_key="w", final=True, **expired))
    rows = driver.ask("spending.list", budget_id=budget, by="run")["spending"]
    assert [(row["kind"], row["amount"]) for row in rows] == [("RUN", "0.10")]


def test_the_events_of_an_active_run_include_those_of_its_purged_descendants(driver: Driver) -> None:
    root, other = (driver.do("runs.join", name=name)["id"] for name in ("active", "other"))
    child = driver.do("scopes.create", parent_id=root)["id"]
    leaf = driver.do("scopes.create", parent_id=child)["id"]
    store_result(driver, driver.do("scopes.create", parent_id=leaf)["id"], "page")
    for run in leaf, child:
        driver.do("scopes.complete", scope_id=run)
        assert purge(driver)["purged"] == 1
    expected = [one for one in driver.ask("events.list")["events"] if one["scopeId"] not in (None, other)]
    assert driver.ask("events.list", scope_id=root)["events"] == expected
    assert len(driver.ask("events.list", scope_id=other)["events"]) == 1
    assert [one["type"] for one in driver.ask("ops.history", scope_id=root)["history"]].count("scope.purged") == 2


@pytest.mark.slow
def test_tombstones_are_purged_with_their_events(driver: Driver) -> None:
    configure(driver, eventCount=1)
    root = driver.do("runs.join", name="active")["id"]
    for _ in range(4):
        children = driver.apply([driver.operation("scopes.create", parent_id=root)] * (TRIM // 2))
        driver.apply([driver.operation("scopes.complete", scopeId=child["id"]) for child in children])
        ok(driver.do("purges.create", older_than_seconds=0))
        while len(driver.first.store.rows(RUNS)) > 1:
            wait(driver, 1)
        assert 0 < len(driver.first.store.rows(TOMBSTONES)) <= TRIM
    wait(driver, 8 * 86_400_000)
    assert not driver.first.store.rows(TOMBSTONES)


def test_an_active_run_and_the_results_of_its_groups_are_kept(driver: Driver) -> None:
    queue, run = resources(driver)["queue"], driver.do("runs.join", name="active")["id"]
    group = driver.do("groups.create", mailbox_id=queue, condition="ALL_TERMINAL", parent_scope_id=run)
    ok(driver.do("groups.seal", group_id=group["groupId"]))
    assert driver.ask("scopes.get", scope_id=group["scopeId"])["effective"] == "COMPLETED"
    child = driver.do("scopes.create", parent_id=run)["id"]
    driver.do("scopes.complete", scope_id=child)
    assert purge(driver)["purged"] == 1
    assert [exists(driver, one) for one in (run, group["scopeId"], child)] == [True, True, False]
    assert [driver.do("purges.create", scope_id=one).code for one in (run, group["scopeId"])] == ["CONFLICT"] * 2


# ---------------------------------------------------------------------- requests


def test_a_purge_takes_only_runs_of_the_given_age_and_space(driver: Driver) -> None:
    old = ended_run(driver, "old")
    wait(driver, 3_600_000)
    young = ended_run(driver, "young")
    other = driver.new_space("other")
    where = {"space": other, "actor": driver.key("other", "work", space=other)}
    assert driver.do("purges.create", scope_id=old, **where).code == "NOT_FOUND"
    foreign = driver.do("spaces.purge", space_id=other, older_than_seconds=0)["id"]
    driver.settle_due()
    assert driver.ask("spaces.get-purge", space_id=other, purge_id=foreign)["purged"] == 0
    assert driver.ask("purges.get", purge_id=foreign).code == "NOT_FOUND"
    done = purge(driver, older_than_seconds=3600)
    assert (exists(driver, old), exists(driver, young)) == (False, True)
    wait(driver, RETENTION_MS)
    assert driver.ask("purges.get", purge_id=done["id"]).code == "NOT_FOUND"


def test_purge_requires_either_a_run_or_an_age(driver: Driver) -> None:
    run = ended_run(driver, "old")
    assert driver.do("purges.create").code == "VALIDATION_FAILED"
    assert driver.do("purges.create", scope_id=run, older_than_seconds=0).code == "VALIDATION_FAILED"


def test_concurrent_purges_report_a_run_once(driver: Driver) -> None:
    run = ended_run(driver, "old")
    driver.apply([driver.operation("purges.create", **which) for which in ({"scopeId": run}, {"olderThanSeconds": 0})])
    driver.settle_due()
    assert purge_events(driver) == [("old", "requested")]


# ---------------------------------------------------------------------- full spaces


@pytest.mark.parametrize("limit", ["maxRecords", "maxBytes"])
def test_a_space_purges_the_runs_that_ended_first_and_only_as_many_as_needed(driver: Driver, limit: str) -> None:
    created_first = driver.do("runs.join", name="created first")["id"]
    for number in range(6):
        ended_run(driver, f"run {number}", 10_000)
        wait(driver, 1_000)
    driver.do("scopes.cancel", scope_id=created_first)
    wait(driver, GRACE_MS)
    configure(driver, **{limit: usage(driver)[limit == "maxBytes"]})
    driver.settle_due()
    assert purge_events(driver) == [("run 0", "space_full")]
    assert not driver.first.store.rows(PURGES)
    ok(driver.do("runs.join", name="new"))


@pytest.mark.slow
def test_a_succession_of_runs_is_never_rejected(driver: Driver) -> None:
    configure(driver, maxRecords=40, purgeGraceSeconds=5)
    for number in range(40):
        ended_run(driver, f"run {number}")
        wait(driver, 1_000)
    assert 30 <= usage(driver)[0] < 36


def test_a_run_that_expires_in_a_full_space_is_purged_without_a_request(driver: Driver) -> None:
    run = driver.do("runs.join", name="old", deadline="2026-01-01T00:01:00Z")["id"]
    configure(driver, maxRecords=2)
    wait(driver, 60_000)
    wait(driver, GRACE_MS - 1)
    assert exists(driver, run)
    wait(driver, 1)
    assert not exists(driver, run)


def test_the_grace_period_restarts_with_a_late_result_and_stops_during_an_outage(driver: Driver) -> None:
    run = driver.do("runs.join", name="old")["id"]
    task = start_task(driver, resources(driver)["queue"], run)
    driver.do("scopes.complete", scope_id=run)
    configure(driver, maxRecords=1)
    wait(driver, 20_000)
    ok(driver.do("messages.complete", message_id=task["messageId"], token=task["token"]))
    driver.wall_ms += 3_600_000
    wait(driver, GRACE_MS - 1)
    assert driver.ask("tasks.get", task_id=task["taskId"])["state"] == "SUCCEEDED"
    wait(driver, RESCAN_MS)
    assert not exists(driver, run)


@pytest.mark.parametrize(
    ("sparing", "purging"),
    [({"autoPurge": False}, {"autoPurge": True}), ({"purgeGraceSeconds": 86_400}, {"purgeGraceSeconds": 60})],
)
def test_settings_turn_automatic_purging_off_or_delay_it(
    driver: Driver, sparing: dict[str, int], purging: dict[str, int]
) -> None:
    run = ended_run(driver, "old")
    configure(driver, maxRecords=2, **sparing)
    wait(driver, 3_600_000)
    assert driver.do("runs.join", name="new").code == "RESOURCE_EXHAUSTED"
    driver.settle_due()
    assert exists(driver, run)
    configure(driver, **purging)
    driver.settle_due()
    ok(driver.do("runs.join", name="new"))


def test_a_full_space_accepts_a_request_to_purge(driver: Driver) -> None:
    ended_run(driver, "old")
    configure(driver, maxRecords=2, autoPurge=False)
    assert purge(driver)["purged"] == 1
    ok(driver.do("runs.join", name="new"))


def test_a_space_that_filled_at_level_1_recovers_once_the_level_is_raised() -> None:
    driver = Driver(feature_level=1)
    run = ended_run(driver, "old")
    configure(driver, maxRecords=2)
    wait(driver, 3_600_000)
    assert driver.do("runs.join", name="new").code == "RESOURCE_EXHAUSTED"
    assert driver.do("purges.create", scope_id=run).code == "NOT_FOUND"
    assert driver.do("spaces.change", space_id=driver.space, settings={"autoPurge": False}).code == "VALIDATION_FAILED"
    driver.raise_feature_level(2)
    assert driver.do("runs.join", name="new").code == "RESOURCE_EXHAUSTED"
    driver.settle_due()
    ok(driver.do("runs.join", name="new"))


def test_purge_of_results_continues_past_more_recent_results_than_one_step_examines(monkeypatch) -> None:
    monkeypatch.setattr("runstate_statemachine.runs.purging.STEP_RECORDS", 3)
    driver = Driver(reload_every=7, checked=False)
    run = driver.do("runs.join", name="service")["id"]
    queue = driver.do("mailboxes.create", name="jobs")["id"]
    for age in ("old", "new"):  # new keys sort first
        wait(driver, 60_000)
        for number in range(4):
            store_result(driver, run, f"{age}:{number}")
            task = driver.do("tasks.submit", scope_id=run, mailbox_id=queue, task_key=f"{age}:{number}")
            driver.do("tasks.cancel", task_id=task["taskId"])
    started = driver.do("purges.create", scope_id=run, results_older_than_seconds=30)
    for _ in range(10):
        wait(driver, 1)
    done = driver.ask("purges.get", purge_id=started["id"])
    assert (done["state"], done["freedRecords"]) == ("DONE", 8)
    assert driver.ask("ops.run", scope_id=run)["onceKeys"] == 4
    assert {task["taskKey"][:3] for task in driver.ask("tasks.list")["tasks"]} == {"new"}
