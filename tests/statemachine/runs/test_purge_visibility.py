"""From the moment a run is not found, reads and operations respond as they will once its records are deleted."""

from __future__ import annotations

from typing import Any

import pytest

from runstate_statemachine.core.declarations import QUERIES
from runstate_statemachine.primitives.groups import state as groups
from runstate_statemachine.primitives.groups.members import MEMBERS
from runstate_statemachine.runs import purging
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.log_entry import FEATURE_LEVEL
from tests.statemachine.runs.test_purging import WORKER, exists, ok, start_task
from tests.statemachine.support.driver import Driver

Request = tuple[str, dict[str, Any]]
DAY_MS = 86_400_000


class Scene:
    """An active root with failed work, and its ended child, whose own child has a record of every kind."""

    def __init__(self, feature_level: int | None = None) -> None:
        self.driver = driver = Driver(checked=False, reload_every=1_000, feature_level=feature_level)
        cursor = driver.ask("events.watch")["nextCursor"]
        self.queue = queue = driver.do("mailboxes.create", name="jobs")["id"]
        self.root = root = driver.do("scopes.create")["id"]
        self.top = top = driver.do("scopes.create", parent_id=root)["id"]
        driver.apply([driver.operation("scopes.create", parent_id=top)] * 2)  # the first step deletes only these
        run = driver.do("scopes.create", parent_id=top)["id"]
        failed, dead = self._fail(run)
        self._fail(root)
        done = start_task(driver, queue, run, "done")
        ack = {"message_id": done["messageId"], "token": done["token"]}
        ok(driver.do("messages.complete", **ack))
        once = {"scope_id": run, "key": "k"}
        once["token"] = driver.do("once.acquire", **once, **WORKER)["token"]
        ok(driver.do("once.complete", **once, result=1))
        claim = {"key": "k", "token": driver.do("claims.acquire", scope_id=run, key="k", **WORKER)["token"]}
        ok(driver.do("claims.release", **claim))
        pool = driver.do("permits.create", name="gpu", units=1)["id"]
        granted = driver.do("permits.acquire", permit_id=pool, scope_id=run, **WORKER)
        waiter = driver.do("permits.wait", permit_id=pool, scope_id=run, holder="bob", units=1)["waiterId"]
        grant = {"grant_id": granted["grantId"], "token": granted["token"]}
        ok(driver.do("grants.release", **grant))
        group = driver.do("groups.create", mailbox_id=queue, condition="ALL_TERMINAL", parent_scope_id=run)["groupId"]
        barrier = driver.do("barriers.create", scope_id=run, target=2)["id"]
        timer = driver.do("timers.create", scope_id=run, after_seconds=60)["id"]
        ok(driver.do("scopes.complete", scope_id=top))
        driver.apply(advance_ms=1)

        self.task = task = {"task_id": failed}
        box = {"mailbox_id": queue}
        self.requests: list[Request] = [
            ("scopes.list", {}),
            ("scopes.list", {"parent_id": root}),
            ("scopes.list", {"state": "ACTIVE"}),
            ("tasks.get", task),
            ("tasks.list", {}),
            ("tasks.list", box | {"state": "SUCCEEDED"}),
            ("tasks.list-failed", {}),
            ("tasks.list-failed", box),
            ("tasks.list-failed", {"scope_id": root}),
            ("messages.get", {"message_id": dead}),
            ("messages.list-dead", box),
            ("messages.dead-causes", box),
            ("mailboxes.get", box),
            ("once.get", {"scope_id": run, "key": "k"}),
            ("claims.list", {"scope_id": run, "key": "k"}),
            ("groups.get", {"group_id": group}),
            ("barriers.get", {"barrier_id": barrier}),
            ("timers.get", {"timer_id": timer}),
            ("ops.run", {"scope_id": root}),
            ("ops.queue", box),
            ("ops.attention", {}),
            ("ops.explain", {"id": failed}),
            ("ops.explain", {"id": waiter}),
            ("events.watch", {"cursor": cursor, "types": "task.succeeded", "include_tasks": True}),
            ("tasks.cancel", task),
            ("tasks.retry", task),
            ("tasks.detach", task | {"subscriber_id": "bob"}),
            ("tasks.join", task | {"subscriber_id": "bob", "scope_id": root}),
            ("messages.complete", ack),
            ("messages.requeue", {"message_id": dead}),
            ("once.complete", once | {"result": 1}),
            ("claims.release", claim),
            ("grants.release", grant),
        ]

    def _fail(self, run: str) -> tuple[str, str]:
        """Add a failed task and a dead letter, and return their IDs."""
        driver, place = self.driver, {"scope_id": run, "mailbox_id": self.queue}
        task = start_task(driver, self.queue, run, "failed")
        ok(driver.do("messages.nack", message_id=task["messageId"], token=task["token"], retry=False))
        dead = driver.do("messages.send", **place, payload=1)["messageId"]
        token = driver.do("messages.receive", **place, **WORKER)["token"]
        ok(driver.do("messages.nack", message_id=dead, token=token, retry=False, error=run))
        return task["taskId"], dead

    def hide(self, cause: str = "request") -> None:
        """Start the purge, and advance to the entry from which the run is not found."""
        if cause == "request":
            ok(self.driver.do("purges.create", scope_id=self.top))
        else:
            self.driver.wall_ms += 7 * DAY_MS
        while not self.driver.ask("scopes.get", scope_id=self.top).code:
            self.driver.apply(advance_ms=1)
        assert exists(self.driver, self.top)

    def responses(self) -> list[Any]:
        """Send all requests, and return the responses without the fields that change by themselves."""
        found = []
        for name, arguments in self.requests:
            result = (self.driver.ask if name in QUERIES else self.driver.do)(name, **arguments)
            body = {field: value for field, value in result.body.items() if field not in ("now", "nextCursor")}
            found.append((name, result.code or body))
        return found


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(purging, "STEP_RECORDS", 2)
    monkeypatch.setattr(groups, "STEP_RECORDS", 2)


