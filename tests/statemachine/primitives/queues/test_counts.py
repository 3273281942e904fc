"""Queue counts: correct immediately after a large run ends, and based on stored states beyond the run limit."""

from __future__ import annotations

import pytest

from runstate_statemachine.primitives.queues import counts as queue_counts
from tests.statemachine.support.driver import Driver


def counts(driver: Driver, box: str) -> tuple[int, ...]:
    seen = driver.ask("mailboxes.get", mailbox_id=box).body
    return tuple(seen[name] for name in ("ready", "delayed", "leased", "dead"))


def test_counts_exclude_an_ended_subtree_at_once(driver: Driver) -> None:
    driver.first.checked = driver.checked = False
    box = driver.do("mailboxes.create", name="jobs")["id"]
    root = driver.do("scopes.create")["id"]
    child = driver.do("scopes.create", parent_id=root)["id"]
    other = driver.do("scopes.create")["id"]
    send = [
        driver.operation("messages.send", mailbox_id=box, scope_id=run, payload=number, delay_seconds=number % 2 * 3600)
        for run in (root, child, other)
        for number in range(300)
    ]
    driver.apply(send)
    for _ in range(3):
        driver.do("messages.receive", mailbox_id=box, scope_id=child, holder="ann", holder_session="s1")
    assert counts(driver, box) == (447, 450, 3, 0)
    driver.do("scopes.complete", scope_id=root)
    assert counts(driver, box) == (150, 150, 3, 0)
    driver.settle_due()
    assert counts(driver, box) == (150, 150, 3, 0)


def test_counts_use_stored_states_beyond_the_run_limit(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queue_counts, "RUNS_MAX", 1)
    box = driver.do("mailboxes.create", name="jobs")["id"]
    first, second = (driver.do("scopes.create")["id"] for _ in range(2))
    for run in (first, second):
        driver.do("messages.send", mailbox_id=box, scope_id=run, payload=1)
    driver.do("scopes.cancel", scope_id=second)
    assert counts(driver, box) == (2, 0, 0, 0)
    driver.settle_due()
    assert counts(driver, box) == (1, 0, 0, 0)
    driver.do("scopes.cancel", scope_id=first)
    assert counts(driver, box) == (0, 0, 0, 0)
