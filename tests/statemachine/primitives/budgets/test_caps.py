"""Keys at their cap, and the event of their first refusal."""

import pytest

from runstate_statemachine.diagnostics import utilization
from tests.statemachine.support.driver import Driver
from tests.statemachine.support.money import Money

DAY_MS = 86_400_000
WHO = {"holder": "ann", "holder_session": "s"}
NEEDS = {"budgets": [{"name": "llm", "reserve": "0.20"}]}


class FreePlan(Money):
    """A budget of 0.50 a day for each customer. `run` belongs to acme."""

    def __init__(self, driver):
        super().__init__(driver, 50, by_tag="customer", reset_every="DAY")
        self.run = driver.do("scopes.create", tags={"customer": "acme"})["id"]

    def spend(self, cents):
        self.settle(self.held(cents), cents)

    def set_limit(self, limit_minor):
        return self.driver.do("budgets.set-key-limit", budget_id=self.budget, key="acme", limit_minor=limit_minor)

    def refusals(self):
        return [event for event in self.events() if event["type"] == "budget.key-refused"]

    def at_cap(self):
        """Return the keys at their cap, on which all reports must agree."""
        listed = self.driver.ask("budgets.list-keys", budget_id=self.budget, at_cap=True)["keys"]
        marked = [row for row in self.driver.ask("budgets.list-keys", budget_id=self.budget)["keys"] if "atCap" in row]
        measured = dict(utilization.scan(lambda: self.driver.first.view("", b"")))["budget"].amounts["keys_at_cap"]
        assert listed == marked
        assert len(listed) == self.view().get("keysAtCap", 0) == measured
        return [row["key"] for row in listed]


@pytest.fixture
def plan(driver):
    return FreePlan(driver)


def admit_task(plan):
    queue = plan.driver.do("mailboxes.declare", name="jobs", requirements=NEEDS)["id"]
    plan.driver.do("tasks.submit", scope_id=plan.run, mailbox_id=queue, task_key=str(len(plan.driver.log)))
    return lambda: plan.driver.do("tasks.admit", scope_id=plan.run, mailbox_id=queue, **WHO)


ROUTES = {
    "reservation": lambda plan: plan.reserve(20),
    "hold": lambda plan: plan.driver.do("holds.acquire", scope_id=plan.run, requirements=NEEDS, **WHO),
    "call": lambda plan: plan.driver.do(
        "calls.begin", scope_id=plan.run, steps=[{"budget": {"budgetId": plan.budget, "amount": "0.20"}}], **WHO
    ),
    "queue": lambda plan: admit_task(plan)(),
}


@pytest.mark.parametrize("route", ROUTES)
def test_the_first_refusal_of_each_period_emits_an_event(plan, route):
    for day in (1, 2):
        plan.spend(35)
        assert plan.at_cap() == []
        for _ in range(2):
            ROUTES[route](plan)
        assert [(one["key"], one["spent"], one["limit"], one["needed"]) for one in plan.refusals()] == [
            ("acme", "0.35", "0.50", "0.20")
        ] * day
        assert plan.at_cap() == ["acme"]
        plan.driver.apply(advance_ms=DAY_MS)
        assert plan.at_cap() == []


def test_a_waiting_hold_is_refused_once_the_reserved_money_is_spent(plan):
    held = plan.held(35)
    assert plan.reserve(20).details["exhausted"] is False
    waiting = plan.driver.do("holds.acquire", scope_id=plan.run, requirements=NEEDS, wait_ms=30_000, **WHO)
    assert (plan.refusals(), plan.at_cap()) == ([], [])
    plan.settle(held, 35)
    plan.driver.settle_due()
    assert plan.at_cap() == ["acme"]
    assert plan.driver.resume(waiting).code == "INSUFFICIENT_BUDGET"
    assert len(plan.refusals()) == 1


def test_the_refusal_of_a_tentative_hold_is_not_recorded(plan):
    held, request = plan.held(35), {"scope_id": plan.run, "requirements": NEEDS, "tentative": True, **WHO}
    waiting = plan.driver.do("holds.acquire", wait_ms=30_000, **request)
    plan.settle(held, 35)
    plan.driver.settle_due()
    assert plan.driver.resume(waiting).code == plan.driver.do("holds.acquire", **request).code == "INSUFFICIENT_BUDGET"
    assert (plan.refusals(), plan.at_cap()) == ([], [])


def test_a_parked_task_is_refused_once_the_reserved_money_is_spent(plan):
    held, admit = plan.held(35), admit_task(plan)
    assert (admit().status, plan.refusals()) == (204, [])
    plan.settle(held, 35)
    assert (admit().status, len(plan.refusals()), plan.at_cap()) == (204, 1, ["acme"])


@pytest.mark.parametrize("own", [False, True])
def test_only_a_higher_limit_ends_the_cap_and_the_next_refusal_is_reported_again(plan, own):
    set_limit = plan.set_limit if own else lambda limit_minor: plan.change(limit_minor=limit_minor)
    plan.spend(35)
    plan.reserve(20)
    plan.spend(1)
    set_limit("45")
    plan.reserve(20)
    assert (plan.at_cap(), len(plan.refusals())) == (["acme"], 1)
    set_limit("60")
    assert plan.at_cap() == []
    plan.reserve(30)
    assert (plan.at_cap(), len(plan.refusals())) == (["acme"], 2)


def test_the_budgets_limit_does_not_release_a_key_that_has_its_own(plan):
    plan.set_limit("10")
    plan.reserve(20)
    plan.change(limit_minor="500")
    assert plan.at_cap() == ["acme"]
    assert "atCap" not in plan.set_limit(None).body


def test_a_key_that_has_spent_its_limit_is_at_its_cap_before_any_refusal(plan):
    plan.settle(plan.held(20), 70, final=True)
    plan.change(limit_minor="70")
    assert (plan.at_cap(), plan.refusals()) == (["acme"], [])
    plan.change(limit_minor="71")
    assert plan.at_cap() == []


def test_a_refusal_ends_with_a_period_in_which_nothing_was_spent(plan):
    for day in (1, 2):
        plan.reserve(60)
        assert (plan.at_cap(), len(plan.refusals())) == (["acme"], day)
        plan.driver.apply(advance_ms=DAY_MS)
        assert plan.at_cap() == []


def test_nothing_is_recorded_below_level_4():
    plan = FreePlan(Driver(feature_level=3))
    plan.spend(50)
    plan.reserve(20)
    assert (plan.at_cap(), plan.refusals()) == ([], [])
    plan.driver.raise_feature_level(4)
    plan.reserve(20)
    assert (plan.at_cap(), len(plan.refusals())) == (["acme"], 1)
