"""A group that no caller decides is purged by its retention period and by a purge of results."""

from __future__ import annotations

import pytest

from runstate_statemachine.primitives.groups import state as groups
from runstate_statemachine.primitives.groups.members import MEMBERS
from runstate_statemachine.primitives.groups.state import GROUPS, UNDATED
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.runs import purging
from runstate_statemachine.runs.state import RUNS
from runstate_statemachine.schema.types import time_text
from tests.statemachine.primitives.groups.test_state import DAY_MS, Work
from tests.statemachine.support.driver import Driver

HOUR_MS = 3_600_000


@pytest.fixture
def work():
    return Work(Driver(reload_every=5))


def undecided(work, submitted=2, **given):
    """Create a group that needs two verdicts, and complete the tasks that its caller submitted."""
    group = work.group("N_ACCEPTED", threshold=2, expected_members=2, **given)
    work.fill(group, submitted)
    for _ in range(submitted):
        work.complete(work.take())
    return group


def wait(work, ms):
    work.driver.advance(ms)
    work.driver.settle_due()


def purge(work, days):
    started = work.driver.do("purges.create", scope_id=work.run, results_older_than_seconds=days * 86_400)
    work.driver.settle_due()
    done = work.driver.ask("purges.get", purge_id=started["id"])
    assert done["state"] == "DONE"
    assert min(done["freedRecords"], done["freedBytes"]) >= 0


def only_the_run_remains(work):
    return [len(work.driver.first.store.rows(table)) for table in (RUNS, GROUPS, MEMBERS, MESSAGES)] == [1, 0, 0, 0]


@pytest.mark.parametrize(
    ("given", "days"),
    [
        ({"name": "notes"}, 30),
        ({"name": "notes", "submitted": 1}, 30),
        ({"submitted": 0}, 30),
        ({"submitted": 0, "parent_scope_id": None}, 30),
        ({"ttl_ms": 3 * DAY_MS}, 3),
        ({"ttl_ms": 0}, 1),
        ({"ttl_ms": 0, "submitted": 1}, 30),
    ],
)
def test_undecided_group_is_deleted_after_its_retention(work, given, days):
    group = undecided(work, **given)
    wait(work, days * DAY_MS - 1)
    assert work.look(group)["outcome"] is None
    wait(work, HOUR_MS)
    assert only_the_run_remains(work)


@pytest.mark.parametrize("submitted", [0, 1, 2])
def test_purge_of_results_deletes_an_undecided_group_of_that_age(work, submitted):
    group = undecided(work, submitted, name="notes")
    wait(work, 2 * DAY_MS)
    purge(work, 3)
    assert work.look(group)["outcome"] is None
    purge(work, 2)
    assert only_the_run_remains(work)
    assert work.group(name="notes")["created"]


@pytest.mark.parametrize("joined", [False, True])
def test_age_counts_from_the_end_of_the_last_member(work, joined):
    group = undecided(work, 1, name="notes")
    if joined:
        work.driver.do("groups.join", group_id=group["groupId"], task_id=work.outside("slow"))
    else:
        work.submit(group, "slow")
    for days in (400, 20):
        wait(work, days * DAY_MS)
        purge(work, 0)
    work.complete(work.take())
    wait(work, 30 * DAY_MS - 1)
    purge(work, 30)
    assert work.look(group)["state"] == "SEALED"
    wait(work, 1)
    assert work.look(group).code == "NOT_FOUND"


@pytest.mark.parametrize("operation", ["tasks.submit", "messages.send", "scopes.create", "once.acquire"])
def test_other_work_in_its_run_keeps_a_group(work, operation):
    group = undecided(work, 0)
    gate = group["scopeId"]
    arguments = {
        "tasks.submit": {"scope_id": gate, "mailbox_id": work.box, "task_key": "k"},
        "messages.send": {"scope_id": gate, "mailbox_id": work.box, "payload": 1},
        "scopes.create": {"parent_id": gate},
        "once.acquire": {"scope_id": gate, "key": "k", "holder": "w", "holder_session": "s"},
    }
    assert not work.driver.do(operation, **arguments[operation]).code
    work.driver.wall_ms += 31 * DAY_MS
    purge(work, 0)
    assert work.look(group)["state"] == "OPEN"


def test_failed_member_outlasts_the_ttl_and_a_purge(work):
    group = work.group("FIRST_ACCEPTED", expected_members=2, ttl_ms=0)
    succeeded, failed = work.submit(group, "a"), work.submit(group, "b")
    work.complete(work.take())
    taken = work.take()
    work.driver.do("messages.nack", message_id=taken["message"]["id"], token=taken["token"], retry=False)
    wait(work, 3 * DAY_MS)
    assert work.look(group)["state"] == "SEALED"
    purge(work, 2)
    assert work.driver.ask("tasks.get", task_id=succeeded).code == "NOT_FOUND"
    wait(work, 26 * DAY_MS)
    assert not work.driver.do("tasks.retry", task_id=failed).code


def test_deadline_or_longer_retention_keeps_a_group(work):
    parent = work.driver.do("scopes.create", deadline=time_text(work.driver.wall_ms + 90 * DAY_MS))["id"]
    made = work.group(), work.group(ms=90 * DAY_MS), work.group(parent_scope_id=parent)
    work.driver.do("spaces.change", space_id=work.driver.space, settings={"resultDays": 60})
    wait(work, 59 * DAY_MS)
    assert [work.look(group).status for group in made] == [200, 200, 200]
    wait(work, DAY_MS)
    assert [work.look(group).status for group in made] == [404, 200, 200]


def test_groups_from_level_3_are_dated_in_steps_and_age_from_the_raise(monkeypatch):
    monkeypatch.setattr(groups, "STEP_RECORDS", 3)
    work = Work(Driver(reload_every=5, feature_level=3))
    made = [undecided(work, submitted) for submitted in (0, 0, 1, 2)]
    wait(work, 400 * DAY_MS)
    purge(work, 0)
    work.driver.raise_feature_level(4)
    for left in (1, 0):
        work.driver.apply(advance_ms=1)
        assert work.driver.first.store.rows(GROUPS).count(UNDATED, "") == left
    wait(work, 29 * DAY_MS)
    assert {work.look(group).status for group in made} == {200}
    wait(work, DAY_MS)
    assert only_the_run_remains(work)


def test_purge_step_is_bounded_by_its_changes(work, monkeypatch):
    monkeypatch.setattr(purging, "STEP_RECORDS", 8)
    for _ in range(8):
        work.group()
    work.driver.do("purges.create", scope_id=work.run, results_older_than_seconds=0)
    work.driver.apply()
    assert len(work.driver.first.store.rows(GROUPS)) == 5
    for _ in range(2):
        wait(work, 1)
    assert only_the_run_remains(work)
