"""Reading events: no gaps, duplicates or reordering, and an error for an expired cursor."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from runstate_statemachine.core import events
from runstate_statemachine.core.declarations import QUERIES
from runstate_statemachine.diagnostics.watch import EventPage, WatchEvents
from tests.statemachine.support.driver import Driver, Result

DAY_MS = 86_400_000


def runs(driver: Driver, count: int) -> list[str]:
    return [driver.do("scopes.create", name=f"run {number}")["id"] for number in range(count)]


def subjects(result: Result) -> list[str]:
    return [event["aggregate"]["id"] for event in result["events"]]


def small_space(driver: Driver, event_count: int = 1) -> tuple[str, bytes]:
    """A space with minimal event retention, so that events are purged."""
    space = driver.do("spaces.create", name="small", settings={"eventCount": event_count})["id"]
    return space, driver.key("small", "work", "read", space=space)


def test_listed_event_has_the_documented_fields(driver: Driver) -> None:
    scope_id = driver.do("scopes.create", name="crawl")["id"]
    (event,) = driver.ask("events.list")["events"]
    assert event == {
        "eventId": event["eventId"],
        "type": "scope.created",
        "aggregate": {"type": "scope", "id": scope_id},
        "scopeId": scope_id,
        "createdAt": "2026-01-01T00:00:00.000Z",
        "payload": {"name": "crawl", "parentId": None, "deadline": None},
    }
    assert event["eventId"].startswith("evt_")


# ---------------------------------------------------------------------- list


def test_list_starts_at_the_oldest_event_and_resumes_at_its_cursor(driver: Driver) -> None:
    made = runs(driver, 5)
    page = driver.ask("events.list", limit=2)
    assert (subjects(page), page["more"]) == (made[:2], True)
    page = driver.ask("events.list", limit=2, cursor=page["nextCursor"])
    assert subjects(page) == made[2:4]
    page = driver.ask("events.list", limit=2, cursor=page["nextCursor"])
    assert subjects(page) == made[4:]
    assert "more" not in page
    empty = driver.ask("events.list", cursor=page["nextCursor"])
    assert (subjects(empty), empty["nextCursor"]) == ([], page["nextCursor"])
    later = runs(driver, 1)
    assert subjects(driver.ask("events.list", cursor=empty["nextCursor"])) == later


def test_empty_space_returns_a_usable_cursor(driver: Driver) -> None:
    page = driver.ask("events.list")
    assert page["events"] == []
    assert page["nextCursor"]
    made = runs(driver, 1)
    assert subjects(driver.ask("events.list", cursor=page["nextCursor"])) == made


def test_the_id_of_an_event_is_a_cursor(driver: Driver) -> None:
    made = runs(driver, 3)
    first = driver.ask("events.list")["events"][0]["eventId"]
    assert subjects(driver.ask("events.list", cursor=first)) == made[1:]


def test_spaces_do_not_see_each_others_events(driver: Driver) -> None:
    runs(driver, 1)
    space, actor = small_space(driver, 100)
    assert driver.ask("events.list", space=space, actor=actor)["events"] == []


@pytest.mark.parametrize("order", ["oldest", "newest"])
def test_list_is_incomplete_only_for_what_has_lost_events(driver: Driver, order: str) -> None:
    def submit() -> list[dict[str, str]]:
        (run,) = runs(driver, 1)
        task = driver.do("tasks.submit", scope_id=run, mailbox_id=queue, task_key="report")["taskId"]
        return [{"scope_id": run}, {"aggregate": f"task:{task}"}]

    def incomplete(filters: list[dict[str, str]]) -> list[bool]:
        return ["incomplete" in driver.ask("events.list", order=order, **each).body for each in filters]

    queue = driver.do("mailboxes.create", name="research")["id"]
    old = [{}, *submit()]
    assert incomplete(old) == [False, False, False]
    driver.advance(8 * events.DAY_MS)
    driver.settle_due()
    assert incomplete([*old, *submit()]) == [True, True, True, False, False]


# ---------------------------------------------------------------------- watch


def test_watch_without_a_cursor_skips_earlier_events(driver: Driver) -> None:
    runs(driver, 2)
    page = driver.ask("events.watch")
    assert page["events"] == []
    made = runs(driver, 2)
    assert subjects(driver.ask("events.watch", cursor=page["nextCursor"])) == made


def test_unsettled_watch_resumes_at_its_cursor(driver: Driver) -> None:
    """Act like a node serving a long poll: repeat an unsettled query with the cursor that it returned."""
    declared = QUERIES["events.watch"]
    assert declared.settled is not None
    assert declared.again is not None
    assert declared.topics is not None
    request: Any = WatchEvents(types="scope.cancelled", wait_seconds=20)
    view = driver.first.view(driver.space, driver.actor)
    page = driver.first.query("events.watch", request, driver.space, driver.actor)
    assert not declared.settled(page)
    (topic,) = declared.topics(view, request)
    (scope_id,) = runs(driver, 1)
    assert topic not in driver.applied.touched
    request = declared.again(request, page)
    page = driver.first.query("events.watch", request, driver.space, driver.actor)
    assert not declared.settled(page)
    request = declared.again(request, page)
    driver.do("scopes.cancel", scope_id=scope_id)
    assert topic in driver.applied.touched
    page = driver.first.query("events.watch", request, driver.space, driver.actor)
    assert declared.settled(page)
    assert [event.type for event in page.events] == ["scope.cancelled"]


def test_filters_by_event_type(driver: Driver) -> None:
    start = driver.ask("events.watch")["nextCursor"]
    made = runs(driver, 2)
    driver.do("scopes.cancel", scope_id=made[0])
    driver.do("scopes.complete", scope_id=made[1])
    page = driver.ask("events.watch", cursor=start, types="scope.completed,scope.cancelled")
    assert subjects(page) == made
    assert subjects(driver.ask("events.watch", cursor=start, types="scope.completed")) == made[1:]
    assert subjects(driver.ask("events.watch", cursor=start, types="no.such,,")) == []
    assert len(driver.ask("events.watch", cursor=start, types="")["events"]) == 4


def test_filters_by_aggregate(driver: Driver) -> None:
    start = driver.ask("events.watch")["nextCursor"]
    made = runs(driver, 2)
    page = driver.ask("events.watch", cursor=start, aggregate=f"scope:{made[1]}")
    assert subjects(page) == made[1:]
    assert driver.ask("events.watch", cursor=start, aggregate="claim:a:b")["events"] == []


@pytest.mark.parametrize("aggregate", ["", "scope", ":x", "scope:"])
def test_malformed_aggregate_filter_is_rejected(driver: Driver, aggregate: str) -> None:
    refused = driver.ask("events.watch", aggregate=aggregate)
    assert refused.code == "VALIDATION_FAILED"
    assert "aggregate" in refused.message


def test_run_filter_includes_descendants(driver: Driver) -> None:
    start = driver.ask("events.watch")["nextCursor"]
    root, other = runs(driver, 2)
    child = driver.do("scopes.create", parent_id=root)["id"]
    grandchild = driver.do("scopes.create", parent_id=child)["id"]
    driver.do("scopes.create", parent_id=other)
    page = driver.ask("events.watch", cursor=start, scope_id=root)
    assert subjects(page) == [root, child, grandchild]
    assert subjects(driver.ask("events.watch", cursor=start, scope_id=child)) == [child, grandchild]
    assert driver.ask("events.watch", scope_id="scp_none").code == "NOT_FOUND"


def test_cursor_advances_past_events_that_do_not_match(driver: Driver) -> None:
    start = driver.ask("events.watch")["nextCursor"]
    runs(driver, 3)
    page = driver.ask("events.watch", cursor=start, types="scope.expired")
    assert page["events"] == []
    assert page["nextCursor"] > start
    assert driver.ask("events.watch", cursor=page["nextCursor"])["events"] == []


def test_one_call_scans_a_bounded_number_of_events(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("runstate_statemachine.diagnostics.watch.EXAMINED_MAX", 3)
    start = driver.ask("events.watch")["nextCursor"]
    made = runs(driver, 7)
    driver.do("scopes.cancel", scope_id=made[0])
    pages: list[Result] = []
    while not pages or "more" in pages[-1]:
        cursor = pages[-1]["nextCursor"] if pages else start
        pages.append(driver.ask("events.watch", cursor=cursor, types="scope.cancelled"))
    assert [subjects(page) for page in pages] == [[], [], made[:1]]
    declared = QUERIES["events.watch"]
    assert declared.settled is not None
    for page in pages:
        assert declared.settled(msgspec.json.decode(msgspec.json.encode(page.body), type=EventPage))


# ---------------------------------------------------------------------- expired cursors


def test_cursor_before_the_retained_events_has_expired() -> None:
    driver = Driver(reload_every=64, checked=False)
    space, actor = small_space(driver)
    where = {"space": space, "actor": actor}
    start = driver.ask("events.watch", **where)["nextCursor"]
    for _ in range(events.TRIM):
        driver.do("scopes.create", **where)
    kept = driver.ask("events.list", cursor=start, limit=1000, **where)["events"]
    assert len(kept) == events.TRIM
    driver.do("scopes.create", **where)
    for name in ("events.list", "events.watch"):
        refused = driver.ask(name, cursor=start, **where)
        assert (refused.status, refused.code) == (410, "CURSOR_EXPIRED")
    oldest = driver.ask("events.list", **where)
    assert len(oldest["events"]) == 1
    assert driver.ask("events.list", cursor=kept[-1]["eventId"], **where)["events"] == oldest["events"]
    assert driver.ask("events.list", cursor=kept[-2]["eventId"], **where).code == "CURSOR_EXPIRED"


def test_cursor_stays_valid_if_no_unread_event_was_purged() -> None:
    driver = Driver(reload_every=64, checked=False)
    space, actor = small_space(driver)
    where = {"space": space, "actor": actor}
    for _ in range(events.TRIM):
        driver.do("scopes.create", **where)
    cursor = driver.ask("events.list", limit=1000, **where)["nextCursor"]
    made = driver.do("scopes.create", **where)["id"]
    assert subjects(driver.ask("events.list", cursor=cursor, **where)) == [made]


def test_events_of_an_idle_space_are_purged_by_age(driver: Driver) -> None:
    space, actor = small_space(driver, 100)
    where = {"space": space, "actor": actor}
    start = driver.ask("events.watch", **where)["nextCursor"]
    driver.do("scopes.create", **where)
    end = driver.ask("events.list", **where)["nextCursor"]
    driver.advance(7 * DAY_MS + 3_600_000)
    driver.settle_due()
    assert driver.ask("events.list", **where)["events"] == []
    assert driver.ask("events.list", cursor=start, **where).code == "CURSOR_EXPIRED"
    assert driver.ask("events.list", cursor=end, **where)["events"] == []


@pytest.mark.parametrize("name", ["events.list", "events.watch"])
@pytest.mark.parametrize("cursor", ["", "x", "0", "evt_", "evt_12", "evt_" + "g" * 20, "evt_" + "0" * 20 + "\n", "é"])
def test_invalid_cursor_is_rejected(driver: Driver, name: str, cursor: str) -> None:
    refused = driver.ask(name, cursor=cursor)
    assert refused.code == "VALIDATION_FAILED"
    assert "cursor" in refused.message


@pytest.mark.parametrize("name", ["events.list", "events.watch"])
def test_cursor_from_the_future_has_expired(driver: Driver, name: str) -> None:
    assert driver.ask(name, cursor="evt_" + "f" * 20).code == "CURSOR_EXPIRED"


# ---------------------------------------------------------------------- permissions, bounds


@pytest.mark.parametrize("name", ["events.list", "events.watch"])
def test_events_need_read(driver: Driver, name: str) -> None:
    assert driver.ask(name, actor=driver.key("worker", "work")).code == "FORBIDDEN"
    assert driver.ask(name, actor=driver.key("reader", "read")).status == 200


@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("events.list", {"limit": 0}),
        ("events.list", {"limit": 1001}),
        ("events.list", {"order": "sideways"}),
        ("events.watch", {"waitSeconds": -1}),
        ("events.watch", {"waitSeconds": 0.5}),
        ("events.watch", {"scopeId": "not an id"}),
        ("events.watch", {"since": "x"}),
    ],
)
def test_invalid_arguments_are_rejected(driver: Driver, name: str, arguments: dict[str, Any]) -> None:
    assert driver.ask(name, **arguments).code == "VALIDATION_FAILED"


def test_huge_wait_is_accepted(driver: Driver) -> None:
    assert driver.ask("events.watch", wait_seconds=10**12).status == 200


# ---------------------------------------------------------------------- no gaps or duplicates


@pytest.mark.slow
@settings(max_examples=30, deadline=None)
@given(
    steps=st.lists(st.tuples(st.integers(0, 3), st.integers(1, 4), st.booleans()), max_size=25),
)
def test_paging_reader_sees_every_event_once(steps: list[tuple[int, int, bool]]) -> None:
    """Pages of any size, read at any time, add up to the full event sequence."""
    driver = Driver(reload_every=3)
    cursor = driver.ask("events.watch")["nextCursor"]
    seen: list[str] = []
    for count, limit, reads in steps:
        driver.apply([driver.operation("scopes.create") for _ in range(count)])
        if reads:
            page = driver.ask("events.watch", cursor=cursor, limit=limit)
            seen += [event["eventId"] for event in page["events"]]
            cursor = page["nextCursor"]
    rest = driver.ask("events.watch", cursor=cursor, limit=1000)
    seen += [event["eventId"] for event in rest["events"]]
    assert seen == [event["eventId"] for event in driver.ask("events.list", limit=1000)["events"]]
    assert seen == sorted(set(seen))


def test_newest_events_of_an_older_run_skip_other_runs_and_end_at_its_creation(driver, monkeypatch):
    monkeypatch.setattr("runstate_statemachine.diagnostics.watch.EXAMINED_MAX", 6)
    *_, older, busy = runs(driver, 8)
    queue = driver.do("mailboxes.create", name="jobs")["id"]
    driver.do("tasks.submit-many", scope_id=busy, mailbox_id=queue, tasks=[{"taskKey": str(n)} for n in range(12)])
    page = driver.ask("events.list", scope_id=older, order="newest")
    assert (subjects(page), "more" in page) == ([older], False)
