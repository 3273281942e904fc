"""Split budgets: totals under random traffic, bounded work with many keys, and the feature level."""

from collections import Counter
from decimal import Decimal
from random import Random

import pytest

from runstate_statemachine.primitives.budgets import keys
from runstate_statemachine.primitives.queues.selection import budget_keys
from runstate_statemachine.primitives.tasks import admission
from runstate_statemachine.schema.log_entry import FEATURE_LEVEL
from tests.statemachine.support.driver import Driver
from tests.statemachine.support.money import Money
from tests.statemachine.support.parked import Parked
from tests.tiers import seeds

DAY_MS = 86_400_000
WORKER = {"holder": "ann", "holder_session": "s"}


def request_run(money, key, customer):
    return money.driver.do("scopes.create", parent_id=money.run, key=key, tags={"customer": customer})["id"]


def charge(money, run, amount="0.01"):
    given = {"budget_id": money.budget, "scope_id": run, "holder": "ann", "amount": amount, "work_key": run}
    assert money.driver.do("budgets.charge", **given).status == 200


def listed_keys(driver, budget, **options):
    found, cursor = [], None
    while True:
        page = driver.ask("budgets.list-keys", budget_id=budget, limit=2, cursor=cursor, **options)
        found += page["keys"]
        if (cursor := page["nextCursor"]) is None:
            return found


def queue_of(driver, *budgets):
    needs = [{"name": name, "reserve": "0.20"} for name in budgets]
    return driver.do("mailboxes.create", name="jobs", requirements={"budgets": needs})["id"]


@seeds(range(6), fast=1)
def test_every_key_is_charged_exactly_and_stays_within_its_limit(seed):
    random, driver, parked = Random(seed), Driver(reload_every=20, checked=False), Parked()
    money = Money(driver, 150, by_tag="customer")
    budgets = {"llm": money.budget, "request": money.make("request", 60, per_run=True)}
    customers = {request_run(money, f"r{n}", customer): customer for n, customer in enumerate("aaaabbbc")}
    queue, expected, open_ = queue_of(driver, *budgets), Counter(), []

    def do(name, **fields):
        operation = driver.operation(name, **fields)
        parked.before(driver.first)
        (result,) = driver.apply([operation])
        parked.after(driver.first, driver.applied.touched)
        parked.asked(operation, result)
        return result

    for step in range(150):
        run, cost = random.choice(list(customers)), Decimal(random.randrange(2001)) / 10_000
        match random.randrange(5):
            case 0:
                do("tasks.submit", scope_id=run, mailbox_id=queue, task_key=str(step), input=1, partition=run[-6:])
            case 1:
                task = do("tasks.admit", scope_id=money.run, mailbox_id=queue, include_descendants=True, **WORKER)
                if task.status == 200:
                    open_.append((task["scopeId"], task))
            case 2:
                needs = [{"name": name, "reserve": "0.20"} for name in budgets]
                hold = do("holds.acquire", scope_id=run, requirements={"budgets": needs}, **WORKER)
                if hold.status == 201:
                    open_.append((run, hold))
            case _ if open_:
                run, granted = open_.pop(random.randrange(len(open_)))
                for budget, reservation in zip(budgets.values(), granted["reservations"], strict=True):
                    given = {"budget_id": budget, "reservation_id": reservation, "amount": str(cost), "work_key": "k"}
                    assert do("budgets.settle", **given, final=True).status == 200
                expected.update({run: cost, customers[run]: cost})

    rows = [row for budget in budgets.values() for row in listed_keys(driver, budget)]
    assert {row["key"]: Decimal(row["spent"]) for row in rows} == +expected
    assert all(Decimal(row["spent"]) + Decimal(row["reserved"]) <= Decimal(row["limit"]) for row in rows)
    assert Decimal(money.view()["spent"]) == sum(expected[customer] for customer in "abc") > 1
    assert Decimal(money.view()["reserved"]) == len(open_) * Decimal("0.20")


