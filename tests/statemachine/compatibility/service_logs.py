"""Logs of a service with many customers that reach the limits of waiting keys, backlogs, sweeps and entries.

The limits are those of level 3. Each scenario asserts that it reached its subject.
"""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import Any

from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import Message
from runstate_statemachine.schema.types import time_text
from tests.statemachine.compatibility.logs import Log, LogDriver
from tests.statemachine.support.driver import Result

DAY_MS = 86_400_000
WORKER = {"holder": "ann", "holder_session": "s", "include_descendants": True}


class Service:
    """A run with a child for each request, and a queue whose jobs reserve 0.40 of their customer's daily 1.00."""

    def __init__(self, level: int) -> None:
        self.driver = driver = LogDriver(level)
        self.root = driver.do("runs.join", name="service")["id"]
        terms = {"currency": "USD", "scale": 2, "limit_minor": "100", "reset_every": "DAY", "by_tag": "customer"}
        self.budget = driver.do("budgets.create", name="usd", **terms)["id"]
        needs = {"budgets": [{"name": "usd", "reserve": "0.40"}]}
        self.queue = driver.do("mailboxes.create", name="jobs", requirements=needs)["id"]

    def for_each(self, runs: Sequence[str], name: str, /, **arguments: Any) -> list[Result]:
        """Apply one entry with the operation for each run."""
        return self.driver.apply([self.driver.operation(name, scope_id=run, **arguments) for run in runs])

    def requests(self, customers: Sequence[int], **options: Any) -> list[str]:
        creations = [
            self.driver.operation("scopes.create", parent_id=self.root, tags={"customer": str(customer)}, **options)
            for customer in customers
        ]
        return [created["id"] for created in self.driver.apply(creations)]

    def submit(self, runs: Sequence[str], key: str, **options: Any) -> list[Result]:
        return self.for_each(runs, "tasks.submit", mailbox_id=self.queue, task_key=key, **options)

    def admit(self, count: int) -> list[dict[str, Any]]:
        result = self.driver.do(
            "tasks.admit-many", scope_id=self.root, mailbox_id=self.queue, max_tasks=count, **WORKER
        )
        return [] if result.status == 204 else result["tasks"]

    def charge(self, runs: Sequence[str], amount: str) -> None:
        charge = {"budget_id": self.budget, "holder": "ann", "amount": amount}
        driver, entry = self.driver, len(self.driver.log)
        driver.apply(
            [driver.operation("budgets.charge", scope_id=run, work_key=f"{run} {entry}", **charge) for run in runs]
        )

    def schedule(self, run: str, **options: Any) -> None:
        declared = self.driver.do("schedules.declare", scope_id=run, mailbox_id=self.queue, name="digest", **options)
        assert declared.status == 201, declared

    def wait(self, ms: int) -> None:
        self.driver.advance(ms)
        self.driver.settle_due(limit=1_000)

    def jobs(self, state: str) -> list[Message]:
        return [job for job in self.driver.first.store.rows(MESSAGES).all() if job.state == state]


def mixed_traffic(service: Service) -> None:
    """Jobs with partitions, TTLs and schedules wait for their keys until a refund, a new limit or a reset."""
    driver, random = service.driver, Random(1)
    runs = service.requests([0, 1, 2, 3] * 2)
    for run in service.requests(range(4)):
        service.schedule(run, every_seconds=20, partition="scheduled", input="digest")
    running: list[dict[str, Any]] = []
    waited: dict[str, Message] = {}
    started: set[str] = set()
    for step in range(1_500):
        run, customer = random.choice(runs), random.randrange(4)
        match random.randrange(16):
            case 0 | 1 | 2:
                partition = random.choice([{}, {"partition": "a"}, {"partition": "b", "per_partition": 1}])
                ttl = random.choice([{}, {"ttl_ms": random.choice([0, 60_000]), "submission_id": str(step)}])
                service.submit([run], random.choice("abcdef"), priority=random.randrange(2), **partition, **ttl)
            case 3 | 4 | 5 | 6:
                running += service.admit(random.choice([1, 8]))
                started.update(job["messageId"] for job in running if job["messageId"] in waited)
                waited |= {job.id: job for job in service.jobs("READY") if job.awaits}
            case 7 | 8 | 9 | 10 if running:
                job = running.pop()
                cost = {"amount": random.choice(["0.0004", "0.40"]), "work_key": "cost", "final": True}
                driver.do("budgets.settle", budget_id=service.budget, reservation_id=job["reservations"][0], **cost)
                ending = random.choice(["messages.complete", "messages.complete", "messages.nack"])
                driver.do(ending, message_id=job["messageId"], token=job["token"])
            case 11:
                service.charge([run], "0.50")
            case 12:
                limit = {"budget_id": service.budget, "limit_minor": random.choice(["50", "100", "300"])}
                changes = [
                    driver.operation("budgets.change", **limit),
                    driver.operation("budgets.set-key-limit", key=str(customer), **limit),
                    driver.operation("budgets.set-key-limit", key=str(customer), **limit | {"limit_minor": None}),
                ]
                (changed,) = driver.apply([random.choice(changes)])
                assert changed.status == 200, changed
            case 13 if random.randrange(3) == 0:
                driver.do("scopes.cancel", scope_id=run)
                (runs[runs.index(run)],) = service.requests([customer])
            case 14:
                service.wait(random.choice([1_000, 1_000, 31_000, DAY_MS]))
    assert {waited[job].partition for job in started} >= {"a", "b", "scheduled"}
    assert {waited[job].ttl_ms for job in started} >= {0, 60_000}


