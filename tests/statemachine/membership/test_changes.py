"""Adding and removing members: one change at a time, and never one that loses quorum."""

import pytest

from runstate_statemachine.core.cluster_record import MEMBERS_MAX, Learner, LeavingMember
from runstate_statemachine.membership.changes import OPERATOR_CHANGES, drop_operation
from runstate_statemachine.membership.replacement import promote_operation, recover_operation
from runstate_statemachine.membership.restore import Restore, restore_operation
from runstate_statemachine.schema.log_entry import OPERATOR, encode_operation
from tests.statemachine.support.driver import Driver

ALL = {"n1": 101, "n2": 102, "n3": 103}


def add(driver, node_id, address=None, **peers):
    return driver.do("cluster.add-member", node_id=node_id, peer_address=address or f"{node_id}.test:7080", peers=peers)


def grow(driver, node_id, incarnation):
    assert add(driver, node_id).status == 200
    driver.apply([promote_operation(node_id, incarnation)])


def remove(driver, node_id, connected=None):
    connected = dict(driver.first.members()) if connected is None else connected
    return driver.do("cluster.remove-member", node_id=node_id, connected=connected)


def shrink(driver, node_id):
    assert remove(driver, node_id).status == 200
    driver.apply([drop_operation(node_id)])


def conflict(result):
    assert result.code == "CONFLICT", result
    return result.body["error"]["message"]


def test_an_added_node_is_a_learner_until_it_is_promoted(driver):
    added = add(driver, "n4", n1="n1.test:7080")
    peers = {"n1": "n1.test:7080", "n4": "n4.test:7080"}
    assert added.body == {"nodeId": "n4", "peerAddress": "n4.test:7080", "counts": False, "peers": peers}
    assert (driver.first.members(), driver.first.learners()) == (ALL, {"n4": Learner(0, driver.first.index)})
    assert driver.first.member_addresses() == {"n1": "", "n2": "", "n3": "", "n4": "n4.test:7080"}
    driver.apply([promote_operation("n4", 104)])
    assert (driver.first.members(), driver.first.learners()) == ({**ALL, "n4": 104}, {})


def test_adding_a_member_again_changes_nothing(driver):
    add(driver, "n4")
    learners = driver.first.learners()
    assert add(driver, "n4").body["counts"] is False
    assert driver.first.learners() == learners
    driver.apply([promote_operation("n4", 104)])
    assert add(driver, "n4").body["counts"] is True


def test_adding_a_learner_again_corrects_its_address(driver):
    add(driver, "n4", "mistyped.test:7080")
    learners = driver.first.learners()
    assert "is the address of n1" in conflict(add(driver, "n4", "10.0.0.1:7080", n1="10.0.0.1:7080"))
    assert add(driver, "n4").body["peers"] == {"n4": "n4.test:7080"}
    assert (driver.first.member_addresses()["n4"], driver.first.learners()) == ("n4.test:7080", learners)


def test_an_id_or_address_in_use_is_rejected(driver):
    grow(driver, "n4", 104)
    assert "already a member" in conflict(add(driver, "n4", "elsewhere.test:7080"))
    assert "already a member" in conflict(add(driver, "n1"))
    assert "is the address of n1" in conflict(add(driver, "n5", "10.0.0.1:7080", n1="10.0.0.1:7080"))


@pytest.mark.parametrize("node_id", ["", "-n4", "n 4", "n4/..", "n" * 64])
def test_an_invalid_id_is_rejected(driver, node_id):
    assert add(driver, node_id, "10.0.0.4:7080").code == "VALIDATION_FAILED"


def test_the_number_of_members_is_limited(driver):
    for number in range(4, MEMBERS_MAX + 1):
        grow(driver, f"n{number}", 100 + number)
    assert "at most 7 members" in conflict(add(driver, "n8"))


def test_a_removed_voter_is_leaving_until_it_is_dropped(driver):
    assert remove(driver, "n2").body == {"nodeId": "n2", "voters": ["n1", "n3"]}
    assert (driver.first.members(), driver.first.leaving()) == ({"n1": 101, "n3": 103}, LeavingMember("n2", 102))
    assert driver.first.member_ids() == ["n1", "n2", "n3"]
    assert remove(driver, "n2").status == 200
    driver.apply([drop_operation("n2")])
    assert (driver.first.member_ids(), driver.first.leaving()) == (["n1", "n3"], None)
    assert remove(driver, "n2").code == "NOT_FOUND"


def test_a_removed_id_can_be_added_at_another_address(driver):
    grow(driver, "n4", 104)
    shrink(driver, "n4")
    assert add(driver, "n4", "elsewhere.test:7080").status == 200
    driver.apply([drop_operation("n4")])  # a late duplicate
    assert driver.first.member_addresses()["n4"] == "elsewhere.test:7080"


def test_only_the_learner_can_be_removed_while_there_is_one(driver):
    add(driver, "n4")
    for result in (add(driver, "n5"), remove(driver, "n1")):
        assert "n4 is still a learner" in conflict(result)
    assert remove(driver, "n4", connected={}).status == 200
    driver.apply([promote_operation("n4", 104)])
    assert driver.first.members() == ALL


def test_nothing_changes_while_a_member_is_leaving(driver):
    remove(driver, "n3")
    admitted = driver.do("cluster.admit-node", node_id="n2", incarnation=7)
    for result in (add(driver, "n4"), add(driver, "n3"), remove(driver, "n1"), admitted):
        assert "n3 is being removed" in conflict(result)


@pytest.mark.parametrize("connected", [{"n1": 101, "n2": 102}, {"n1": 101, "n2": 102, "n3": 999}])
def test_a_removal_that_would_lose_quorum_is_rejected(driver, connected):
    assert "would need 2 of n1, n3 and cannot count on n3" in conflict(remove(driver, "n2", connected))
    assert driver.first.members() == ALL
    assert remove(driver, "n3", connected).status == 200


def test_the_only_voter_cannot_be_removed(driver):
    shrink(driver, "n2")
    shrink(driver, "n3")
    assert "the only voter" in conflict(remove(driver, "n1"))


def test_recovery_keeps_added_members_and_completes_a_removal(driver):
    grow(driver, "n4", 104)
    grow(driver, "n5", 105)
    remove(driver, "n5")
    driver.apply([recover_operation("recovered", "n1", 101)])
    assert driver.first.member_addresses() == {"n1": "", "n2": "", "n3": "", "n4": "n4.test:7080"}


def test_a_restored_cluster_has_no_address_of_the_old_one(driver):
    grow(driver, "n4", 104)
    remove(driver, "n3")
    restore = Restore(cluster_id="restored", node_id="n1", incarnation=7, now_ms=0, members=["n1", "n2", "n4"])
    driver.apply([restore_operation(restore)])
    assert driver.first.member_addresses() == {"n1": "", "n2": "", "n4": ""}


def test_the_members_are_fixed_at_feature_level_1():
    driver = Driver(feature_level=1)
    assert (add(driver, "n4").code, remove(driver, "n3").code) == ("NOT_FOUND", "NOT_FOUND")


@pytest.mark.parametrize(
    ("name", "is_change"),
    [
        ("cluster.add-member", True),
        ("cluster.remove-member", True),
        ("cluster.admit-node", True),
        ("keys.create", False),
    ],
)
@pytest.mark.parametrize("attempt", [0, 1, 2])
def test_a_change_is_recognized_without_decoding_it(name, is_change, attempt):
    operation = encode_operation(name, "", OPERATOR, 5, ("cluster.add-member", b"x"), b"{}", attempt)
    assert operation.startswith(OPERATOR_CHANGES) is is_change
