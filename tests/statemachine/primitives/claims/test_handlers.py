"""Acquiring a claim: immediately, through the wait queue, and unsuccessfully."""

from __future__ import annotations

from typing import Any

import pytest

from runstate_statemachine.core.declarations import OPERATIONS
from runstate_statemachine.leasing.wait_queue import WAITERS
from runstate_statemachine.primitives.claims import handlers as claim_handlers
from tests.statemachine.support.driver import Driver, Result

KEY = "file:report.md"


@pytest.fixture
def run(driver: Driver) -> str:
    return str(driver.do("scopes.create")["id"])


def acquire(driver: Driver, run: str, holder: str = "ann", session: str = "s1", key: str = KEY, **more: Any) -> Result:
    return driver.do("claims.acquire", key=key, scope_id=run, holder=holder, holder_session=session, **more)


def test_null_lease_seconds_uses_the_default(driver: Driver, run: str) -> None:
    assert acquire(driver, run, lease_seconds=None)["leaseExpiresAt"] == "2026-01-01T00:00:30.000Z"


@pytest.mark.parametrize("seconds", [1, 3600])
def test_lease_lasts_the_requested_duration(driver: Driver, run: str, seconds: int) -> None:
    token = acquire(driver, run, lease_seconds=seconds)["token"]
    driver.apply(advance_ms=seconds * 1000 - 1)
    assert driver.ask("claims.verify", key=KEY, token=token)["valid"]
    driver.apply(advance_ms=1)
    assert not driver.ask("claims.verify", key=KEY, token=token)["valid"]


@pytest.mark.parametrize(("holder", "session"), [("ann", "s1"), ("ann", "s2"), ("bob", "s1")])
def test_held_key_cannot_be_acquired_even_by_its_owner(driver: Driver, run: str, holder: str, session: str) -> None:
    acquire(driver, run, lease_seconds=10)
    driver.advance(4_000)
    refused = acquire(driver, run, holder, session)
    assert (refused.status, refused.code) == (409, "CLAIM_HELD")
    assert refused.details == {"holder": "ann", "generation": 1, "leaseExpiresAt": "2026-01-01T00:00:10.000Z"}
    assert refused.retry_after_ms == 6_000


def test_distinct_keys_and_runs_do_not_conflict(driver: Driver, run: str) -> None:
    child = driver.do("scopes.create", parent_id=run)["id"]
    for scope, key in ((run, "a"), (run, "A"), (run, "a "), (child, "a"), (run, "a/b"), (run, "ä"), (run, "x" * 512)):
        assert acquire(driver, scope, key=key)["generation"] == 1


@pytest.mark.parametrize(
    "bad",
    [
        {"key": ""},
        {"key": "."},
        {"key": ".."},
        {"key": "a\x00b"},
        {"key": "x" * 513},
        {"key": 7},
        {"holder": ""},
        {"holder": "x" * 257},
        {"holder_session": None},
        {"lease_seconds": 0},
        {"lease_seconds": 3601},
        {"lease_seconds": 30.0},
        {"lease_seconds": True},
        {"lease_seconds": "30"},
        {"wait_ms": -1},
        {"wait_ms": 1.5},
        {"scope_id": "scp/1"},
        {"color": "red"},
    ],
)
def test_rejects_invalid_requests(driver: Driver, run: str, bad: dict[str, Any]) -> None:
    fields = {"key": KEY, "scope_id": run, "holder": "ann", "holder_session": "s1", **bad}
    assert driver.do("claims.acquire", **fields).code == "VALIDATION_FAILED"


@pytest.mark.parametrize("above", [False, True])
def test_ended_run_rejects_acquire(driver: Driver, run: str, above: bool) -> None:
    child = driver.do("scopes.create", parent_id=run)["id"]
    driver.do("scopes.cancel", scope_id=run if above else child)
    assert acquire(driver, child).code == "SCOPE_CANCELLED"
    assert acquire(driver, child, wait_ms=100).code == "SCOPE_CANCELLED"


# ---------------------------------------------------------------------- wait queue


