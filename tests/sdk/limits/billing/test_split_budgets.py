"""Budgets with `per`, `by` and `warn_at`: declaring and changing them, and the key that each path charges."""

import re
from collections.abc import Iterator

import pytest

from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, eventually
from runstate import (
    BudgetExceededError,
    ConfigError,
    ConflictError,
    Runstate,
    TaskFailedError,
    TimeoutError,
    ValidationError,
    report_cost,
    use,
)
from runstate.handles import budgets
from runstate.limits.budget_settings import parse_budget
from runstate.runs import spending
from runstate.testing import server
from tests.sdk.support.fixtures import cases
from tests.sdk.support.workers import serving


@pytest.fixture
def rs() -> Iterator[Runstate]:
    with server() as made:
        client = made.client()
        by_customer = {"limit": 10, "per": "month", "by": "customer", "warn_at": 8}
        client.setup(budgets={"all": 100, "customers": by_customer, "requests": {"limit": 2, "per": "run"}})
        yield client


def request(rs: Runstate, customer: str) -> Runstate:
    return rs.child("request", key=customer, tags={"customer": customer})


def spent(rs: Runstate, name: str) -> dict[str, float]:
    return {row["name"]: float(row["spent"]) for row in rs.budgets.keys(name)}


def test_declarations_give_the_same_fields_in_both_sdks() -> None:
    for declaration, fields in cases("budgets", "declarations"):
        assert parse_budget(declaration, "it") == fields
    for declaration, fault in cases("budgets", "invalid"):
        with pytest.raises(ConfigError, match=f"^it: .*{fault}"):
            parse_budget(declaration, "it")


def test_conflicts_use_the_options_and_their_remedies_work(rs, caplog) -> None:
    for declared, message, flags in [
        (
            {"limit": 10, "per": "day", "warn_at": 9},
            "per='month' and warn_at=8, not per='day'",
            "--per day --warn-at 9",
        ),
        ({"limit": 5, "by": "customer"}, "limit=10, not limit=5", "--limit 5 --warn-at 0"),
    ]:
        with pytest.raises(ConflictError, match=message) as caught:
            rs.setup(budgets={"customers": declared})
        call, command = re.findall("`(.*?)`", str(caught.value))
        assert command == f"runstate limits set customers {flags}"
        eval(call, {"runstate": rs})
        rs.setup(budgets={"customers": declared})
    rs.setup(budgets={"customers": {"limit": 10, "per": "month"}})
    assert "updated to limit=5 and per='day', but this program declares limit=10 and per='month'" in caplog.text

    for name, declared, message in [
        ("all", {"per": "run"}, "per='never', not per='run'"),
        ("all", {"by": "team"}, "by=None, not by='team'"),
        ("requests", {"per": "day"}, "per='run', not per='day'"),
        ("requests", {"per": "never"}, "per='run', not per='never'"),
    ]:
        with pytest.raises(ConflictError, match=f"{message}.* cannot be changed"):
            rs.setup(budgets={name: {"limit": 100 if name == "all" else 2, **declared}}, update=True)


def test_update_changes_only_the_given_settings(rs) -> None:
    changed = rs.budgets.update("customers", per="never", warn_at="9.50")
    assert (changed["limitMinor"], changed["resetEvery"], changed["softLimitMinor"]) == ("1000", "NEVER", "950")
    for name, changes, error, message in [
        ("customers", {"limit": 5}, ValidationError, "below its warn_at=9.50"),
        ("customers", {"warn_at": 11}, ConfigError, "at most the limit of 10"),
        ("customers", {"per": "run"}, ConfigError, "only be set when a budget is created"),
        ("customers", {"key": "acme", "limit": 5, "per": "day"}, ConfigError, "limit= and nothing else"),
        ("customers", {"key": None, "limit": 50}, ConfigError, "must not be None"),
        ("requests", {"per": "day"}, ConflictError, "cannot be changed"),
        ("requests", {"key": "request-7", "limit": 5}, ConfigError, "are run IDs"),
        ("all", {"key": "acme", "limit": 5}, ConfigError, "has no keys"),
        ("all", {}, ConfigError, "no setting was given"),
    ]:
        with pytest.raises(error, match=message):
            rs.budgets.update(name, **changes)
    assert rs.budgets.update("customers", limit=5, warn_at=0)["softLimitMinor"] is None


def test_keys_have_their_own_balance_and_limit(rs, monkeypatch) -> None:
    monkeypatch.setattr(budgets, "KEYS_PAGE", 2)
    assert rs.budgets.update("customers", key="big", limit=500)["overridden"]
    for customer, cost in (("acme", 1), ("big", 20), ("zed", 9)):
        request(rs, customer).budget("customers", len, reserve=cost)("")
    assert spent(rs, "customers") == {"acme": 1, "big": 20, "zed": 9}
    assert [row["key"] for row in rs.budgets.keys("customers", order="spent", limit=2)] == ["big", "zed"]

    handle = rs.scope(rs.run_id()).budget("customers")
    assert handle.status(key="big")["available"] == "480.00"
    assert handle.status()["spent"] == "30.00"
    assert not {"available", "availableMinor", "spentMinor"} & handle.status().keys()
    assert rs.budgets.reset_limit("customers", key="big")["limit"] == "10.00"


