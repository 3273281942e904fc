"""The forecast of a full space, its largest consumers and the STORAGE alert."""

import pytest

from runstate_statemachine.schema.types import time_text
from tests.statemachine.support.driver import Driver

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS


@pytest.fixture
def driver():
    driver = Driver(reload_every=16, checked=False)
    driver.do("spaces.change", space_id=driver.space, settings={"maxRecords": 100})
    return driver


def store_results(driver, run, name, count, size=10):
    for _ in range(count):
        key = {"scope_id": run, "key": f"{name}:{len(driver.log)}"}
        token = driver.do("once.acquire", **key, holder="ann", holder_session="s")["token"]
        driver.do("once.complete", **key, token=token, result="x" * size)


def alerts(driver):
    return [one for one in driver.ask("ops.attention")["attention"] if one["kind"] == "STORAGE"]


def test_forecast_extends_the_growth_of_the_last_day_and_names_its_cause(driver):
    service = driver.do("runs.join", name="service")["id"]
    assert driver.ask("ops.storage")["fullAt"] is None
    for day in range(3):
        request = driver.do("scopes.create", parent_id=service, key=f"request {day}")["id"]
        driver.advance(DAY_MS // 2)
        store_results(driver, request, "fetch", 14)
        driver.apply(advance_ms=DAY_MS // 2)
    queue = driver.do("mailboxes.create", name="steps")["id"]
    driver.do("tasks.submit", scope_id=request, mailbox_id=queue, task_key="k")

    storage = driver.ask("ops.storage")
    assert (storage["records"], storage["recordsPerDay"], storage["limitedBy"]) == (49, 16, "records")
    assert storage["fullAt"] == time_text(driver.wall_ms + (100 - 49) * DAY_MS // 16)
    consumers = [(one["kind"], one["run"], one["name"], one["records"]) for one in storage["consumers"]]
    assert consumers == [
        ("FUNCTION", "service", "fetch", 42),
        ("RUNS", "service", "", 3),
        ("OTHER", None, "", 3),  # the API key, the top-level run and the queue
        ("BACKLOG", "service", "steps", 1),
    ]
    (alert,) = alerts(driver)
    assert alert["message"] == (
        "at the rate of the last day, the space will be full in 3 days; the largest part is the results of function "
        f"'fetch' in run 'service': set or shorten its `ttl=`, or run "
        f"`runstate purge {service} --results-older-than 2d`"
    )

    driver.apply(advance_ms=2 * DAY_MS)
    assert not alerts(driver)


def test_spending_totals_of_requests_count_for_their_service(driver):
    service = driver.do("runs.join", name="service")["id"]
    budget = driver.do("budgets.create", name="llm", currency="USD", scale=2, limit_minor="100")["id"]
    for key in "ab":
        request = driver.do("scopes.create", parent_id=service, key=key)["id"]
        driver.do("budgets.charge", budget_id=budget, scope_id=request, holder="ann", amount="0.0004", work_key=key)
    consumers = driver.ask("ops.storage")["consumers"]
    assert [(one["run"], one["records"]) for one in consumers if one["kind"] == "SPENDING"] == [("service", 2)]


def test_no_purge_is_suggested_for_runs_with_a_short_retention(driver):
    (organization,) = driver.ask("organizations.list")["organizations"]
    driver.do("organizations.change", organization_id=organization["id"], plan={"retentionDays": 1})
    service = driver.do("runs.join", name="service")["id"]
    driver.do("scopes.complete", scope_id=driver.do("scopes.create", parent_id=service, key="request")["id"])
    (ended,) = [one for one in driver.ask("ops.storage")["consumers"] if one["kind"] == "ENDED_RUNS"]
    assert ended["remedy"] == "no purge is needed, since ended runs are kept for only 1 day"


def test_large_results_are_ranked_by_bytes(driver):
    driver.do("spaces.change", space_id=driver.space, settings={"maxBytes": 1_000_000})
    run = driver.do("runs.join", name="service")["id"]
    store_results(driver, run, "small", 3)
    store_results(driver, run, "large", 2, size=60_000)
    storage = driver.ask("ops.storage")
    assert (storage["limitedBy"], storage["consumers"][0]["name"]) == ("bytes", "large")


def test_no_alert_for_a_short_burst_or_for_a_run_that_has_ended(driver):
    run = driver.do("runs.join", name="batch")["id"]
    store_results(driver, run, "fetch", 20)
    driver.apply(advance_ms=HOUR_MS // 2)
    assert driver.ask("ops.storage")["fullAt"] is not None
    assert not alerts(driver)
    driver.apply(advance_ms=HOUR_MS // 2)
    assert alerts(driver)
    driver.do("scopes.complete", scope_id=run)
    assert not alerts(driver)


def test_no_alert_while_purging_ended_runs_holds_the_usage(driver):
    service = driver.do("runs.join", name="service")["id"]
    for _ in range(95):
        request = driver.do("scopes.create", parent_id=service, advance_ms=60_000)["id"]
        driver.do("scopes.complete", scope_id=request)
    driver.settle_due()
    assert driver.ask("ops.storage")["forecast"] == "the space stays near 90% by purging its oldest ended runs early"
    assert driver.ask("ops.storage")["consumers"][0]["kind"] == "ENDED_RUNS"
    assert not alerts(driver)


def test_full_space_is_a_severe_alert_at_once(driver):
    store_results(driver, driver.do("runs.join", name="service")["id"], "fetch", 2)
    driver.do("spaces.change", space_id=driver.space, settings={"maxRecords": 4})
    (alert,) = alerts(driver)
    assert (alert["severity"], alert["message"][:33]) == ("bad", "the space is full, with 4 records")
