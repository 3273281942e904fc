"""Operations on `once` keys: the responses to the holder, to other callers and to retries."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from runstate_statemachine.core.declarations import QUERIES
from runstate_statemachine.primitives.once.handlers import ERROR_LENGTH_MAX, GetOnce, OnceView
from tests.statemachine.support.driver import Driver, Result

KEY = "research:ü/1"


@pytest.fixture
def run(driver: Driver) -> str:
    return str(driver.do("scopes.create")["id"])


def acquire(driver: Driver, run: str, holder: str = "ann", key: str = KEY, **more: Any) -> Result:
    return driver.do("once.acquire", key=key, scope_id=run, holder=holder, holder_session="s1", **more)


def complete(driver: Driver, run: str, token: str, **result: Any) -> Result:
    return driver.do("once.complete", key=KEY, scope_id=run, token=token, **result)


def fail(driver: Driver, run: str, token: str, error: str = "bad", max_attempts: int = 3) -> Result:
    return driver.do("once.fail", key=KEY, scope_id=run, token=token, error=error, max_attempts=max_attempts)


def get(driver: Driver, run: str, key: str = KEY) -> Result:
    return driver.ask("once.get", key=key, scope_id=run)


def test_held_key_returns_held_even_to_its_holder(driver: Driver, run: str) -> None:
    acquire(driver, run, lease_seconds=10)
    for holder in ("bob", "ann"):
        held = acquire(driver, run, holder)
        assert held.body == {"state": "HELD", "attempts": 0, "leaseExpiresAt": "2026-01-01T00:00:10.000Z"}
        assert not driver.applied.touched
    assert get(driver, run).body == held.body


@pytest.mark.parametrize("result", [{}, {"result": None}])
def test_missing_result_is_stored_as_null(driver: Driver, run: str, result: dict[str, Any]) -> None:
    token = acquire(driver, run)["token"]
    complete(driver, run, token, **result)
    assert get(driver, run).body == {"state": "DONE", "attempts": 0, "result": None}
    assert complete(driver, run, token).status == complete(driver, run, token, result=None).status == 200


def test_numbers_of_a_result_keep_their_spelling(driver: Driver, run: str) -> None:
    token = acquire(driver, run)["token"]
    result = b'{"n":1.50,"e":1E2,"big":123456789012345678901234567890}'
    raw = b'{"scopeId":"%b","key":"%b","token":"%b","result":%b}' % (run.encode(), KEY.encode(), token.encode(), result)
    assert driver.do("once.complete", raw=raw).status == 200
    view = driver.first.query("once.get", GetOnce(scope_id=run, key=KEY), driver.space, driver.actor)
    assert bytes(view.result) == result
    assert result in msgspec.json.encode(view)


# ---------------------------------------------------------------------- failing


def test_latest_failure_sets_max_attempts(driver: Driver, run: str) -> None:
    assert fail(driver, run, acquire(driver, run)["token"], max_attempts=3)["state"] == "OPEN"
    assert fail(driver, run, acquire(driver, run)["token"], max_attempts=1)["state"] == "FAILED"


def test_long_error_is_truncated(driver: Driver, run: str) -> None:
    token = acquire(driver, run)["token"]
    long = "ü" * (ERROR_LENGTH_MAX + 100)
    assert fail(driver, run, token, long).status == 200
    assert get(driver, run)["lastError"] == "ü" * ERROR_LENGTH_MAX
    assert fail(driver, run, token, long).status == 200


# ---------------------------------------------------------------------- retries


def test_complete_stays_idempotent_after_the_lease(driver: Driver, run: str) -> None:
    token = acquire(driver, run)["token"]
    complete(driver, run, token, result=[1])
    for _ in range(2):
        driver.apply(advance_ms=3_600_000)
        assert complete(driver, run, token, result=[1]).body == {"state": "DONE"}
        assert not driver.applied.touched
    assert complete(driver, run, token, result=[2]).code == "STALE_CLAIM"
    assert fail(driver, run, token).code == "STALE_CLAIM"


@pytest.mark.parametrize(("max_attempts", "state"), [(1, "FAILED"), (2, "OPEN")])
def test_fail_is_idempotent_until_the_next_holder(driver: Driver, run: str, max_attempts: int, state: str) -> None:
    token = acquire(driver, run)["token"]
    for _ in range(3):
        assert fail(driver, run, token, max_attempts=max_attempts).body == {"state": state, "attempts": 1}
    assert not driver.applied.touched
    assert fail(driver, run, token, "other", max_attempts).code == "STALE_CLAIM"
    assert fail(driver, run, token, max_attempts=9).code == "STALE_CLAIM"
    assert complete(driver, run, token).code == "STALE_CLAIM"
    if state == "OPEN":
        acquire(driver, run)
        assert fail(driver, run, token, max_attempts=max_attempts).code == "STALE_CLAIM"


def test_fail_after_complete_is_not_mistaken_for_a_retry(driver: Driver, run: str) -> None:
    fail(driver, run, acquire(driver, run)["token"])
    token = acquire(driver, run)["token"]
    complete(driver, run, token, result=1)
    assert fail(driver, run, token).code == "STALE_CLAIM"
    assert get(driver, run)["state"] == "DONE"


# ---------------------------------------------------------------------- renewing, tokens, ended runs


def test_renewal_extends_the_lease(driver: Driver, run: str) -> None:
    token = acquire(driver, run, lease_seconds=10)["token"]
    renew = {"key": KEY, "scope_id": run, "token": token}
    assert driver.do("once.renew", **renew, advance_ms=9_999).body == {"leaseExpiresAt": "2026-01-01T00:00:19.999Z"}
    assert driver.do("once.renew", **renew, lease_seconds=60)["leaseExpiresAt"] == "2026-01-01T00:01:09.999Z"
    driver.advance(59_999)  # long after its original expiry
    assert complete(driver, run, token).status == 200
    assert driver.do("once.renew", **renew).code == "STALE_CLAIM"


def test_renewal_fails_after_max_hold_seconds(driver: Driver) -> None:
    driver.space = driver.new_space("short", max_hold_seconds=20)
    driver.actor = driver.key("short", "work", "read")
    run = str(driver.do("scopes.create")["id"])
    token = acquire(driver, run)["token"]
    refused = driver.do("once.renew", key=KEY, scope_id=run, token=token, advance_ms=20_000)
    assert refused.code == "LEASE_RENEWALS_EXHAUSTED"
    assert complete(driver, run, token).status == 200


def test_token_is_valid_only_for_its_own_key(driver: Driver, run: str) -> None:
    other = acquire(driver, run, key="other")["token"]
    token = acquire(driver, run)["token"]
    for wrong in (other, token[:-1], token + "0", "x"):
        assert driver.do("once.renew", key=KEY, scope_id=run, token=wrong).code == "STALE_CLAIM"
        assert complete(driver, run, wrong).code == "STALE_CLAIM"
        assert fail(driver, run, wrong).code == "STALE_CLAIM"
    for scope in ("scp_unheard", str(driver.do("scopes.create")["id"])):
        assert complete(driver, scope, token).code == "STALE_CLAIM"
    claim = driver.do("claims.acquire", key=KEY, scope_id=run, holder="ann", holder_session="s1")["token"]
    assert complete(driver, run, claim).code == "STALE_CLAIM"
    assert driver.do("claims.release", key=KEY, token=token).code == "STALE_CLAIM"


def test_keys_are_isolated_by_space(driver: Driver, run: str) -> None:
    token = acquire(driver, run)["token"]
    space = driver.new_space("other")
    actor = driver.key("elsewhere", "work", "read", space=space)
    there = {"space": space, "actor": actor, "key": KEY, "scope_id": run}
    assert driver.do("once.renew", **there, token=token).code == "STALE_CLAIM"
    assert driver.do("once.complete", **there, token=token).code == "STALE_CLAIM"
    assert driver.do("once.fail", **there, token=token, error="x", max_attempts=1).code == "STALE_CLAIM"
    assert driver.do("once.acquire", **there, holder="ann", holder_session="s1").code == "NOT_FOUND"
    assert driver.ask("once.get", **there).code == "NOT_FOUND"


def test_ended_run_accepts_outcomes_but_rejects_acquire_and_renew(driver: Driver, run: str) -> None:
    held, tried = acquire(driver, run)["token"], acquire(driver, run, key="tried")["token"]
    driver.do("scopes.cancel", scope_id=run)
    for key in (KEY, "new"):
        assert acquire(driver, run, "bob", key=key).code == "SCOPE_CANCELLED"
    assert driver.do("once.renew", key=KEY, scope_id=run, token=held).code == "SCOPE_CANCELLED"
    view = get(driver, run)
    assert (view["state"], view["scopeState"]) == ("HELD", "CANCELLED")
    assert complete(driver, run, held, result=1).status == 200
    failed = driver.do("once.fail", key="tried", scope_id=run, token=tried, error="bad", max_attempts=3)
    assert failed.body == {"state": "OPEN", "attempts": 1}
    assert get(driver, run).body == {"state": "DONE", "attempts": 0, "result": 1, "scopeState": "CANCELLED"}
    assert get(driver, run, "unheard").body == {"state": "OPEN", "attempts": 0, "scopeState": "CANCELLED"}


# ---------------------------------------------------------------------- long polls


def settled(driver: Driver, run: str) -> bool:
    query = QUERIES["once.get"]
    assert query.settled is not None
    return query.settled(msgspec.json.decode(msgspec.json.encode(get(driver, run).body), type=OnceView))


def test_long_poll_waits_only_while_the_key_is_held(driver: Driver, run: str) -> None:
    assert settled(driver, run)
    token = acquire(driver, run, lease_seconds=10)["token"]
    assert not settled(driver, run)
    complete(driver, run, token)
    assert settled(driver, run)


def test_long_poll_wakes_on_result_expiry_and_run_end(driver: Driver, run: str) -> None:
    child = str(driver.do("scopes.create", parent_id=run)["id"])
    query = QUERIES["once.get"]
    assert query.topics is not None
    view = driver.first.view(driver.space, driver.actor)
    topics = {*query.topics(view, GetOnce(scope_id=child, key=KEY, wait_ms=1))}
    acquire(driver, child, lease_seconds=10)
    driver.apply(advance_ms=10_000)
    assert topics & {*driver.applied.touched}
    token = acquire(driver, child)["token"]
    assert not settled(driver, child)
    driver.do("scopes.cancel", scope_id=run)
    assert topics & {*driver.applied.touched}
    assert settled(driver, child)
    complete(driver, child, token)
    assert topics & {*driver.applied.touched}


# ---------------------------------------------------------------------- invalid requests


@pytest.mark.parametrize(
    ("call", "bad"),
    [
        ("acquire", {"key": "x" * 513}),
        ("acquire", {"lease_seconds": 0}),
        ("acquire", {"lease_seconds": 3601}),
        ("acquire", {"lease_seconds": 1.0}),
        ("acquire", {"holder": ""}),
        ("acquire", {"wait_ms": 5}),
        ("renew", {"token": ""}),
        ("renew", {"lease_seconds": True}),
        ("complete", {"token": None}),
        ("complete", {"payload": 1}),
        ("fail", {"error": None}),
        ("fail", {"error": 7}),
        ("fail", {"max_attempts": 0}),
        ("fail", {"max_attempts": 1.0}),
        ("fail", {"max_attempts": None}),
    ],
)
def test_rejects_invalid_requests(driver: Driver, run: str, call: str, bad: dict[str, Any]) -> None:
    fields: dict[str, Any] = {"key": KEY, "scope_id": run}
    match call:
        case "acquire":
            fields |= {"holder": "ann", "holder_session": "s1"}
        case "fail":
            fields |= {"token": "t", "error": "bad", "max_attempts": 3}
        case _:
            fields |= {"token": "t"}
    assert driver.do(f"once.{call}", **{**fields, **bad}).code == "VALIDATION_FAILED"


def test_fingerprints_and_release_need_level_2_and_then_work_on_older_keys() -> None:
    driver = Driver(feature_level=1)
    run = driver.do("scopes.create")["id"]
    assert acquire(driver, run, fingerprint="news").code == "VALIDATION_FAILED"
    held = {"scope_id": run, "key": KEY, "token": acquire(driver, run)["token"]}
    assert driver.do("once.release", **held).status >= 400
    driver.raise_feature_level(2)
    assert driver.do("once.release", **held).body == {"state": "OPEN", "attempts": 0}
    assert acquire(driver, run, fingerprint="news")["state"] == "ACQUIRED"
    assert acquire(driver, run, fingerprint="prices")["state"] == "MISMATCH"


def test_a_full_space_still_returns_a_result_that_has_no_fingerprint(driver: Driver) -> None:
    driver.space = driver.new_space("small", max_records=5)
    driver.actor = driver.key("small", "work", "read")
    run = driver.do("scopes.create")["id"]
    complete(driver, run, acquire(driver, run)["token"], result=17)
    assert "RESOURCE_EXHAUSTED" in [driver.do("scopes.create").code for _ in range(5)]
    assert acquire(driver, run, fingerprint="news")["result"] == 17
