"""Check a service that has a run per request against an independent, naive model.

The walk mixes keyed and tagged children, tasks and groups with TTLs, repeated submissions, retries, charges and purges,
over days. After each step, exactly the records that the model retains must be found, and all spending must add up.
Leases never expire here: the models of tasks and groups cover that.
"""

from __future__ import annotations

from collections import Counter
from decimal import Decimal
from random import Random
from typing import Any

from tests.statemachine.models.service.actions import Service, Submission
from tests.statemachine.models.service.reference import DAY_MS, EXPIRED_KEPT_MS, HOUR_MS, MINUTE_MS, Task
from tests.tiers import seeds

STEPS = 60
TTLS_MS = [None, None, 0, 0, 0, MINUTE_MS, HOUR_MS, 3 * DAY_MS]
WAITS_MS = [10_000, 50_000, MINUTE_MS, EXPIRED_KEPT_MS - 10_000, EXPIRED_KEPT_MS, HOUR_MS, DAY_MS, 3 * DAY_MS]
TAGS = [{}, {}, {"customer": "acme"}, {"customer": "acme"}, {"customer": "globex", "plan": "pro"}, {"plan": "pro"}]


class Walk:
    """Generates a service's steps from a seed."""

    def __init__(self, seed: int) -> None:
        self.random, self.service = Random(seed), Service()
        self.sent: list[Submission] = []

    def step(self) -> None:
        random, service, model = self.random, self.service, self.service.model
        requests = [run for run in model.runs if not run.of_group]
        active = [run for run in requests if not run.refusal]
        run = random.choice(requests[-4:] if random.random() < 0.3 else active[:3])
        queue, either = service.queues[random.random() < 0.1], random.random() < 0.5
        match random.randrange(24):
            case 0 | 1:
                service.child(random.choice([model.root, run]), random.choice(["r", "s", None]), random.choice(TAGS))
            case 2 if run is not model.root:
                service.end(run, random.choice(["scopes.cancel", "scopes.complete"]))
            case 3 | 4 | 5 | 6 | 7 | 8:
                ttl_ms = random.choice(TTLS_MS)
                sent_id = None if ttl_ms is None else f"sub{len(self.sent)}"
                self.sent.append(Submission(run, queue, random.choice("aaab"), ttl_ms, either, sent_id))
                service.submit(self.sent[-1], bulk=random.random() < 0.5)
                self.work(queue, times=random.randrange(3))
            case 9 | 10 if self.sent:
                service.submit(random.choice(self.sent[-4:]), bulk=either)
            case 11:
                service.gather(run, random.choice(["a", "ab"]), random.choice(TTLS_MS), either)
                self.work(queue, times=random.randrange(4))
            case 12:
                service.admit(queue)
            case 13 | 14 if running := self.tasks("RUNNING"):
                self.finish(random.choice(running))
            case 15 | 16 if failed := self.tasks("FAILED"):
                service.retry(random.choice(failed[-3:]))
            case 17 if ended := self.tasks("SUCCEEDED", "FAILED"):
                service.use_old_token(random.choice(ended[-3:]))
            case 18:
                service.charge(random.choice([one for one in model.runs if not one.gone][-4:]), random.randint(1, 99))
            case 19 if either:
                service.purge(random.choice(requests[-4:]))
            case 20 if either:
                service.purge_results(random.choice([model.root, run]), random.choice([0, MINUTE_MS, DAY_MS]))
            case 21 | 22 | 23:
                for task in self.tasks("RUNNING"):
                    self.finish(task)
                service.wait(random.choice(WAITS_MS))
            case _:
                self.work(queue, times=1)
        service.driver.settle_due()

    def tasks(self, *states: str) -> list[Task]:
        return [task for task in self.service.model.tasks if task.state in states]

    def work(self, queue: str, times: int) -> None:
        for _ in range(times):
            if (task := self.service.admit(queue)) is not None:
                self.finish(task)

    def finish(self, task: Task) -> None:
        self.service.finish(task, self.random.randint(1, 99), succeeds=self.random.random() < 0.65)
        self.service.driver.settle_due()


def check_runs(service: Service) -> None:
    def listed(**filters: Any) -> list[tuple[str, str | None, dict[str, str], bool]]:
        found = service.driver.ask("scopes.list", order="newest", **filters)["scopes"]
        return [(one["id"], one.get("key"), one.get("tags", {}), one["effective"] == "ACTIVE") for one in found]

    runs = [(run.id, run.key, run.tags, not run.refusal) for run in reversed(service.model.runs) if not run.gone]
    assert listed() == runs
    assert listed(key="r") == [run for run in runs if run[1] == "r"]
    assert listed(tag="plan=pro", effective="ACTIVE") == [run for run in runs if "plan" in run[2] and run[3]]


def check_results(service: Service) -> None:
    ask, model = service.driver.ask, service.model
    found = ask("tasks.list", scope_id=model.root.id, include_descendants=True, limit=1_000)["tasks"]
    assert [(one["id"], one["state"], one.get("ttlMs"), one.get("retriedAs")) for one in found] == [
        (task.id, task.state, task.ttl_ms, task.successor and task.successor.id)
        for task in model.tasks
        if not task.gone
    ]
    for group in model.groups:
        got = ask("groups.get", group_id=group.id)
        state = "NOT_FOUND" if group.purged or group.run.gone else "FINALIZED" if group.finalized else "SEALED"
        assert (got.code or got["state"]) == state


def check_spending(service: Service, period: str) -> None:
    ask, model = service.driver.ask, service.model
    since_ms = 0 if period == "all" else model.now_ms - model.now_ms % DAY_MS
    for tag in (None, "customer", "plan"):
        found: Counter[tuple[str, str | None]] = Counter()
        for row in ask("spending.list", by="run" if tag is None else "tag", tag=tag, period=period)["spending"]:
            found[row["kind"], row.get("scopeId", row.get("name"))] += int(100 * Decimal(row["amount"]))
        assert found == model.spending(tag, since_ms)
        if period == "current":
            assert str(found.total()) == ask("budgets.get", budget_id=service.budget)["spentMinor"]


@seeds(range(12))
def test_random_walk_matches_the_model(seed: int) -> None:
    walk = Walk(seed)
    for number in range(STEPS):
        try:
            walk.step()
            check_runs(walk.service)
            check_results(walk.service)
            check_spending(walk.service, "all" if number % 2 else "current")
        except Exception as failure:
            failure.add_note(f"seed {seed}, step {number}")
            raise
