"""Check updates, declarations and deletion of a pool against a model, with a queue that is paused and resumed.

The model keeps every value that the pool has had and every task that requires it. After each step, the views that name
the pool must still work, also once it has been deleted.
"""

from __future__ import annotations

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from tests.statemachine.support.driver import Driver

SIZES = st.integers(1, 4)
NEEDS = {"pools": [{"name": "browser"}]}


class LimitChangesModel(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.driver = Driver(reload_every=3)
        self.run = self.driver.do("scopes.create")["id"]
        self.queue = self.driver.do("mailboxes.create", name="crawl")["id"]
        self.pool = self.driver.do("permits.create", name="browser", units=2)["id"]
        self.sizes = [2]  # the last one is current
        self.paused = self.queue_requires = False
        self.tasks: list[str] = []
        self.pending = 0
        self.running: list[dict[str, str]] = []

    @rule(units=SIZES, accept_earlier=st.booleans())
    def declare(self, units: int, accept_earlier: bool) -> None:
        result = self.driver.do("permits.declare", name="browser", units=units, accept_earlier=accept_earlier)
        if not self.pool:
            assert result.status == 201
            self.pool, self.sizes = result["id"], [units]
        elif units == self.sizes[-1] or (accept_earlier and units in self.sizes):
            assert (result["id"], result["units"]) == (self.pool, self.sizes[-1])
        else:
            assert result.code == "CONFLICT"

    @precondition(lambda self: self.pool)
    @rule(units=SIZES)
    def resize(self, units: int) -> None:
        assert self.driver.do("permits.resize", permit_id=self.pool, units=units)["units"] == units
        self.sizes.append(units)

    @precondition(lambda self: self.pool)
    @rule()
    def delete(self) -> None:
        in_use = self.queue_requires or self.pending or self.running
        assert self.driver.do("permits.delete", permit_id=self.pool).code == ("CONFLICT" if in_use else "")
        if not in_use:
            self.pool = ""

    @precondition(lambda self: self.pool)
    @rule(required=st.booleans())
    def change_queue(self, required: bool) -> None:
        needs = NEEDS if required else {}
        assert self.driver.do("mailboxes.change", mailbox_id=self.queue, requirements=needs).status == 200
        self.queue_requires = required

    @rule(paused=st.booleans())
    def pause(self, paused: bool) -> None:
        result = self.driver.do("mailboxes.pause" if paused else "mailboxes.resume", mailbox_id=self.queue)
        assert result["paused"] is paused
        self.paused = paused

    @rule()
    def submit(self) -> None:
        task = {"scope_id": self.run, "mailbox_id": self.queue, "task_key": f"page {len(self.tasks)}", "input": 1}
        result = self.driver.do("tasks.submit", **task, requirements=NEEDS)
        assert result.code == ("" if self.pool else "NOT_FOUND")
        if self.pool:
            self.tasks.append(result["taskId"])
            self.pending += 1

    @rule()
    def admit(self) -> None:
        result = self.driver.do("tasks.admit", scope_id=self.run, mailbox_id=self.queue, holder="h", holder_session="s")
        can_start = self.pending and not self.paused and len(self.running) < self.sizes[-1]
        assert result.status == (200 if can_start else 204)
        if can_start:
            self.pending -= 1
            self.running.append({"message_id": result["messageId"], "token": result["token"]})

    @precondition(lambda self: self.running)
    @rule()
    def complete(self) -> None:
        assert self.driver.do("messages.complete", **self.running.pop()).status == 200

    @invariant()
    def views_survive_deletion(self) -> None:
        assert [one["id"] for one in self.driver.ask("permits.list")["permits"]] == [self.pool] * bool(self.pool)
        assert self.driver.ask("ops.attention").status == 200
        for task in self.tasks[-3:]:
            assert self.driver.ask("tasks.get", task_id=task).status == 200


TestLimitChanges = pytest.mark.slow(LimitChangesModel.TestCase)
