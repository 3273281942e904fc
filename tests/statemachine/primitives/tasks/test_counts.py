"""The task counts of a run tree always agree with the states reported for the individual tasks."""

from __future__ import annotations

from collections import Counter
from random import Random
from typing import Any

import pytest

from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import UNSETTLED
from runstate_statemachine.runs.state import STEP_RECORDS
from tests.statemachine.support.driver import Driver

STATES = ["PENDING", "RUNNING", "SUCCEEDED", "FAILED", "CANCELLED", "EXPIRED"]


class Tree:
    """A driver with a tree of runs and a queue."""

    def __init__(self) -> None:
        self.driver = Driver(checked=False, reload_every=7)
        self.box = str(self.driver.do("mailboxes.create", name="jobs", max_attempts=2)["id"])
        self.parents: dict[str, str] = {}
        self.root = self.grow("")

    def grow(self, parent: str, **given: Any) -> str:
        """Add a run and return its ID, or "" if the parent rejects it."""
        made = self.driver.do("scopes.create", **({"parent_id": parent} if parent else {}), **given)
        if made.code:
            return ""
        self.parents[str(made["id"])] = parent
        return str(made["id"])

    def submit(self, run: str, count: int = 1, prefix: str = "k", **given: Any) -> None:
        arguments = {"scope_id": run, "mailbox_id": self.box, **given}
        names = [f"{prefix}{number}" for number in range(count)]
        self.driver.apply([self.driver.operation("tasks.submit", task_key=name, **arguments) for name in names])

    def told(self, run: str) -> dict[str, int]:
        return dict(self.driver.ask("ops.run", scope_id=run)["tasks"])

    def added_up(self, run: str, tasks: list[Any]) -> dict[str, int]:
        """Compute the counts from the task list."""
        found = Counter(dict.fromkeys(STATES, 0))
        for task in tasks:
            at = task["scopeId"]
            while at and at != run:
                at = self.parents[at]
            found[task["state"]] += at == run
        return dict(found)


def test_run_without_tasks_has_zero_counts() -> None:
    tree = Tree()
    assert tree.told(tree.root) == dict.fromkeys(STATES, 0)


def test_counts_are_correct_as_soon_as_a_large_run_ends() -> None:
    tree = Tree()
    gate = tree.grow(tree.root)
    inner = tree.grow(gate)
    tree.submit(gate, 2 * STEP_RECORDS)
    tree.submit(inner, 3 * STEP_RECORDS)
    tree.submit(inner, 5, prefix="later", delay_seconds=600)
    tree.submit(tree.root)
    total = 5 * STEP_RECORDS + 5
    assert tree.told(tree.root)["PENDING"] == total + 1
    tree.driver.do("scopes.complete", scope_id=inner)
    assert tree.told(gate)["CANCELLED"] == 3 * STEP_RECORDS + 5
    tree.driver.do("scopes.complete", scope_id=gate)
    for _ in range(9):
        found = tree.told(tree.root)
        assert (found["PENDING"], found["CANCELLED"]) == (1, total)
        assert tree.told(gate)["CANCELLED"] == total
        assert tree.told(inner)["CANCELLED"] == 3 * STEP_RECORDS + 5
        tree.driver.apply(advance_ms=1)
    rows = tree.driver.first.store.rows(MESSAGES).all()
    assert sum(message.state in UNSETTLED for message in rows) == 1


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_counts_match_task_states_in_random_histories(seed: int) -> None:
    random, tree = Random(seed), Tree()
    driver, held = tree.driver, []
    for number in range(90):
        run = random.choice(sorted(tree.parents))
        match random.randrange(9):
            case 0 | 1 | 2:
                tree.submit(run, random.choice([1, 3, 40]), f"{number}.", delay_seconds=random.choice([0, 0, 2]))
            case 3:
                tree.grow(run)
            case 4 | 5:
                given = {"scope_id": run, "mailbox_id": tree.box, "holder": "ann", "holder_session": "s1"}
                found = driver.do("tasks.admit", lease_seconds=3, include_descendants=True, **given)
                if found.status == 200:
                    held.append({"message_id": found["messageId"], "token": found["token"]})
            case 6 if held:
                given = held.pop(random.randrange(len(held)))
                if random.randrange(2):
                    driver.do("messages.complete", **given)
                else:
                    driver.do("messages.nack", retry=bool(random.randrange(2)), **given)
            case 7 if run != tree.root:
                driver.do(random.choice(["scopes.cancel", "scopes.complete"]), scope_id=run)
            case _:
                driver.apply(advance_ms=random.choice([1, 500, 2_000]))
        tasks = driver.ask("tasks.list", limit=1000)["tasks"]
        for one in (tree.root, run):
            assert tree.told(one) == tree.added_up(one, tasks), (seed, number)
