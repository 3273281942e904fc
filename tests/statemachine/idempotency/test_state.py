"""A retry with the same idempotency key gets the first response and is not applied twice."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from runstate_statemachine.idempotency import state as idempotency
from runstate_statemachine.idempotency.acknowledged_keys import BLOCKS
from runstate_statemachine.idempotency.state import RESPONSES, RETENTION_MIN_MS, RETENTION_MS
from tests.statemachine.support.driver import Driver, Result
from tests.statemachine.support.specimens import Specimen

ONE, OTHER = b"1" * 32, b"2" * 32


@pytest.fixture
def driver(specimens: SimpleNamespace) -> Driver:
    return Driver()


def put(driver: Driver, key: str, fingerprint: bytes = ONE, **arguments: object) -> Result:
    return driver.do("specimens.put", idempotency=(key, fingerprint), **{"id": "a", **arguments})


def count(driver: Driver) -> int:
    return len(driver.first.store.rows(RESPONSES))


def test_retry_replays_the_first_response_and_changes_nothing(driver: Driver) -> None:
    first = put(driver, "k")
    driver.do("specimens.remove", id="a")
    again = put(driver, "k")
    assert not first.replayed
    assert again.replayed
    assert (again.status, again.body, again.index, again.position) == (201, first.body, first.index, first.position)
    assert driver.applied.touched == []


def test_retries_in_one_entry_execute_once(driver: Driver) -> None:
    operation = driver.operation("specimens.put", id="a", idempotency=("k", ONE))
    results = driver.apply([operation] * 3)
    assert [result.replayed for result in results] == [False, True, True]
    assert results[0].body == results[1].body == results[2].body
    assert {result.position for result in results} == {0}


def test_different_request_with_the_same_key_conflicts(driver: Driver) -> None:
    put(driver, "k")
    conflict = put(driver, "k", OTHER)
    assert (conflict.status, conflict.code) == (409, "IDEMPOTENCY_CONFLICT")
    assert "'k'" in conflict.message


def test_error_response_is_not_stored(driver: Driver) -> None:
    assert put(driver, "k", fault="refused").code == "CONFLICT"
    assert count(driver) == 0
    assert put(driver, "k").status == 201


def test_internal_error_is_not_stored(driver: Driver) -> None:
    with driver.expecting_defects():
        assert put(driver, "k", fault="key").code == "INTERNAL"
    assert put(driver, "k").status == 201


def test_idempotent_operation_stores_no_response(driver: Driver) -> None:
    put(driver, "k")
    before = count(driver)
    assert driver.do("specimens.remove", id="a", idempotency=("other", ONE)).status == 204
    assert count(driver) == before


def test_keys_are_scoped_to_their_space(driver: Driver) -> None:
    put(driver, "k")
    space = driver.new_space("second")
    actor = driver.key("second-key", "work", space=space)
    other = driver.do("specimens.put", id="b", idempotency=("k", OTHER), space=space, actor=actor)
    assert (other.status, other.replayed) == (201, False)


def test_replay_requires_authentication_but_no_permission(driver: Driver) -> None:
    first = put(driver, "k")
    reader = driver.key("reader", "read")
    again = driver.do("specimens.put", id="a", idempotency=("k", ONE), actor=reader)
    assert again.body == first.body
    assert driver.do("specimens.put", id="a", actor=reader).code == "FORBIDDEN"
    stranger = driver.do("specimens.put", id="a", idempotency=("k", ONE), actor=bytes(32))
    assert stranger.code == "UNAUTHENTICATED"


def test_record_expires_after_15_minutes_of_lease_time(driver: Driver) -> None:
    put(driver, "k")
    driver.lease_ms += RETENTION_MS - 1
    assert put(driver, "k").replayed
    driver.wall_ms += 10 * RETENTION_MS
    assert put(driver, "k").replayed
    driver.lease_ms += 1
    again = put(driver, "k", OTHER)
    assert not again.replayed
    assert count(driver) == 1


def test_record_of_a_long_wait_does_not_delay_purging_newer_ones(driver: Driver) -> None:
    """A long wait's record ages only after the wait times out, a day later. Newer records are purged before it."""
    run = driver.do("runs.join", name="deploy")["id"]
    claim = {"key": "db", "scope_id": run, "holder_session": "1"}
    driver.do("claims.acquire", holder="ann", lease_seconds=3600, **claim)
    waits = driver.do("claims.acquire", holder="bob", wait_ms=1, ttl_seconds=86_400, idempotency=("b", ONE), **claim)
    assert waits.status == 202
    driver.advance(RETENTION_MS)
    driver.settle_due()
    for number in range(3):
        assert put(driver, f"k{number}").status in (200, 201)
    driver.advance(RETENTION_MS + 1_000)
    driver.settle_due()
    assert [answered.key for answered in driver.first.store.rows(RESPONSES).all()] == ["b"]


