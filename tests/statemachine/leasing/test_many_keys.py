"""Thousands of keys are created, follow a changed limit and expire, with bounded work in every entry."""

from __future__ import annotations

from typing import Any

import pytest

from runstate_statemachine import machine
from runstate_statemachine.leasing import keyed
from runstate_statemachine.primitives.pools.state import POOLS
from runstate_statemachine.primitives.quotas.state import QUOTAS
from runstate_statemachine.schema.log_entry import decode_entry
from runstate_statemachine.store.tables import Store
from tests.statemachine.support.driver import Driver

KEYS = 5_000  # more than CHANGES_MAX
BATCH = 500
CHANGES_MAX = 4 * keyed.CHANGES_MAX  # per entry without a batch of requests


class OneReplica(Driver):
    """A driver that applies entries to one replica, without checks, and keeps no log."""

    def __init__(self) -> None:
        self.replica = machine.Machine()
        super().__init__()

    def append(self, data: bytes) -> list[machine.Outcome]:
        self.log.append((len(self.log) + 1, b""))
        return self.replica.apply(len(self.log), decode_entry(data)).outcomes

    def run_for(self, ms: int, step_ms: int) -> None:
        """Propose an entry whenever something is due, as a leader does."""
        for _ in range(ms // step_ms):
            self.advance(step_ms)
            while self.replica.is_due(self.lease_ms, self.wall_ms):
                self.apply()

    def keys(self, table: Any) -> list[Any]:
        return list(self.replica.store.rows(table).ordered(keyed.IN_SPACE, self.space))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["quota", "pool"])
def test_many_keys_follow_their_limit_and_expire_in_bounded_steps(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    driver = OneReplica()
    user = {"scope_id": driver.do("scopes.create")["id"], "holder": "ann"}
    if kind == "quota":
        named = {"allowance_id": driver.do("allowances.create", name="n", units_limit=5, window_seconds=90)["id"]}
        table, use, change = QUOTAS, "allowances.consume", driver.operation("allowances.change", **named, units_limit=7)
    else:
        named, user = (
            {"permit_id": driver.do("permits.create", name="n", units=5)["id"]},
            user | {"holder_session": "s"},
        )
        table, use, change = POOLS, "permits.acquire", driver.operation("permits.resize", **named, units=7)

    for first in range(0, KEYS, BATCH):
        batch = [driver.operation(use, **named, **user, key=f"tenant-{n}") for n in range(first, first + BATCH)]
        assert {result.status for result in driver.apply(batch, advance_ms=1)} == {201}

    changes, commit = [], Store.commit
    monkeypatch.setattr(Store, "commit", lambda store: changes.append(len(store.changes)) or commit(store))
    assert driver.apply([change])[0].status == 200
    driver.run_for(1_000, step_ms=1)
    assert [one.rate.limit if kind == "quota" else one.units for one in driver.keys(table)] == [7] * KEYS

    driver.run_for(90_000 + keyed.IDLE_MS, step_ms=1_000)
    assert not driver.keys(table)
    assert max(changes) <= CHANGES_MAX
    assert not driver.replica.internal_errors
