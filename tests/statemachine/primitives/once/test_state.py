"""Transitions of `once` keys to a single outcome, and their retention."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from runstate_statemachine import machine
from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context
from runstate_statemachine.primitives.once import state as once_state
from runstate_statemachine.primitives.once.handlers import AcquireOnce, known_outcome
from runstate_statemachine.primitives.once.state import ONCE
from runstate_statemachine.runs.state import RUNS
from runstate_statemachine.schema.types import PAYLOAD_BYTES_MAX, time_text
from tests.statemachine.support.driver import Driver, Result

KEY = "summarise:3f9a"
HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
KEPT_MS = 30 * DAY_MS + HOUR_MS  # uses are recorded once an hour
MAX_LAPSES = 3


@pytest.fixture
def driver() -> Driver:
    driver = Driver()
    driver.space = driver.new_space("once", max_lapses=MAX_LAPSES, result_days=30)
    driver.actor = driver.key("worker", "work", "read")
    return driver


@pytest.fixture
def run(driver: Driver) -> str:
    return str(driver.do("scopes.create")["id"])


def acquire(driver: Driver, run: str, holder: str = "ann", key: str = KEY, **more: Any) -> Result:
    return driver.do("once.acquire", key=key, scope_id=run, holder=holder, holder_session="s1", **more)


def complete(driver: Driver, run: str, token: str, result: Any = None, key: str = KEY) -> Result:
    return driver.do("once.complete", key=key, scope_id=run, token=token, result=result)


def events(driver: Driver) -> list[dict[str, Any]]:
    found = driver.ask("events.list", limit=1000)["events"]
    return [{"type": one["type"], **one["payload"]} for one in found if one["type"].startswith("once.")]


@pytest.fixture
def unswept(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Disable the sweep, as if more were due than one entry can process."""
    monkeypatch.setattr(machine, "SWEPT_MAX", 0)
    yield
    monkeypatch.undo()


def lapse(driver: Driver, run: str, holder: str = "ann") -> None:
    acquire(driver, run, holder, lease_seconds=1)
    driver.apply(advance_ms=1_000)


# ---------------------------------------------------------------------- lease expiry


def test_key_fails_after_too_many_consecutive_expiries(driver: Driver, run: str) -> None:
    for number in range(MAX_LAPSES):
        assert driver.ask("once.get", key=KEY, scope_id=run)["state"] == "OPEN"
        lapse(driver, run, f"w{number}")
    view = driver.ask("once.get", key=KEY, scope_id=run)
    assert view.body == {"state": "FAILED", "attempts": 0, "lastError": once_state.expiry_error_text(MAX_LAPSES)}
    assert str(MAX_LAPSES) in view["lastError"]
    assert acquire(driver, run).body == view.body
    exhausted = [event for event in events(driver) if event["type"] == "once.exhausted"]
    assert [(event["reason"], event["holder"]) for event in exhausted] == [("lapses", f"w{MAX_LAPSES - 1}")]


def test_last_error_survives_lease_expiry(driver: Driver, run: str) -> None:
    token = acquire(driver, run)["token"]
    driver.do("once.fail", key=KEY, scope_id=run, token=token, error="bad", max_attempts=9)
    lapse(driver, run)
    assert driver.ask("once.get", key=KEY, scope_id=run).body == {"state": "OPEN", "attempts": 1, "lastError": "bad"}
    repeated = driver.do("once.fail", key=KEY, scope_id=run, token=token, error="bad", max_attempts=9)
    assert repeated.code == "STALE_CLAIM"  # there was another holder since


def test_fail_after_expiry_is_not_mistaken_for_a_retry(driver: Driver, run: str) -> None:
    bad = {"key": KEY, "scope_id": run, "error": "bad", "max_attempts": 9}
    driver.do("once.fail", **bad, token=acquire(driver, run)["token"])
    token = acquire(driver, run, lease_seconds=1)["token"]
    driver.apply(advance_ms=1_000)
    assert driver.do("once.fail", **bad, token=token).code == "STALE_CLAIM"


def test_acquired_event_names_the_previous_holder_only_after_expiry(driver: Driver, run: str) -> None:
    token = acquire(driver, run, "ann")["token"]
    driver.do("once.fail", key=KEY, scope_id=run, token=token, error="bad", max_attempts=9)
    lapse(driver, run, "bob")
    acquire(driver, run, "cem")
    acquired = [event for event in events(driver) if event["type"] == "once.acquired"]
    assert [event.get("previousHolder") for event in acquired] == [None, None, "bob"]


