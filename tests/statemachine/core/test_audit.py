"""The audit log records administrative changes and nothing else."""

from __future__ import annotations

from base64 import b64encode

import pytest

from runstate_statemachine.core import audit
from runstate_statemachine.core.audit import AUDIT, RETENTION_MS
from runstate_statemachine.core.declarations import ADMIN, OPERATIONS, Access, Audit
from tests.statemachine.support.driver import Driver


@pytest.fixture
def driver() -> Driver:
    """A driver whose own space and key have no audit log entries."""
    driver = Driver()
    for machine in (driver.first, driver.second):
        table = machine.store.rows(AUDIT)
        for number in [row.number for row in table.ordered(audit.NEWEST, 0)]:
            table.delete((number,))
        machine.store.commit()
    return driver


def test_row_records_actor_request_response_and_log_index(driver: Driver) -> None:
    made = driver.do("spaces.create", name="staging", settings={"maxLapses": 3})
    (row,) = driver.ask("audit.list")["audit"]
    assert row == {
        "id": row["id"],
        "at": "2026-01-01T00:00:00.000Z",
        "actor": "operator",
        "keyId": None,
        "spaceId": None,
        "operation": "spaces.create",
        "request": {"name": "staging", "settings": {"maxLapses": 3}},
        "answer": made.body,
        "logIndex": made.index,
        "position": 0,
    }
    assert row["id"].startswith("aud_")


def test_row_identifies_an_api_key_by_its_id(driver: Driver) -> None:
    admin = driver.key("admin", "admin")
    admin_id = driver.ask("whoami", actor=admin)["keyId"]
    made = driver.do("keys.create", actor=admin, name="ci", hash=b64encode(b"x" * 32).decode())
    row = driver.ask("audit.list")["audit"][0]
    assert (row["actor"], row["keyId"], row["spaceId"]) == ("key", admin_id, driver.space)
    assert row["request"] == {"name": "ci"}  # without server-generated fields
    assert row["answer"]["id"] == made["id"]


def test_no_op_and_rejected_operations_are_not_audited(driver: Driver) -> None:
    space = driver.do("spaces.create", name="staging")["id"]
    driver.do("spaces.change", space_id=space)
    driver.do("spaces.change", space_id=space, suspended=False)
    driver.do("spaces.change", space_id="spc_none", suspended=True)
    driver.do("spaces.change", space_id=space, settings={"maxLapses": 0})
    driver.do("spaces.create", name="x", actor=driver.actor)
    driver.do("scopes.create")
    assert [row["operation"] for row in driver.ask("audit.list")["audit"]] == ["spaces.create"]


def test_idempotent_retry_is_not_audited_again(driver: Driver) -> None:
    for _ in range(2):
        driver.do("spaces.create", name="staging", idempotency=("k", b"same request"))
    assert len(driver.ask("audit.list")["audit"]) == 1


def test_list_pages_newest_first_and_filters_by_space(driver: Driver) -> None:
    one = driver.do("spaces.create", name="one")["id"]
    two = driver.do("spaces.create", name="two")["id"]
    for space, lapses in ((one, 1), (two, 2), (one, 3), (one, 4)):
        driver.do("spaces.change", space_id=space, settings={"maxLapses": lapses})
    page = driver.ask("audit.list", limit=4)
    rest = driver.ask("audit.list", limit=4, cursor=page["nextCursor"])
    rows = page["audit"] + rest["audit"]
    assert [row["logIndex"] for row in rows] == sorted((row["logIndex"] for row in rows), reverse=True)
    assert len(rows) == 6
    assert rest["nextCursor"] is None
    assert [row["spaceId"] for row in driver.ask("audit.list", space_id=one)["audit"]] == [one] * 3
    assert driver.ask("audit.list", space_id="spc_none")["audit"] == []


def test_rows_are_kept_for_ninety_days(driver: Driver) -> None:
    driver.do("spaces.create", name="staging")
    driver.apply(advance_ms=RETENTION_MS - 1)
    driver.settle_due()
    assert len(driver.ask("audit.list")["audit"]) == 1
    driver.apply(advance_ms=1)
    assert driver.ask("audit.list")["audit"] == []


def test_oldest_rows_are_evicted_at_the_row_limit(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit, "ROWS_MAX", 3)
    for number in range(5):
        driver.do("spaces.create", name=f"s{number}")
    names = [row["request"]["name"] for row in driver.ask("audit.list")["audit"]]
    assert names == ["s4", "s3", "s2"]


