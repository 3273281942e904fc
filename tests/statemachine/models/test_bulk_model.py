"""A bulk operation leaves the same records and events, and gives the same responses, as one operation for each item.

Two clusters get the same random history: one through the bulk operations, the other through the single ones.
"""

from __future__ import annotations

from collections import Counter
from random import Random
from typing import Any

import pytest

from runstate_statemachine.core.context import Context
from runstate_statemachine.schema.types import time_text
from tests.statemachine.support.driver import Driver
from tests.statemachine.support.result import Result
from tests.statemachine.support.state import differences, snapshot

pytestmark = pytest.mark.slow

STEPS = 300
REQUIREMENTS = (
    {"pools": [{"name": "browsers", "units": 2}]},
    {"quotas": [{"name": "search"}]},
    {"pools": [{"name": "browsers"}], "budgets": [{"name": "llm", "reserve": "0.0004"}]},
    {"pools": [{"name": "missing"}]},
)


class Twins:
    """Two clusters with the same state. `seen` counts the cases that the history has covered."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.seen = Counter[str]()
        self.bulk, self.single = (Driver(checked=False, reload_every=50) for _ in range(2))
        self.root = self.both("scopes.create")["id"]
        self.both("permits.create", name="browsers", units=5)
        self.both("allowances.create", name="search", units_limit=3, window_seconds=10)
        self.both("budgets.create", name="llm", currency="USD", scale=2, limit_minor="1")
        self.both("work-limits.create", scope_id=self.root, name="pages", max_outstanding=3)
        self.queues = [
            self.both("mailboxes.create", name="open")["id"],
            self.both("mailboxes.create", name="short", backlog_limit=6)["id"],
            self.both("mailboxes.create", name="inbox", mode="INBOX")["id"],
        ]
        self.runs = [self.root]
        self.groups: list[str] = []
        self.deliveries: list[dict[str, Any]] = []

    def both(self, name: str, /, **arguments: Any) -> Result:
        result = self.bulk.do(name, **arguments)
        assert self.single.do(name, **arguments).body == result.body
        return result

    def singly(self, name: str, requests: list[dict[str, Any]]) -> list[Result]:
        """Apply single operations in one entry, and check that the clusters are equal again."""
        results = self.single.apply([self.single.operation(name, **request) for request in requests])
        assert self.single.applied.events == self.bulk.applied.events
        assert set(self.single.applied.touched) == set(self.bulk.applied.touched)
        assert not differences(snapshot(self.single.first.store), snapshot(self.bulk.first.store))
        return results

    def new_task(self) -> dict[str, Any]:
        random = self.random
        optional = {
            "deadline": time_text(self.bulk.wall_ms + random.choice((-1, 2_000, 60_000))),
            "requirements": random.choice(REQUIREMENTS),
            "workLimit": "pages",
            "priority": 1,
            "delayMs": 1_500,
            "label": "a page",
        }
        chosen = {name: value for name, value in optional.items() if random.random() < 0.12}
        return {"taskKey": f"t{random.randrange(60)}", "input": random.choice((None, 7, "x" * 2_000)), **chosen}

    def submit(self) -> None:
        random = self.random
        tasks = [self.new_task() for _ in range(random.randint(1, 8))]
        if self.groups and random.randrange(2):
            name, shared = "groups.submit", {"groupId": random.choice(self.groups[-2:])}
        else:
            name = "tasks.submit"
            shared = {"scopeId": random.choice(self.runs[-3:]), "mailboxId": random.choice(self.queues)}
            tasks[0]["subscriberId"] = "ann"
        result = self.bulk.do(f"{name}-many", **shared, tasks=tasks)
        done = [] if result.code else result["tasks"]
        singles = self.singly(name, [shared | task for task in tasks[: len(done) + 1]])
        assert [one.body for one in singles[: len(done)]] == done
        if len(done) < len(tasks):
            assert singles[-1].code
            assert done or singles[-1].body == result.body
        self.seen[f"{name} {'all' if len(done) == len(tasks) else 'prefix' if done else 'none'}"] += 1

    def admit(self) -> None:
        random = self.random
        most = random.choice((1, 3, 64))
        request = {
            "scopeId": self.root,
            "mailboxId": random.choice(self.queues),
            "includeDescendants": True,
            "holder": random.choice(("ann", "bob")),
            "holderSession": "s",
            "leaseSeconds": random.choice((2, 30)),
        }
        result = self.bulk.do("tasks.admit-many", **request, maxTasks=most)
        done = result["tasks"] if result.status == 200 else []
        singles = self.singly("tasks.admit", [request] * min(len(done) + 1, most))
        for task in done:
            assert ("requirements" in task) == bool(task["reservations"])
            task.pop("requirements", None)
        assert [one.body for one in singles[: len(done)]] == done
        if not done:
            assert (singles[-1].status, singles[-1].body) == (result.status, result.body)
        elif len(done) < most:
            assert result.body.get("more", False) == (singles[-1].status != 204)
        self.deliveries += [{"messageId": task["messageId"], "token": task["token"]} for task in done]
        self.seen["admit several"] += len(done) > 1
        self.seen["admit with resources"] += any(task["grants"] for task in done)

    def complete(self) -> None:
        if not self.deliveries:
            return
        chosen = self.random.choices(self.deliveries[-12:], k=self.random.randint(1, 8))
        items = [item | {"result": {"payload": self.random.randrange(2)}} for item in chosen]
        results = self.bulk.do("messages.complete-many", messages=items)["messages"]
        singles = self.singly("messages.complete", items)
        for item, result, single in zip(items, results, singles, strict=True):
            assert result == (
                {"messageId": item["messageId"], "errorCode": single.code} if single.code else single.body
            )
            self.seen["complete stale" if single.code else "complete"] += 1

    def add_run(self) -> None:
        made = self.both("scopes.create", parent_id=self.root)
        self.runs += [] if made.code else [made["id"]]

    def add_group(self) -> None:
        random = self.random
        made = self.both(
            "groups.create",
            mailbox_id=random.choice(self.queues),
            parent_scope_id=random.choice(self.runs[-2:]),
            condition=random.choice(("ALL_TERMINAL", "FIRST_ACCEPTED")),
            expected_members=random.choice((1, 5, 20)),
        )
        self.groups += [] if made.code else [made["groupId"]]

    def cancel_run(self) -> None:
        if len(self.runs) > 1:
            self.both("scopes.cancel", scope_id=self.random.choice(self.runs[1:][-3:]))

    def limit_space(self) -> None:
        records = self.bulk.first.store.usage[self.bulk.space].records + self.random.choice((3, 10**6, 10**6))
        self.both("spaces.change", space_id=self.bulk.space, settings={"maxRecords": records})

    def wait(self) -> None:
        ms = self.random.choice((500, 3_000))
        self.bulk.advance(ms)
        self.single.advance(ms)


@pytest.mark.parametrize("seed", range(8))
def test_bulk_operations_equal_single_ones(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    # A real token depends on the operation's position in its entry.
    monkeypatch.setattr(Context, "token", lambda context, id_, generation: f"{id_}.{generation}.{context.number()}")
    twins = Twins(seed)
    weights = {
        twins.submit: 10,
        twins.admit: 8,
        twins.complete: 6,
        twins.add_run: 2,
        twins.add_group: 2,
        twins.cancel_run: 1,
        twins.limit_space: 1,
        twins.wait: 2,
    }
    for step in twins.random.choices(list(weights), list(weights.values()), k=STEPS):
        step()
    assert len(+twins.seen) == 10, twins.seen
