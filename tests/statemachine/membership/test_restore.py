"""Restoring a backup expires all leases and keeps all other state."""

from __future__ import annotations

import pytest

from runstate_statemachine.core.cluster_record import GENERATIONS_PER_SECOND, Learner
from runstate_statemachine.leasing.leases import Lease
from runstate_statemachine.membership.restore import Restore, restore_operation
from runstate_statemachine.schema.log_entry import OPERATOR
from runstate_statemachine.store.tables import TABLES
from tests.statemachine.invariants.test_properties import happen
from tests.statemachine.support.driver import Driver, Result

HOUR_MS = 3_600_000


def restored(driver: Driver, *members: str, later_ms: int = HOUR_MS) -> Result:
    request = Restore(
        cluster_id="cls_new",
        node_id="a",
        incarnation=77,
        now_ms=driver.wall_ms + later_ms,
        members=["a", *members],
    )
    (result,) = driver.apply([restore_operation(request)])
    assert result.status == 200, result
    return result


def held(driver: Driver) -> dict[str, int]:
    """Count the active leases by table."""
    now_ms, found = driver.first.lease_now_ms, dict[str, int]()
    for table in TABLES.values():
        for record in driver.first.store.rows(table).all():
            lease = getattr(record, "lease", None)
            if isinstance(lease, Lease) and lease.deadline_ms > now_ms:
                found[table.name] = found.get(table.name, 0) + 1
    return found


def test_restored_cluster_has_the_given_members(driver: Driver) -> None:
    assert restored(driver, "c", "b").body == {"clusterId": "cls_new", "awaited": ["b", "c"], "leases": 0}
    since = driver.first.index
    assert driver.first.cluster_id == "cls_new"
    assert driver.first.members() == {"a": 77}
    assert driver.first.learners() == {"b": Learner(0, since), "c": Learner(0, since)}


def test_restore_ends_claims_and_raises_their_generations(driver: Driver) -> None:
    run = driver.do("runs.join", name="r")["id"]
    owner = {"scope_id": run, "holder": "h", "holder_session": "s", "lease_seconds": 3600}
    taken = driver.do("claims.acquire", key="k", **owner)
    assert driver.do("claims.renew", key="k", token=taken["token"], lease_seconds=3600).status == 200
    assert held(driver) == {"claims": 1}
    assert restored(driver)["leases"] == 1
    assert held(driver) == {}
    for call in ("renew", "release"):
        assert driver.do(f"claims.{call}", key="k", token=taken["token"]).code == "STALE_CLAIM"
    floor = (driver.wall_ms + HOUR_MS) // 1000 * GENERATIONS_PER_SECOND
    for key in ("k", "never seen"):
        assert driver.do("claims.acquire", key=key, **owner)["generation"] > floor


def test_restore_ends_leases_in_key_order(driver: Driver) -> None:
    """This also holds for a replica loaded from a snapshot, whose records are in key order."""
    run = driver.do("runs.join", name="r")["id"]
    for key in ("b", "a"):
        driver.do("claims.acquire", key=key, scope_id=run, holder="h", holder_session="s")
    assert restored(driver)["leases"] == 2
    assert [key for table, key in driver.applied.touched if table == "claims"] == [(run, "a"), (run, "b")]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_restore_ends_every_lease_of_a_random_history(seed: int) -> None:
    """The state machine continues: sweeping the ended leases causes no internal error."""
    driver = happen(seed, steps=120)
    restored(driver, "b", "c")
    assert held(driver) == {}
    driver.settle_due()


def test_operator_cannot_call_restore(driver: Driver) -> None:
    arguments = {"cluster_id": "c", "node_id": "a", "incarnation": 1, "now_ms": 1, "members": ["a"]}
    assert driver.do("cluster.restore", actor=OPERATOR, **arguments).code == "UNAUTHENTICATED"
