"""The previous period, where `models/test_bills_model.py` does not reach: upgrades, limits, clocks and restores."""

import pytest

from runstate_statemachine.primitives.budgets import spending
from tests.statemachine.primitives.budgets.test_spending import DAY_MS, Ledger
from tests.statemachine.support.driver import Driver

JANUARY, FEBRUARY, MARCH = (f"2026-{month:02}-01T00:00:00.000Z" for month in (1, 2, 3))


class Customers(Ledger):
    def __init__(self, driver, reset_every="MONTH"):
        super().__init__(driver, 10_000, reset_every=reset_every, by_tag="customer")

    def serve(self, customer, amount):
        self.call(amount, self.driver.do("scopes.create", tags={"customer": customer})["id"], input_tokens=900)

    def bill(self, period="previous"):
        return self.driver.ask("spending.list", budget_id=self.budget, by="tag", tag="customer", period=period)

    def billed(self, period="previous"):
        return {row.get("name", row["kind"]): row["amount"] for row in self.bill(period)["spending"]}

    def dates(self):
        (period,) = self.bill()["periods"]
        return period["start"], period["end"]


def test_a_customer_of_the_first_day_is_kept_until_the_next_period_ends(driver):
    customers = Customers(driver)
    customers.serve("acme", "0.0004")
    customers.serve("free", "0")
    customers.pass_time(31 * DAY_MS)
    customers.pass_time(28 * DAY_MS - 1000)
    assert (customers.billed(), customers.dates()) == ({"acme": "0.0004", "free": "0.00"}, (JANUARY, FEBRUARY))
    customers.pass_time(1000)
    assert (customers.billed(), customers.dates()) == ({}, (FEBRUARY, MARCH))
    assert customers.billed("all") == {"IDLE_TAGS": "0.0004"}


def test_a_period_with_only_free_calls_has_their_tokens(driver):
    customers = Customers(driver, "DAY")
    for calls in (1, 2):
        for _ in range(calls):
            customers.serve("acme", "0")
        customers.pass_time(DAY_MS)
        assert [row["inputTokens"] for row in customers.bill()["spending"]] == [900 * calls]


def test_an_idle_cluster_reports_by_the_actual_time_but_waits_for_a_reset(driver):
    customers = Customers(driver)
    customers.serve("acme", "2")
    for machine in (driver.first, driver.second):
        machine.read_wall_ms = lambda: driver.wall_ms
    driver.advance(31 * DAY_MS)
    assert customers.bill().code == "UNAVAILABLE"
    driver.reload_every = 1000  # a reloaded replica has no clock
    driver.settle_due()
    assert customers.billed() == {"acme": "2.00"}
    driver.advance(28 * DAY_MS)  # without an entry
    assert (customers.billed(), customers.dates()) == ({}, (FEBRUARY, MARCH))


def test_an_upgrade_keeps_the_whole_current_period_but_not_the_one_before():
    customers = Customers(Driver(feature_level=3))
    customers.serve("acme", "1")
    customers.pass_time(31 * DAY_MS)
    customers.serve("globex", "2")
    customers.pass_time(14 * DAY_MS)
    customers.driver.raise_feature_level(4)
    customers.serve("acme", "4")
    for refused in (customers.bill(), customers.driver.ask("spending.list", period="previous")):
        assert refused.code == "CONFLICT"
        assert "was not kept" in refused.message
        assert MARCH in refused.message
    customers.pass_time(15 * DAY_MS)
    assert (customers.billed(), customers.dates()) == ({"acme": "4.00", "globex": "2.00"}, (FEBRUARY, MARCH))


def test_the_start_is_unknown_if_the_period_was_changed_before_the_upgrade():
    customers = Customers(Driver(feature_level=3), "NEVER")
    customers.serve("acme", "1")
    customers.pass_time(20 * DAY_MS)
    customers.change(reset_every="DAY")
    customers.driver.raise_feature_level(4)
    customers.pass_time(DAY_MS)
    assert (customers.billed(), customers.dates()) == ({"acme": "1.00"}, (None, "2026-01-22T00:00:00.000Z"))


def test_a_list_of_all_budgets_names_those_in_their_first_period(driver):
    customers = Customers(driver)
    customers.make("lifetime", 100)
    (period,) = driver.ask("spending.list", period="previous")["periods"]
    assert (period["budget"], period["end"]) == ("llm", None)
    assert period["incomplete"] == customers.bill().message
    assert f"no record of a period before {JANUARY}" in period["incomplete"]


def test_a_bill_says_if_a_customer_gave_way_to_the_limit_on_values(driver, monkeypatch):
    monkeypatch.setattr(spending, "VALUES_MAX", 2)
    customers = Customers(driver)
    customers.serve("acme", "0.0004")
    customers.serve("globex", "2")
    customers.pass_time(31 * DAY_MS)
    assert "incomplete" not in customers.bill()["periods"][0]
    customers.serve("hooli", "4")
    assert customers.billed() == {"IDLE_TAGS": "0.0004", "globex": "2.00"}
    assert "does not list every customer: 0.0004 USD is under idle" in customers.bill()["periods"][0]["incomplete"]


def test_a_charge_to_a_purged_run_is_billed_to_its_customer_or_reported_as_missing(driver):
    customers = Customers(driver)
    run = driver.do("scopes.create", parent_id=customers.run, key="r1", tags={"customer": "acme"})["id"]
    driver.do("scopes.complete", scope_id=run)
    driver.do("purges.create", scope_id=run)
    customers.pass_time(1)
    for scope_id, amount in ((run, "0.023"), ("scp_0", "1")):
        charge = {"budget_id": customers.budget, "holder": "w", "work_key": amount}
        driver.do("budgets.charge", scope_id=scope_id, amount=amount, **charge)
    assert customers.billed("current") == {"NO_TAG": "1.00", "acme": "0.023"}
    assert "1.00 USD has no tag" in customers.bill("current")["periods"][0]["incomplete"]


@pytest.mark.parametrize(
    ("fields", "code", "text"),
    [
        ({"end": "2026-01-15T00:00:00Z"}, "VALIDATION_FAILED", "must be a reset"),
        ({"end": None}, "VALIDATION_FAILED", "must be a reset"),
        ({"end": MARCH}, "CONFLICT", "check the clocks"),
        ({"previous": {"start": JANUARY, "spent": "1"}}, "VALIDATION_FAILED", "must be before"),
        ({"rows": [{"name": "a", "others": True}]}, "VALIDATION_FAILED", "cannot be combined"),
        ({"rows": [{"name": name} for name in "abcd"]}, "VALIDATION_FAILED", "at most 1 models"),
        ({"used": True}, "CONFLICT", "already in use"),
    ],
)
def test_a_restore_is_rejected(driver, monkeypatch, fields, code, text):
    monkeypatch.setattr(spending, "MODELS_MAX", 1)
    customers = Customers(driver)
    request = {"budget_id": customers.budget, "current": {"start": JANUARY, "spent": "1"}, "end": FEBRUARY} | fields
    if request.pop("used", False):
        customers.serve("acme", "1")
    refused = driver.do("budgets.restore-spending", **request)
    assert refused.code == code
    assert text in refused.message