def test_entry_that_only_purges_records_counts_as_progress(driver: Driver) -> None:
    """Otherwise the leader would keep backing off, which would delay all due work."""
    put(driver, "k")
    driver.apply(advance_ms=RETENTION_MS)
    assert count(driver) == 0
    assert driver.applied.touched


def test_expired_record_is_ignored_before_the_sweep(
    driver: Driver, specimens: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("runstate_statemachine.machine.SWEPT_MAX", 1)
    put(driver, "k")
    driver.write(specimens.table, Specimen(id="first", space=driver.space, lease_at_ms=1))
    driver.lease_ms += RETENTION_MS
    again = put(driver, "k", OTHER)
    assert (again.status, again.replayed) == (200, False)


def test_level_1_evicts_the_oldest_records_after_two_minutes(specimens, monkeypatch) -> None:
    driver = Driver(feature_level=1)
    monkeypatch.setattr(idempotency, "BYTES_MAX", 1_000)
    for number in range(4):
        assert put(driver, f"k{number}").status in (200, 201)
        driver.advance(1_000)
    full = put(driver, "k4")
    assert (full.status, full.code) == (429, "SERVICE_RATE_LIMITED")
    assert "the idempotency store is full; retry later" in full.message
    assert full.retry_after_ms == RETENTION_MIN_MS - 4_000
    assert driver.do("specimens.put", id="a").status == 200, "work without a key goes on"
    assert put(driver, "k0").replayed, "a retry needs no capacity"
    driver.advance(RETENTION_MIN_MS - 4_000)
    assert put(driver, "k4").status == 200
    driver.advance(1_000)
    assert not put(driver, "k0", OTHER).code, "it was evicted to free capacity"
    assert put(driver, "k3").replayed


def test_no_op_needs_no_capacity_and_evicts_nothing(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(idempotency, "BYTES_MAX", 400)
    monkeypatch.setattr(idempotency, "SPACE_SHARE", 1 << 40)
    put(driver, "k0")
    put(driver, "k1")
    assert driver.do("specimens.keep", idempotency=("k2", ONE)).status == 200
    driver.advance(RETENTION_MIN_MS)
    assert driver.do("specimens.keep", idempotency=("k2", ONE)).status == 200
    assert sorted(answered.key for answered in driver.first.store.rows(RESPONSES).all()) == ["k0", "k1"]


def test_a_space_at_its_limit_evicts_nothing_and_does_not_affect_others(driver, monkeypatch):
    monkeypatch.setattr(idempotency, "BYTES_MAX", 1_000)
    monkeypatch.setattr(idempotency, "SPACE_SHARE", (8 << 30) // 1_000)
    for number in range(4):
        assert not put(driver, f"s:{number}").code
    driver.advance(RETENTION_MS - 1)
    full = put(driver, "s:4")
    assert (full.status, full.code) == (429, "SERVICE_RATE_LIMITED")
    assert all(put(driver, f"s:{number}").replayed for number in range(4))

    space = driver.new_space("other")
    assert put(driver, "s:4", id="b", space=space, actor=driver.key("other", "work", space=space)).status == 201

    # Both remedies that the message names work.
    assert driver.do("idempotency.acknowledge", keys=["s:0"])["deleted"] == 1
    assert [put(driver, key).status for key in ("s:4", "s:5")] == [200, 429]
    driver.do("spaces.change", space_id=driver.space, settings={"maxBytes": 16 << 30})
    assert put(driver, "s:5").status == 200


def test_a_late_copy_of_an_acknowledged_request_is_not_applied(driver):
    keys = ["s:0", "s:1023:9f3c", "s:1024", "t:1"]
    for key in [*keys, "s:1"]:
        put(driver, key)
    assert driver.do("idempotency.acknowledge", keys=keys[:1])["deleted"] == 1
    assert driver.do("idempotency.acknowledge", keys=[*keys, *keys, "s:2"])["deleted"] == 3
    assert count(driver) == 1
    driver.advance(RETENTION_MS - 1)
    assert {put(driver, key).code for key in keys} == {"IDEMPOTENCY_CONFLICT"}
    assert put(driver, "s:1").replayed
    assert put(driver, "s:2").status == 200
    driver.apply(advance_ms=1)
    assert len(driver.first.store.rows(BLOCKS)) == 0


@pytest.mark.parametrize("key", ["order-17", "s:", ":1", "s:01", "s:-1", "s:1\n", "s:" + "9" * 30])
def test_acknowledging_a_key_without_a_number_changes_nothing(driver, key):
    put(driver, "s:1")
    assert "SESSION:NUMBER" in driver.do("idempotency.acknowledge", keys=["s:1", key]).message
    assert put(driver, "s:1").replayed


def test_a_waiting_request_keeps_its_position_when_acknowledged(driver):
    claim = {"key": "db", "scope_id": driver.do("runs.join", name="deploy")["id"], "holder_session": "1"}
    driver.do("claims.acquire", holder="ann", **claim)
    wait = {**claim, "holder": "bob", "wait_ms": 10_000, "idempotency": ("s:1", ONE)}
    assert driver.do("claims.acquire", **wait).status == 202
    assert driver.do("idempotency.acknowledge", keys=["s:1"])["deleted"] == 0
    assert driver.do("claims.acquire", **wait).replayed


@pytest.mark.parametrize("operation", ["tasks.admit", "messages.receive"])
class TestLargeDelivery:
    @pytest.fixture
    def deliver(self, driver, operation):
        where = {
            "scope_id": driver.do("runs.join", name="crawl")["id"],
            "mailbox_id": driver.do("mailboxes.declare", name="pages")["id"],
        }
        for key in ('"payload":null', "second"):
            driver.do("tasks.submit", **where, task_key=key, input={"payload": None, "page": "é" * 30_000})
        return lambda key: driver.do(operation, **where, holder="h", holder_session="1", idempotency=(key, ONE))

    def test_delivery_is_replayed_in_full_from_a_small_record(self, driver, deliver):
        first = deliver("k")
        assert driver.first.store.rows(RESPONSES).weight < 1_000
        driver.advance(RETENTION_MS - 1)
        again = deliver("k")
        assert (again.replayed, again.body) == (True, first.body)

    def test_retried_delivery_returns_nothing_after_its_task_ended(self, driver, deliver):
        first = deliver("k").body
        driver.do("tasks.cancel", task_id=first.get("message", first)["taskId"])
        again = deliver("k")
        assert (again.replayed, again.status) == (True, 204)

    def test_delivery_can_be_withdrawn_by_its_key(self, driver, deliver):
        first = deliver("k").body
        driver.do("messages.withdraw", idempotency_key="k")
        second = deliver("l").body
        assert second.get("message", second)["taskId"] == first.get("message", first)["taskId"]
