"""Every state change in the golden scripts emits an event in the same entry.

Administrative changes are exempt because they are audited, and purges because the record's end was already reported.
This file lists the other exceptions with their reasons.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from runstate_statemachine.core.audit import AUDIT
from runstate_statemachine.core.declarations import OPERATIONS
from runstate_statemachine.machine import Outcome
from runstate_statemachine.schema.log_entry import decode_operation
from runstate_statemachine.store.tables import DUE_KINDS, Store
from tests.statemachine.support.checked import CheckedMachine
from tests.statemachine.support.driver import Driver
from tests.statemachine.support.script import Script
from tests.statemachine.test_scripts import SCRIPTS

RENEWED = "a lease goes on"
IN_USE = "noted that something is still in use, so that it is kept"
BY_TIME = "what was told before comes true by the passing of time"
BOOKKEEPING = "nobody is shown what changes"
SILENT = {
    "claims.renew": RENEWED,
    "grants.renew": RENEWED,
    "holds.renew": RENEWED,
    "messages.renew": RENEWED,
    "once.renew": RENEWED,
    "claims.take": "an owner fetches its token; that it owns the key was told when its turn came",
    "once.acquire": IN_USE,
    "calls.begin": "a refusal is stored, so that a delayed copy of the request acquires nothing",
    "groups.submit": IN_USE,
    "groups.abandon": IN_USE,
    "tasks.submit": "an existing task takes the caller's shorter TTL",
    "tasks.cancel": "a group gives up a running task, which emits an event when it ends",
    "cluster.genesis": "there is no space yet",
    "messages.withdraw": BOOKKEEPING,
    "spaces.delete": BOOKKEEPING,
    "purges.step": BOOKKEEPING,
    "idempotency.forget": BOOKKEEPING,
    "timers.schedule": BOOKKEEPING,
    "allowances.turn": BY_TIME,
    "messages.turn": BY_TIME,
    "lines.check": BOOKKEEPING,
    "permit-waiters.confirm": BOOKKEEPING,
    "claims.turn": BOOKKEEPING,
    "events.sweep": BOOKKEEPING,
    "once.forget": BOOKKEEPING,
    "messages.over": BOOKKEEPING,
    "scopes.forget": BOOKKEEPING,
    "spending.idle": BOOKKEEPING,
    "budget-keys.clean-up": BOOKKEEPING,
    "tasks.admit": "a task starts to wait for the key of a budget",
    "messages.append-steps": "an event per record would turn over the event log",
    "tasks.restore-steps": "an import restores what happened elsewhere",
    "histories.sweep": BOOKKEEPING,
    "histories.drop-content": BOOKKEEPING,
    "waits.report": BOOKKEEPING,
    "holds.take": "a client fetches its token; the resources emitted events when the hold took them",
    "holds.label": BOOKKEEPING,
    "holds.probe": BOOKKEEPING,
    "holds.wake": BOOKKEEPING,
    "job-waits.wake": "the progress of a target wakes no task; a wake emits its own event",
    "holds.withdraw": BOOKKEEPING,
    "allowances.idle-key": IN_USE,
    "permits.idle-key": IN_USE,
}


def is_silent(store: Store, mark: int, told: int) -> bool:
    """Return whether state has changed since `mark` without an event or audit log entry."""
    changes = store.changes[mark:]
    audited = any(rows.table is AUDIT for rows, _, _, _ in changes)
    return any(new is not None for _, _, _, new in changes) and not audited and len(store.events) == told


@pytest.fixture
def silent(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """Collect the operations and due item kinds that changed state without an event or audit log entry."""
    found: set[str] = set()
    run = CheckedMachine._run

    def watched(machine: CheckedMachine, index: int, position: int, data: bytes, entropy: bytes) -> Outcome:
        mark, told = len(machine.store.changes), len(machine.store.events)
        outcome = run(machine, index, position, data, entropy)
        if is_silent(machine.store, mark, told):
            found.add(decode_operation(data).name)
        return outcome

    def watching(kind: str, due: Callable[[Any, Any], None]) -> Callable[[Any, Any], None]:
        def run_due(context: Any, record: Any) -> None:
            mark, told = len(context.store.changes), len(context.store.events)
            due(context, record)
            if is_silent(context.store, mark, told):
                found.add(kind)

        return run_due

    monkeypatch.setattr(CheckedMachine, "_run", watched)
    for kind, (table, due) in list(DUE_KINDS.items()):
        monkeypatch.setitem(DUE_KINDS, kind, (table, replace(due, run=watching(kind, due.run))))
    return found


@pytest.mark.slow
def test_every_state_change_emits_an_event(silent: set[str]) -> None:
    for path in SCRIPTS:
        Script(Driver(checked=False, reload_every=1_000)).run(Path(path).read_text(encoding="utf-8"))
    assert silent == set(SILENT), "an unlisted change is silent, or a listed one no longer is"


def test_exemptions_name_existing_operations_and_due_items() -> None:
    assert set(SILENT) <= set(OPERATIONS) | set(DUE_KINDS)
