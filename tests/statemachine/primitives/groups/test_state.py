"""Task groups: a single outcome, wakeups, what readers see before the sweep, and bounded work per entry."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from runstate_statemachine.core.context import Context
from runstate_statemachine.core.events import EVENTS
from runstate_statemachine.primitives.groups import notifications
from runstate_statemachine.primitives.groups import state as groups
from runstate_statemachine.primitives.groups.members import MEMBERS, Counts
from runstate_statemachine.primitives.groups.notifications import NOTIFICATIONS
from runstate_statemachine.primitives.groups.state import (
    FAILED,
    FINALIZED,
    GROUPS,
    GROUPS_MAX,
    STEP_RECORDS,
    UNREACHABLE,
    Group,
    decision,
)
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import SUCCEEDED, UNSETTLED
from runstate_statemachine.runs.state import RUNS
from runstate_statemachine.schema.log_entry import SYSTEM
from runstate_statemachine.schema.types import time_text
from tests.statemachine.runs.test_space_deletion import remains
from tests.statemachine.support.driver import Driver
from tests.statemachine.support.result import Result

DAY_MS = 86_400_000
ENTRY_CHANGES_MAX = 1_100  # cleanup work for one group in one entry


class Work:
    """A queue and a run in a driver's space, with helpers for groups."""

    def __init__(self, driver: Driver, **where: Any) -> None:
        self.driver, self.where = driver, where
        self.box: str = driver.do("mailboxes.create", name="jobs", **where)["id"]
        self.run: str = driver.do("scopes.create", **where)["id"]

    def group(self, condition: str = "ALL_TERMINAL", *, ms: int | None = None, **given: Any) -> Result:
        """Create a group below the run, with a deadline `ms` from now."""
        given = {"parent_scope_id": self.run, **given}
        if ms is not None:
            given["deadline"] = time_text(self.driver.wall_ms + ms)
        made = self.driver.do("groups.create", mailbox_id=self.box, condition=condition, **given, **self.where)
        assert made.status == 201, made
        return made

    def submit(self, group: Result, key: str, **given: Any) -> str:
        made = self.driver.do("groups.submit", group_id=group["groupId"], task_key=key, input=1, **given, **self.where)
        return str(made["taskId"])

    def fill(self, group: Result, count: int) -> None:
        for first in range(0, count, 500):
            keys = [f"k{number:06}" for number in range(first, min(first + 500, count))]
            call = {"group_id": group["groupId"], "input": 1, **self.where}
            made = self.driver.apply([self.driver.operation("groups.submit", task_key=key, **call) for key in keys])
            assert {one.status for one in made} == {201}

    def outside(self, key: str) -> str:
        """Submit a task in the run, outside any group."""
        task = {"scope_id": self.run, "mailbox_id": self.box, "task_key": key, "input": 1}
        return str(self.driver.do("tasks.submit", **task, **self.where)["taskId"])

    def take(self, scope_id: str | None = None) -> Result:
        caller = {"scope_id": scope_id or self.run, "holder": "w", "holder_session": "s", "include_descendants": True}
        return self.driver.do("messages.receive", mailbox_id=self.box, **caller, **self.where)

    def complete(self, taken: Result) -> Result:
        message_id = taken["message"]["id"]
        return self.driver.do("messages.complete", message_id=message_id, token=taken["token"], **self.where)

    def look(self, group: Result) -> Result:
        return self.driver.ask("groups.get", group_id=group["groupId"], **self.where)

    def told(self, group: Result) -> tuple[str, str | None, str | None]:
        seen = self.look(group)
        return seen["state"], seen["outcome"], seen["outcomeReason"]

    def reason(self, task_id: str) -> tuple[str, str | None]:
        task = self.driver.ask("tasks.get", task_id=task_id, **self.where)
        return task["state"], task.body.get("outcomeReason")

    def stored(self, group: Result) -> str:
        return self.driver.first.store.rows(GROUPS)[group["groupId"]].state


@pytest.fixture
def work(driver: Driver) -> Work:
    return Work(driver)


@pytest.fixture
def many() -> Work:
    """For tests of many records."""
    return Work(Driver(checked=False, reload_every=50))


