"""The apply loop: one outcome per operation, a fixed order of steps, and rollback of rejected operations."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from runstate_statemachine.core import events
from runstate_statemachine.core.events import events_after
from runstate_statemachine.idempotency import state as idempotency
from runstate_statemachine.machine import CHANGED_MAX, SWEPT_MAX, Machine
from runstate_statemachine.runs import state as run_state
from runstate_statemachine.schema.log_entry import FEATURE_LEVEL, SYSTEM, FormatError
from tests.statemachine.support.driver import WALL_START_MS, Driver
from tests.statemachine.support.specimens import Specimen
from tests.statemachine.support.state import differences, snapshot


@pytest.fixture
def driver(specimens: SimpleNamespace) -> Driver:
    return Driver()


def runs(driver: Driver, specimens: SimpleNamespace) -> dict[str, int]:
    rows = driver.first.store.rows(specimens.table)
    return {key: record.runs for key, record in rows._records.items()}


# ---------------------------------------------------------------------- genesis


def test_genesis_sets_cluster_id_level_and_members(driver: Driver) -> None:
    assert driver.first.cluster_id == "cls_test"
    assert driver.first.feature_level == FEATURE_LEVEL
    assert driver.first.members() == {"n1": 101, "n2": 102, "n3": 103}


def test_before_genesis_there_is_no_cluster() -> None:
    machine = Machine()
    assert (machine.cluster_id, machine.feature_level, machine.members()) == ("", 0, {})
    assert machine.due_lease_ms is None
    assert machine.due_wall_ms is None


def test_a_second_genesis_is_undone(driver: Driver) -> None:
    arguments = {"cluster_id": "other", "members": {"x": 1}, "feature_level": 1}
    with driver.expecting_defects():
        result = driver.do("cluster.genesis", actor=SYSTEM, space="", **arguments)
    assert result.code == "INTERNAL"
    assert driver.first.cluster_id == "cls_test"


# ---------------------------------------------------------------------- outcomes


def test_operations_of_an_entry_apply_in_order(driver: Driver) -> None:
    first, second, third = driver.apply(
        [driver.operation("specimens.put", id="a"), driver.operation("specimens.put", id="a"),
         driver.operation("specimens.remove", id="a")]
    )  # fmt: skip
    assert [first.status, second.status, third.status] == [201, 200, 204]
    assert [first.position, second.position, third.position] == [0, 1, 2]
    assert first.index == second.index == driver.first.index
    assert third.body is None
    assert first["token"] != second["token"]


@pytest.mark.parametrize("fault", ["arithmetic", "assertion", "attribute", "index", "key", "type", "value"])
def test_internal_error_is_rolled_back_on_all_replicas(driver: Driver, specimens: SimpleNamespace, fault: str) -> None:
    defects = driver.first.internal_errors
    with driver.expecting_defects() as met:
        before, bad, after = driver.apply(
            [driver.operation("specimens.put", id="a"), driver.operation("specimens.put", id="b", fault=fault),
             driver.operation("specimens.put", id="c")]
        )  # fmt: skip
    assert (before.status, after.status) == (201, 201)
    assert (bad.status, bad.code) == (500, "INTERNAL")
    assert type(met[0]).__name__ in bad.message
    assert driver.first.internal_errors == defects + len(met) == 1
    assert sorted(runs(driver, specimens)) == ["a", "c"]


def test_chain_covers_the_class_of_an_internal_error(driver: Driver) -> None:
    other = Driver()
    for each, fault in ((driver, "key"), (other, "value")):
        with each.expecting_defects():
            each.do("specimens.put", id="a", fault=fault)
    assert driver.first.chain != other.first.chain


@pytest.mark.parametrize(("fault", "error"), [("memory", MemoryError), ("recursion", RecursionError), ("os", OSError)])
def test_nondeterministic_error_is_fatal(driver: Driver, fault: str, error: type[BaseException]) -> None:
    with pytest.raises(error):
        driver.do("specimens.put", id="a", fault=fault)


@pytest.mark.parametrize("amount", [1 << 64, -(1 << 63) - 1])
def test_record_that_cannot_be_snapshotted_is_an_internal_error(
    driver: Driver, specimens: SimpleNamespace, amount: int
) -> None:
    """Otherwise the cluster would accept it, and every node would crash at its next snapshot, even after a restart."""
    with driver.expecting_defects():
        assert driver.do("specimens.put", id="a", amount=amount).code == "INTERNAL"
    assert runs(driver, specimens) == {}
    assert driver.do("specimens.put", id="a", amount=(1 << 64) - 1).status == 201


def test_index_violation_is_an_internal_error(driver: Driver) -> None:
    driver.do("specimens.put", id="a", alias="taken", group="g", rank=1)
    with driver.expecting_defects():
        assert driver.do("specimens.put", id="b", alias="taken", group="g").code == "INTERNAL"
        assert driver.do("specimens.put", id="b", alias="free", group="g", rank="z").code == "INTERNAL"
    assert driver.do("specimens.put", id="b", alias="free", group="g", rank=2).status == 201


def test_rejection_rolls_back_earlier_changes(driver: Driver, specimens: SimpleNamespace) -> None:
    driver.do("specimens.put", id="a", amount=5, group="g")
    before = snapshot(driver.first.store)
    result = driver.do("specimens.put", id="a", amount=9, group="h", fault="refused")
    assert (result.status, result.code, result.details) == (409, "CONFLICT", {"id": "a"})
    assert driver.applied.touched == []
    assert not differences(before, snapshot(driver.first.store))


def test_unknown_entry_format_is_fatal(driver: Driver) -> None:
    with pytest.raises(FormatError):
        driver.append(b"\x96\x02\x00\x00\xc4\x00\x90\x90")


def test_invalid_arguments_are_rejected_by_name(driver: Driver) -> None:
    cases = {
        b'{"id":7}': "$.id",
        b"{}": "id",
        b'{"id":"a","colour":1}': "colour",
        b'{"id":"a","amount":1.5}': "$.amount",
        b'{"id":"a","amount":true}': "$.amount",
        b"[]": "object",
        b"": "",
        b'{"id":"\\ud800"}': "",
    }
    for raw, named in cases.items():
        result = driver.do("specimens.put", raw=raw)
        assert result.code == "VALIDATION_FAILED", raw
        assert named in result.message, (raw, result.message)


def test_touched_topics_list_the_changed_records(driver: Driver) -> None:
    driver.do("specimens.put", id="a")
    assert ("specimens", "a") in driver.applied.touched
    assert ("events", driver.space) in driver.applied.touched
    driver.apply()
    assert driver.applied.touched == []


# ---------------------------------------------------------------------- clocks


def test_clocks_never_go_back(driver: Driver) -> None:
    driver.apply(lease_ms=5_000, wall_ms=WALL_START_MS + 9_000)
    driver.apply(lease_ms=4_000, wall_ms=WALL_START_MS + 10_000)
    assert (driver.first.lease_now_ms, driver.first.wall_now_ms) == (5_000, WALL_START_MS + 10_000)
    driver.apply(lease_ms=6_000, wall_ms=0)
    assert (driver.first.lease_now_ms, driver.first.wall_now_ms) == (6_000, WALL_START_MS + 10_000)


def test_an_index_never_goes_back(driver: Driver) -> None:
    with pytest.raises(AssertionError):
        driver.first.apply(driver.first.index, SimpleNamespace())  # type: ignore[arg-type]


def test_an_operation_past_its_deadline_is_not_applied(driver: Driver) -> None:
    late = driver.operation("specimens.put", id="a", deadline_ms=1_000)
    (on_time,) = driver.apply([late], lease_ms=1_000)
    (too_late,) = driver.apply([late], lease_ms=1_001)
    assert driver.do("specimens.put", id="a", deadline_ms=1).code == "UNAVAILABLE"
    assert driver.do("specimens.put", id="a", deadline_ms=0).status == 200, "0 means no deadline"
    assert on_time.status == 201
    assert (too_late.status, too_late.code) == (503, "UNAVAILABLE")


# ---------------------------------------------------------------------- due work


def test_due_work_comes_before_operations_lease_clock_first_oldest_first(driver: Driver) -> None:
    wall_ms = driver.wall_ms
    driver.apply(
        [
            driver.operation("specimens.put", id="w1", wallAtMs=wall_ms + 10),
            driver.operation("specimens.put", id="l2", leaseAtMs=20),
            driver.operation("specimens.put", id="l1", leaseAtMs=10),
            driver.operation("specimens.put", id="l0", leaseAtMs=20),
        ]
    )
    (outcome,) = driver.apply([driver.operation("specimens.put", id="x")], advance_ms=50)
    newest = list(events_after(driver.first.store, driver.space))[-5:]
    assert [event.aggregate_id for event in newest] == ["l1", "l0", "l2", "w1", "x"]
    assert outcome.status == 201


def test_item_is_due_exactly_at_its_deadline(driver: Driver, specimens: SimpleNamespace) -> None:
    driver.do("specimens.put", id="a", leaseAtMs=10)
    driver.apply(lease_ms=9)
    assert runs(driver, specimens) == {"a": 0}
    assert driver.first.due_lease_ms == 10
    driver.apply(lease_ms=10)
    assert runs(driver, specimens) == {"a": 1}
    assert driver.first.due_lease_ms is None


def test_bounded_sweep_continues_in_the_next_entry(driver: Driver, specimens: SimpleNamespace) -> None:
    count = SWEPT_MAX + 3
    for number in range(count):
        driver.write(specimens.table, Specimen(id=f"s{number:04}", space=driver.space, lease_at_ms=10))
    driver.apply(lease_ms=10)
    assert sum(runs(driver, specimens).values()) == SWEPT_MAX
    assert driver.first.due_lease_ms == 10
    driver.apply()
    assert sum(runs(driver, specimens).values()) == count
    assert driver.first.due_lease_ms is None


def test_sweep_stops_at_the_change_limit(
    driver: Driver, specimens: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert CHANGED_MAX > SWEPT_MAX
    monkeypatch.setattr("runstate_statemachine.machine.CHANGED_MAX", 2)
    for number in range(5):
        driver.write(specimens.table, Specimen(id=f"s{number}", space=driver.space, lease_at_ms=10))
    driver.apply(lease_ms=10)  # each is one change
    assert sum(runs(driver, specimens).values()) == 2
    driver.settle_due()
    assert sum(runs(driver, specimens).values()) == 5


def test_each_clock_has_its_own_change_limit(
    driver: Driver, specimens: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("runstate_statemachine.machine.CHANGED_MAX", 2)
    for number in range(3):
        driver.write(specimens.table, Specimen(id=f"l{number}", space=driver.space, lease_at_ms=10))
        driver.write(specimens.table, Specimen(id=f"w{number}", space=driver.space, wall_at_ms=WALL_START_MS + 10))
    driver.apply(advance_ms=10)
    assert runs(driver, specimens) == {"l0": 1, "l1": 1, "l2": 0, "w0": 1, "w1": 1, "w2": 0}


@pytest.mark.parametrize("fault", ["arithmetic", "assertion", "key", "stays", "too large"])
def test_failing_due_item_is_rolled_back_and_does_not_block_others(
    driver: Driver, specimens: SimpleNamespace, fault: str
) -> None:
    driver.write(specimens.table, Specimen(id="a", space=driver.space, lease_at_ms=10, fault=fault))
    driver.write(specimens.table, Specimen(id="b", space=driver.space, lease_at_ms=11))
    with driver.expecting_defects() as met:
        driver.apply(lease_ms=20)
        assert runs(driver, specimens) == {"a": 0, "b": 1}
        assert driver.first.due_lease_ms == 10
        driver.apply(lease_ms=21)
    assert driver.first.internal_errors == len(met) == 2
    assert runs(driver, specimens) == {"a": 0, "b": 1}


def test_failing_due_item_is_dropped_when_its_record_is_deleted(driver: Driver, specimens: SimpleNamespace) -> None:
    driver.write(specimens.table, Specimen(id="a", space=driver.space, lease_at_ms=10, fault="key"))
    driver.write(specimens.table, Specimen(id="b", space=driver.space, lease_at_ms=11, fault="remove:a"))
    with driver.expecting_defects():
        driver.apply(lease_ms=20)
        driver.apply(lease_ms=21)
    assert runs(driver, specimens) == {"b": 1}
    assert driver.first.due_lease_ms is None


# ---------------------------------------------------------------------- space bounds


def test_full_space_rejects_new_work_but_allows_reads_and_releases(driver: Driver) -> None:
    small = driver.new_space("small", max_records=3)
    actor = driver.key("small-key", "work", space=small)
    envelope = {"space": small, "actor": actor}
    assert driver.do("specimens.put", id="a", **envelope).status == 201
    assert driver.do("specimens.put", id="b", **envelope).status == 201
    full = driver.do("specimens.put", id="c", **envelope)
    assert (full.status, full.code) == (507, "RESOURCE_EXHAUSTED")
    assert driver.ask("specimens.look", id="a", **envelope)["note"] == "seen"
    assert driver.do("specimens.remove", id="a", **envelope).status == 204
    assert driver.do("specimens.put", id="c", **envelope).status == 201


# ---------------------------------------------------------------------- constants


def test_constants_that_affect_outcomes_keep_their_values() -> None:
    """These constants affect outcomes, so a change must be gated by a feature level."""
    assert (SWEPT_MAX, CHANGED_MAX) == (256, 16_384)
    assert (idempotency.RETENTION_MS, idempotency.RETENTION_MIN_MS, idempotency.BYTES_MAX) == (900_000, 120_000, 2**28)
    assert (events.TRIM, run_state.DEPTH_MAX, run_state.RETENTION_MS) == (256, 64, 604_800_000)


# ---------------------------------------------------------------------- chain


def test_chain_covers_every_entry_and_outcome(driver: Driver) -> None:
    seen = {driver.first.chain}
    for arguments in ({}, {"id": "a"}, {"id": "a"}, {"id": "b", "fault": "refused"}):
        if arguments:
            driver.do("specimens.put", **arguments)
        else:
            driver.apply()
        assert driver.first.chain not in seen
        seen.add(driver.first.chain)


def test_chain_covers_clocks_and_due_work(specimens: SimpleNamespace) -> None:
    chains = set()
    for lease_ms, wall_ms, lease_at_ms in ((5, 5, None), (6, 5, None), (5, 6, None), (5, 5, 5)):
        driver = Driver()
        driver.write(specimens.table, Specimen(id="a", space=driver.space, lease_at_ms=lease_at_ms))
        driver.apply(lease_ms=lease_ms, wall_ms=WALL_START_MS + wall_ms)
        assert len(driver.first.chain) == 32
        chains.add(driver.first.chain)
    assert len(chains) == 4
