"""Declaring queues by name: lookups that need no log entry, and the limit on the number of queues."""

from __future__ import annotations

import pytest

from runstate_statemachine.primitives.queues import state as queues
from runstate_statemachine.primitives.queues.operations import handlers as queue_handlers
from tests.statemachine.support.driver import Driver


def test_lookup_needs_no_config_permission_and_no_log_entry(driver: Driver) -> None:
    made = driver.do("mailboxes.declare", name="jobs", max_attempts=3)
    machine = driver.first
    for actor in (driver.key("worker", "work"), driver.key("reader", "read")):
        for given in ({}, {"max_attempts": 3}, {"mode": "INBOX"}):
            request = queue_handlers.DeclareQueue(name="jobs", **given)  # type: ignore[arg-type]
            found = machine.look_up("mailboxes.declare", request, driver.space, actor)
            assert found is not None
            assert found.id == made["id"]  # type: ignore[attr-defined]
    for given in ({"backlog_limit": 5}, {"name": "other"}):
        request = queue_handlers.DeclareQueue(**{"name": "jobs", **given})  # type: ignore[arg-type]
        assert machine.look_up("mailboxes.declare", request, driver.space, driver.actor) is None


def test_unchanged_settings_leave_no_audit_row(driver: Driver) -> None:
    box = driver.do("mailboxes.declare", name="jobs", max_attempts=3)["id"]
    driver.do("mailboxes.declare", name="jobs", max_attempts=3)
    driver.do("mailboxes.create", name="jobs", max_attempts=3)
    driver.do("mailboxes.change", mailbox_id=box, max_attempts=3)
    assert not driver.applied.touched
    driver.do("mailboxes.declare", name="jobs", dead_letter=True)
    rows = driver.ask("audit.list")["audit"]
    assert [row["operation"] for row in rows if row["operation"].startswith("mailboxes.")] == ["mailboxes.declare"] * 2


def test_queues_per_space_are_limited(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queues, "QUEUES_MAX", 2)
    for name in ("one", "two"):
        driver.do("mailboxes.create", name=name)
    assert driver.do("mailboxes.create", name="three").code == "RESOURCE_EXHAUSTED"
    assert driver.do("mailboxes.declare", name="three").code == "RESOURCE_EXHAUSTED"
    assert driver.do("mailboxes.declare", name="two").status == 200
    assert len(driver.ask("mailboxes.list")["mailboxes"]) == 2


@pytest.mark.parametrize("declared", [{"max_attempts": 1}, {"retry_delay_seconds": 0}, {"dead_letter": False}])
def test_declared_default_conflicts_with_a_later_declaration(driver: Driver, declared: dict[str, object]) -> None:
    driver.do("mailboxes.declare", name="jobs")
    first = driver.do("mailboxes.declare", name="jobs", **declared)
    assert first.status == 200
    (name,) = declared
    other = {"max_attempts": 2, "retry_delay_seconds": 1, "dead_letter": True}[name]
    assert driver.do("mailboxes.declare", name="jobs", **{name: other}).code == "CONFLICT"
