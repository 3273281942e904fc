"""Spending by run and by model."""

from decimal import Decimal

import pytest

from runstate_statemachine.primitives.budgets import spending, spending_handlers
from runstate_statemachine.runs.state import RETENTION_MS
from runstate_statemachine.schema.types import COUNT_MAX, MINOR_MAX
from tests.statemachine.support.driver import Driver
from tests.statemachine.support.money import Money

DAY_MS = 86_400_000


class Ledger(Money):
    def start(self, name=None, parent=None):
        return self.driver.do("scopes.create", name=name, parent_id=parent)["id"]

    def hold(self, run=None, model=None, budget="llm", **more):
        requirements = {"budgets": [{"name": budget, "reserve": "0.01"}]}
        more |= {"model": model} if model else {}
        who = {"holder": "ann", "holder_session": "s"}
        return self.driver.do("holds.acquire", scope_id=run or self.run, requirements=requirements, **who, **more)

    def pay(self, held, amount, budget="llm", **tokens):
        budgets = [{"name": budget, "amount": amount}]
        settled = self.driver.do("holds.settle", hold_id=held["holdId"], token=held["token"], budgets=budgets, **tokens)
        assert settled.status == 200, settled

    def call(self, amount, run=None, model=None, budget="llm", **tokens):
        self.pay(self.hold(run, model, budget), amount, budget, **tokens)

    def rows(self, **query):
        found, cursor = [], None
        while True:
            page = self.driver.ask("spending.list", cursor=cursor, **query)
            found += page["spending"]
            if (cursor := page["nextCursor"]) is None:
                return found

    def amounts(self, **query):
        return [(row.get("name", row["kind"]), row["amount"]) for row in self.rows(**query)]

    def assert_adds_up(self):
        for by in ("run", "model"):
            assert sum(Decimal(row["amount"]) for row in self.rows(by=by)) == Decimal(self.view()["spent"]), by

    def pass_time(self, ms):
        self.driver.advance(ms)
        for _ in range(5):  # background jobs continue a millisecond later
            self.driver.settle_due()
            self.driver.advance(1)

    def records(self):
        return sum(len(self.driver.first.store.rows(table)) for table in (spending.BY_RUN, spending.BY_MODEL))


@pytest.fixture
def ledger(driver):
    return Ledger(driver, 10_000)


def test_counts_exact_money_calls_and_tokens_of_holds_and_plain_charges(ledger):
    nightly = ledger.start("nightly")
    for _ in range(2):
        ledger.call("0.0004", nightly, "small", input_tokens=900, output_tokens=40)
    ledger.call("0.0123", ledger.run, "large", input_tokens=5, output_tokens=7)
    plain = ledger.held(50, scope_id=nightly)
    ledger.settle(plain, 10, "first")
    ledger.settle(plain, 15, "second")

    def counted(by):
        fields = ("kind", "name", "amount", "calls", "inputTokens", "outputTokens")
        return [tuple(map(row.get, fields)) for row in ledger.rows(by=by)]

    assert counted("model") == [
        ("NO_MODEL", None, "0.25", 1, 0, 0),
        ("MODEL", "large", "0.0123", 1, 5, 7),
        ("MODEL", "small", "0.0008", 2, 1800, 80),
    ]
    assert counted("run") == [("RUN", "nightly", "0.2508", 3, 1800, 80), ("RUN", None, "0.0123", 1, 5, 7)]
    ledger.assert_adds_up()


def test_a_released_hold_counts_nothing(ledger):
    held = ledger.hold(model="small")
    ledger.driver.do("holds.release", hold_id=held["holdId"], token=held["token"])
    assert ledger.rows(by="model") == []


def test_a_late_settlement_corrects_the_charge_at_expiry(ledger):
    held = ledger.hold(model="small", on_expiry="CHARGE", lease_seconds=1)
    ledger.pass_time(2_000)
    assert ledger.amounts(by="model") == [("small", "0.01")]
    ledger.pay(held, "0.002", input_tokens=9)
    assert [(row["amount"], row["calls"], row["inputTokens"]) for row in ledger.rows()] == [("0.002", 1, 9)]
    ledger.assert_adds_up()


