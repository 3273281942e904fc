"""Utilization: the measurement of each resource type, and scans during which the state changes."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest

from runstate_statemachine.core.context import View
from runstate_statemachine.diagnostics import queue_stats, utilization
from runstate_statemachine.diagnostics.utilization import Utilization
from runstate_statemachine.primitives.queues import counts
from runstate_statemachine.schema.types import time_text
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
    states = {"ready": 2, "paused": 0, "delayed": 1, "leased": 1, "dead": 1, "failed": 0, "declined": 0}
    assert level.amounts == states | {"oldest_ms": 7_000, "unpolled_ms": 0, "pending_hooks": 0}


class Requests:
    """A queue in which each request has a child run."""

    def __init__(self, driver: Driver) -> None:
        self.driver = driver
        self.root = driver.do("scopes.create")["id"]
        self.box = driver.do("mailboxes.create", name="jobs")["id"]

    def submit(self, parent_id: str = "", **fields: Any) -> Any:
        run = self.driver.do("scopes.create", parent_id=parent_id or self.root)["id"]
        return self.driver.do("tasks.submit", **{"scope_id": run, "mailbox_id": self.box, "task_key": "k"} | fields)

    def postpone_next(self, delay_ms: int = 86_400_000) -> None:
        """Do what `RetryLater` does, or a durable job that sleeps or waits for a message."""
        job = self.driver.do("tasks.admit", scope_id=self.root, mailbox_id=self.box, include_descendants=True, **WHO)
        lease = {"message_id": job["messageId"], "token": job["token"]}
        assert self.driver.do("messages.postpone", **lease, delay_ms=delay_ms).status == 200

    def ages_ms(self) -> tuple[int, int]:
        amounts = found(self.driver)["queue", "jobs"].amounts
        return amounts["oldest_ms"], amounts["unpolled_ms"]


@pytest.mark.parametrize("same_tree", [True, False])
def test_waiting_jobs_beyond_the_scan_limit_neither_hide_nor_add_an_age(driver, monkeypatch, same_tree):
    monkeypatch.setattr(counts, "RUNS_MAX", 3)
    requests = Requests(driver)
    for _ in range(20):
        requests.submit()
        requests.postpone_next()
    requests.submit(delay_seconds=86_400)
    driver.advance(3_600_000)
    assert requests.ages_ms() == (0, 0)
    submitted_at = time_text(driver.wall_ms)
    requests.submit("" if same_tree else driver.do("scopes.create")["id"])
    driver.advance(1_200_000)
    assert requests.ages_ms() == (1_200_000, 1_200_000)
    assert driver.ask("ops.queue", mailbox_id=requests.box)["oldestReadyAt"] == submitted_at


def test_blocked_jobs_beyond_the_scan_limit_do_not_hide_one_that_can_start(driver, monkeypatch):
    monkeypatch.setattr(queue_stats, "LANES_MAX", 3)
    requests = Requests(driver)
    pool = driver.do("permits.create", name="gpu", units=1)["id"]
    driver.do("permits.acquire", permit_id=pool, scope_id=requests.root, **WHO, lease_seconds=3600)
    for _ in range(5):
        requests.submit(requirements={"pools": [{"name": "gpu"}]})
    driver.advance(60_000)
    assert requests.ages_ms() == (60_000, 0)
    requests.submit()
    driver.advance(5_000)
    assert requests.ages_ms() == (65_000, 5_000)


@pytest.mark.parametrize("end", ["tasks.wake", "its delay", "its lease"])
def test_the_time_before_a_job_became_ready_again_does_not_count(driver, end):
    requests = Requests(driver)
    task = requests.submit(scope_id=requests.root)["taskId"]
    if end == "its lease":
        driver.do("tasks.admit", scope_id=requests.root, mailbox_id=requests.box, **WHO, lease_seconds=3_600)
    else:
        requests.postpone_next(3_600_000 if end == "its delay" else 86_400_000)
    driver.apply(advance_ms=3_600_000)
    if end == "tasks.wake":
        driver.do(end, task_id=task)
    driver.advance(2_000)
    assert requests.ages_ms() == (2_000, 2_000)


def test_a_higher_priority_does_not_hide_an_older_job(driver):
    requests = Requests(driver)
    requests.submit(scope_id=requests.root, task_key="old")
    driver.advance(60_000)
    requests.submit(scope_id=requests.root, task_key="urgent", priority=5)
    assert requests.ages_ms() == (60_000, 60_000)


def test_jobs_behind_a_sleeping_job_of_their_partition_have_no_age(driver):
    requests = Requests(driver)
    for _ in range(2):
        requests.submit(partition="acme", per_partition=1)
    requests.postpone_next()
    driver.advance(3_600_000)
    assert requests.ages_ms() == (0, 0)


def test_a_paused_queue_has_an_age_but_needs_no_worker(driver):
    requests = Requests(driver)
    requests.submit()
    driver.do("mailboxes.pause", mailbox_id=requests.box)
    driver.advance(3_600_000)
    assert (requests.ages_ms(), found(driver)["queue", "jobs"].amounts["paused"]) == ((3_600_000, 0), 1)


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
    assert told["quota", "search"].amounts == {"units": 3, "used": 2, "waiting": 1, "keys": 0, "permille": 666}
    assert told["pool", "gpus"].amounts == {"units": 4, "used": 4, "waiting": 1, "keys": 0, "permille": 1000}
    amounts = {"limit": 10**15, "spent": 0, "left": 10**14, "permille": 900, "waiting": 0, "keys_at_cap": 0}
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