@pytest.mark.usefixtures("unswept")
def test_expired_lease_is_stale_before_the_sweep(driver: Driver, run: str) -> None:
    token = acquire(driver, run, lease_seconds=10)["token"]
    driver.apply(advance_ms=10_000)
    assert driver.ask("once.get", key=KEY, scope_id=run).body == {"state": "OPEN", "attempts": 0}
    for call, more in (("renew", {}), ("complete", {}), ("fail", {"error": "bad", "max_attempts": 3})):
        assert driver.do(f"once.{call}", key=KEY, scope_id=run, token=token, **more).code == "STALE_CLAIM"
    taken = acquire(driver, run, "bob")
    assert (taken["state"], taken["generation"]) == ("ACQUIRED", 2)
    assert [event["type"] for event in events(driver)] == ["once.acquired", "once.lapsed", "once.acquired"]


@pytest.mark.usefixtures("unswept")
def test_final_expiry_fails_the_key_before_the_sweep(driver: Driver, run: str) -> None:
    for _ in range(MAX_LAPSES):
        lapse(driver, run)
    view = driver.ask("once.get", key=KEY, scope_id=run)
    assert view["state"] == "FAILED"
    keyed = {"idempotency": ("i", b"f")}
    assert acquire(driver, run, **keyed).body == view.body
    assert [event["type"] for event in events(driver)][-1] == "once.exhausted"
    assert not acquire(driver, run, **keyed).replayed


# ---------------------------------------------------------------------- one result


def test_result_cannot_be_overwritten(driver: Driver, run: str) -> None:
    late = acquire(driver, run, lease_seconds=1)["token"]
    driver.advance(1_000)
    token = acquire(driver, run, "bob")["token"]
    assert complete(driver, run, token, "bob's").body == {"state": "DONE"}
    for other, result in ((late, "ann's"), (token, "another"), (late, "bob's")):
        assert complete(driver, run, other, result).code == "STALE_CLAIM"
    assert driver.do("once.fail", key=KEY, scope_id=run, token=token, error="x", max_attempts=1).code == "STALE_CLAIM"
    assert acquire(driver, run, "cem").body == {"state": "DONE", "attempts": 0, "result": "bob's"}
    assert [event["type"] for event in events(driver)].count("once.completed") == 1


def test_finishing_a_key_twice_fails_an_assertion(driver: Driver, run: str) -> None:
    complete(driver, run, acquire(driver, run)["token"])
    store = driver.first.store
    context = Context(store, driver.space, driver.actor, 99, 0, driver.wall_ms, position=0, entropy=bytes(16))
    once = store.rows(ONCE)[(run, KEY)]
    for end in (once_state.complete, once_state.fail, once_state.expire):
        with pytest.raises(AssertionError):
            end(context, once, *{once_state.complete: (b"1",), once_state.fail: ("x", 1)}.get(end, ()))
    with pytest.raises(AssertionError):
        once_state._finish(context, once, once_state.FAILED)
    assert not store.changes


def test_no_event_shows_a_token(driver: Driver, run: str) -> None:
    token = acquire(driver, run)["token"]
    complete(driver, run, token, 1)
    assert token.rpartition(".")[2] not in str(driver.ask("events.list", limit=1000).body)


# ---------------------------------------------------------------------- storage limits


def test_held_key_reserves_storage_for_its_result(driver: Driver, run: str) -> None:
    usage = driver.first.store.usage[driver.space]
    before = usage.bytes
    token = acquire(driver, run)["token"]
    assert usage.bytes >= before + PAYLOAD_BYTES_MAX
    complete(driver, run, token, "x" * 1000)
    assert before + 1000 < usage.bytes < before + 3000


def test_full_space_accepts_a_result(driver: Driver) -> None:
    driver.space = driver.new_space("small", max_bytes=40_000)
    driver.actor = driver.key("small", "work", "read")
    run = str(driver.do("scopes.create")["id"])
    tokens = [acquire(driver, run, key="one")["token"]]
    assert acquire(driver, run, key="two").code == "RESOURCE_EXHAUSTED"
    assert complete(driver, run, tokens[0], "x" * 60_000, key="one").status == 200
    assert driver.ask("once.get", key="one", scope_id=run)["result"] == "x" * 60_000


# ---------------------------------------------------------------------- retention


def test_result_in_a_run_without_a_deadline_is_purged_when_unused(driver: Driver, run: str) -> None:
    complete(driver, run, acquire(driver, run)["token"], 7)
    driver.wall_ms += KEPT_MS - 1
    driver.apply()
    assert acquire(driver, run)["state"] == "DONE"  # used again
    driver.wall_ms += KEPT_MS - 1
    driver.apply()
    assert driver.ask("once.get", key=KEY, scope_id=run)["state"] == "DONE"
    driver.wall_ms += 1
    driver.apply()
    assert (run, KEY) not in driver.first.store.rows(ONCE)
    assert driver.first.store.rows(RUNS)[run].generation_floor == 1
    assert acquire(driver, run)["generation"] == 2


def test_each_use_extends_even_the_shortest_retention(driver: Driver, run: str) -> None:
    driver.do("spaces.change", space_id=driver.space, settings={"resultDays": 1})
    complete(driver, run, acquire(driver, run)["token"], 7)
    for minutes in (70, 59, 1_440, 30, 1_439):  # every second use is too soon to be recorded
        driver.wall_ms += minutes * 60_000
        driver.apply()
        assert acquire(driver, run)["state"] == "DONE"


