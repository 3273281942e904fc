"""Utilization: the measurement of each resource type, and scans during which the state changes."""

from __future__ import annotations

from functools import partial

from runstate_statemachine.core.context import View
from runstate_statemachine.diagnostics import utilization
from runstate_statemachine.diagnostics.utilization import Utilization
from tests.statemachine.support.driver import Driver

WHO = {"holder": "a", "holder_session": "s"}


def now(driver: Driver) -> View:
    view = driver.first.view("", b"")
    view.read_now_ms = driver.wall_ms  # a node's time between two entries
    return view


def found(driver: Driver) -> dict[tuple[str, str], Utilization]:
    return {(kind, level.name): level for kind, level in utilization.scan(partial(now, driver))}


def test_queue_reports_message_counts_and_oldest_age(driver: Driver) -> None:
    box = driver.do("mailboxes.create", name="jobs", max_attempts=1)["id"]
    runs = [driver.do("scopes.create")["id"] for _ in range(3)]
    send = partial(driver.do, "messages.send", mailbox_id=box, payload=1)
    send(scope_id=runs[0], delay_seconds=3600)
    send(scope_id=runs[1])
    dead = driver.do("messages.receive", mailbox_id=box, scope_id=runs[1], **WHO)
    driver.do("messages.nack", message_id=dead["message"]["id"], token=dead["token"], retry=False)
    send(scope_id=runs[1])
    driver.do("messages.receive", mailbox_id=box, scope_id=runs[1], **WHO)
    driver.advance(10_000)
    send(scope_id=runs[2])
    driver.advance(5_000)
    send(scope_id=runs[0])
    driver.advance(2_000)  # without an entry
    level = found(driver)["queue", "jobs"]
    assert level.amounts == {"ready": 2, "delayed": 1, "leased": 1, "dead": 1, "failed": 0, "oldest_ms": 7_000}


def test_quotas_pools_and_budgets_report_usage_and_waiters(driver: Driver) -> None:
    run = driver.do("scopes.create")["id"]
    quota = driver.do("allowances.create", name="search", units_limit=3, window_seconds=60)["id"]
    pool = driver.do("permits.create", name="gpus", units=4)["id"]
    budget = driver.do("budgets.create", name="tokens", currency="EUR", scale=2, limit_minor="1000")["id"]
    driver.do("allowances.wait", allowance_id=quota, scope_id=run, holder="a", units=2, ttl_seconds=60)
    driver.do("allowances.wait", allowance_id=quota, scope_id=run, holder="b", units=2, ttl_seconds=60)
    driver.do("permits.acquire", permit_id=pool, scope_id=run, **WHO, units=4)
    driver.do("permits.wait", permit_id=pool, scope_id=run, holder="b", units=1, ttl_seconds=60)
    driver.do("budgets.reserve", budget_id=budget, scope_id=run, holder="a", amount_minor="900")
    told = found(driver)
    assert told["quota", "search"].amounts == {"units": 3, "used": 2, "waiting": 1, "keys": 0}
    assert told["pool", "gpus"].amounts == {"units": 4, "used": 4, "waiting": 1, "keys": 0}
    amounts = {"limit": 10**15, "left": 10**14, "permille": 900, "waiting": 0, "keys_at_cap": 0}
    assert told["budget", "tokens"].amounts == amounts
    assert (told["budget", "tokens"].currency, told["budget", "tokens"].digits) == ("EUR", 14)
    assert told["space", ""].amounts["records"] == driver.first.store.usage[driver.space].records
    assert utilization.count(now(driver)) == len(told)


def test_scan_continues_across_state_changes_and_reloads(driver: Driver) -> None:
    names = [f"q{number}" for number in range(6)]
    for name in names[:4]:
        driver.do("mailboxes.create", name=name)
    looking, told = utilization.scan(partial(now, driver)), []
    for kind, level in looking:
        told += [level.name] if kind == "queue" else []
        if level.name == "q1":
            for name in names[4:]:
                driver.do("mailboxes.create", name=name)
            driver.first = driver.first.reloaded()  # as when a snapshot from the leader replaces a node's state
    assert told == names
