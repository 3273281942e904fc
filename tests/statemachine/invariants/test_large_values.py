"""Pages, bulk retries, cleanup steps and sweeps are bounded by bytes when records hold 60 KB values.

The byte limits are lowered, so that a dozen records need several pages or entries.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from runstate_statemachine import machine
from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.diagnostics import failure_alerts, watch
from runstate_statemachine.primitives.claims.state import CLAIMS
from runstate_statemachine.primitives.once.state import ONCE
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.runs import purging, space_deletion
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.log_entry import FEATURE_LEVEL
from runstate_statemachine.store import pagination
from runstate_statemachine.store.packed_records import Packing
from tests.statemachine.support.driver import Driver

pytestmark = pytest.mark.slow

LARGE = "x" * 60_000
COUNT = 12
FIT = 3  # records that reach a lowered limit
WORKER = {"holder": "ann", "holder_session": "1"}
DAY_MS = 86_400_000


class Space:
    """A driver with a run and a queue."""

    def __init__(self, feature_level: int | None = None) -> None:
        self.driver = Driver(checked=False, reload_every=1_000, feature_level=feature_level)
        self.run = self.do("scopes.create")["id"]
        self.queue = self.do("mailboxes.create", name="jobs")["id"]

    def do(self, name: str, /, **arguments: Any) -> Any:
        result = self.driver.do(name, **arguments)
        assert not result.code, result
        return result

    def pending(self, key: str, run: str | None = None) -> str:
        place = {"scope_id": run or self.run, "mailbox_id": self.queue}
        return self.do("tasks.submit", task_key=key, input=LARGE, **place)["taskId"]

    def running(self, key: str, run: str | None = None) -> dict[str, str]:
        self.pending(key, run)
        task = self.do("tasks.admit", scope_id=run or self.run, mailbox_id=self.queue, **WORKER)
        return {"message_id": task["messageId"], "token": task["token"]}

    def succeeded(self, key: str) -> None:
        self.do("messages.complete", result={"payload": LARGE}, **self.running(key))

    def failed(self, key: str, run: str | None = None) -> None:
        self.do("messages.nack", retry=False, **self.running(key, run))

    def dead(self, key: str) -> None:
        place = {"scope_id": self.run, "mailbox_id": self.queue}
        self.do("messages.send", payload=LARGE, work_key=key, **place)
        got = self.do("messages.receive", **place, **WORKER)
        self.do("messages.nack", message_id=got["message"]["id"], token=got["token"], retry=False)

    def once(self, key: str) -> None:
        token = self.do("once.acquire", scope_id=self.run, key=key, **WORKER)["token"]
        self.do("once.complete", scope_id=self.run, key=key, token=token, result=LARGE)

    def released(self, key: str) -> None:
        token = self.do("claims.acquire", scope_id=self.run, key=key, **WORKER)["token"]
        self.do("claims.release", key=key, token=token, observation=LARGE)

    def claimed(self, key: str) -> None:
        self.released(key)
        self.do("claims.acquire", scope_id=self.run, key=key, **WORKER)

    def fill(self, add: Callable[[Space, str], object]) -> Space:
        for number in range(COUNT):
            add(self, f"{number:02}")
        return self

    def pages(self, query: str, plural: str, **arguments: Any) -> Iterator[list[Any]]:
        while True:
            page = self.driver.ask(query, **arguments)
            yield page[plural]
            if not (page.body.get("more") if plural == "events" else page["nextCursor"]):
                return
            arguments["cursor"] = page["nextCursor"]

    def large_records(self) -> int:
        store = self.driver.first.store
        tables = (MESSAGES, ONCE, CLAIMS)
        return sum(table.size(one) > len(LARGE) for table in tables for one in store.rows(table).all())

    def freed_per_entry(self) -> list[int]:
        """Apply entries until no large record is left. Return how many each one freed, without the zeros."""
        freed = []
        for _ in range(100):
            if not (before := self.large_records()):
                return [count for count in freed if count]
            self.driver.apply(advance_ms=1)
            freed.append(before - self.large_records())
        raise AssertionError(freed)


@pytest.fixture(autouse=True)
def lowered_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    size = FIT * len(LARGE)
    for module in (pagination, failure_alerts):
        monkeypatch.setattr(module, "PAGE_BYTES_MAX", size)
    monkeypatch.setattr(watch, "TASK_BYTES_MAX", size)
    monkeypatch.setattr(machine, "CHANGED_BYTES_MAX", size)
    for module in (runs, purging, space_deletion):
        monkeypatch.setattr(module, "STEP_RECORDS", size // cleanup_hooks.BYTES_PER_RECORD)


@pytest.fixture
def decoded(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """The keys of the finished records that were read."""
    keys, unpack = set(), Packing.unpack

    def counted(packing: Packing, data: bytes) -> Any:
        record = unpack(packing, data)
        if isinstance(record, MESSAGES.record):
            keys.add(record.key)
        return record

    monkeypatch.setattr(Packing, "unpack", counted)
    return keys


# ---------------------------------------------------------------------- reads


@pytest.mark.parametrize(
    ("add", "query", "plural", "key", "by"),
    [
        (Space.succeeded, "tasks.list", "tasks", "taskKey", "scope_id"),
        (Space.failed, "tasks.list-failed", "tasks", "taskKey", "scope_id"),
        (Space.dead, "messages.list-dead", "messages", "workKey", "mailbox_id"),
        (Space.claimed, "claims.list", "claims", "key", "scope_id"),
    ],
)
def test_pages_end_early_and_lose_no_row(add: Any, query: str, plural: str, key: str, by: str) -> None:
    space = Space().fill(add)
    pages = list(space.pages(query, plural, **{by: space.run if by == "scope_id" else space.queue}))
    assert [len(page) for page in pages] == [FIT] * (COUNT // FIT)
    assert [int(row[key]) for page in pages for row in page] == list(range(COUNT))


def test_finished_records_that_do_not_match_also_end_a_page() -> None:
    space = Space().fill(Space.failed)
    child = space.do("scopes.create", parent_id=space.run)["id"]
    space.failed("last", child)
    pages = space.pages("tasks.list-failed", "tasks", scope_id=child)
    assert [[row["taskKey"] for row in page] for page in pages] == [[]] * (COUNT // FIT) + [["last"]]


def test_task_filters_read_only_the_finished_tasks_that_match(decoded: set[str]) -> None:
    space = Space().fill(Space.succeeded)
    space.failed("failed")
    space.do("tasks.cancel", task_id=space.pending("cancelled"))
    space.pending("pending")
    space.queue = space.do("mailboxes.create", name="other")["id"]
    space.succeeded("other")
    for filters, keys in [
        ({"state": "FAILED"}, ["failed"]),
        ({"state": "CANCELLED"}, ["cancelled"]),
        ({"state": "PENDING"}, ["pending"]),
        ({"state": "SUCCEEDED", "mailbox_id": space.queue}, ["other"]),
    ]:
        decoded.clear()
        (page,) = space.pages("tasks.list", "tasks", scope_id=space.run, **filters)
        assert [row["taskKey"] for row in page] == keys
        assert decoded <= {"00", *keys}  # the first row shows the type of the cursor


@pytest.mark.parametrize("add", [Space.succeeded, Space.failed])
def test_a_watch_counts_the_results_and_inputs_of_its_tasks(add: Any) -> None:
    space = Space()
    cursor = space.driver.ask("events.watch")["nextCursor"]
    filters = {"cursor": cursor, "types": "task.succeeded,task.failed", "include_tasks": True}
    pages = space.fill(add).pages("events.watch", "events", **filters)
    assert [len(page) for page in pages] == [FIT] * (COUNT // FIT)


@pytest.mark.parametrize("order", ["oldest", "newest"])
def test_long_errors_end_a_page_of_events(monkeypatch: pytest.MonkeyPatch, order: str) -> None:
    monkeypatch.setattr(watch, "PAGE_BYTES_MAX", FIT * 8_000)  # the error is also part of the reason
    space = Space().fill(lambda one, key: one.do("messages.nack", retry=False, error="e" * 4_000, **one.running(key)))
    pages = space.pages("events.list", "events", types="task.failed", order=order)
    assert [len(page) for page in pages if page] == [FIT] * (COUNT // FIT)


def test_alerts_read_no_failure_of_an_ended_run_and_few_of_active_ones(decoded: set[str]) -> None:
    space = Space()
    ids = [space.do("scopes.create")["id"] for _ in range(COUNT)]
    for number, run in enumerate(ids):
        space.failed(str(number), run)
    decoded.clear()
    assert space.driver.ask("ops.attention")["partial"]
    assert len(decoded) == FIT
    for run in ids[1:]:
        space.do("scopes.complete", scope_id=run)
    decoded.clear()
    alerts = space.driver.ask("ops.attention")
    assert (alerts["partial"], alerts["counts"], decoded) == (False, {"FAILED": 1}, {"0"})


# ---------------------------------------------------------------------- apply


@pytest.mark.parametrize(
    ("level", "batches"), [(2, [COUNT]), (3, [FIT] * (COUNT // FIT)), (FEATURE_LEVEL, [FIT] * (COUNT // FIT))]
)
def test_a_bulk_retry_stops_early_from_level_3(level: int, batches: list[int]) -> None:
    space = Space(level).fill(Space.failed)
    responses = [space.do("tasks.retry-many")]
    while cursor := responses[-1]["nextCursor"]:
        responses.append(space.do("tasks.retry-many", cursor=cursor))
    assert [response["changed"] for response in responses] == batches


def cancel(space: Space) -> None:
    space.do("scopes.cancel", scope_id=space.run)


def purge(space: Space) -> None:
    cancel(space)
    space.do("purges.create", scope_id=space.run)


def outlive_run(space: Space) -> None:
    cancel(space)
    space.driver.apply(wall_ms=space.driver.wall_ms + 1)
    space.driver.wall_ms += 8 * DAY_MS


def outlive_records(space: Space) -> None:
    space.driver.advance(31 * DAY_MS)


def delete_space(space: Space) -> None:
    space.do("spaces.delete", space_id=space.driver.space)


@pytest.mark.parametrize(
    ("add", "remove"),
    [
        (Space.pending, cancel),
        *[(add, purge) for add in (Space.succeeded, Space.failed, Space.dead, Space.once, Space.released)],
        *[(add, outlive_records) for add in (Space.succeeded, Space.dead, Space.once, Space.released)],
        (Space.succeeded, outlive_run),
        (Space.once, delete_space),
    ],
)
@pytest.mark.parametrize(
    ("level", "freed"), [(2, [COUNT]), (3, [FIT] * (COUNT // FIT)), (FEATURE_LEVEL, [FIT] * (COUNT // FIT))]
)
def test_an_entry_frees_few_large_records_from_level_3(add: Any, remove: Any, level: int, freed: list[int]) -> None:
    space = Space(level).fill(add)
    remove(space)
    assert space.freed_per_entry() == freed
