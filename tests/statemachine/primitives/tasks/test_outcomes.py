"""A task ends once, and all readers see the same final state, however far the sweep lags."""

from __future__ import annotations

from typing import Any

import pytest

from runstate_statemachine.machine import SWEPT_MAX
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import CANCELLED, EXPIRED, READY, UNSETTLED
from runstate_statemachine.runs.state import STEP_RECORDS
from runstate_statemachine.schema.types import time_text
from tests.statemachine.support.driver import Driver

MANY = 3 * max(SWEPT_MAX, STEP_RECORDS)
FEW = 48
SECOND = 1_000


class Runs:
    """A driver with a run, a child run and a queue."""

    def __init__(self) -> None:
        self.driver = Driver(checked=False, reload_every=5)
        self.root = self.new_run()
        self.run = self.new_run(parent_id=self.root)
        self.box = str(self.driver.do("mailboxes.create", name="jobs")["id"])

    def new_run(self, **given: Any) -> str:
        return str(self.driver.do("scopes.create", **given)["id"])

    def submit(self, count: int, prefix: str = "k", **given: Any) -> list[str]:
        """Submit that many tasks and return their IDs."""
        found = []
        arguments = {"scope_id": self.run, "mailbox_id": self.box, **given}
        for start in range(0, count, 256):
            keys = [f"{prefix}{number}" for number in range(start, min(count, start + 256))]
            operations = [self.driver.operation("tasks.submit", task_key=key, **arguments) for key in keys]
            found += [str(result["taskId"]) for result in self.driver.apply(operations)]
        return found

    def admit(self, **given: Any) -> Any:
        arguments = {"scope_id": self.root, "mailbox_id": self.box, "holder": "ann", "holder_session": "s1", **given}
        return self.driver.do("tasks.admit", include_descendants=True, **arguments)

    def told(self, task: str) -> tuple[str, str | None]:
        found = self.driver.ask("tasks.get", task_id=task)
        return found["state"], found.body.get("outcomeReason")

    def in_seconds(self, seconds: int) -> str:
        return time_text(self.driver.wall_ms + seconds * SECOND)

    def unswept(self) -> int:
        """Count the records that are not yet marked as ended."""
        rows = self.driver.first.store.rows(MESSAGES).all()
        return sum(message.state in UNSETTLED for message in rows)


@pytest.fixture
def runs() -> Runs:
    return Runs()


# ---------------------------------------------------------------------- a subtree that ends


def test_readers_see_all_pending_tasks_cancelled_as_their_run_ends(runs: Runs) -> None:
    tasks = runs.submit(MANY)
    beside = runs.submit(1, "beside", scope_id=runs.root, priority=-1)
    runs.driver.do("scopes.cancel", scope_id=runs.run)
    assert runs.unswept() == MANY + 1
    assert {runs.told(task) for task in tasks} == {("CANCELLED", "scope_cancelled")}
    listed = runs.driver.ask("tasks.list", scope_id=runs.run, state="CANCELLED", limit=1000)["tasks"]
    assert len(listed) == MANY
    assert runs.driver.ask("tasks.list", scope_id=runs.run, state="PENDING")["tasks"] == []
    counted = runs.driver.ask("mailboxes.get", mailbox_id=runs.box)
    assert (counted["ready"], counted["leased"]) == (1, 0)
    assert runs.admit()["taskId"] == beside[0], "it skips all of them"


def test_cancellations_are_recorded_in_bounded_steps(runs: Runs) -> None:
    runs.submit(MANY)
    runs.driver.do("scopes.cancel", scope_id=runs.run)
    left = [runs.unswept()]
    while left[-1]:
        runs.driver.apply(advance_ms=1)
        left.append(runs.unswept())
        assert left[-2] - left[-1] <= STEP_RECORDS, left
        assert len(left) < 2 + 2 * MANY // STEP_RECORDS, left
    assert runs.told(runs.submit(1, "later", scope_id=runs.root)[0]) == ("PENDING", None)


# ---------------------------------------------------------------------- readers see one outcome


