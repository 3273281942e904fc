"""A majority is a set of voters with their listed incarnations, not a count of responses."""

from runstate_cluster.raft.quorum import Quorum

MEMBERS = {"n1": 1, "n2": 2, "n3": 3}


def test_only_listed_incarnations_count() -> None:
    quorum = Quorum(lambda: MEMBERS, "n1", 1)
    assert quorum.self_is_voter
    assert quorum.is_voter("n2", 2)
    assert not quorum.is_voter("n2", 3)
    assert not quorum.is_voter("n9", 0)
    assert not Quorum(lambda: MEMBERS, "n1", 9).self_is_voter


def test_majority_counts_distinct_members() -> None:
    quorum = Quorum(lambda: MEMBERS, "n1", 1)
    assert quorum.size == 2
    assert quorum.is_majority(["n1", "n3"])
    assert not quorum.is_majority(["n1", "n1", "n9"])
    assert Quorum(lambda: {"n1": 1}, "n1", 1).is_majority(["n1"])


def test_no_majority_exists_before_genesis() -> None:
    quorum = Quorum(dict, "n1", 1)
    assert not quorum.is_majority(["n1", "n2", "n3"])
    assert quorum.reached_by_majority({"n1": 7}) == 0


def test_reached_by_majority_is_the_highest_value_on_a_quorum() -> None:
    quorum = Quorum(lambda: MEMBERS, "n1", 1)
    assert quorum.reached_by_majority({"n1": 9, "n2": 5, "n3": 7}) == 7
    assert quorum.reached_by_majority({"n1": 9, "n3": 3}) == 3
    assert quorum.reached_by_majority({"n1": 9}) == 0
    assert quorum.reached_by_majority({"n1": 9, "n9": 9}) == 0


def test_quorum_follows_the_current_member_list() -> None:
    members = dict(MEMBERS)
    quorum = Quorum(lambda: members, "n1", 1)
    members["n3"] = 33
    assert not quorum.is_voter("n3", 3)
    assert quorum.is_voter("n3", 33)
