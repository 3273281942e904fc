"""Events are stored in order and retained within their limits, and dropped events are detectable."""

from __future__ import annotations

from types import SimpleNamespace

import msgspec
import pytest

from chaos.harness.events import all_events
from runstate_statemachine.core.events import (
    CHUNK_EVENTS,
    DAY_MS,
    EVENTS,
    TRIM,
    Event,
    events_after,
    events_before,
    floor,
    notable_before,
)
from tests.statemachine.support.driver import Driver


@pytest.fixture
def driver(specimens: SimpleNamespace) -> Driver:
    return Driver()


def kept(driver: Driver, space: str | None = None) -> list[Event]:
    return list(events_after(driver.first.store, driver.space if space is None else space))


def put(driver: Driver, count: int, **envelope: object) -> None:
    for start in range(0, count, 100):
        driver.apply(
            [driver.operation("specimens.put", id=f"s{n}", **envelope) for n in range(start, min(count, start + 100))]
        )


def test_events_of_one_entry_are_ordered_and_share_its_time(driver: Driver) -> None:
    first, second = driver.apply([driver.operation("specimens.put", id="a"), driver.operation("specimens.put", id="b")])
    events = kept(driver)
    assert [(event.type, event.aggregate_type, event.aggregate_id) for event in events] == [
        ("specimen.put", "specimen", "a"),
        ("specimen.put", "specimen", "b"),
    ]
    assert events[0].position < events[1].position
    assert {event.created_at_ms for event in events} == {driver.first.wall_now_ms}
    assert first.index == second.index


def test_rejected_operation_emits_no_event(driver: Driver) -> None:
    driver.do("specimens.put", id="a", fault="refused")
    assert kept(driver) == []


def test_an_event_of_due_work_belongs_to_the_space_of_its_record(driver: Driver) -> None:
    driver.do("specimens.put", id="a", leaseAtMs=driver.lease_ms + 5)
    driver.apply(advance_ms=5)
    event = kept(driver)[-1]
    assert (event.type, event.space) == ("specimen.rung", driver.space)
    assert msgspec.json.decode(event.payload) == {"clock": "lease"}


@pytest.mark.usefixtures("specimens")
def test_oldest_events_are_purged_above_the_count_limit() -> None:
    """The events of one entry are purged together, and at least the space's event limit always remains."""
    driver = Driver(checked=False, reload_every=5)
    small = driver.new_space("small", event_count=70)
    envelope = {"space": small, "actor": driver.key("small-key", "work", space=small)}
    put(driver, 70 + TRIM - 1, **envelope)  # 100 per entry
    assert len(kept(driver, small)) == 70 + TRIM - 1
    assert floor(driver.first.store, small) == 0
    before = kept(driver, small)
    put(driver, 1, **envelope)
    assert len(kept(driver, small)) == 70 + TRIM - 200
    assert floor(driver.first.store, small) == before[199].position
    assert kept(driver, small)[0] == before[200]


@pytest.mark.usefixtures("specimens")
def test_events_in_several_chunks_are_readable_from_any_position() -> None:
    driver = Driver(checked=False)
    count = 2 * CHUNK_EVENTS + 3
    driver.apply([driver.operation("specimens.put", id=f"s{number}") for number in range(count)])
    driver.do("specimens.put", id="last")
    store, space = driver.first.store, driver.space
    assert len(list(store.rows(EVENTS).all())) == 4
    events = kept(driver)
    assert [event.aggregate_id for event in events] == [*(f"s{number}" for number in range(count)), "last"]
    assert sorted(all_events(store), key=lambda event: event.position) == events
    positions = [event.position for event in events]
    assert positions == sorted(set(positions))
    assert list(events_before(store, space)) == events[::-1]
    for place in (0, 1, CHUNK_EVENTS - 1, CHUNK_EVENTS, CHUNK_EVENTS + 1, count - 1, count):
        assert list(events_after(store, space, positions[place])) == events[place + 1 :]
        assert list(events_before(store, space, positions[place])) == events[:place][::-1]


def test_notable_event_scan_decodes_no_other_events(driver: Driver) -> None:
    """An entry of a busy cluster emits hundreds of events, and few of them are notable."""
    run = driver.do("scopes.create")["id"]
    puts = [driver.operation("specimens.put", id=f"s{number}") for number in range(20)]
    driver.apply([*puts[:10], driver.operation("scopes.complete", scope_id=run), *puts[10:]])
    chunk = list(driver.first.store.rows(EVENTS).all())[-1]
    driver.write(EVENTS, msgspec.structs.replace(chunk, others=b"nobody reads this"))
    found = list(notable_before(driver.first.store, driver.space))
    assert [(event.type, event.aggregate_id) for event in found] == [("scope.completed", run)]


def test_rejection_within_an_entry_discards_only_its_own_events(driver: Driver) -> None:
    driver.apply(
        [
            driver.operation("specimens.put", id="a"),
            driver.operation("specimens.put", id="b", fault="refused"),
            driver.operation("specimens.put", id="c"),
        ]
    )
    assert [event.aggregate_id for event in kept(driver)] == ["a", "c"]


def test_events_are_purged_after_the_retention_period(driver: Driver) -> None:
    old = driver.new_space("old", event_days=2)
    envelope = {"space": old, "actor": driver.key("old-key", "work", space=old)}
    put(driver, 3, **envelope)
    driver.advance(DAY_MS)
    driver.settle_due()
    put(driver, 1, **envelope)
    driver.advance(DAY_MS + DAY_MS // 24)
    driver.settle_due()
    assert [event.aggregate_id for event in kept(driver, old)] == ["s0"]
    assert floor(driver.first.store, old) > 0


@pytest.mark.usefixtures("specimens")
def test_expired_events_are_purged_in_bounded_steps() -> None:
    driver = Driver(checked=False, reload_every=3)
    old = driver.new_space("old", event_days=1)
    envelope = {"space": old, "actor": driver.key("old-key", "work", space=old)}
    for _ in range(2 * TRIM + 10):
        put(driver, 1, **envelope)
    driver.advance(DAY_MS + DAY_MS // 24)
    for left in (TRIM + 10, 10, 0):
        driver.apply()
        assert len(kept(driver, old)) == left
        driver.advance(1)
    assert driver.first.due_wall_ms is not None
    assert driver.first.due_wall_ms > driver.wall_ms
