"""Finished tasks do not accumulate, and a running task is redelivered only if its lease expires."""

from __future__ import annotations

from typing import Any

from runstate_statemachine.store.snapshot import content_of
from tests.statemachine.support.driver import Driver
from tests.statemachine.support.result import Result

DAY_MS = 86_400_000
JOBS_A_DAY = 20
DELIVERIES = 1_000
SEND = 200  # messages in an entry
WORKER: dict[str, Any] = {"holder": "ann", "holder_session": "s1"}


def do_all(driver: Driver, operations: list[bytes]) -> list[Result]:
    """Complete all of them in one entry."""
    results = driver.apply(operations)
    assert {result.status for result in results} <= {200, 201}, results[0]
    return results


def day_of_work(driver: Driver, box: str) -> None:
    """Finish tasks, messages and a `once` key in a new run, then advance a day."""
    place: dict[str, Any] = {"scope_id": driver.do("scopes.create")["id"], "mailbox_id": box}
    do_all(driver, [driver.operation("tasks.submit", task_key=f"{number}", **place) for number in range(JOBS_A_DAY)])
    do_all(driver, [driver.operation("messages.send", payload=number, **place) for number in range(JOBS_A_DAY)])
    tasks = do_all(driver, [driver.operation("tasks.admit", **place, **WORKER)] * JOBS_A_DAY)
    messages = do_all(driver, [driver.operation("messages.receive", **place, **WORKER)] * JOBS_A_DAY)
    given = [(one["messageId"], one["token"]) for one in tasks]
    given += [(one["message"]["id"], one["token"]) for one in messages]
    do_all(driver, [driver.operation("messages.complete", message_id=id_, token=token) for id_, token in given])
    work: dict[str, Any] = {"scope_id": place["scope_id"], "key": "work"}
    owned = driver.do("once.acquire", **work, **WORKER)
    do_all(driver, [driver.operation("once.complete", token=owned["token"], result="done", **work)])
    driver.do("scopes.complete", scope_id=place["scope_id"])
    for _ in range(4):  # old events are purged in spaced steps
        driver.advance(DAY_MS // 4)
        driver.settle_due()


def test_finished_work_does_not_grow_the_snapshot() -> None:
    driver = Driver(checked=False, reload_every=1_000)
    box = driver.do("mailboxes.create", name="jobs")["id"]
    records = []
    for _ in range(14):
        day_of_work(driver, box)
        records.append(content_of(driver.first.store).records)
    assert records[0] < records[5], "recently finished work is still stored"
    assert len(set(records[9:])) == 1, records


def test_only_the_expired_delivery_is_redelivered_among_many_live_ones() -> None:
    driver = Driver(checked=False, reload_every=1_000)
    box = driver.do("mailboxes.create", name="jobs")["id"]
    run = driver.do("scopes.create")["id"]
    send = [
        driver.operation("messages.send", mailbox_id=box, scope_id=run, payload=number) for number in range(DELIVERIES)
    ]
    receive = driver.operation("messages.receive", mailbox_id=box, scope_id=run, lease_seconds=3600, **WORKER)
    for start in range(0, DELIVERIES, SEND):
        driver.apply(send[start : start + SEND])
        driver.apply([receive] * (SEND - 1 if start else SEND))
    short = driver.do("messages.receive", mailbox_id=box, scope_id=run, lease_seconds=5, **WORKER)["message"]
    assert driver.first.due_lease_ms == driver.lease_ms + 5_000

    driver.advance(5_000)
    again, *rest = driver.apply([receive] * (DELIVERIES // SEND + 1))
    assert (again["message"]["id"], again["message"]["attempt"]) == (short["id"], 2)
    assert {given["message"]["attempt"] for given in rest if given.status == 200} == {1}
    assert driver.ask("mailboxes.get", mailbox_id=box)["leased"] == DELIVERIES