@pytest.fixture
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the sweep and the cleanup of a run take three entries for FEW tasks."""
    monkeypatch.setattr("runstate_statemachine.machine.SWEPT_MAX", FEW // 3)
    monkeypatch.setattr("runstate_statemachine.runs.state.STEP_RECORDS", FEW // 3)


def statuses(runs: Runs, tasks: list[str]) -> set[tuple[str, str | None]]:
    return {runs.told(task) for task in tasks}


@pytest.mark.usefixtures("small_steps")
def test_cancelled_task_does_not_expire_before_the_sweep(runs: Runs) -> None:
    tasks = runs.submit(FEW, deadline=runs.in_seconds(1))
    runs.driver.do("scopes.cancel", scope_id=runs.run)
    cancelled = {("CANCELLED", "scope_cancelled")}
    assert statuses(runs, tasks) == cancelled
    runs.driver.apply(advance_ms=SECOND)
    assert 0 < runs.unswept() < FEW
    assert statuses(runs, tasks) == cancelled, "its deadline came later than that"
    runs.driver.settle_due()
    assert statuses(runs, tasks) == cancelled
    assert {message.state for message in runs.driver.first.store.rows(MESSAGES).all()} == {CANCELLED}


@pytest.mark.usefixtures("small_steps")
def test_expired_task_is_not_cancelled_before_the_sweep(runs: Runs) -> None:
    tasks = runs.submit(FEW, deadline=runs.in_seconds(1))
    runs.driver.advance(2 * SECOND)
    runs.driver.do("scopes.cancel", scope_id=runs.run)
    expired = {("EXPIRED", "deadline")}
    assert 0 < runs.unswept() < FEW
    assert statuses(runs, tasks) == expired
    runs.driver.settle_due()
    assert statuses(runs, tasks) == expired
    assert {message.state for message in runs.driver.first.store.rows(MESSAGES).all()} == {EXPIRED}


@pytest.mark.usefixtures("small_steps")
def test_simultaneous_lease_and_deadline_expiry_give_one_outcome(runs: Runs) -> None:
    """A lease and a deadline expire in one entry. A reader sees the same outcome before and after the sweep."""
    tasks = runs.submit(FEW, deadline=runs.in_seconds(30))
    admit = runs.driver.operation(
        "tasks.admit", scope_id=runs.run, mailbox_id=runs.box, holder="a", holder_session="s", lease_seconds=30
    )
    runs.driver.apply([admit] * FEW)
    runs.driver.apply(advance_ms=30 * SECOND)
    first = [runs.told(task) for task in tasks]
    runs.driver.settle_due()
    assert [runs.told(task) for task in tasks] == first


@pytest.mark.parametrize("then", ["its run ends", "its deadline passes", "it has another attempt after all"])
@pytest.mark.usefixtures("small_steps")
def test_outcome_reported_after_mass_lease_expiry_never_changes(runs: Runs, then: str) -> None:
    driver = runs.driver
    driver.do("mailboxes.change", mailbox_id=runs.box, max_attempts=1)
    tasks = runs.submit(FEW, deadline=runs.in_seconds(6))
    admit = driver.operation(
        "tasks.admit", scope_id=runs.run, mailbox_id=runs.box, holder="a", holder_session="s", lease_seconds=5
    )
    driver.apply([admit] * FEW)
    driver.apply(advance_ms=5 * SECOND)
    first = {task: end for task in tasks if (end := runs.told(task))[0] != "PENDING"}
    assert first
    match then:
        case "its run ends":
            driver.do("scopes.cancel", scope_id=runs.run)
        case "its deadline passes":
            driver.advance(SECOND)
        case _:
            driver.do("mailboxes.change", mailbox_id=runs.box, max_attempts=2)
    driver.settle_due()
    assert {task: runs.told(task) for task in first} == first


# ---------------------------------------------------------------------- backlog capacity


def test_pending_tasks_of_an_ended_run_do_not_fill_the_backlog(runs: Runs) -> None:
    driver = runs.driver
    driver.do("mailboxes.change", mailbox_id=runs.box, backlog_limit=SWEPT_MAX + 2)
    live = [runs.new_run(parent_id=runs.root) for _ in range(3)]
    for number, run in enumerate(live[:2]):
        runs.submit(1, f"live{number}", scope_id=run)
    runs.submit(SWEPT_MAX)
    submit = driver.operation("tasks.submit", scope_id=live[2], mailbox_id=runs.box, task_key="more")
    cancel = driver.operation("scopes.cancel", scope_id=runs.run)
    refused, _, taken = driver.apply([submit, cancel, submit])
    assert (refused.code, taken.status) == ("BACKLOG_FULL", 201)
    # Only as many tasks as necessary were swept.
    assert runs.unswept() == SWEPT_MAX + 2
    states = [message.state for message in driver.first.store.rows(MESSAGES).all()]
    assert states.count(CANCELLED) == 1
    assert states.count(READY) == SWEPT_MAX + 2


def test_running_task_of_an_ended_run_counts_towards_the_backlog(runs: Runs) -> None:
    driver = runs.driver
    driver.do("mailboxes.change", mailbox_id=runs.box, backlog_limit=1)
    runs.submit(1)
    held = runs.admit()
    driver.do("scopes.cancel", scope_id=runs.run)
    given = {"scope_id": runs.root, "mailbox_id": runs.box, "task_key": "more"}
    assert driver.do("tasks.submit", **given).code == "BACKLOG_FULL"
    driver.do("messages.complete", message_id=held["messageId"], token=held["token"])
    assert driver.do("tasks.submit", **given).status == 201