@pytest.mark.parametrize("cause", ["request", "retention"])
def test_responses_do_not_change_while_the_records_are_deleted(monkeypatch: pytest.MonkeyPatch, cause: str) -> None:
    scene = Scene()
    monkeypatch.setattr(runs, "STEP_RECORDS", 2)
    scene.hide(cause)
    first = scene.responses()
    assert dict(first)["tasks.list-failed"]["total"] == dict(first)["ops.queue"]["dead"] == 1
    while exists(scene.driver, scene.top):
        scene.driver.apply(advance_ms=1)
        assert scene.responses() == first


@pytest.mark.parametrize(
    ("level", "code", "skipped", "discarded"),
    [(2, "", 1, 2), (3, "NOT_FOUND", 0, 1), (FEATURE_LEVEL, "NOT_FOUND", 0, 1)],
)
def test_operations_ignore_the_remaining_records_from_level_3(
    level: int, code: str, skipped: int, discarded: int
) -> None:
    scene = Scene(level)
    scene.hide()
    assert scene.driver.ask("tasks.get", **scene.task).code == "NOT_FOUND"
    assert scene.driver.do("tasks.cancel", **scene.task).code == code
    assert scene.driver.do("tasks.retry-many")["skipped"] == skipped
    assert scene.driver.do("messages.discard-many", mailbox_id=scene.queue)["changed"] == discarded


def test_a_group_is_not_found_while_its_members_are_deleted(driver: Driver) -> None:
    queue, run = driver.do("mailboxes.create", name="jobs")["id"], driver.do("scopes.create")["id"]
    group = driver.do("groups.create", mailbox_id=queue, condition="ALL_TERMINAL", parent_scope_id=run)
    ok(driver.do("groups.submit-many", group_id=group["groupId"], tasks=[{"taskKey": key} for key in "abc"]))
    ok(driver.do("scopes.cancel", scope_id=group["scopeId"]))
    driver.apply(advance_ms=1)
    driver.apply(advance_ms=31 * DAY_MS)
    assert len(driver.first.store.rows(MEMBERS)) == 1
    assert driver.ask("groups.get", group_id=group["groupId"]).code == "NOT_FOUND"
