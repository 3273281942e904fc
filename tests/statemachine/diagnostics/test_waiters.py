"""The list of waiters: every kind of wait queue, pagination, and omission of finished waiters."""

from __future__ import annotations

from typing import Any

import pytest

from runstate_statemachine import machine
from runstate_statemachine.diagnostics.waiters import group_by_kind
from runstate_statemachine.leasing import wait_queue
from runstate_statemachine.leasing.wait_queue import WAITERS
from tests.statemachine.support.driver import Driver

SECTIONS = ("waiting", "waitingAllowances", "waitingClaims")


class Lines:
    """A driver and a run with a full pool, an exhausted quota and a held claim, for other clients to wait for."""

    def __init__(self) -> None:
        self.driver = driver = Driver()
        self.run = str(driver.do("scopes.create")["id"])
        self.pool = str(driver.do("permits.create", name="gpus", units=2)["id"])
        self.quota = str(driver.do("allowances.create", name="search", units_limit=1, window_seconds=86_400)["id"])
        self.grant = driver.do(
            "permits.acquire", permit_id=self.pool, **self._who("own"), units=2, holder_session="s", lease_seconds=3600
        )
        driver.do("allowances.consume", allowance_id=self.quota, **self._who("own"))
        driver.do("claims.acquire", key="k", **self._who("own"), holder_session="s", lease_seconds=3600)

    def join(self, kind: str, holder: str, seconds: int = 30, run: str = "") -> str:
        """Join a wait queue and return the waiter ID."""
        driver, who = self.driver, self._who(holder, run)
        match kind:
            case "pool":
                made = driver.do("permits.wait", permit_id=self.pool, **who, units=1, ttl_seconds=seconds)
            case "quota":
                made = driver.do("allowances.wait", allowance_id=self.quota, **who, units=1, ttl_seconds=seconds)
            case "budget":
                budget = driver.do("budgets.create", name="llm", currency="USD", scale=2, limit_minor="1")["id"]
                driver.do("budgets.reserve", budget_id=budget, **who, amount_minor="1")
                needs = {"budgets": [{"name": "llm", "reserve": "0.01"}]}
                made = driver.do("holds.acquire", **who, holder_session="s", requirements=needs, wait_ms=seconds * 1000)
            case _:
                made = driver.do("claims.acquire", key="k", **who, holder_session="s", wait_ms=seconds * 1000)
        return str(made["waiterId"])

    def told(self, **arguments: Any) -> dict[str, list[str]]:
        """Return the listed waiters by section."""
        body = self.driver.ask("ops.waits", **arguments).body
        return {section: [row["holder"] for row in body[section]] for section in SECTIONS if body[section]}

    def _who(self, holder: str, run: str = "") -> dict[str, str]:
        return {"scope_id": run or self.run, "holder": holder}


@pytest.fixture
def queues() -> Lines:
    return Lines()


def test_every_wait_queue_kind_has_a_description(queues: Lines) -> None:
    """A wait queue kind without a description would cause an internal error as soon as it has a waiter."""
    view = queues.driver.first.view(queues.driver.space, queues.driver.actor)
    for kind in ("pool", "quota", "claim", "budget"):
        queues.join(kind, kind)
    kinds = [group_by_kind(view, [waiter]) and waiter.kind for waiter in view.rows(WAITERS).all()]
    assert sorted(kinds) == sorted(wait_queue.KINDS)


def test_pages_list_all_waiters_oldest_first(queues: Lines) -> None:
    joined = [(kind, queues.join(kind, f"{kind}-{n}")) for n in range(4) for kind in ("pool", "quota", "claim")]
    found, cursor = [], None
    for _ in range(4):
        page = queues.driver.ask("ops.waits", limit=3, **({} if cursor is None else {"cursor": cursor})).body
        rows = [row for section in SECTIONS for row in page[section]]
        found += sorted(row["waiterId"] for row in rows)
        cursor = page["nextCursor"]
    assert cursor is None
    assert found == sorted(waiter for _, waiter in joined)
    assert len(found) == 12


