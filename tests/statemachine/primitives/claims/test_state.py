"""How claims are granted, ended, transferred and purged, including before the sweep processes an expiry."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from runstate_statemachine import machine
from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context
from runstate_statemachine.leasing import wait_queue
from runstate_statemachine.leasing.wait_queue import WAITERS
from runstate_statemachine.primitives.claims import state as claims
from runstate_statemachine.primitives.claims.state import CLAIMS, RETENTION_MS, TAKE_TIMEOUT_MS
from runstate_statemachine.runs.state import RUNS
from tests.statemachine.support.driver import Driver, Result

KEY = "company:acme/ü %"


@pytest.fixture
def run(driver: Driver) -> str:
    return str(driver.do("scopes.create")["id"])


def acquire(driver: Driver, run: str, holder: str, key: str = KEY, **more: Any) -> Result:
    return driver.do("claims.acquire", key=key, scope_id=run, holder=holder, holder_session="s1", **more)


def events(driver: Driver) -> list[dict[str, Any]]:
    found = driver.ask("events.list", limit=1000)["events"]
    return [{"type": one["type"], **one["payload"]} for one in found if one["type"].startswith("claim.")]


@pytest.fixture
def unswept(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Disable the sweep, as if more were due than one entry can process."""
    monkeypatch.setattr(machine, "SWEPT_MAX", 0)
    yield
    monkeypatch.undo()


def test_no_event_shows_a_token(driver: Driver, run: str) -> None:
    first = acquire(driver, run, "ann", lease_seconds=10)
    waiting = acquire(driver, run, "bob", wait_ms=30_000)
    driver.do("claims.release", key=KEY, token=first["token"])
    second = driver.resume(waiting)
    driver.apply(advance_ms=60_000)
    told = str(driver.ask("events.list", limit=1000).body)
    for token in (first["token"], second["token"]):
        assert token not in told
        assert token.rpartition(".")[2] not in told


def test_head_waiter_acquires_the_key_in_the_entry_that_frees_it(driver: Driver, run: str) -> None:
    first = acquire(driver, run, "ann", lease_seconds=10)
    acquire(driver, run, "bob", wait_ms=30_000)
    driver.apply(advance_ms=10_000)
    (row,) = driver.ask("claims.list", scope_id=run)["claims"]
    assert (row["holder"], row["generation"], row["waiting"]) == ("bob", 2, 0)
    assert not driver.ask("claims.verify", key=KEY, token=first["token"])["valid"]
    assert ("claims", (run, KEY)) in driver.applied.touched


def test_release_wakes_the_head_waiter(driver: Driver, run: str) -> None:
    first = acquire(driver, run, "ann")
    waiting = acquire(driver, run, "bob", wait_ms=30_000)
    driver.do("claims.release", key=KEY, token=first["token"])
    assert ("waiters", waiting["waiterId"]) in driver.applied.touched


def test_unfetched_key_passes_to_the_next_waiter(driver: Driver, run: str) -> None:
    first = acquire(driver, run, "ann", lease_seconds=30)
    waits = [acquire(driver, run, holder, wait_ms=30_000) for holder in ("bob", "cem", "dan")]
    driver.do("claims.release", key=KEY, token=first["token"])
    driver.apply(advance_ms=TAKE_TIMEOUT_MS)
    driver.apply(advance_ms=TAKE_TIMEOUT_MS)
    assert driver.resume(waits[0]).code == "CLAIM_HELD"
    assert driver.resume(waits[2])["generation"] == 4
    owners = [event["holder"] for event in events(driver) if event["type"] == "claim.acquired"]
    assert owners == ["ann", "bob", "cem", "dan"]


def test_revoking_an_unfetched_key_passes_it_to_the_next_waiter(driver: Driver, run: str) -> None:
    admin = driver.key("boss", "admin")
    first = acquire(driver, run, "ann")
    waits = [acquire(driver, run, holder, wait_ms=30_000) for holder in ("bob", "cem")]
    driver.do("claims.release", key=KEY, token=first["token"])
    driver.do("claims.revoke", actor=admin, key=KEY, scope_id=run)
    assert driver.resume(waits[0]).code == "CLAIM_HELD"
    assert driver.resume(waits[1])["generation"] == 3
    assert len(driver.first.store.rows(WAITERS)) == 0