def changes(driver: Driver) -> int:
    """Return how many records the next empty entry changes, excluding events."""
    store = driver.first.store
    counted = 0
    settle = store.commit

    def counting() -> Any:
        nonlocal counted
        counted = sum(rows.table is not EVENTS for rows, *_ in store.changes)
        return settle()

    store.commit = counting  # type: ignore[method-assign]
    driver.apply(advance_ms=1)
    store.commit = settle  # type: ignore[method-assign]
    return counted


# ---------------------------------------------------------------------- the decision


def test_second_decision_fails_an_assertion(work: Work) -> None:
    made = work.group()
    driver = work.driver
    driver.do("groups.close", group_id=made["groupId"])
    machine = driver.first
    context = Context(
        machine.store, driver.space, SYSTEM, machine.index + 1, machine.lease_now_ms, machine.wall_now_ms,
        position=0, entropy=bytes(16),
    )  # fmt: skip
    decided = machine.store.rows(GROUPS)[made["groupId"]]
    with pytest.raises(AssertionError):
        groups._decide(context, decided, FAILED, UNREACHABLE)
    assert not machine.store.changes


def test_only_the_decision_wakes_waiters(work: Work) -> None:
    made = work.group("FIRST_ACCEPTED")
    topic = (GROUPS.name, made["groupId"])
    task_id = work.submit(made, "a")
    assert topic not in work.driver.applied.touched
    taken = work.take()
    work.complete(taken)
    assert topic not in work.driver.applied.touched
    work.driver.do("groups.accept", group_id=made["groupId"], task_id=task_id)
    assert topic in work.driver.applied.touched


def test_ended_ancestor_run_wakes_waiters(work: Work) -> None:
    made = work.group()
    topics = set(groups.topics(work.driver.first.view(work.driver.space, work.driver.actor), made["groupId"]))
    work.driver.do("scopes.cancel", scope_id=work.run)
    assert topics & set(work.driver.applied.touched)
    assert work.told(made) == (FINALIZED, FAILED, "scope_cancelled")


def test_members_running_at_the_decision_finish_uncounted(work: Work) -> None:
    made = work.group("FIRST_ACCEPTED")
    ids = [work.submit(made, key) for key in "abcd"]
    taken = [work.take() for _ in range(4)]
    work.complete(taken[0])
    work.driver.do("groups.accept", group_id=made["groupId"], task_id=ids[0])
    work.complete(taken[1])
    nack = {"message_id": taken[2]["message"]["id"], "token": taken[2]["token"], "retry": True}
    work.driver.do("messages.nack", **nack)
    work.driver.advance(30_000)
    assert work.reason(ids[3])[0] == "RUNNING", "no entry has come since"
    work.driver.apply()
    assert work.reason(ids[1]) == ("SUCCEEDED", None)
    assert work.reason(ids[2]) == ("CANCELLED", "group_finalized")
    assert work.reason(ids[3]) == ("CANCELLED", "group_finalized")
    seen = work.look(made)
    assert [seen[name] for name in ("members", "accepted", "rejected")] == [4, 1, 0]


