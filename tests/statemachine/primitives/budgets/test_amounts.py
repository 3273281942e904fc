"""Exact amounts across feature levels and in task requirements. The budgets model covers the arithmetic."""

from typing import Any

import pytest
from msgspec import Raw

from tests.statemachine.support.driver import Driver, Result
from tests.statemachine.support.money import Money

ROUNDED = {"budgets": [{"name": "llm", "reserveMinor": "0"}]}
EXACT = {"budgets": [{"name": "llm", "reserveMinor": "0", "reserve": "0.004"}]}


def reserve(money: Money, **amount: Any) -> Result:
    return money.driver.do("budgets.reserve", budget_id=money.budget, scope_id=money.run, holder="ann", **amount)


def admitted(money: Money, mailbox: str, **task: Any) -> int:
    """Submit three tasks and return how many can start."""
    place = {"scope_id": money.run, "mailbox_id": mailbox}
    for key in "abc":
        assert money.driver.do("tasks.submit", task_key=key, **place, **task).status == 201
    return sum(money.driver.do("tasks.admit", holder="ann", holder_session="s", **place).status == 200 for _ in "abc")


def test_a_level_1_budget_and_reservation_become_exact() -> None:
    driver = Driver(feature_level=1)
    money = Money(driver)
    held = money.held(10)
    first = money.settle(held, 3)
    call = {"budget_id": money.budget, "reservation_id": held, "work_key": "exact", "amount": "0.000000001"}
    assert driver.do("budgets.settle", **call).code == "VALIDATION_FAILED"
    driver.raise_feature_level(2)
    assert driver.do("budgets.settle", **call)["remaining"] == "0.069999999"
    assert first.body.items() <= money.settle(held, 3).body.items()
    assert (money.view()["spent"], money.sums()) == ("0.030000001", (4, 6, 90))
    assert money.events()[-1].items() >= {"charged": "0.000000001", "chargedMinor": "1"}.items()


@pytest.mark.parametrize("scale", [0, 2, 9])
def test_the_largest_limit_keeps_every_decimal_place(driver: Driver, scale: int) -> None:
    money = Money(driver, 2**63 - 1, scale=scale)
    assert reserve(money, amount="9000000000.000000000001").status == 201
    assert money.view()["reserved"] == "9000000000.000000000001"


@pytest.mark.parametrize(
    "amount", [{}, {"amount": "1", "amount_minor": "100"}, {"amount": "9" * 18}, {"amount": "1e3"}]
)
def test_a_reservation_needs_one_valid_amount(driver: Driver, amount: dict[str, str]) -> None:
    assert reserve(Money(driver), **amount).code == "VALIDATION_FAILED"


@pytest.mark.parametrize("declarations", [(ROUNDED, EXACT), (EXACT, ROUNDED)])
def test_rounded_and_exact_declarations_agree_on_the_exact_amount(driver: Driver, declarations: Any) -> None:
    money = Money(driver, 1)
    driver.do("mailboxes.declare", name="q", requirements=declarations[0])
    mailbox = driver.do("mailboxes.declare", name="q", requirements=declarations[1], max_attempts=3)
    assert mailbox["requirements"]["budgets"] == EXACT["budgets"]
    assert (admitted(money, mailbox["id"]), money.view()["reserved"]) == (2, "0.008")
    for other, code in (("0.003", "CONFLICT"), ("0.02", "VALIDATION_FAILED")):
        differing = {"budgets": [EXACT["budgets"][0] | {"reserve": other}]}
        assert driver.do("mailboxes.declare", name="q", requirements=differing).code == code


def test_only_a_configuring_key_refines_a_declaration(driver: Driver) -> None:
    Money(driver)
    driver.do("mailboxes.declare", name="q", requirements=ROUNDED)
    for actor, expected in ((driver.key("worker", "work"), ROUNDED), (driver.actor, EXACT)):
        mailbox = driver.do("mailboxes.declare", name="q", requirements=EXACT, actor=actor)
        assert mailbox["requirements"]["budgets"] == expected["budgets"]


def test_a_task_with_rounded_requirements_reserves_the_exact_amount_of_its_queue(driver: Driver) -> None:
    money = Money(driver, 1)
    mailbox = driver.do("mailboxes.declare", name="q", requirements=EXACT)["id"]
    assert admitted(money, mailbox, requirements=ROUNDED) == 2


@pytest.mark.parametrize("requirements", [EXACT, {"budgets": [{"name": "llm"}]}])
def test_level_1_rejects_exact_requirements_before_any_other_check(requirements: Any) -> None:
    driver = Driver(feature_level=1)
    task = {"task_key": "k", "input": Raw(b"1e999")}
    calls: dict[str, dict[str, Any]] = {
        "mailboxes.create": {"name": "q"},
        "mailboxes.declare": {"name": "q"},
        "mailboxes.change": {"mailbox_id": "missing"},
        "tasks.submit": {"scope_id": "missing", "mailbox_id": "missing", **task},
        "groups.submit": {"group_id": "missing", **task},
    }
    for operation, call in calls.items():
        assert driver.do(operation, requirements=requirements, **call).code == "VALIDATION_FAILED"
        assert driver.do(operation, requirements=ROUNDED, **call).code == "NOT_FOUND"
