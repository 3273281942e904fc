"""A final state of a task, message or group never changes once it has been reported, even before it is recorded.

These random walks limit the sweep to one scheduled action per entry. Most final states are therefore still unrecorded
when the next change happens: a run ends, a deadline passes or the queue's settings change.
"""

from __future__ import annotations

from collections.abc import Iterator
from random import Random
from typing import Any

import pytest

from runstate_statemachine import machine
from runstate_statemachine.primitives.groups import state as groups
from runstate_statemachine.primitives.groups.state import FINALIZED
from runstate_statemachine.primitives.queues import backlog, lifecycle
from runstate_statemachine.primitives.queues import records as queue_records
from runstate_statemachine.primitives.queues.records import UNSETTLED
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.types import time_text
from tests.statemachine.support.driver import Driver
from tests.tiers import seeds

STEPS_MS = [1, 500, 1_000, 1_000, 2_000]
ME = {"holder": "ann", "holder_session": "s1"}


class Walk:
    """A driver, its objects, and the outcomes reported for them."""

    def __init__(self, seed: int) -> None:
        self.random = random = Random(seed)
        self.driver = driver = Driver(reload_every=5, checked=False)
        self.boxes = [
            driver.do("mailboxes.create", name=mode, mode=mode, max_attempts=random.choice([1, 2]))["id"]
            for mode in ("WORK", "INBOX")
        ]
        self.runs = [driver.do("scopes.create")["id"]]
        self.tasks: list[str] = []
        self.groups: list[str] = []
        self.held: list[dict[str, str]] = []
        self.told: dict[str, tuple[str, str]] = {}

    def soon(self) -> str | None:
        ms = self.random.choice([None, 1_000, 2_000, 3_000])
        return None if ms is None else time_text(self.driver.wall_ms + ms)

    def call(self) -> tuple[str, dict[str, Any]]:
        """Return the next random call on existing objects."""
        random, key = self.random, f"k{self.random.randrange(1_000)}"
        here = {"scope_id": random.choice([self.runs[0], *self.runs[-3:]]), "mailbox_id": random.choice(self.boxes)}
        taking = here | ME | {"lease_seconds": random.choice([1, 2]), "include_descendants": True}
        match random.randrange(20):
            case 0 | 1 | 2 | 3:
                return "tasks.submit", here | {"task_key": key, "deadline": self.soon()}
            case 4:
                return "messages.send", here | {"payload": 1, "deadline": self.soon()}
            case 5 | 6 | 7 | 8 | 9:
                return random.choice(["messages.receive", "tasks.admit"]), taking
            case 10 | 11 if self.held:
                return "messages.nack", random.choice(self.held[-6:]) | {"retry": random.random() < 0.8}
            case 12 if self.held:
                return "messages.complete", random.choice(self.held[-6:])
            case 13 if len(self.runs) > 1 and random.random() < 0.5:
                return "scopes.cancel", {"scope_id": random.choice(self.runs[1:])}
            case 14 if self.tasks:
                return "tasks.cancel", {"task_id": random.choice(self.tasks[-9:])}
            case 15:
                settings = {"max_attempts": random.choice([1, 2, 3]), "dead_letter": random.random() < 0.5}
                return "mailboxes.change", {"mailbox_id": here["mailbox_id"], **settings}
            case 16 if self.groups and self.tasks:
                member = {"group_id": random.choice(self.groups[-2:]), "task_id": random.choice(self.tasks[-9:])}
                return random.choice(["groups.join", "groups.accept", "groups.reject"]), member
            case 17 if self.groups:
                return "groups.submit", {"group_id": self.groups[-1], "task_key": key, "input": 1}
            case 18:
                condition = random.choice(["FIRST_ACCEPTED", "ALL_TERMINAL"])
                made = {"mailbox_id": self.boxes[0], "condition": condition, "deadline": self.soon()}
                return "groups.create", made | {"parent_scope_id": here["scope_id"], "expected_members": 2}
        return "scopes.create", {"parent_id": random.choice(self.runs), "deadline": self.soon()}

    def step(self) -> None:
        """Apply an entry of several calls. Sometimes advance time first, so that many objects expire together."""
        if self.random.random() < 0.3:
            self.driver.advance(self.random.choice(STEPS_MS))
        calls = [self.call() for _ in range(self.random.randrange(8))]
        results = self.driver.apply([self.driver.operation(name, **given) for name, given in calls])
        for result in (result for result in results if not result.code and result.body):
            body = result.body
            match result.name:
                case "scopes.create":
                    self.runs.append(body["id"])
                case "tasks.submit" | "groups.submit":
                    self.tasks.append(body["taskId"])
                case "groups.create":
                    self.groups.append(body["groupId"])
                case "messages.receive" | "tasks.admit":
                    message_id = body["message"]["id"] if "message" in body else body["messageId"]
                    self.held.append({"message_id": message_id, "token": body["token"]})

    def ends(self) -> Iterator[tuple[str, tuple[str, str]]]:
        """Yield the effective outcome of everything that has ended, now or earlier."""
        view = self.driver.first.view(self.driver.space, self.driver.actor)
        for message in view.rows(lifecycle.MESSAGES).all():
            now = queue_records.effective_status(view, message)
            if now.state not in UNSETTLED or message.id in self.told:
                yield message.id, (now.state, now.reason)
        for group in view.rows(groups.GROUPS).all():
            standing = groups.effective_status(view, group)
            if standing.state == FINALIZED or group.id in self.told:
                yield group.id, (standing.outcome, standing.reason)

    def check(self) -> None:
        for id_, end in self.ends():
            assert self.told.setdefault(id_, end) == end, f"the outcome of {id_} changed"


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine, "SWEPT_MAX", 1)
    for module in (runs, groups):
        monkeypatch.setattr(module, "STEP_RECORDS", 2)
    monkeypatch.setattr(backlog, "SWEPT_MAX", 2)


@seeds(range(20), fast=2)
def test_reported_outcome_never_changes(seed: int) -> None:
    walk = Walk(seed)
    for _ in range(100):
        walk.step()
        walk.check()
    walk.driver.settle_due(5_000)
    walk.check()
    assert walk.told
