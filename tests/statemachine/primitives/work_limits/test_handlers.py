"""Auditing, retries and lookups of work limit operations, beyond what the golden scripts cover."""

from __future__ import annotations

import pytest

from tests.statemachine.support.driver import Driver


@pytest.fixture
def run(driver: Driver) -> str:
    return str(driver.do("scopes.create")["id"])


def test_creations_and_changes_are_audited(driver: Driver, run: str) -> None:
    made = driver.do("work-limits.create", name="pipeline", scope_id=run, max_outstanding=3)
    driver.do("work-limits.create", name="pipeline", scope_id=run, max_outstanding=3)
    driver.do("work-limits.change", work_limit_id=made["id"], max_outstanding=3)
    driver.do("work-limits.change", work_limit_id=made["id"], max_outstanding=4)
    operations = [row["operation"] for row in driver.ask("audit.list")["audit"]]
    assert [name for name in operations if name.startswith("work-limits.")] == [
        "work-limits.change",
        "work-limits.create",
    ]


def test_creating_an_existing_limit_changes_nothing(driver: Driver, run: str) -> None:
    driver.do("work-limits.create", name="pipeline", scope_id=run, max_outstanding=3)
    found = driver.do("work-limits.create", name="pipeline", scope_id=run, max_outstanding=3)
    assert found.status == 200
    assert not driver.applied.touched


def test_a_keyed_creation_is_replayed(driver: Driver, run: str) -> None:
    given = {"name": "pipeline", "scope_id": run, "max_outstanding": 3, "idempotency": ("key", bytes(16))}
    made = driver.do("work-limits.create", **given)
    again = driver.do("work-limits.create", **given)
    assert (again.status, again.body, again.replayed) == (201, made.body, True)


@pytest.mark.parametrize("bad", [0, -1, 2**53, 2**70, True, "3", None, 1.5])
def test_rejects_invalid_max_outstanding(driver: Driver, run: str, bad: object) -> None:
    refused = driver.do("work-limits.create", name="pipeline", scope_id=run, max_outstanding=bad)
    assert refused.code == "VALIDATION_FAILED"
    assert "maxOutstanding" in refused.message