def test_a_group_has_a_bounded_number_of_members(work: Work, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(groups, "MEMBERS_MAX", 2)
    made = work.group()
    for key in "ab":
        work.submit(made, key)
    call = {"group_id": made["groupId"], "task_key": "c", "input": 1}
    assert work.driver.do("groups.submit", **call).code == "CONFLICT"
    assert work.driver.do("groups.submit", **{**call, "task_key": "a"}).status == 200
    assert work.driver.do("groups.join", group_id=made["groupId"], task_id=work.outside("d")).code == "CONFLICT"


# ---------------------------------------------------------------------- effective state before the sweep


def test_deadline_decides_the_group_before_the_sweep(many: Work, monkeypatch: pytest.MonkeyPatch) -> None:
    """More groups are due than one sweep handles. The unswept ones must look the same as the swept ones."""
    driver = many.driver
    monkeypatch.setattr("runstate_statemachine.machine.SWEPT_MAX", 8)
    made = [many.group("FIRST_ACCEPTED", ms=1_000) for _ in range(12)]
    tasks = [many.submit(group, "a") for group in made]
    caller: dict[str, Any] = {"scope_id": many.run, "holder": "w", "holder_session": "s", "include_descendants": True}
    calls = [
        driver.operation("messages.receive", mailbox_id=many.box, **caller),
        driver.operation("groups.submit", group_id=made[-1]["groupId"], task_key="b", input=1),
    ]
    taken, submitted = driver.apply(calls, advance_ms=1_000)
    assert taken.status == 204, "no more tasks are delivered"
    assert submitted.code == "CONFLICT"
    stored = [many.stored(group) for group in made]
    assert (stored[0], stored[-1]) == (FINALIZED, "OPEN"), "the first is swept, and the last is not"

    def everywhere() -> set[tuple[Any, ...]]:
        scopes = [driver.ask("scopes.get", scope_id=group["scopeId"])["effective"] for group in made]
        return {
            (*many.told(group), *many.reason(task_id), scope)
            for group, task_id, scope in zip(made, tasks, scopes, strict=True)
        }

    decided = {(FINALIZED, FAILED, "deadline", "CANCELLED", "group_finalized", "COMPLETED")}
    assert everywhere() == decided
    driver.settle_due()
    driver.apply(advance_ms=1)
    driver.settle_due()
    assert everywhere() == decided
    assert {many.stored(group) for group in made} == {FINALIZED}


def test_deadline_during_cleanup_does_not_change_the_cancellation_reason(
    many: Work, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The group's deadline passes during the long cleanup of its parent run, and changes nothing."""
    driver = many.driver
    big, made = many.group(), many.group("FIRST_ACCEPTED", ms=1_000)
    monkeypatch.setattr("runstate_statemachine.runs.state.STEP_RECORDS", 16)
    many.fill(big, 5 * 16)
    task_id = many.submit(made, "a")
    driver.do("scopes.cancel", scope_id=many.run)
    expected = (FINALIZED, FAILED, "scope_cancelled"), ("CANCELLED", "scope_cancelled")
    assert (many.told(made), many.reason(task_id)) == expected
    driver.apply(wall_ms=driver.wall_ms + 2_000)
    assert many.driver.first.store.rows(MESSAGES)["msg" + task_id[3:]].state in UNSETTLED
    assert (many.told(made), many.reason(task_id)) == expected
    for _ in range(10):
        driver.apply(advance_ms=1)
    assert many.stored(made) == FINALIZED
    assert (many.told(made), many.reason(task_id)) == expected


@pytest.mark.parametrize(
    ("run_ms", "reasons"),
    [
        (999, ("scope_cancelled", "scope_cancelled")),
        (1_000, ("deadline", "group_finalized")),
        (1_001, ("deadline", "group_finalized")),
    ],
)
def test_earlier_of_run_and_group_deadline_gives_the_reason(work: Work, run_ms: int, reasons: tuple[str, str]) -> None:
    driver = work.driver
    parent = driver.do("scopes.create", deadline=time_text(driver.wall_ms + run_ms))["id"]
    made = work.group(ms=1_000, parent_scope_id=parent)
    task_id = work.submit(made, "a")
    driver.apply(advance_ms=5_000)  # both have passed, and are swept in one entry
    assert work.told(made) == (FINALIZED, FAILED, reasons[0])
    assert work.reason(task_id) == ("CANCELLED", reasons[1])
    driver.settle_due()
    driver.apply(advance_ms=1)
    assert work.told(made) == (FINALIZED, FAILED, reasons[0])
    assert work.reason(task_id) == ("CANCELLED", reasons[1])


def test_gate_expiring_before_its_group_causes_no_internal_error(work: Work) -> None:
    """This can follow an internal error, which defers the group's due item until the sweep is over."""
    driver = work.driver
    made = work.group(ms=1_000)
    gate = driver.first.store.rows(RUNS)[made["scopeId"]]
    ended = {"state": "COMPLETED", "cancels_as": "group_finalized", "ended_at_ms": gate.deadline_ms}
    driver.write(RUNS, msgspec.structs.replace(gate, **ended))
    assert work.told(made) == (FINALIZED, FAILED, "deadline")
    driver.apply(advance_ms=1_000)
    assert work.stored(made) == FINALIZED
    assert work.told(made) == (FINALIZED, FAILED, "deadline")


def test_the_end_of_the_gate_of_a_decided_group_changes_nothing(work: Work) -> None:
    made = work.group("FIRST_ACCEPTED", ms=1_000)
    ids = [work.submit(made, key) for key in "ab"]
    work.complete(work.take())
    work.driver.do("groups.accept", group_id=made["groupId"], task_id=ids[0])
    for end in ("scopes.cancel", "scopes.complete"):
        assert work.driver.do(end, scope_id=made["scopeId"])["storedState"] == "COMPLETED"
    work.driver.apply(advance_ms=2_000)
    assert work.told(made) == (FINALIZED, SUCCEEDED, "accepted")
    assert work.reason(ids[1]) == ("CANCELLED", "group_finalized")


# ---------------------------------------------------------------------- bounded work


@pytest.mark.slow
def test_large_group_is_cancelled_at_once_and_cleaned_up_in_bounded_steps(many: Work) -> None:
    driver, count = many.driver, 6 * STEP_RECORDS
    made = many.group("ALL_TERMINAL", expected_members=count)
    many.fill(made, count)
    assert many.told(made)[0] == "SEALED"
    driver.do("scopes.cancel", scope_id=made["scopeId"])
    assert many.stored(made) == "SEALED"
    assert many.told(made) == (FINALIZED, FAILED, "scope_cancelled")
    states = {task["state"] for task in driver.ask("tasks.list", scope_id=made["scopeId"], limit=1000)["tasks"]}
    assert states == {"CANCELLED"}
    steps = []
    while driver.first.due_lease_ms is not None:
        steps.append(changes(driver))
        assert many.told(made) == (FINALIZED, FAILED, "scope_cancelled")
    assert len(steps) >= 6
    assert max(steps) <= ENTRY_CHANGES_MAX
    assert [many.look(made)[name] for name in ("members", "accepted", "rejected")] == [count, 0, 0]


@pytest.mark.slow
def test_group_is_decided_when_cleanup_cancels_its_last_member(many: Work) -> None:
    driver, count = many.driver, 3 * STEP_RECORDS
    elsewhere = driver.do("scopes.create")["id"]
    made = many.group("ALL_TERMINAL", expected_members=count)
    for first in range(0, count, STEP_RECORDS):
        keys = [f"k{number:06}" for number in range(first, first + STEP_RECORDS)]
        task = {"scope_id": elsewhere, "mailbox_id": many.box, "input": 1}
        tasks = driver.apply([driver.operation("tasks.submit", task_key=key, **task) for key in keys])
        call = {"group_id": made["groupId"]}
        driver.apply([driver.operation("groups.join", task_id=one["taskId"], **call) for one in tasks])
    driver.do("scopes.cancel", scope_id=elsewhere)
    rejected, steps = [0], []
    while driver.first.due_lease_ms is not None:
        steps.append(changes(driver))
        rejected.append(many.look(made)["rejected"])
    assert rejected[-1] == count
    assert rejected == sorted(rejected)
    assert len(steps) >= 3
    assert max(steps) <= ENTRY_CHANGES_MAX
    assert many.told(made) == (FINALIZED, SUCCEEDED, "all_terminal")


@pytest.mark.parametrize("changes_max", [notifications.CHANGES_MAX, 30])
def test_task_decides_its_groups_in_one_entry_up_to_the_change_limit(
    many: Work, changes_max: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(notifications, "CHANGES_MAX", changes_max)
    driver = many.driver
    task_id = many.outside("shared")
    made = [many.group("ALL_TERMINAL", expected_members=1) for _ in range(GROUPS_MAX)]
    for group in made:
        assert driver.do("groups.join", group_id=group["groupId"], task_id=task_id)["state"] == "SEALED"
    more = driver.do("groups.join", group_id=many.group()["groupId"], task_id=task_id)
    assert more.code == "CONFLICT"
    driver.do("tasks.cancel", task_id=task_id)
    decided = [many.stored(group) for group in made].count(FINALIZED)
    if changes_max == 30:
        assert 0 < decided < GROUPS_MAX
        assert len(driver.first.store.rows(NOTIFICATIONS)) == 1
    else:
        assert decided == GROUPS_MAX
    assert changes(driver) <= ENTRY_CHANGES_MAX
    assert {many.told(group) for group in made} == {(FINALIZED, SUCCEEDED, "all_terminal")}
    assert not len(driver.first.store.rows(NOTIFICATIONS))
    assert driver.do("groups.join", group_id=many.group()["groupId"], task_id=task_id).status == 200, "it has ended"


def test_decision_stands_if_the_run_ends_later_in_the_entry(work: Work) -> None:
    driver = work.driver
    task_id, above = work.outside("shared"), driver.do("scopes.create")["id"]
    made = [work.group("ALL_TERMINAL", expected_members=1, parent_scope_id=above) for _ in range(3)]
    for group in made:
        driver.do("groups.join", group_id=group["groupId"], task_id=task_id)
    driver.apply([driver.operation("tasks.cancel", task_id=task_id), driver.operation("scopes.cancel", scope_id=above)])
    assert {work.told(group) for group in made} == {(FINALIZED, SUCCEEDED, "all_terminal")}


@pytest.mark.parametrize("call", ["groups.join", "groups.submit", "tasks.submit", "messages.send"])
def test_rejects_new_work_whose_run_ends_while_freeing_backlog(driver: Driver, call: str) -> None:
    """A task of a cancelled run decides a group, which ends the run in which another group was created."""
    box = driver.do("mailboxes.create", name="small", backlog_limit=1)["id"]
    elsewhere = driver.do("scopes.create")["id"]
    task_id = driver.do("tasks.submit", scope_id=elsewhere, mailbox_id=box, task_key="t")["taskId"]
    upper = driver.do("groups.create", mailbox_id=box, condition="FIRST_ACCEPTED")
    driver.do("groups.join", group_id=upper["groupId"], task_id=task_id)
    driver.do("groups.close", group_id=upper["groupId"])
    lower = driver.do("groups.create", mailbox_id=box, condition="ALL_TERMINAL", parent_scope_id=upper["scopeId"])
    arguments: dict[str, Any] = {
        "groups.join": {"group_id": lower["groupId"], "task_id": task_id},
        "groups.submit": {"group_id": lower["groupId"], "task_key": "x", "input": 1},
        "tasks.submit": {"scope_id": upper["scopeId"], "mailbox_id": box, "task_key": "x", "input": 1},
        "messages.send": {"scope_id": upper["scopeId"], "mailbox_id": box, "payload": 1},
    }[call]
    cancel = driver.operation("scopes.cancel", scope_id=elsewhere)
    assert driver.apply([cancel, driver.operation(call, **arguments)])[1].code == "SCOPE_CANCELLED"


def test_decided_groups_do_not_count_towards_a_tasks_group_limit(many: Work) -> None:
    driver = many.driver
    task_id = many.outside("shared")
    for _ in range(GROUPS_MAX + 2):  # the client gives up and retries
        group = many.group("ALL_TERMINAL", expected_members=1)
        assert driver.do("groups.join", group_id=group["groupId"], task_id=task_id)["state"] == "SEALED"
        driver.do("scopes.cancel", scope_id=group["scopeId"])
    last = many.group("ALL_TERMINAL", expected_members=1)
    driver.do("groups.join", group_id=last["groupId"], task_id=task_id)
    driver.do("tasks.cancel", task_id=task_id)
    driver.settle_due()
    assert many.told(last) == (FINALIZED, SUCCEEDED, "all_terminal")
    assert many.told(group) == (FINALIZED, FAILED, "scope_cancelled")


def test_groups_are_notified_of_a_task_purged_as_it_ends(work: Work) -> None:
    driver = work.driver
    elsewhere = driver.do("scopes.create")["id"]
    task = {"scope_id": elsewhere, "mailbox_id": work.box, "task_key": "k", "input": 1}
    task_id = driver.do("tasks.submit", **task)["taskId"]
    made = [work.group("ALL_TERMINAL", expected_members=1) for _ in range(3)]
    for group in made:
        driver.do("groups.join", group_id=group["groupId"], task_id=task_id)
    message = driver.first.store.rows(MESSAGES)["msg" + task_id[3:]]
    driver.do("scopes.cancel", scope_id=elsewhere)
    driver.apply(wall_ms=driver.wall_ms + 8 * DAY_MS)  # it ends and its run is purged in one entry
    assert message.id not in driver.first.store.rows(MESSAGES)
    driver.settle_due()
    assert {work.told(group) for group in made} == {(FINALIZED, SUCCEEDED, "all_terminal")}


# ---------------------------------------------------------------------- purging


def test_purge_deletes_members_in_bounded_steps(many: Work) -> None:
    driver = many.driver
    made = many.group()
    many.fill(made, 2 * STEP_RECORDS + 10)
    driver.do("scopes.cancel", scope_id=made["scopeId"])
    driver.settle_due()
    for _ in range(10):
        driver.apply(advance_ms=1)
    members = driver.first.store.rows(MEMBERS)
    driver.apply(advance_ms=30 * DAY_MS - 11)
    assert len(members) == 2 * STEP_RECORDS + 10
    driver.apply(advance_ms=1)
    assert len(members) == STEP_RECORDS + 10
    while len(members) or len(driver.first.store.rows(MESSAGES)):
        before = len(members) + len(driver.first.store.rows(MESSAGES))
        driver.apply(advance_ms=1)
        assert len(members) + len(driver.first.store.rows(MESSAGES)) < before
    assert many.look(made).code == "NOT_FOUND"
    assert made["scopeId"] not in driver.first.store.rows(RUNS)


def test_purged_run_removes_its_groups(work: Work) -> None:
    for number in range(3):
        made = work.group(expected_members=2, ms=10_000 if number else None)
        work.submit(made, "a")
    work.driver.do("scopes.cancel", scope_id=work.run)
    work.driver.settle_due()
    work.driver.advance(8 * DAY_MS)
    work.driver.settle_due()
    store = work.driver.first.store
    assert (len(store.rows(GROUPS)), len(store.rows(MEMBERS))) == (0, 0)
    assert (len(store.rows(NOTIFICATIONS)), len(store.rows(MESSAGES))) == (0, 0)


def test_space_deletion_removes_groups(driver: Driver) -> None:
    space = driver.new_space("gone")
    work = Work(driver, space=space, actor=driver.key("gone", "work", "read", "resource_config", space=space))
    made = [work.group(), work.group("FIRST_ACCEPTED", parent_scope_id=None), work.group(ms=1_000)]
    beside = driver.do("scopes.create", parent_id=work.run, **work.where)["id"]  # it is deleted after the gates
    task = {"scope_id": beside, "mailbox_id": work.box, "task_key": "shared", "input": 1}
    shared = driver.do("tasks.submit", **task, **work.where)["taskId"]
    for group in made:
        work.submit(group, "a")
        driver.do("groups.join", group_id=group["groupId"], task_id=shared, **work.where)
    driver.do("groups.close", group_id=made[0]["groupId"], **work.where)
    work.take(made[0]["scopeId"])
    driver.do("spaces.delete", space_id=space)
    driver.advance(1_000)
    driver.settle_due()
    driver.apply(advance_ms=1)
    driver.settle_due()
    assert remains(driver, space) == []
    driver.advance(40 * DAY_MS)
    driver.settle_due()


def test_decision_matches_the_specification_for_all_small_groups() -> None:
    """Check every combination of counts in a small group against the specification."""
    for condition, threshold in (
        ("FIRST_ACCEPTED", None),
        ("N_ACCEPTED", 1),
        ("N_ACCEPTED", 3),
        ("ALL_TERMINAL", None),
    ):
        for state in ("OPEN", "SEALED"):
            group = Group("grp", "spc", "scp", None, "mbx", condition, threshold, None, None, state, created_at_ms=0)
            for members in range(5):
                for ended in range(members + 1):
                    for accepted in range(ended + 1):
                        for rejected in range(ended - accepted + 1):
                            there = Counts(members, accepted, rejected, ended)
                            expected = None
                            if condition == "ALL_TERMINAL":
                                if state == "SEALED" and ended == members:
                                    expected = ("SUCCEEDED", "all_terminal")
                            elif accepted >= (threshold or 1):
                                expected = ("SUCCEEDED", "accepted")
                            elif state == "SEALED" and accepted + (members - accepted - rejected) < (threshold or 1):
                                expected = ("FAILED", "unreachable")
                            assert decision(group, there) == expected