def test_a_wait_is_clamped(driver: Driver, run: str) -> None:
    acquire(driver, run, lease_seconds=3600)
    waiting = acquire(driver, run, "bob", wait_ms=10**15)
    driver.apply(advance_ms=29_999)
    assert driver.resume(waiting).status == 202
    driver.apply(advance_ms=1)
    assert driver.resume(waiting).code == "CLAIM_HELD"
    assert len(driver.first.store.rows(WAITERS)) == 0


def test_waiting_writes_nothing(driver: Driver, run: str) -> None:
    acquire(driver, run, lease_seconds=3600)
    waiting = acquire(driver, run, "bob", wait_ms=30_000)
    driver.apply(advance_ms=10_000)
    assert not driver.applied.touched
    assert driver.resume(waiting).status == 202
    assert not driver.applied.touched


def test_waiting_response_gives_the_topic_and_resume_request(driver: Driver, run: str) -> None:
    acquire(driver, run)
    waiting = acquire(driver, run, "bob", wait_ms=30_000)
    wait = OPERATIONS["claims.acquire"].wait
    assert wait is not None
    assert wait.topic(waiting.body) == ("waiters", waiting["waiterId"])
    resumed = wait.resume(waiting.body, True)
    assert resumed == claim_handlers.TakeClaim(waiter_id=waiting["waiterId"], scope_id=run, key=KEY, leave=True)


def test_the_lease_begins_when_the_token_is_fetched(driver: Driver, run: str) -> None:
    token = acquire(driver, run)["token"]
    waiting = acquire(driver, run, "bob", wait_ms=30_000, lease_seconds=60)
    driver.do("claims.release", key=KEY, token=token)
    granted = driver.resume(waiting, advance_ms=4_000)
    assert granted.status == 201
    assert granted["leaseExpiresAt"] == "2026-01-01T00:01:04.000Z"
    assert driver.do("claims.renew", key=KEY, token=granted["token"], advance_ms=30_000).status == 200


def test_max_hold_seconds_does_not_apply_to_fetching_the_token(driver: Driver) -> None:
    driver.space = driver.new_space("short", max_hold_seconds=1)
    driver.actor = driver.key("short", "work", "read")
    run = str(driver.do("scopes.create")["id"])
    token = acquire(driver, run)["token"]
    waiting = acquire(driver, run, "bob", wait_ms=30_000)
    driver.do("claims.release", key=KEY, token=token)
    assert driver.resume(waiting, advance_ms=4_000).status == 201


def test_retried_fetch_succeeds_until_release(driver: Driver, run: str) -> None:
    token = acquire(driver, run)["token"]
    waiting = acquire(driver, run, "bob", wait_ms=30_000)
    driver.do("claims.release", key=KEY, token=token)
    granted = driver.resume(waiting)
    assert driver.resume(waiting).body == granted.body
    assert not driver.applied.touched
    driver.do("claims.release", key=KEY, token=granted["token"])
    assert driver.resume(waiting).code == "CLAIM_HELD"


def test_leaving_after_the_fetch_keeps_the_claim(driver: Driver, run: str) -> None:
    token = acquire(driver, run)["token"]
    waiting = acquire(driver, run, "bob", wait_ms=30_000)
    driver.do("claims.release", key=KEY, token=token)
    granted = driver.resume(waiting)
    assert driver.resume(waiting, leave=True).code == "CLAIM_HELD"
    assert driver.ask("claims.verify", key=KEY, token=granted["token"])["valid"]


def test_leaving_returns_the_same_error_as_not_waiting(driver: Driver, run: str) -> None:
    acquire(driver, run, lease_seconds=10)
    waiting = acquire(driver, run, "bob", wait_ms=30_000)
    left, plain = driver.resume(waiting, leave=True), acquire(driver, run, "bob")
    assert (left.code, left.message, left.details) == (plain.code, plain.message, plain.details)
    assert len(driver.first.store.rows(WAITERS)) == 0
    assert driver.resume(waiting).code == "CLAIM_HELD"


def test_head_waiter_leaving_does_not_affect_the_owner(driver: Driver, run: str) -> None:
    token = acquire(driver, run)["token"]
    first, second = (acquire(driver, run, holder, wait_ms=30_000) for holder in ("bob", "cid"))
    assert driver.resume(first, leave=True).code == "CLAIM_HELD"
    assert driver.ask("claims.verify", key=KEY, token=token)["valid"]
    driver.do("claims.release", key=KEY, token=token)
    assert driver.resume(second).status == 201


