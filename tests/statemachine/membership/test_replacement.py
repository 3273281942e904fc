"""Replacing a member's disk takes two entries, and a cluster can recover from its sole surviving replica."""

from __future__ import annotations

import pytest

from runstate_statemachine.core.cluster_record import GENERATION_SHIFT, Learner
from runstate_statemachine.core.context import INDEX_SHIFT
from runstate_statemachine.core.declarations import OPERATIONS
from runstate_statemachine.membership.replacement import promote_operation, recover_operation
from runstate_statemachine.schema.log_entry import OPERATOR
from tests.statemachine.support.driver import Driver

ALL = {"n1": 101, "n2": 102, "n3": 103}


def admit(driver: Driver, node_id: str, incarnation: int) -> tuple[int, object]:
    admitted = driver.do("cluster.admit-node", node_id=node_id, incarnation=incarnation)
    return admitted.status, admitted.code or admitted["counts"]


def listed(driver: Driver, node_id: str, incarnation: int) -> object:
    (answer,) = driver.apply([promote_operation(node_id, incarnation)])
    return answer.body["counts"]


def audited(driver: Driver) -> list[str]:
    rows = driver.ask("audit.list")["audit"]
    return [row["operation"] for row in rows if row["operation"].startswith("cluster.")]


# ------------------------------------------------------------------ replacing a lost disk


def test_replaced_voter_is_a_learner_until_promoted(driver: Driver) -> None:
    assert OPERATIONS["cluster.admit-node"].server_fields == ("incarnation",)
    fresh = (1 << 63) - 1
    admitted = driver.do("cluster.admit-node", node_id="n2", incarnation=fresh)
    assert (admitted.status, admitted.body) == (200, {"nodeId": "n2", "incarnation": str(fresh), "counts": False})
    assert driver.first.members() == {"n1": 101, "n3": 103}
    assert driver.first.learners() == {"n2": Learner(fresh, driver.first.index)}
    assert driver.first.member_ids() == ["n1", "n2", "n3"]
    assert listed(driver, "n2", fresh) is True
    assert driver.first.members() == {"n1": 101, "n2": fresh, "n3": 103}
    assert driver.first.learners() == {}
    assert audited(driver) == ["cluster.admit-node"]


def test_admitting_a_current_voter_changes_nothing(driver: Driver) -> None:
    assert admit(driver, "n2", 102) == (200, True)
    assert driver.first.members() == ALL
    assert audited(driver) == []


def test_admitting_a_learner_again_changes_nothing(driver: Driver) -> None:
    assert admit(driver, "n2", 7) == (200, False)
    since = driver.first.learners()
    assert admit(driver, "n2", 7) == (200, False)
    assert driver.first.learners() == since
    assert audited(driver) == ["cluster.admit-node"]


def test_second_replacement_supersedes_the_first(driver: Driver) -> None:
    admit(driver, "n2", 7)
    assert admit(driver, "n2", 8) == (200, False)
    assert listed(driver, "n2", 7) is False
    assert driver.first.members() == {"n1": 101, "n3": 103}
    assert listed(driver, "n2", 8) is True


def test_original_disk_can_be_readmitted(driver: Driver) -> None:
    admit(driver, "n2", 7)
    assert admit(driver, "n2", 102) == (200, False)
    assert listed(driver, "n2", 102) is True
    assert driver.first.members() == ALL


def test_only_one_member_is_replaced_at_a_time(driver: Driver) -> None:
    admit(driver, "n2", 7)
    refused = driver.do("cluster.admit-node", node_id="n3", incarnation=9)
    assert refused.code == "CONFLICT"
    assert "n2 is not a voter yet, and only one member at a time" in refused.message
    assert driver.first.members() == {"n1": 101, "n3": 103}
    listed(driver, "n2", 7)
    assert admit(driver, "n3", 9) == (200, False)


def test_admission_requires_the_operator_a_member_and_an_incarnation(driver: Driver) -> None:
    unknown = driver.do("cluster.admit-node", node_id="n4", incarnation=7)
    assert unknown.code == "NOT_FOUND"
    assert "the members are n1, n2, n3" in unknown.message
    assert driver.do("cluster.admit-node", node_id="n2").code == "VALIDATION_FAILED"
    assert driver.do("cluster.admit-node", node_id="n2", incarnation=7, actor=driver.actor).code == "FORBIDDEN"
    assert driver.first.members() == ALL


