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


def test_a_majority_is_a_set() -> None:
    quorum = Quorum(lambda: MEMBERS, "n1", 1)
    assert quorum.size == 2
    assert quorum.is_majority(["n1", "n3"])
    assert not quorum.is_majority(["n1", "n1", "n9"])
    assert Quorum(lambda: {"n1": 1}, "n1", 1).is_majority(["n1"])


def test_nobody_is_a_majority_before_genesis_is_applied() -> None:
    quorum = Quorum(dict, "n1", 1)
    assert not quorum.is_majority(["n1", "n2", "n3"])
    assert quorum.reached_by_majority({"n1": 7}) == 0


def test_what_a_majority_has_reached() -> None:
    quorum = Quorum(lambda: MEMBERS, "n1", 1)
    assert quorum.reached_by_majority({"n1": 9, "n2": 5, "n3": 7}) == 7
    assert quorum.reached_by_majority({"n1": 9, "n3": 3}) == 3
    assert quorum.reached_by_majority({"n1": 9}) == 0
    assert quorum.reached_by_majority({"n1": 9, "n9": 9}) == 0


def test_the_list_is_that_of_the_moment() -> None:
    members = dict(MEMBERS)
    quorum = Quorum(lambda: members, "n1", 1)
    members["n3"] = 33
    assert not quorum.is_voter("n3", 3)
    assert quorum.is_voter("n3", 33)