def test_leaving_frees_a_key_reserved_for_the_waiter(driver: Driver, run: str) -> None:
    token = acquire(driver, run)["token"]
    waiting = acquire(driver, run, "bob", wait_ms=30_000)
    driver.do("claims.release", key=KEY, token=token)
    left = driver.resume(waiting, leave=True)
    assert (left.code, left.details, left.retry_after_ms) == ("CLAIM_HELD", {}, 0)
    assert acquire(driver, run, "cem")["generation"] == 3


def test_the_end_of_the_run_ends_the_wait(driver: Driver, run: str) -> None:
    token = acquire(driver, run)["token"]
    waits = [acquire(driver, run, holder, wait_ms=30_000) for holder in ("bob", "cem")]
    driver.do("claims.release", key=KEY, token=token)  # reserved for the first waiter
    driver.do("scopes.cancel", scope_id=run)
    for waiting in waits:
        for leave in (False, True):
            assert driver.resume(waiting, leave=leave).code == "SCOPE_CANCELLED"
    assert len(driver.first.store.rows(WAITERS)) == 0
    driver.apply(advance_ms=10_000)
    assert driver.ask("claims.list", scope_id=run)["claims"] == []


def test_waiter_of_another_space_is_not_found(driver: Driver, run: str) -> None:
    token = acquire(driver, run)["token"]
    waiting = acquire(driver, run, "bob", wait_ms=30_000)
    driver.do("claims.release", key=KEY, token=token)
    other = driver.new_space("other")
    actor = driver.key("elsewhere", "work", space=other)
    for leave in (False, True):
        assert driver.resume(waiting, leave=leave, space=other, actor=actor).code == "NOT_FOUND"
    assert driver.resume(waiting).status == 201


# ---------------------------------------------------------------------- idempotency


def test_retry_returns_the_same_token(driver: Driver, run: str) -> None:
    first = acquire(driver, run, idempotency=("i", b"f"))
    again = acquire(driver, run, idempotency=("i", b"f"))
    assert (again.status, again.body, again.replayed) == (201, first.body, True)


def test_retry_while_waiting_resumes_the_same_waiter(driver: Driver, run: str) -> None:
    token = acquire(driver, run)["token"]
    keyed: dict[str, Any] = {"wait_ms": 30_000, "idempotency": ("i", b"f")}
    waiting = acquire(driver, run, "bob", **keyed)
    again = acquire(driver, run, "bob", **keyed)
    assert (again.status, again.body, again.replayed) == (202, waiting.body, True)
    driver.do("claims.release", key=KEY, token=token)
    granted = driver.resume(again)
    assert driver.resume(waiting).body == granted.body
    last = acquire(driver, run, "bob", **keyed)
    assert (last.status, last.body, last.replayed) == (201, granted.body, True)
    assert (last.index, last.position) == (granted.index, granted.position)


@pytest.mark.parametrize("how", ["left", "expired", "passed on", "run ended"])
def test_idempotency_key_is_reusable_after_an_unsuccessful_wait(driver: Driver, run: str, how: str) -> None:
    token = acquire(driver, run, lease_seconds=3600)["token"]
    keyed: dict[str, Any] = {"wait_ms": 10_000, "idempotency": ("i", b"f")}
    waiting = acquire(driver, run, "bob", **keyed)
    match how:
        case "left":
            driver.resume(waiting, leave=True)
        case "expired":
            driver.apply(advance_ms=10_000)
        case "passed on":
            driver.do("claims.release", key=KEY, token=token)
            driver.apply(advance_ms=5_000)
        case "run ended":
            driver.do("scopes.cancel", scope_id=run)
            driver.settle_due()
    again = acquire(driver, run, "bob", **keyed)
    assert not again.replayed
    expected = {"left": 202, "expired": 202, "passed on": 201, "run ended": 409}
    assert again.status == expected[how]


def test_error_response_is_not_replayed(driver: Driver, run: str) -> None:
    token = acquire(driver, run)["token"]
    assert acquire(driver, run, "bob", idempotency=("i", b"f")).code == "CLAIM_HELD"
    driver.do("claims.release", key=KEY, token=token)
    assert acquire(driver, run, "bob", idempotency=("i", b"f")).status == 201