def test_decorators_and_blocks_charge_the_current_run(rs) -> None:
    @rs.budget("customers", reserve=1, timeout=1)
    @rs.budget("requests", reserve=1)
    def ask(cost: float) -> None:
        report_cost(cost)

    for customer, cost in (("acme", 0.25), ("zed", 0.5), ("acme", 0.25)):  # all but the first are one request
        with use(request(rs, customer)):
            ask(cost)
    with use(request(rs, "zed")):
        with use(rs.child("step")), rs.budget("requests", reserve=1) as call:
            call.report_cost(1.5)
        with pytest.raises(BudgetExceededError, match=r"'requests\[") as caught:
            ask(1)
        assert (caught.value.details["name"], caught.value.details["key"]) == ("requests", rs.run_id())
    assert (spent(rs, "customers"), spent(rs, "requests")) == ({"acme": 0.5, "zed": 0.5}, {"acme": 0.5, "zed": 2})
    with pytest.raises(ValidationError, match=r"'customers'.*'customer'"):
        ask(1)


@pytest.mark.parametrize(
    ("options", "error"), [({"timeout": 0}, TimeoutError), ({"on_expiry": "charge"}, BudgetExceededError)]
)
def test_a_hold_names_the_key_that_is_reserved(rs, options, error) -> None:
    ask = rs.budget("customers", len, reserve=1, **options)
    with use(request(rs, "acme")), rs.budget("customers", reserve=10), pytest.raises(error) as caught:
        ask("")
    assert "budget 'customers[acme]'" in str(caught.value)
    assert (caught.value.details["name"], caught.value.details["key"]) == ("customers", "acme")


def test_the_warning_reaches_the_run_that_crossed_it(rs) -> None:
    with use(request(rs, "acme")):
        events = rs.events(types="budget.soft-limit-reached")
        rs.budget("customers", len, reserve=9)("")
        event = next(events)
        assert (event.run_id, event.data["key"]) == (rs.run_id(), "acme")


def test_jobs_charge_their_run_and_fail_when_it_has_spent_its_total(rs) -> None:
    step = rs.queue("step", abs, budget={"name": "requests", "reserve": 1})
    with serving(rs):
        with use(request(rs, "acme")):
            assert step.gather([-1, -2]) == [1, 2]
            with pytest.raises(TaskFailedError, match=r"^budget 'requests\[") as caught:
                step(3)
        with use(request(rs, "zed")):
            assert step(4) == 4
        eventually(lambda: spent(rs, "requests") == {"acme": 2, "zed": 1}, what="the charges")
    assert caught.value.attempts == 0


def test_a_worker_reserves_its_own_budget_in_the_key_of_the_job(rs) -> None:
    rs.setup(slots={"browser": {"max": 1}})
    request(rs, "acme").queue("step", slots="browser").send(1)  # without `use`, and without the budget
    rs.setup(queues={"step": {"budget": {"name": "customers", "reserve": 1}}}, update=True)
    rs.queue("step", abs, budget={"name": "customers", "reserve": 1})
    with serving(rs):
        eventually(lambda: spent(rs, "customers") == {"acme": 1}, what="the charge")


def test_a_job_fails_at_once_if_its_key_is_spent_or_unknown_but_not_if_it_is_reserved(rs) -> None:
    step = rs.queue("step", rs.budget("customers", abs, reserve=1), attempts=2, backoff=0)
    rs.budgets.update("customers", key="acme", limit=0)
    busy, failures = request(rs, "busy"), []
    with serving(rs), busy.budget("customers", reserve=10):
        for run in (request(rs, "acme"), rs.child("untagged"), busy):
            with use(run), pytest.raises(TaskFailedError, match="budget 'customers") as caught:
                step.send(1).result(timeout=BEFORE_EXPIRY_SECONDS)
            failures.append((str(caught.value).partition(":")[0], caught.value.attempts))
    assert failures == [("BudgetExceededError", 1), ("ValidationError", 1), ("BudgetExceededError", 2)]


def test_a_bill_has_every_customer_of_its_period_and_the_refused_one_is_at_its_cap(monkeypatch) -> None:
    monkeypatch.setattr(spending, "PAGE_ROWS", 1)
    with server() as made:
        rs = made.client()
        ask = rs.budget("plan", reserve=0.20, cost=float, limit=0.50, per="day", by="customer")(lambda cost: cost)
        for customer, cost in (("acme", 0.35), ("globex", 0.0004)):
            with use(request(rs, customer)):
                ask(cost)
        with use(request(rs, "acme")), pytest.raises(BudgetExceededError):
            ask(0)
        assert [row["key"] for row in rs.budgets.keys("plan", at_cap=True)] == ["acme"]
        current = rs.budgets.spending("plan", by="tag:customer")
        assert [(row["name"], row["amount"]) for row in current["rows"]] == [("acme", "0.35"), ("globex", "0.0004")]
        assert current["total"] == "0.3504"
        with pytest.raises(ConflictError, match="no record of a period before"):
            rs.budgets.spending("plan", period="previous")
        with pytest.raises(ConfigError, match="tag:customer"):
            rs.budgets.spending("plan", by="customer")

        read_pages = spending.read_pages

        async def across_midnight(*arguments):
            monkeypatch.setattr(spending, "read_pages", read_pages)
            rows, periods = await read_pages(*arguments)
            return rows[:1], [periods[0], periods[1] | {"start": current["end"]}]

        made.advance(86_400)
        monkeypatch.setattr(spending, "read_pages", across_midnight)
        assert rs.budgets.spending("plan", by="tag:customer", period="previous") == current
