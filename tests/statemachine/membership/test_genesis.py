"""The genesis entry records the cluster's members."""

from __future__ import annotations

from runstate_statemachine.core.declarations import OPERATIONS
from runstate_statemachine.membership.genesis import CHECKPOINT
from runstate_statemachine.schema.log_entry import FEATURE_LEVEL, OPERATOR
from tests.statemachine.support.driver import Driver


def test_genesis_lists_the_members(driver: Driver) -> None:
    assert driver.first.cluster_id == "cls_test"
    assert driver.first.feature_level == FEATURE_LEVEL
    assert driver.first.members() == {"n1": 101, "n2": 102, "n3": 103}


def test_a_second_genesis_changes_nothing(driver: Driver) -> None:
    with driver.expecting_defects():
        again = driver.do("cluster.genesis", cluster_id="cls_other", members={}, feature_level=1)
    assert again.code == "INTERNAL"
    assert driver.first.cluster_id == "cls_test"


def test_checkpoint_entry_is_internal_and_changes_nothing(driver: Driver) -> None:
    before = driver.first.store.dump()
    (marked,) = driver.apply([CHECKPOINT])
    assert (marked.status, marked.body) == (200, {"index": driver.first.index})
    assert not OPERATIONS["cluster.image-here"].path  # no client can call it
    assert driver.do("cluster.image-here", actor=OPERATOR).code == "UNAUTHENTICATED"
    assert driver.first.store.dump() == before
