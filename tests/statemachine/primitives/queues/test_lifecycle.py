"""Purging a run or deleting a space removes its messages in every state."""

from __future__ import annotations

from typing import Any

import pytest

from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.store import pagination
from tests.statemachine.support.driver import Driver


def filled(driver: Driver) -> str:
    """Return a run with a message and a task in every state, and a worker that holds units and a reservation."""
    root = driver.do("scopes.create")["id"]
    run = driver.do("scopes.create", parent_id=root)["id"]
    driver.do("permits.create", name="gpus", units=5)
    driver.do("budgets.create", name="cash", currency="USD", scale=2, limit_minor="1000")
    driver.do("work-limits.create", name="few", scope_id=root, max_outstanding=5)
    needs = {"pools": [{"name": "gpus"}], "budgets": [{"name": "cash", "reserveMinor": "5"}]}
    box = driver.do("mailboxes.create", name="jobs", max_attempts=1, requirements=needs)["id"]
    inbox = driver.do("mailboxes.create", name="mail", mode="INBOX")["id"]
    worker: dict[str, Any] = {"scope_id": run, "holder": "ann", "holder_session": "s1", "lease_seconds": 3600}
    for place in (box, inbox):
        for number in range(3):
            driver.do("messages.send", mailbox_id=place, scope_id=run, payload=number)
        got = driver.do("messages.receive", mailbox_id=place, **worker)
        driver.do("messages.nack", message_id=got["message"]["id"], token=got["token"], retry=False)
        driver.do("messages.receive", mailbox_id=place, **worker)
        driver.do("messages.send", mailbox_id=place, scope_id=run, payload=1, delay_seconds=3600)
    for key in ("one", "two"):
        driver.do("tasks.submit", mailbox_id=box, scope_id=run, task_key=key, work_limit="few")
    admitted = driver.do("tasks.admit", mailbox_id=box, **worker)
    assert (len(admitted["grants"]), len(admitted["reservations"])) == (1, 1)
    states = {message.state for message in driver.first.store.rows(MESSAGES).all()}
    assert states == {"READY", "DELAYED", "LEASED", "DEAD"}
    return str(root)


def left(driver: Driver, space: str) -> list[str]:
    """Return the tables that still have a record of the space, other than events."""
    found = []
    for name, rows in sorted(driver.first.store.dump().items()):
        if name not in ("audit", "events", "event_retention", "idempotency") and any(
            space.encode() in record for record in rows.values()
        ):
            found.append(name)
    return found


def test_space_deletion_removes_messages(driver: Driver) -> None:
    space, actor = driver.space, driver.actor
    driver.space = driver.new_space("other")
    driver.actor = driver.key("worker", "work", "read", "resource_config")
    filled(driver)
    driver.do("spaces.delete", space_id=driver.space)
    driver.settle_due()
    assert not left(driver, driver.space)
    driver.space, driver.actor = space, actor
    driver.advance(3_600_000)
    driver.settle_due()
    assert not len(driver.first.store.rows(MESSAGES))


@pytest.mark.parametrize("ended", [True, False])
def test_purged_run_removes_its_messages(driver: Driver, ended: bool) -> None:
    root = filled(driver)
    if ended:
        driver.do("scopes.cancel", scope_id=root)
        driver.settle_due()
        states = [message.state for message in driver.first.store.rows(MESSAGES).all()]
        assert sorted(set(states)) == ["CANCELLED", "DEAD", "LEASED"]
    else:
        driver.do("scopes.complete", scope_id=root)
    driver.wall_ms += 8 * 86_400_000  # the leases have not expired yet
    driver.settle_due()
    assert not len(driver.first.store.rows(MESSAGES))
    driver.advance(2 * 3_600_000)
    driver.settle_due()
    (pool,) = driver.ask("permits.list")["permits"]
    (budget,) = driver.ask("budgets.list")["budgets"]
    assert (pool["unitsInUse"], budget["availableMinor"]) == (0, "1000")


def test_long_error_is_truncated(driver: Driver) -> None:
    run = driver.do("scopes.create")["id"]
    box = driver.do("mailboxes.create", name="jobs")["id"]
    driver.do("messages.send", mailbox_id=box, scope_id=run, payload=1)
    got = driver.do("messages.receive", mailbox_id=box, scope_id=run, holder="ann", holder_session="s1")
    call = {"message_id": got["message"]["id"], "token": got["token"], "retry": False}
    assert driver.do("messages.nack", error="ä" * 5_000, **call).status == 200
    (dead,) = driver.ask("messages.list-dead", mailbox_id=box)["messages"]
    assert (dead["error"], dead["reason"]) == ("ä" * 4_096, "handler_error: " + "ä" * 4_096)
    assert driver.do("messages.nack", error="ä" * 5_000, **call).status == 200  # the same call again


def test_a_page_of_large_dead_messages_is_short(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pagination, "PAGE_BYTES_MAX", 2_000)
    run = driver.do("scopes.create")["id"]
    box = driver.do("mailboxes.create", name="jobs")["id"]
    sent = [
        driver.do("messages.send", mailbox_id=box, scope_id=run, payload="x" * n)["messageId"]
        for n in (999, 999, 5_000, 999)
    ]
    for _ in sent:
        got = driver.do("messages.receive", mailbox_id=box, scope_id=run, holder="ann", holder_session="s1")
        driver.do("messages.nack", message_id=got["message"]["id"], token=got["token"], retry=False)
    pages, cursor = [], {}
    while True:
        page = driver.ask("messages.list-dead", mailbox_id=box, **cursor)
        pages.append([row["id"] for row in page["messages"]])
        if page["nextCursor"] is None:
            break
        cursor = {"cursor": page["nextCursor"]}
    assert pages == [sent[:2], sent[2:3], sent[3:]]


def test_expired_last_delivery_can_be_requeued_before_the_sweep(driver: Driver) -> None:
    """More deliveries expire than one entry sweeps. A request on any of them still sees it as expired."""
    driver.first.checked = driver.checked = False
    run = driver.do("scopes.create")["id"]
    box = driver.do("mailboxes.create", name="jobs", max_attempts=1)["id"]
    send = driver.operation("messages.send", mailbox_id=box, scope_id=run, payload=1)
    driver.apply([send] * 400)
    take = driver.operation("messages.receive", mailbox_id=box, scope_id=run, holder="ann", holder_session="s1")
    taken = driver.apply([take] * 400)
    driver.advance(30_000)
    last = taken[-1]["message"]["id"]
    assert driver.do("messages.requeue", message_id=last).body == {"messageId": last, "state": "READY"}
    driver.settle_due()
    assert driver.ask("mailboxes.get", mailbox_id=box)["dead"] == 399


def test_identical_nack_of_the_next_delivery_is_not_a_retry(driver: Driver) -> None:
    run = driver.do("scopes.create")["id"]
    box = driver.do("mailboxes.create", name="jobs")["id"]
    driver.do("messages.send", mailbox_id=box, scope_id=run, payload=1)
    for attempt in (1, 2, 3):
        got = driver.do("messages.receive", mailbox_id=box, scope_id=run, holder="ann", holder_session="s1")
        assert got["message"]["attempt"] == attempt
        driver.do("messages.nack", message_id=got["message"]["id"], token=got["token"], retry=True)
        assert driver.ask("mailboxes.get", mailbox_id=box)["ready"] == 1
