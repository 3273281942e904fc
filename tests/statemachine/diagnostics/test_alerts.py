"""Alerts: detection in an idle cluster, ordering and limits. The golden script covers the basic cases."""

from __future__ import annotations

from typing import Any

import pytest

from runstate_statemachine.diagnostics import alert_rules
from runstate_statemachine.diagnostics.alerts import ALERTS_PER_KIND_MAX
from runstate_statemachine.primitives.queues import activity as queue_activity
from tests.statemachine.support.driver import Driver


def told(driver: Driver, *kinds: str) -> list[dict[str, Any]]:
    found = driver.ask("ops.attention")["attention"]
    return [one for one in found if not kinds or one["kind"] in kinds]


def starving(driver: Driver, count: int) -> list[str]:
    """Create full pools with one waiter each, one per second. Return their names."""
    run = driver.do("scopes.create")["id"]
    names = [f"pool {number:02}" for number in range(count)]
    for name in names:
        pool = driver.do("permits.create", name=name, units=1)["id"]
        who = {"permit_id": pool, "scope_id": run, "holder": "ann"}
        driver.do("permits.acquire", **who, holder_session="s", lease_seconds=3600)
        driver.advance(1_000)
        driver.do("permits.wait", **who, units=1)
    return names


def test_alert_fires_without_new_entries(driver: Driver) -> None:
    """A cluster in which all clients wait proposes no entries, so the state machine's clocks stop."""
    starving(driver, 1)
    assert not told(driver)
    for machine in (driver.first, driver.second):
        machine.read_wall_ms = lambda: driver.wall_ms + 60_000
    (one,) = told(driver)
    assert (one["kind"], one["name"]) == ("STARVED", "pool 00")
    assert one["heldBy"][0]["holder"] == "ann"


def test_lists_the_oldest_alerts_and_counts_all(driver: Driver) -> None:
    driver.first.checked = driver.checked = False
    names = starving(driver, ALERTS_PER_KIND_MAX + 3)
    driver.apply(advance_ms=60_000)
    answer = driver.ask("ops.attention")
    assert [one["name"] for one in answer["attention"]] == names[:ALERTS_PER_KIND_MAX]
    assert answer["counts"] == {"STARVED": len(names)}


def test_response_is_partial_at_the_scan_limit(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(alert_rules, "SCAN_MAX", 1)
    run = driver.do("scopes.create")["id"]
    for name in ("one", "two"):
        box = driver.do("mailboxes.create", name=name)["id"]
        driver.do("messages.send", mailbox_id=box, scope_id=run, payload=1)
    driver.apply(advance_ms=30_000)
    answer = driver.ask("ops.attention")
    assert [one["name"] for one in answer["attention"]] == ["one"]
    assert answer["partial"]


def test_deep_queue_raises_no_alert_while_it_makes_progress(driver: Driver) -> None:
    """This holds even when no units are held and the first waiter has waited a long time."""
    run, box = driver.do("scopes.create")["id"], driver.do("mailboxes.create", name="jobs")["id"]
    for number in range(30):
        driver.do("messages.send", mailbox_id=box, scope_id=run, payload=number)
    driver.advance(600_000)
    for _ in range(5):
        got = driver.do("messages.receive", mailbox_id=box, scope_id=run, holder="ann", holder_session="s")
        driver.advance(20_000)
        driver.do("messages.complete", message_id=got["message"]["id"], token=got["token"])
        assert not told(driver)
        driver.advance(9_000)
    driver.apply(advance_ms=21_000)
    assert [one["kind"] for one in told(driver)] == ["NO_WORKER"]


@pytest.mark.slow
def test_usual_duration_is_the_median_of_recent_attempts(driver: Driver) -> None:
    run, box = driver.do("scopes.create")["id"], driver.do("mailboxes.create", name="jobs")["id"]

    def work(ms: int) -> None:
        driver.do("messages.send", mailbox_id=box, scope_id=run, payload=1)
        got = driver.do("messages.receive", mailbox_id=box, scope_id=run, holder="a", holder_session="s")
        driver.advance(ms)
        driver.do("messages.complete", message_id=got["message"]["id"], token=got["token"])

    def usual() -> Any:
        return driver.ask("ops.queue", mailbox_id=box).body.get("usualMs")

    for ms in (9_000, 1_000):
        work(ms)
    assert usual() is None
    work(2_000)
    assert usual() == 2_000
    work(10)  # within a second of the last recorded one
    assert usual() == 2_000
    for _ in range(queue_activity.SAMPLES_MAX):
        work(5_000)
    assert usual() == 5_000
    assert len(driver.first.store.rows(queue_activity.ACTIVITY)[box].lengths) == queue_activity.SAMPLES_MAX
