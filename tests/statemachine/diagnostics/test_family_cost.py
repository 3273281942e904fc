"""The cost of a task is what its model calls and those of its descendants were charged."""

import pytest

from runstate_statemachine.diagnostics.tasks import cost
from runstate_statemachine.primitives.budgets.task_costs import COSTS
from runstate_statemachine.primitives.tasks.costs import LEVELS_MAX
from tests.statemachine.primitives.histories.test_questions import Askers
from tests.statemachine.support.family import DAY_MS

HOLD_MS = 30_000


class Spenders(Askers):
    def __init__(self, **options):
        super().__init__(**options)
        self.do("budgets.create", name="daily", currency="USD", scale=2, limit_minor="500", reset_every="DAY")
        self.do("budgets.create", name="total", currency="USD", scale=4, limit_minor="50000")

    def begin_call(self, task, budgets=("daily", "total"), **fields):
        requirements = {"budgets": [{"name": name, "reserve": "0.16"} for name in budgets]}
        holder = {"holder": "ann", "holder_session": "s", "lease_seconds": HOLD_MS // 1000}
        call = {"task_id": task, "on_expiry": "CHARGE", **(fields or {"model": "gpt-4o"})}
        return self.do("holds.acquire", scope_id=self.run, requirements=requirements, **holder, **call)

    def end_call(self, hold, amount, budgets=("daily", "total"), **fields):
        charges = [{"name": name, "amount": amount} for name in budgets]
        self.do("holds.settle", hold_id=hold["holdId"], token=hold["token"], budgets=charges, **fields)

    def pay(self, task, amount, **fields):
        self.end_call(self.begin_call(task), amount, **fields)

    def cost(self, task):
        found = self.driver.ask("tasks.cost", task_id=task)
        return found["cost"], found["estimatedCost"]


@pytest.fixture
def jobs():
    return Spenders()


def test_each_call_of_every_level_and_generation_counts_once(jobs):
    lead = jobs.start("lead")
    jobs.pay(lead, "0.0053")
    _, [finished, plain] = jobs.gather(lead, ["finished", "plain"])
    jobs.end_call(jobs.begin_call(finished, ["total"]), "0.004", ["total"])
    jobs.complete(finished)
    nested = jobs.start("nested", input=1, parent_id=plain)
    jobs.pay(nested, "0.0006", estimated=True)
    jobs.fail(nested)
    retried = jobs.retry(nested)
    jobs.pay(retried, "0.004")
    jobs.pay(jobs.start("unrelated"), "0.1")
    expected = {"cost": "0.0139", "estimatedCost": "0.0006", "withoutHistory": 0, "partial": False}
    assert jobs.driver.ask("tasks.cost", task_id=lead).body == expected
    assert {jobs.cost(task) for task in (plain, nested, retried)} == {("0.0046", "0.0006")}


def test_a_killed_call_counts_with_its_reservation_until_it_is_corrected_even_after_a_retry_and_a_reset(jobs):
    jobs.driver.advance(DAY_MS - jobs.driver.wall_ms % DAY_MS - 2 * HOLD_MS)
    lead = jobs.start("lead", input=1)
    child = jobs.start("child", input=1, parent_id=lead)
    hold = jobs.begin_call(child)
    assert jobs.cost(lead) == ("0", "0")
    jobs.settle(HOLD_MS)
    assert jobs.cost(lead) == ("0.16", "0.16")
    for task in (lead, child):
        jobs.fail(task)
        jobs.retry(task)
    jobs.settle(2 * HOLD_MS)
    jobs.end_call(hold, "0.0004")
    assert jobs.cost(lead) == jobs.cost(child) == ("0.0004", "0")


def test_a_hold_that_is_no_model_call_or_was_not_used_costs_nothing(jobs):
    task = jobs.start("lead")
    jobs.end_call(jobs.begin_call(task, on_expiry="RELEASE"), "0.1")
    unused = jobs.begin_call(task)
    jobs.do("holds.release", hold_id=unused["holdId"], token=unused["token"])
    jobs.pay("tsk_unknown", "0.1")
    assert (jobs.cost(task), jobs.rows(COSTS)) == (("0", "0"), 0)


def test_a_call_cannot_add_to_a_task_of_another_space(jobs):
    task = jobs.start("lead")
    own = jobs.driver.space, jobs.driver.actor
    jobs.driver.space = jobs.driver.new_space("other")
    jobs.driver.actor = jobs.driver.key("other", "resource_config", "work")
    jobs.run = jobs.do("scopes.create")["id"]
    jobs.do("budgets.create", name="total", currency="USD", scale=2, limit_minor="500")
    jobs.end_call(jobs.begin_call(task, ["total"]), "0.1", ["total"])
    jobs.driver.space, jobs.driver.actor = own
    assert jobs.cost(task) == ("0", "0")


def test_a_total_outlives_the_descendants_and_is_deleted_with_its_task(jobs):
    lead = jobs.start("lead")
    child = jobs.start("child", parent_id=lead, ttl_ms=0)
    jobs.pay(child, "0.0004")
    for task in (child, lead):
        jobs.complete(task)
    jobs.settle(DAY_MS)
    assert (jobs.state(child), jobs.cost(lead), jobs.rows(COSTS)) == ("NOT_FOUND", ("0.0004", "0"), 1)
    jobs.do("scopes.complete", scope_id=jobs.run)
    jobs.settle(60 * DAY_MS)
    assert jobs.rows(COSTS) == 0


def test_a_call_counts_for_a_bounded_number_of_levels(jobs):
    chain = [jobs.start("0")]
    for level in range(1, LEVELS_MAX + 1):
        chain.append(jobs.start(str(level), parent_id=chain[-1]))
    jobs.pay(chain[-1], "0.0004")
    assert [jobs.cost(task)[0] for task in chain] == ["0", *["0.0004"] * LEVELS_MAX]


def test_an_import_counts_restored_records_and_never_lowers_a_total(jobs):
    task = jobs.do("tasks.submit", scope_id=jobs.run, mailbox_id=jobs.queue, task_key="moved")["taskId"]
    origin = {"at": "2025-12-31T00:00:00Z", "attempt": 1, "generation": 1, "delivery": 1, "holder": "ann"}
    record = {"number": 1, "kind": "model", "body": "", "cost": "0.0004", **origin}
    for _ in range(2):
        jobs.do("tasks.restore-steps", task_id=task, history_id="tsk_old", last_record=1, records=[record])
    assert jobs.cost(task) == ("0.0004", "0")
    for amount in ("0.1604", "0.1604", "0.01"):
        jobs.do("tasks.restore-cost", task_id=task, cost=amount, estimated_cost="0.16")
    assert jobs.cost(task) == ("0.1604", "0.16")


# ---------------------------------------------------------------------- tasks from before feature level 9


@pytest.fixture
def upgraded():
    jobs = Spenders(feature_level=8)
    jobs.lead = jobs.start("lead")
    jobs.pay(jobs.lead, "0.0053")
    jobs.append(jobs.lead, 1, "model", cost="0.0053")
    _, [finished, plain] = jobs.gather(jobs.lead, ["finished", "plain"])
    jobs.append(finished, 1, "model", cost="0.004")
    jobs.complete(finished)
    nested = jobs.start("nested", input=1, parent_id=plain)
    jobs.append(nested, 1, "model", cost="0.0006", estimated=True)
    jobs.fail(nested)
    jobs.do("tasks.retry", task_id=nested, from_step=1)
    jobs.nested = jobs.admit()
    assert (jobs.cost(jobs.lead), jobs.rows(COSTS)) == (("0.0099", "0.0006"), 0)
    jobs.driver.raise_feature_level(9)
    jobs.settle()
    return jobs


def test_calls_from_before_and_after_the_upgrade_count_once(upgraded):
    upgraded.pay(upgraded.nested, "0.004")
    upgraded.append(upgraded.nested, 2, "model", cost="0.004")
    upgraded.pay(upgraded.start("new", parent_id=upgraded.lead), "0.1")
    expected = {"cost": "0.1139", "estimatedCost": "0.0006", "descendants": 4, "withoutHistory": 1, "partial": False}
    assert upgraded.driver.ask("tasks.cost", task_id=upgraded.lead).body == expected


def test_total_of_a_large_family_from_before_the_upgrade_is_partial(upgraded, monkeypatch):
    monkeypatch.setattr(cost, "READS_MAX", 3 * cost.TASK_READS + 2)
    found = upgraded.driver.ask("tasks.cost", task_id=upgraded.lead)
    assert (found["cost"], found["partial"]) == ("0.0093", True)


def test_a_family_has_the_cost_of_each_child_with_its_descendants(jobs):
    lead = jobs.start("lead")
    child = jobs.start("child", parent_id=lead)
    for task in (lead, child, jobs.start("nested", parent_id=child)):
        jobs.pay(task, "0.0004")
    assert [one["cost"] for one in jobs.driver.ask("tasks.family", task_id=lead)["children"]] == ["0.0008"]