# ---------------------------------------------------------------------- purging


def test_generation_survives_the_purge_of_an_unowned_key(driver: Driver, run: str) -> None:
    for holder in ("ann", "bob", "cem"):
        token = acquire(driver, run, holder)["token"]
        driver.do("claims.release", key=KEY, token=token)
    assert acquire(driver, run, "dan", key="other")["generation"] == 1
    driver.apply(advance_ms=RETENTION_MS - 1)
    assert (run, KEY) in driver.first.store.rows(CLAIMS)
    driver.apply(advance_ms=1)
    assert (run, KEY) not in driver.first.store.rows(CLAIMS)
    assert driver.first.store.rows(RUNS)[run].generation_floor == 3
    assert driver.do("claims.release", key=KEY, token=token).code == "STALE_CLAIM"
    assert acquire(driver, run, "eve")["generation"] == 4
    assert acquire(driver, run, "eve", key="never seen")["generation"] == 4


def test_generation_floor_never_decreases(driver: Driver, run: str) -> None:
    for key, owners in (("much", 5), ("little", 1)):
        for _ in range(owners):
            driver.do("claims.release", key=key, token=acquire(driver, run, "ann", key=key)["token"])
        driver.advance(1)
    driver.apply(advance_ms=RETENTION_MS + 1)
    assert len(driver.first.store.rows(CLAIMS)) == 0
    assert driver.first.store.rows(RUNS)[run].generation_floor == 5


def test_purged_run_deletes_its_claims_in_bounded_steps(driver: Driver, run: str) -> None:
    for number in range(5):
        token = acquire(driver, run, "ann", key=f"k{number}")["token"]
        if number % 2:
            driver.do("claims.release", key=f"k{number}", token=token)
    store = driver.first.store
    context = Context(
        store, driver.space, driver.actor, 99, driver.lease_ms, driver.wall_ms, position=0, entropy=bytes(16)
    )
    assert [cleanup_hooks.purge_run(context, run, 2) for _ in range(4)] == [2, 2, 1, 0]
    assert len(store.rows(CLAIMS)) == 0
    store.undo(0, 0)


# ---------------------------------------------------------------------- before the sweep


@pytest.mark.usefixtures("unswept")
def test_expired_lease_is_stale_before_the_sweep(driver: Driver, run: str) -> None:
    token = acquire(driver, run, "ann", lease_seconds=10)["token"]
    driver.advance(10_000)
    driver.apply()
    for call in ("claims.renew", "claims.release"):
        assert driver.do(call, key=KEY, token=token).code == "STALE_CLAIM"
    assert driver.ask("claims.verify", key=KEY, token=token).body == {"valid": False}
    assert driver.ask("claims.list", scope_id=run)["claims"] == []
    (row,) = driver.ask("claims.list", scope_id=run, key=KEY)["claims"]
    assert (row["state"], row["leaseExpiresAt"]) == ("LAPSED", None)
    admin = driver.key("boss", "admin")
    assert driver.do("claims.revoke", actor=admin, key=KEY, scope_id=run).code == "CONFLICT"


@pytest.mark.usefixtures("unswept")
def test_a_newcomer_takes_over_before_the_sweep(driver: Driver, run: str) -> None:
    acquire(driver, run, "ann", lease_seconds=10)
    driver.advance(10_000)
    assert acquire(driver, run, "bob")["generation"] == 2
    assert [event["type"] for event in events(driver)] == ["claim.acquired", "claim.lapsed", "claim.acquired"]
    assert events(driver)[-1]["previousEnd"] == "LAPSED"