def test_reports_each_waiters_position_predecessor_and_holders(queues: Lines) -> None:
    for kind in ("pool", "quota", "claim"):
        queues.join(kind, "first")
        queues.join(kind, "second")
    body = queues.driver.ask("ops.waits").body
    for section in SECTIONS:
        first, second = body[section]
        assert (first["position"], "behind" in first, second["position"], second["behind"]) == (1, False, 2, "first")
    until = "2026-01-01T01:00:00.000Z"
    assert body["waiting"][0]["heldBy"] == [{"holder": "own", "leaseExpiresAt": until, "units": 2}]
    assert body["waitingClaims"][0]["heldBy"] == [{"holder": "own", "leaseExpiresAt": until}]
    assert [(row["free"], row["of"]) for row in (body["waiting"][0], body["waitingAllowances"][0])] == [(0, 2), (0, 1)]


def test_cursor_survives_the_departure_of_its_waiter(queues: Lines) -> None:
    first, _, _ = (queues.join("pool", name) for name in ("a", "b", "c"))
    cursor = queues.driver.ask("ops.waits", limit=1)["nextCursor"]
    queues.driver.do("permit-waiters.cancel", waiter_id=first)
    assert queues.told(cursor=cursor) == {"waiting": ["b", "c"]}


def test_omits_expired_and_cancelled_waiters_before_the_sweep(queues: Lines, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine, "SWEPT_MAX", 0)
    child = queues.driver.do("scopes.create", parent_id=queues.run)["id"]
    grandchild = queues.driver.do("scopes.create", parent_id=child)["id"]
    for kind in ("pool", "quota", "claim"):
        queues.join(kind, "short", seconds=5)
        queues.join(kind, "long")
    queues.join("pool", "below", run=grandchild)
    queues.driver.do("scopes.cancel", scope_id=child)
    queues.driver.apply(advance_ms=5_000)
    assert len(queues.driver.first.store.rows(WAITERS)) == 7, "test setup: it must not be swept yet"
    assert queues.told() == {section: ["long"] for section in SECTIONS}


def test_lists_a_signaled_waiter_until_it_takes_its_units(queues: Lines) -> None:
    queues.join("pool", "next")
    queues.driver.do("grants.release", grant_id=queues.grant["grantId"], token=queues.grant["token"])
    (row,) = queues.driver.ask("ops.waits")["waiting"]
    assert (row["holder"], row["state"], row["permit"]) == ("next", "SIGNALED", "gpus")


def test_omits_waiters_of_other_spaces(queues: Lines) -> None:
    queues.join("pool", "ann")
    other = queues.driver.new_space("other")
    actor = queues.driver.key("stranger", "read", space=other)
    told = queues.driver.ask("ops.waits", space=other, actor=actor).body
    assert [value for name, value in told.items() if name != "now"] == [[], [], [], [], [], None]


@pytest.mark.parametrize("call", ["ops.waits", "ops.run"])
def test_requires_read_permission(queues: Lines, call: str) -> None:
    given = {} if call == "ops.waits" else {"scope_id": queues.run}
    for permission in ("work", "resource_config", "admin"):
        actor = queues.driver.key(permission, permission)
        assert queues.driver.ask(call, **given, actor=actor).code == "FORBIDDEN"
    assert queues.driver.ask(call, **given, actor=queues.driver.key("reader", "read")).status == 200


@pytest.mark.parametrize("cursor", ["", "x", "!!", "gA", "kwECAw", "oWE"])
def test_invalid_cursor_is_rejected(queues: Lines, cursor: str) -> None:
    queues.join("pool", "ann")
    refused = queues.driver.ask("ops.waits", cursor=cursor)
    assert refused.code == "VALIDATION_FAILED"
    assert refused.message.startswith("cursor: ")