def test_space_at_its_row_limit_evicts_only_its_own_rows(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit, "ROWS_OF_SPACE_MAX", 2)
    driver.do("spaces.create", name="staging")
    for number in range(5):
        driver.do("budgets.create", name=f"b{number}", currency="USD", scale=2, limit_minor="1")
    names = [row["request"]["name"] for row in driver.ask("audit.list")["audit"]]
    assert names == ["b4", "b3", "staging"]


def test_manual_cancel_discard_and_requeue_are_audited(driver: Driver) -> None:
    run = driver.do("scopes.create")["id"]
    box = driver.do("mailboxes.declare", name="jobs", max_attempts=1)["id"]
    for _ in range(2):
        driver.do("messages.send", mailbox_id=box, scope_id=run, payload=1)
        got = driver.do("messages.receive", mailbox_id=box, scope_id=run, holder="ann", holder_session="s")
        dead = {"message_id": got["message"]["id"]}
        driver.do("messages.nack", **dead, token=got["token"], retry=False)
    driver.do("messages.requeue", **dead)
    driver.do("messages.discard-many", mailbox_id=box)
    driver.do("scopes.cancel", scope_id=run)
    driver.do("scopes.cancel", scope_id=run)  # already ended, so nothing changes
    told = [row["operation"] for row in driver.ask("audit.list")["audit"]]
    assert told == ["scopes.cancel", "messages.discard-many", "messages.requeue", "mailboxes.declare"]


def submit(driver: Driver, **fields: object) -> str:
    at = {"scope_id": driver.do("scopes.create")["id"], "mailbox_id": driver.do("mailboxes.declare", name="jobs")["id"]}
    return str(driver.do("tasks.submit", **at, task_key="k", **fields)["taskId"])


def test_actions_on_a_job_are_audited_without_its_data(driver: Driver) -> None:
    task = submit(driver, input="secret", label="secret", delay_seconds=60)
    driver.do("tasks.wake", task_id=task)
    driver.do("tasks.send", task_id=task, topic="approval", data="secret")
    for _ in range(2):  # the second changes nothing
        driver.do("tasks.cancel", task_id=task, reason="duplicate")
    driver.do("tasks.retry", task_id=task)
    *rows, _ = driver.ask("audit.list")["audit"]
    assert [(row["operation"], row["request"]) for row in rows] == [
        ("tasks.retry", {"taskId": task}),
        ("tasks.cancel", {"taskId": task, "reason": "duplicate"}),
        ("tasks.send", {"taskId": task, "topic": "approval"}),
        ("tasks.wake", {"taskId": task}),
    ]
    assert "secret" not in str(rows)


def test_a_gather_that_cancels_its_member_is_not_audited(driver: Driver) -> None:
    run, box = driver.do("scopes.create")["id"], driver.do("mailboxes.declare", name="jobs")["id"]
    group = driver.do("groups.create", mailbox_id=box, parent_scope_id=run, condition="N_ACCEPTED", threshold=1)
    task = driver.do("groups.submit", group_id=group["groupId"], task_key="k", input=1)["taskId"]
    assert driver.do("tasks.cancel", task_id=task, by_group=True)["state"] == "CANCELLED"
    assert [row["operation"] for row in driver.ask("audit.list")["audit"]] == ["mailboxes.declare"]


def test_messages_to_jobs_evict_no_other_rows(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit, "ROWS_OF_SPACE_MAX", 2)
    task = submit(driver)
    for number in range(5):
        driver.do("tasks.send", task_id=task, topic="chat", data=number)
    operations = [row["operation"] for row in driver.ask("audit.list")["audit"]]
    assert operations == ["tasks.send", "tasks.send", "mailboxes.declare"]


def test_a_deleted_space_keeps_its_rows(driver: Driver) -> None:
    space = driver.do("spaces.create", name="staging")["id"]
    driver.do("spaces.delete", space_id=space)
    driver.settle_due()
    assert [row["operation"] for row in driver.ask("audit.list", space_id=space)["audit"]] == ["spaces.delete"]


def test_list_requires_the_operator(driver: Driver) -> None:
    assert driver.ask("audit.list", actor=driver.key("admin", "admin", "read")).code == "FORBIDDEN"


def test_rows_are_not_charged_to_a_space(driver: Driver) -> None:
    assert AUDIT.space is None


@pytest.mark.parametrize("name", sorted(OPERATIONS))
def test_operator_and_admin_operations_are_audited(name: str) -> None:
    declared = OPERATIONS[name]
    if declared.access is Access.OPERATOR or declared.permissions == ADMIN:
        assert declared.audit is Audit.FULL