@pytest.mark.usefixtures("unswept")
def test_newcomer_does_not_overtake_waiters_before_the_sweep(driver: Driver, run: str) -> None:
    acquire(driver, run, "ann", lease_seconds=10)
    bob = acquire(driver, run, "bob", wait_ms=30_000)
    driver.advance(10_000)
    refused = acquire(driver, run, "cem")
    assert refused.code == "CLAIM_HELD"
    assert refused.details == {"holder": "bob", "generation": 2, "leaseExpiresAt": "2026-01-01T00:00:15.000Z"}
    cem = acquire(driver, run, "cem", wait_ms=30_000)
    assert (cem.status, driver.resume(bob).status) == (202, 202)


@pytest.mark.parametrize("gone", [2, 3])
def test_newcomer_does_not_overtake_a_waiter_after_many_timed_out_ones(
    driver: Driver, run: str, gone: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The key then passes to no waiter: a release skips a bounded number of them, and the sweep removes the rest."""
    token = acquire(driver, run, "ann")["token"]
    for number in range(gone):
        acquire(driver, run, f"gone{number}", wait_ms=1_000)
    bob = acquire(driver, run, "bob", wait_ms=30_000)
    monkeypatch.setattr(machine, "SWEPT_MAX", 0)
    monkeypatch.setattr(wait_queue, "PASSED_MAX", 2)
    driver.advance(5_000)
    assert driver.do("claims.release", key=KEY, token=token).status == 200
    assert acquire(driver, run, "cem").code == "CLAIM_HELD"
    assert acquire(driver, run, "cem", wait_ms=30_000).status == 202
    monkeypatch.undo()
    driver.apply()
    assert driver.resume(bob)["generation"] == 2


def test_late_sweep_serves_waiters_in_order(driver: Driver, run: str, monkeypatch: pytest.MonkeyPatch) -> None:
    acquire(driver, run, "ann", lease_seconds=10)
    bob = acquire(driver, run, "bob", wait_ms=30_000)
    monkeypatch.setattr(machine, "SWEPT_MAX", 0)
    driver.apply(advance_ms=10_000)
    cem = acquire(driver, run, "cem", wait_ms=30_000)
    monkeypatch.undo()
    assert driver.resume(bob)["generation"] == 2
    assert driver.resume(cem).status == 202


@pytest.mark.usefixtures("unswept")
def test_timed_out_waiter_does_not_block_before_the_sweep(driver: Driver, run: str) -> None:
    acquire(driver, run, "ann", lease_seconds=10)
    gone = acquire(driver, run, "bob", wait_ms=1_000)
    driver.advance(10_000)
    assert driver.resume(gone).code == "CLAIM_HELD"
    assert acquire(driver, run, "cem")["generation"] == 2
    assert len(driver.first.store.rows(WAITERS)) == 0


def test_expired_owner_cannot_fetch_its_token_before_the_sweep(
    driver: Driver, run: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    token = acquire(driver, run, "ann")["token"]
    bob = acquire(driver, run, "bob", wait_ms=30_000, lease_seconds=10)
    driver.do("claims.release", key=KEY, token=token)
    assert driver.resume(bob).status == 201
    monkeypatch.setattr(machine, "SWEPT_MAX", 0)
    assert driver.resume(bob, advance_ms=9_999).status == 201
    assert driver.resume(bob, advance_ms=1).code == "CLAIM_HELD"


def test_each_key_has_its_own_wait_queue(driver: Driver) -> None:
    assert claims.wait_queue_id("scp_1", "a/b").partition("/")[0] == "scp_1"
    assert claims.wait_queue_id("scp_1", "a/b") != claims.wait_queue_id("scp_1", "a")


def test_a_claim_of_another_space_is_not_found_by_its_token(driver: Driver, run: str) -> None:
    token = acquire(driver, run, "ann")["token"]
    other = driver.new_space("other")
    actor = driver.key("elsewhere", "work", space=other)
    for call in ("claims.renew", "claims.release"):
        assert driver.do(call, space=other, actor=actor, key=KEY, token=token).code == "STALE_CLAIM"
    assert driver.ask("claims.verify", space=other, actor=actor, key=KEY, token=token).body == {"valid": False}