def test_use_is_recorded_once_an_hour(driver: Driver, run: str) -> None:
    complete(driver, run, acquire(driver, run)["token"], 7)
    noted = ("once", (run, KEY))
    driver.wall_ms += HOUR_MS - 1
    acquire(driver, run)
    assert noted not in driver.applied.touched
    driver.wall_ms += 1
    acquire(driver, run, idempotency=("i", b"f"))
    assert noted in driver.applied.touched
    assert acquire(driver, run, idempotency=("i", b"f")).replayed is False
    assert noted not in driver.applied.touched


def test_held_key_is_not_purged(driver: Driver, run: str) -> None:
    token = acquire(driver, run, lease_seconds=3600)["token"]
    driver.wall_ms += 31 * DAY_MS
    driver.apply()
    assert complete(driver, run, token).status == 200
    driver.wall_ms += 30 * DAY_MS - 1
    driver.apply()
    assert (run, KEY) in driver.first.store.rows(ONCE)


def test_open_and_failed_keys_are_purged(driver: Driver, run: str) -> None:
    for key, attempts in (("open", 2), ("failed", 1)):
        token = acquire(driver, run, key=key)["token"]
        driver.do("once.fail", key=key, scope_id=run, token=token, error="bad", max_attempts=attempts)
    driver.wall_ms += KEPT_MS
    driver.apply()
    assert len(driver.first.store.rows(ONCE)) == 0


def test_longer_retention_applies_to_existing_results(driver: Driver, run: str) -> None:
    complete(driver, run, acquire(driver, run)["token"], 7)
    driver.do("spaces.change", space_id=driver.space, settings={"resultDays": 60})
    driver.wall_ms += KEPT_MS
    driver.apply()
    assert driver.ask("once.get", key=KEY, scope_id=run)["state"] == "DONE"
    driver.wall_ms += KEPT_MS
    driver.apply()
    assert driver.ask("once.get", key=KEY, scope_id=run)["state"] == "OPEN"


@pytest.mark.parametrize("above", [False, True])
def test_result_in_a_run_with_a_deadline_is_kept_until_the_run_is_purged(driver: Driver, above: bool) -> None:
    deadline = time_text(driver.wall_ms + 300 * DAY_MS)
    run = str(driver.do("scopes.create", deadline=deadline)["id"])
    if above:
        run = str(driver.do("scopes.create", parent_id=run)["id"])
    complete(driver, run, acquire(driver, run)["token"], 7)
    driver.wall_ms += 299 * DAY_MS
    driver.apply()
    acquire(driver, run)
    assert driver.ask("once.get", key=KEY, scope_id=run)["state"] == "DONE"
    driver.wall_ms += 2 * DAY_MS
    driver.settle_due()
    assert driver.ask("once.get", key=KEY, scope_id=run)["state"] == "DONE"
    driver.wall_ms += 7 * DAY_MS
    driver.settle_due()
    assert len(driver.first.store.rows(ONCE)) == 0


def test_purged_run_deletes_its_keys_in_bounded_steps(driver: Driver, run: str) -> None:
    for number in range(5):
        acquire(driver, run, key=f"k{number}")
    store = driver.first.store
    context = Context(store, driver.space, driver.actor, 99, 0, driver.wall_ms, position=0, entropy=bytes(16))
    assert [cleanup_hooks.purge_run(context, run, 2) for _ in range(4)] == [2, 2, 1, 0]
    store.undo(0, 0)


def test_result_expires_for_readers_of_an_idle_cluster(driver):
    key = {"scope_id": driver.do("scopes.create")["id"], "key": KEY}
    request = {**key, "holder": "ann", "holder_session": "s", "ttl_ms": 2_000}
    driver.do("once.complete", **key, token=driver.do("once.acquire", **request)["token"], result=1)

    def shortcut():
        return known_outcome(driver.first.view(driver.space, driver.actor), AcquireOnce(**request))

    assert shortcut().state == "DONE"
    for replica in (driver.first, driver.second):
        replica.read_wall_ms = lambda: driver.wall_ms + 2_000
    assert shortcut() is None
    assert driver.ask("once.get", **key)["state"] == "OPEN"


def test_holders_share_a_work_id_until_there_is_a_result(driver: Driver, run: str) -> None:
    first = acquire(driver, run)
    driver.do("once.fail", key=KEY, scope_id=run, token=first["token"], error="a bug", max_attempts=1)
    driver.do("once.forget", key=KEY, scope_id=run)
    second = acquire(driver, run, "bob")
    complete(driver, run, second["token"])
    driver.do("once.forget", key=KEY, scope_id=run)
    assert first["workId"] == second["workId"] != acquire(driver, run)["workId"]