@pytest.mark.parametrize("end", ["reset", "deletion"])
def test_keys_are_deleted_in_steps(driver, monkeypatch, end):
    monkeypatch.setattr(keys, "STEP_RECORDS", 2)
    money = Money(driver, by_tag="customer", reset_every="DAY")
    runs = [request_run(money, f"r{n}", f"c{n}") for n in range(5)]
    for n, run in enumerate(runs):
        charge(money, run, f"0.000{(3 * n) % 5 + 1}")
    assert [row["key"] for row in listed_keys(driver, money.budget, order="spent")] == ["c3", "c1", "c4", "c2", "c0"]

    if end == "reset":
        driver.wall_ms += DAY_MS
        driver.apply()
        assert {row["spent"] for row in listed_keys(driver, money.budget)} == {"0.00"}
        charge(money, request_run(money, "next", "c4"))
    else:
        driver.do("budgets.delete", budget_id=money.budget)
    left = []
    for _ in range(3):
        driver.apply(advance_ms=1)
        left.append(len(driver.first.store.rows(keys.KEYS)))
    assert left == ([3, 1, 1] if end == "reset" else [3, 1, 0])
    assert not len(driver.first.store.rows(keys.CLEANUPS))
    if end == "reset":
        assert [(row["key"], row["spent"]) for row in listed_keys(driver, money.budget)] == [("c4", "0.01")]


def test_the_soft_limit_event_belongs_to_the_run_that_crossed_it(driver):
    money = Money(driver, soft_limit_minor="2")
    runs = [request_run(money, key, "acme") for key in ("first", "second", "third")]
    for run in runs:
        charge(money, run)
    found = [driver.ask("events.list", scope_id=run, types="budget.soft-limit-reached")["events"] for run in runs]
    assert list(map(len, found)) == [0, 1, 0]


@pytest.mark.parametrize(("level", "third"), [(3, "FAILED"), (4, "PENDING")])
def test_admission_bounds_its_work_and_at_level_3_the_keys_that_tasks_await(monkeypatch, level, third):
    driver = Driver(feature_level=level)
    monkeypatch.setattr(admission, "PASSED_OVER_MAX", 2)
    monkeypatch.setattr(budget_keys, "AWAITED_MAX", 2)
    money = Money(driver, 10, by_tag="customer")
    queue = queue_of(driver, "llm")
    driver.do("budgets.set-key-limit", budget_id=money.budget, key="rich", limit_minor="100")
    tasks = [
        driver.do("tasks.submit", scope_id=request_run(money, name, name), mailbox_id=queue, task_key="k", input=1)
        for name in ("a", "b", "c", "rich")
    ]
    admit = {"scope_id": money.run, "mailbox_id": queue, "include_descendants": True, **WORKER}
    assert [driver.do("tasks.admit", **admit).status for _ in range(3)] == [204, 200, 204]
    states = [driver.ask("tasks.get", task_id=task["taskId"])["state"] for task in tasks]
    assert states == ["PENDING", "PENDING", third, "RUNNING"]


@pytest.mark.parametrize(("level", "accepted"), [(2, False), (3, True), (FEATURE_LEVEL, True)])
def test_a_third_budget_in_a_hold_needs_feature_level_3(level, accepted):
    driver = Driver(feature_level=level)
    money = Money(driver)
    for name in ("b", "c"):
        money.make(name, 100)
    needs = {"budgets": [{"name": name, "reserve": "0.10"} for name in ("llm", "b", "c")]}
    used = [{"name": name, "amount": "0"} for name in ("llm", "b", "c")]
    settle = {"holdId": "hld_unknown", "token": "t", "budgets": used}
    results = [
        driver.do("holds.acquire", scope_id=money.run, requirements=needs, **WORKER),
        driver.do("calls.begin", scope_id=money.run, steps=[{"hold": {"requirements": needs}}], **WORKER),
        driver.do("holds.settle", hold_id="hld_unknown", token="t", budgets=used),
        driver.do("calls.end", steps=[{"settleHold": settle}]),
    ]
    assert [result.code != "VALIDATION_FAILED" for result in results] == [accepted] * 4
