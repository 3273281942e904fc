"""The cluster record, and the separation of IDs and generations between epochs."""

from __future__ import annotations

import msgspec

from runstate_statemachine.core.cluster_record import (
    CLUSTER,
    ENTRIES_PER_SECOND,
    GENERATION_SHIFT,
    GENERATIONS_PER_SECOND,
    LOST_ENTRIES_MAX,
    Cluster,
    begin_epoch,
    entry_number,
    generation_floor,
    was_lost,
)
from runstate_statemachine.core.context import INDEX_SHIFT
from runstate_statemachine.core.events import EVENTS, Chunk
from runstate_statemachine.membership.replacement import recover_operation
from runstate_statemachine.schema.types import COUNT_MAX
from runstate_statemachine.store.tables import Store
from tests.statemachine.support.driver import Driver


def test_numbering_has_no_offset_before_genesis() -> None:
    store = Store()
    assert generation_floor(store) == 0
    assert entry_number(store, 7) == 7
    assert not was_lost(store, 7)


def test_numbering_has_no_offset_in_the_first_epoch(driver: Driver) -> None:
    store = driver.first.store
    assert driver.first.store.rows(CLUSTER)["cluster"].epoch == 0
    assert generation_floor(store) == 0
    assert entry_number(store, 7) == 7
    assert not any(was_lost(store, index) for index in (0, 1, 7, 1 << 40))


def test_each_recovery_numbers_above_the_previous_epoch(driver: Driver) -> None:
    for epoch in (1, 2, 3):
        driver.apply([recover_operation(f"cls_{epoch}", "n1", epoch)])
        store, index = driver.first.store, driver.first.index
        assert generation_floor(store) == epoch << GENERATION_SHIFT
        first = entry_number(store, index)
        assert first == index + epoch * LOST_ENTRIES_MAX
        before = first - LOST_ENTRIES_MAX - 1
        assert [was_lost(store, at) for at in (before, before + 1, first - 1, first)] == [False, True, True, False]


def test_later_restore_of_a_backup_numbers_above_an_earlier_restore(driver: Driver) -> None:
    """Restore one state twice, an hour apart. The second cluster must not reissue the first one's numbers."""
    store, then_ms, hour_ms = driver.first.store, driver.wall_ms, 3_600_000
    backup = store.rows(CLUSTER)["cluster"]
    first = begin_epoch(store, 10, then_ms, then_ms + hour_ms)
    later = begin_epoch(store, 10, then_ms, then_ms + 30 * hour_ms)
    driver.write(CLUSTER, first)
    for hours in range(2, 30):  # the first cluster, restored repeatedly while idle
        driver.write(CLUSTER, begin_epoch(store, 10, then_ms + (hours - 1) * hour_ms, then_ms + hours * hour_ms))
    assert store.rows(CLUSTER)["cluster"].epoch == 29
    given = (
        generation_floor(store) + 3600 * GENERATIONS_PER_SECOND,
        entry_number(store, 10 + 3600 * ENTRIES_PER_SECOND - 29),
    )
    driver.write(CLUSTER, later)
    assert later.epoch == backup.epoch + 1
    assert (generation_floor(store), entry_number(store, 10)) >= given


def test_new_epoch_numbers_higher_after_the_clock_goes_back(driver: Driver) -> None:
    store, now_ms = driver.first.store, driver.wall_ms
    driver.write(CLUSTER, begin_epoch(store, 10, now_ms, now_ms + 1_000_000))
    floor, first = generation_floor(store), entry_number(store, 11)
    driver.write(CLUSTER, begin_epoch(store, 11, now_ms + 1_000_000, now_ms))
    assert generation_floor(store) > floor
    assert entry_number(store, 11) > first


def test_event_positions_keep_rising_after_loading_an_earlier_builds_state(driver: Driver) -> None:
    """That build used 28 bits for an entry's numbers, and did not store the width in the cluster record."""
    stored = msgspec.to_builtins(driver.first.store.rows(CLUSTER)["cluster"])
    del stored["spread"]
    driver.write(CLUSTER, msgspec.convert(stored, Cluster))
    last = driver.first.index << 28 | 2 << 16 | 1
    told = msgspec.msgpack.encode([(1, "scope.created", "scope", "old", None, b"{}")])
    driver.write(EVENTS, Chunk(driver.space, last, 1, driver.wall_ms, msgspec.msgpack.encode([]), told))
    cursor = f"evt_{last:020x}"
    assert driver.ask("events.list", cursor=cursor)["events"] == []
    run = driver.do("scopes.create")["id"]
    assert [event["aggregate"]["id"] for event in driver.ask("events.list", cursor=cursor)["events"]] == [run]
    driver.apply([recover_operation("cls_new", "n1", 1)])
    driver.do("scopes.create")
    assert [event["type"] for event in driver.ask("events.list", cursor=cursor)["events"]] == ["scope.created"] * 2


def test_numbers_fit_their_integer_limits_until_year_9999(driver: Driver) -> None:
    """Records hold at most 64 bits, many programs 63, and some JSON clients only integers up to 2^53."""
    store, year_9999_ms = driver.first.store, 253_402_300_800_000
    for index in range(10, 30):
        driver.write(CLUSTER, begin_epoch(store, index, 0, year_9999_ms))
        assert entry_number(store, index) << INDEX_SHIFT < 1 << 63
        assert generation_floor(store) <= COUNT_MAX