def test_groups_and_unnamed_children_count_for_the_nearest_named_run(ledger, driver):
    nightly = ledger.start("nightly")
    queue = driver.do("mailboxes.create", name="jobs")["id"]
    gate = driver.do("groups.create", mailbox_id=queue, condition="ALL_TERMINAL", parent_scope_id=nightly)["scopeId"]
    crawl = ledger.start("crawl", gate)
    for amount, run in (("1", nightly), ("2", gate), ("4", crawl), ("8", ledger.start(None, crawl)), ("16", None)):
        ledger.call(amount, run, "small")

    assert ledger.amounts(scope_id=nightly) == [("crawl", "12.00"), ("nightly", "3.00")]
    assert ledger.amounts(scope_id=nightly, by="model") == [("small", "15.00")]
    assert [row["ancestors"] for row in ledger.rows(scope_id=crawl)] == [["nightly"]]
    refused = driver.ask("spending.list", scope_id=gate)
    assert (refused.code, refused.details) == ("VALIDATION_FAILED", {"scopeId": nightly})


def test_a_purged_run_is_added_to_its_parent_and_then_to_the_purged_runs(ledger, driver):
    nightly = ledger.start("nightly")
    crawl = ledger.start("crawl", nightly)
    ledger.call("1", nightly, "small")
    ledger.call("2", crawl, "large")
    driver.do("scopes.complete", scope_id=crawl)
    ledger.pass_time(RETENTION_MS)
    assert ledger.amounts() == [("nightly", "3.00")]
    assert ledger.amounts(scope_id=nightly, by="model") == [("large", "2.00"), ("small", "1.00")]

    driver.do("scopes.complete", scope_id=nightly)
    ledger.pass_time(RETENTION_MS)
    assert ledger.amounts() == [("PURGED_RUNS", "3.00")]
    assert ledger.amounts(by="model") == [("large", "2.00"), ("small", "1.00")]


def test_a_reset_empties_the_current_period_and_keeps_the_overall_totals(driver):
    ledger = Ledger(driver, 10_000, reset_every="DAY")
    old = ledger.start("old")
    ledger.call("1", old, "small")
    driver.do("scopes.complete", scope_id=old)
    ledger.call("2", None, "small")
    ledger.pass_time(DAY_MS)
    assert ledger.rows() == ledger.rows(by="model") == []

    ledger.pass_time(RETENTION_MS)
    ledger.call("4", None, "small")
    ledger.change(reset_every="MONTH")  # the period continues
    ledger.pass_time(DAY_MS)
    assert ledger.amounts() == [("RUN", "4.00")]
    assert ledger.amounts(period="all") == [("RUN", "6.00"), ("PURGED_RUNS", "1.00")]
    assert ledger.amounts(period="all", by="model") == [("small", "7.00")]
    ledger.assert_adds_up()


def test_a_correction_after_a_reset_still_adds_up(driver):
    ledger = Ledger(driver, 10_000, reset_every="DAY")
    driver.advance(DAY_MS - 10_000)
    held = ledger.hold(model="small", on_expiry="CHARGE", lease_seconds=1)
    ledger.pass_time(2_000)
    ledger.pass_time(20_000)
    ledger.call("5", None, "large")
    ledger.pay(held, "0.002")
    ledger.assert_adds_up()
    assert "UNTRACKED" not in dict(ledger.amounts())


def test_free_calls_leave_the_current_period_when_it_ends(driver):
    ledger = Ledger(driver, 10_000, reset_every="DAY")
    for _ in range(2):
        ledger.call("0", None, "local", input_tokens=10)
        assert [(row["calls"], row["inputTokens"]) for row in ledger.rows()] == [(1, 10)]
        ledger.pass_time(DAY_MS)


def test_spending_from_before_level_2_is_listed_as_untracked():
    ledger = Ledger(Driver(feature_level=1), 10_000)
    ledger.settle(ledger.held(70), 70)
    assert ledger.records() == 0
    ledger.driver.raise_feature_level(2)
    ledger.call("0.001")
    assert ledger.amounts() == [("UNTRACKED", "0.70"), ("RUN", "0.001")]
    assert ledger.amounts(scope_id=ledger.run) == [("RUN", "0.001")]
    ledger.assert_adds_up()