def spent_customers(service: Service) -> None:
    """More keys have waiting jobs than level 3 allows. One gets a higher limit, and then a new day renews them all."""
    runs = service.requests(range(1_010))
    service.charge(runs, "1.00")
    # Rising priorities keep this fast, because a selection then passes only the keys of the latest jobs.
    for priority, batch in enumerate([runs[:290], *(runs[start : start + 80] for start in range(290, 1_010, 80))]):
        service.submit(batch, "job", priority=priority)
        assert service.admit(1) == service.admit(1) == []
    assert sum(bool(job.awaits) for job in service.jobs("READY")) == 1_000
    assert sum("too many keys" in job.reason for job in service.jobs("FAILED")) == 10
    service.driver.do("budgets.set-key-limit", budget_id=service.budget, key="500", limit_minor="200")
    assert [job["scopeId"] for job in service.admit(8)] == [runs[500]]
    service.wait(DAY_MS)
    assert len(service.admit(64)) == 64


def full_backlog(service: Service) -> None:
    """A submission frees the room of a run that has just ended, but only if that is among the first 1,000 runs."""
    driver, runs = service.driver, sorted(service.requests(range(1_010)))
    service.submit(runs, "job")
    service.schedule(runs[1], every_seconds=10)
    for run, code in ((runs[1_000], "BACKLOG_FULL"), (runs[999], ""), (runs[0], "")):
        driver.do("mailboxes.change", mailbox_id=service.queue, backlog_limit=len(service.jobs("READY")))
        service.wait(10_000)
        submit = driver.operation("tasks.submit", scope_id=runs[1], mailbox_id=service.queue, task_key=run)
        results = driver.apply([submit, driver.operation("scopes.cancel", scope_id=run), submit])
        assert [result.code for result in results] == ["BACKLOG_FULL", "", code], results
        service.wait(0)


def runs_that_end_together(service: Service) -> None:
    """Bulk submissions fill their entry, and one sweep cannot end the jobs of all the runs that stop."""
    driver = service.driver
    stopped = service.requests(range(70))
    expiring = service.requests(range(20), deadline=time_text(driver.wall_ms + 60_000))
    bulk = {"mailbox_id": service.queue, "tasks": [{"taskKey": str(number)} for number in range(250)]}
    service.for_each(stopped, "tasks.submit-many", **bulk)
    assert 1_000 < len(service.jobs("READY")) < 70 * 250
    for run in stopped + expiring:
        service.for_each([run], "tasks.submit-many", **bulk)
    service.for_each(stopped, "scopes.cancel")
    driver.apply(advance_ms=1)
    assert 10_000 < len(service.jobs("CANCELLED")) < 70 * 250
    service.wait(60_000)
    assert not service.jobs("READY")


def service_logs(level: int) -> dict[str, Log]:
    """Return the logs by name."""
    logs = {}
    for scenario in (mixed_traffic, spent_customers, full_backlog, runs_that_end_together):
        service = Service(level)
        scenario(service)
        logs[scenario.__name__] = service.driver.written()
    return logs
