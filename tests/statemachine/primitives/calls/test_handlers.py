"""Calls in a full space, in an ended run and at feature level 1, and results that need no log entry."""

from __future__ import annotations

from typing import Any

import msgspec

from runstate_statemachine.core.declarations import OPERATIONS
from runstate_statemachine.primitives.calls.begin_handlers import BeginCall
from tests.statemachine.support.driver import Driver


def call(driver: Driver) -> dict[str, Any]:
    """Return the arguments of a call that takes a `once` key and then a slot."""
    steps = [{"once": {"key": "k"}}, {"pool": {"permitId": driver.do("permits.create", name="x", units=1)["id"]}}]
    return {"scopeId": driver.do("scopes.create")["id"], "holder": "ann", "holderSession": "s", "steps": steps}


def ending(arguments: dict[str, Any], granted: list[Any]) -> list[Any]:
    once, grant = granted[0]["once"], granted[1]["pool"]
    return [
        {"releaseGrant": {"grantId": grant["grantId"], "token": grant["token"]}},
        {"completeOnce": {"scopeId": arguments["scopeId"], "key": "k", "token": once["token"], "result": 7}},
    ]


def limit_bytes(driver: Driver, more: int) -> None:
    most = driver.first.store.usage[driver.space].bytes + more
    assert not driver.do("spaces.change", space_id=driver.space, settings={"maxBytes": most}).code


def test_begin_stops_at_the_step_that_fills_the_space(driver: Driver) -> None:
    arguments = call(driver)
    limit_bytes(driver, 10_000)  # a held key reserves more than this for its result
    assert [list(step) for step in driver.do("calls.begin", **arguments)["steps"]] == [["once"]]


def test_a_full_space_rejects_a_begin_and_accepts_an_end(driver: Driver) -> None:
    arguments = call(driver)
    granted = driver.do("calls.begin", **arguments)["steps"]
    limit_bytes(driver, -1)
    other = {**arguments, "steps": [{"once": {"key": "other"}}]}
    assert driver.do("calls.begin", **other).code == "RESOURCE_EXHAUSTED"
    ended = driver.do("calls.end", steps=ending(arguments, granted))
    assert ended["steps"] == [{"releaseGrant": {"released": True}}, {"completeOnce": {"state": "DONE"}}]


def test_full_space_stores_no_response_for_an_empty_begin(driver: Driver) -> None:
    arguments = call(driver)
    driver.do("calls.begin", **arguments)
    limit_bytes(driver, -1)
    before = driver.first.store.usage[driver.space].records
    slot = {**arguments, "steps": arguments["steps"][1:]}
    assert driver.do("calls.begin", **slot, idempotency=("s:1", b"f"))["steps"] == []
    assert driver.first.store.usage[driver.space].records == before


def test_a_retry_replays_the_grants_even_after_a_key_that_was_not_acquired(driver: Driver) -> None:
    arguments = call(driver)
    once, slot = arguments["steps"]
    driver.do("calls.begin", **{**arguments, "steps": [once]})
    request = {**arguments, "steps": [slot, once], "idempotency": ("s:1", b"f")}
    first, again = driver.do("calls.begin", **request), driver.do("calls.begin", **request)
    assert len(first["steps"]) == 1
    assert (again.replayed, again.body) == (True, first.body)


def test_an_ended_run_grants_nothing(driver: Driver) -> None:
    arguments = call(driver)
    driver.do("scopes.cancel", scope_id=arguments["scopeId"])
    assert driver.do("calls.begin", **arguments).body == {"steps": []}


def test_only_a_known_first_step_needs_no_log_entry(driver: Driver) -> None:
    def shortcut(steps: list[Any]) -> Any:
        known = OPERATIONS["calls.begin"].shortcut
        assert known is not None
        request = msgspec.convert({**arguments, "steps": steps}, BeginCall)
        return msgspec.json.decode(msgspec.json.encode(known(driver.first.view(driver.space, driver.actor), request)))

    arguments = call(driver)
    granted = driver.do("calls.begin", **arguments)["steps"]
    assert shortcut(arguments["steps"]) is None
    driver.do("calls.end", steps=ending(arguments, granted))
    assert shortcut(arguments["steps"]) == {"steps": [], "once": {"state": "DONE", "attempts": 0, "result": 7}}
    assert shortcut(arguments["steps"][::-1]) is None


def test_feature_level_1_has_no_calls() -> None:
    driver = Driver(feature_level=1)
    assert driver.do("calls.begin", **call(driver)).code == "NOT_FOUND"
    assert driver.do("calls.end", steps=[{}]).code == "NOT_FOUND"
