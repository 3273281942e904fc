"""Nodes report when API keys were last used, with at most one write per key and hour."""

from __future__ import annotations

from typing import Any

import pytest

from runstate_statemachine.schema.types import time_text
from runstate_statemachine.tenancy import api_keys
from runstate_statemachine.tenancy.key_last_used import HOUR_MS, KEY_USES, is_noted
from tests.statemachine.support.driver import Driver


@pytest.fixture
def admin(driver: Driver) -> bytes:
    return driver.key("admin", "admin")


def listed(driver: Driver, admin: bytes) -> dict[str, Any]:
    return {row["id"]: row["lastUsedAt"] for row in driver.ask("keys.list", actor=admin)["keys"]}


def test_last_use_is_recorded_once_an_hour(driver: Driver, admin: bytes) -> None:
    first, second = listed(driver, admin)
    assert set(listed(driver, admin).values()) == {None}
    used_at = time_text(driver.wall_ms)
    for _ in range(2):  # even if another node reports it again
        assert driver.do("keys.note-uses", keys=[first, "key_unheard"]).status == 200
        assert listed(driver, admin) == {first: used_at, second: None}
        driver.advance(HOUR_MS // 2 - 1)
    assert is_noted(driver.first.view(driver.space, admin), first)
    driver.apply(advance_ms=2)
    assert not is_noted(driver.first.view(driver.space, admin), first)
    driver.do("keys.note-uses", keys=[first])
    assert listed(driver, admin)[first] == time_text(driver.wall_ms)


def test_last_use_is_deleted_with_its_key(driver: Driver, admin: bytes) -> None:
    first, second = listed(driver, admin)
    driver.do("keys.note-uses", keys=[first, second])
    driver.do("keys.revoke", actor=admin, key_id=first)
    driver.do("keys.note-uses", keys=[first])
    assert len(driver.first.store.rows(KEY_USES)) == 1
    driver.do("spaces.delete", space_id=driver.space)
    driver.advance(1000)
    driver.settle_due()
    assert len(driver.first.store.rows(KEY_USES)) == 0


def test_uses_operation_records_the_last_use(driver: Driver, admin: bytes) -> None:
    first, _ = listed(driver, admin)
    (outcome,) = driver.apply([api_keys.uses_operation([first])])
    assert outcome.status == 200
    assert listed(driver, admin)[first] is not None