def test_models_beyond_the_maximum_share_one_row(ledger, monkeypatch):
    monkeypatch.setattr(spending, "MODELS_MAX", 2)
    for model in ("a", "b", "c", "d", "a", None):
        ledger.call("1", None, model)
    expected = [("NO_MODEL", "1.00"), ("OTHER_MODELS", "2.00"), ("a", "2.00"), ("b", "1.00")]
    assert ledger.amounts(by="model") == ledger.amounts(by="model", scope_id=ledger.run) == expected


def test_totals_saturate_instead_of_overflowing(driver):
    ledger = Ledger(driver, MINOR_MAX, reset_every="DAY", scale=0)
    for _ in range(2):
        ledger.call(str(MINOR_MAX), input_tokens=COUNT_MAX)
        ledger.assert_adds_up()
        ledger.pass_time(DAY_MS)
    (row,) = ledger.rows(period="all")
    assert (row["amount"], row["inputTokens"]) == (str(MINOR_MAX), COUNT_MAX)


@pytest.mark.parametrize("by", ["run", "model"])
def test_pages_list_every_row_once(ledger, by, monkeypatch):
    ledger.make("idle", 100)
    other = ledger.make("other", 10_000)
    for name in ("a", "b"):
        run = ledger.start(name, ledger.run)
        for budget, model in (("llm", None), ("llm", name), ("other", name)):
            ledger.call("1", run, model, budget)
    whole = ledger.rows(by=by)
    assert len(whole) == {"run": 4, "model": 5}[by]
    assert ledger.rows(by=by, limit=1) == whole
    assert ledger.rows(by=by, limit=1, budget_id=other) == whole[-2:]
    monkeypatch.setattr(spending_handlers, "EXAMINED_MAX", 1)
    assert ledger.rows(by=by) == whole
    assert sum(row["calls"] for row in ledger.rows(by=by, scope_id=ledger.run)) == 6


def test_another_space_sees_nothing(ledger, driver):
    ledger.call("1", None, "a")
    ledger.call("1", None, "b")
    cursor = driver.ask("spending.list", by="model", limit=1)["nextCursor"]
    space = driver.new_space("other")
    stranger = {"space": space, "actor": driver.key("other", "read", space=space)}
    assert driver.ask("spending.list", by="model", cursor=cursor, **stranger)["spending"] == []
    assert driver.ask("spending.list", budget_id=ledger.budget, **stranger).code == "NOT_FOUND"
    assert driver.ask("spending.list", scope_id=ledger.run, **stranger).code == "NOT_FOUND"


@pytest.mark.parametrize("what", ["budget", "space"])
def test_deletion_removes_the_records(ledger, driver, what, monkeypatch):
    monkeypatch.setattr(spending, "STEP_RECORDS", 2)
    for name in ("a", "b"):
        ledger.call("1", ledger.start(name), name)
    assert ledger.records() == 4
    deleted = driver.do(f"{what}s.delete", **{f"{what}_id": ledger.budget if what == "budget" else driver.space})
    assert deleted["deleted"]
    ledger.pass_time(1)
    assert ledger.records() == len(driver.first.store.rows(spending.DELETIONS)) == 0


def test_values_of_a_tag_beyond_the_limit_replace_the_longest_idle(driver, monkeypatch):
    monkeypatch.setattr("runstate_statemachine.primitives.budgets.spending.VALUES_MAX", 2)
    budget = driver.do("budgets.create", name="llm", currency="USD", scale=2, limit_minor="100")["id"]
    for day, customer in enumerate(("acme", "globex", "acme", "hooli")):
        run = driver.do("scopes.create", tags={"customer": customer}, advance_ms=86_400_000)["id"]
        driver.do("budgets.charge", budget_id=budget, scope_id=run, holder="ann", amount="0.0004", work_key=str(day))
    rows = driver.ask("spending.list", by="tag", tag="customer")["spending"]
    amounts = {row.get("name", row["kind"]): row["amount"] for row in rows}
    assert amounts == {"IDLE_TAGS": "0.0004", "acme": "0.0008", "hooli": "0.0004"}