def test_only_a_learner_can_be_promoted(driver: Driver) -> None:
    assert listed(driver, "n2", 7) is False
    assert listed(driver, "n2", 102) is True  # unchanged
    assert listed(driver, "n9", 7) is False
    assert driver.first.members() == ALL


@pytest.mark.parametrize("name", ["cluster.list-node", "cluster.recover"])
def test_operator_cannot_call_internal_membership_operations(driver: Driver, name: str) -> None:
    assert not OPERATIONS[name].path
    arguments = {"cluster_id": "c"} if name == "cluster.recover" else {}
    refused = driver.do(name, actor=OPERATOR, node_id="n1", incarnation=1, **arguments)
    assert refused.code == "UNAUTHENTICATED"
    assert driver.first.members() == ALL


@pytest.mark.parametrize("name", ["cluster.admit-node", "cluster.list-node", "cluster.recover"])
@pytest.mark.parametrize("incarnation", [-1, 2**63, 2**70])
def test_out_of_range_incarnation_is_rejected(driver: Driver, name: str, incarnation: int) -> None:
    arguments = {"cluster_id": "c"} if name == "cluster.recover" else {}
    refused = driver.do(name, node_id="n1", incarnation=incarnation, **arguments)
    assert refused.code == "VALIDATION_FAILED"
    assert "$.incarnation" in refused.message
    assert driver.first.members() == ALL


# ------------------------------------------------------------------ recovery from the sole surviving replica


def test_recovery_starts_a_new_cluster_with_the_other_members_as_learners(driver: Driver) -> None:
    (recovered,) = driver.apply([recover_operation("cls_new", "n2", 77)])
    assert (recovered.status, recovered.body) == (200, {"clusterId": "cls_new", "awaited": ["n1", "n3"]})
    assert driver.first.cluster_id == "cls_new"
    assert driver.first.members() == {"n2": 77}
    since = driver.first.index
    assert driver.first.learners() == {"n1": Learner(0, since), "n3": Learner(0, since)}
    assert listed(driver, "n3", 5) is True  # regardless of its disk
    assert listed(driver, "n1", 6) is True
    assert driver.first.members() == {"n1": 6, "n2": 77, "n3": 5}


def test_operator_can_pin_a_learners_incarnation_after_recovery(driver: Driver) -> None:
    driver.apply([recover_operation("cls_new", "n2", 77)])
    assert admit(driver, "n1", 6) == (200, False)
    assert listed(driver, "n1", 5) is False
    assert listed(driver, "n1", 6) is True


def test_only_voter_cannot_be_replaced(driver: Driver) -> None:
    driver.apply([recover_operation("cls_new", "n2", 77)])
    assert admit(driver, "n2", 78) == (409, "CONFLICT")
    assert driver.first.members() == {"n2": 77}


def test_learner_stays_a_learner_after_recovery(driver: Driver) -> None:
    admit(driver, "n3", 9)
    driver.apply([recover_operation("cls_new", "n2", 77)])
    assert list(driver.first.learners()) == ["n1", "n3"]


def test_generations_are_not_reissued_after_recovery(driver: Driver) -> None:
    """The lost entries may have issued generations that external systems use for fencing."""
    run = driver.do("runs.join", name="r")["id"]
    first = driver.do("claims.acquire", key="k", scope_id=run, holder="h", holder_session="s")
    assert first["generation"] == 1
    assert driver.do("claims.release", key="k", token=first["token"]).status == 200
    driver.apply([recover_operation("cls_new", "n2", 77)])
    for key in ("k", "another"):
        taken = driver.do("claims.acquire", key=key, scope_id=run, holder="h", holder_session="s")
        assert taken["generation"] == (1 << GENERATION_SHIFT) + 1
        assert taken["token"].split(".")[1] == str(taken["generation"])


def test_recovery_skips_lost_ids_and_expires_their_cursors(driver: Driver) -> None:
    before = driver.ask("events.list")
    kept = driver.do("runs.join", name="kept")["id"]
    driver.apply([recover_operation("cls_new", "n2", 77)])
    made = driver.do("runs.join", name="made")["id"]
    assert made > kept
    assert int(made.split("_")[1], 16) >> INDEX_SHIFT > driver.first.index
    cursor = before["nextCursor"]
    assert [event["type"] for event in driver.ask("events.list", cursor=cursor)["events"]] == ["scope.created"] * 2
    of_a_lost_entry = f"evt_{(driver.first.index << INDEX_SHIFT) | 5:020x}"
    assert driver.ask("events.list", cursor=of_a_lost_entry).code == "CURSOR_EXPIRED"
