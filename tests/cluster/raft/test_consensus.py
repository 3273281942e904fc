"""The PySyncObj adapter. `tests/cluster_simulation/test_mutants.py` maps each of its guards to a test."""

import time
from itertools import product
from unittest.mock import Mock

import pytest

from runstate_cluster.raft.messages import AppendEntries, RequestVote, Vote
from tests.cluster.support.raft_state import elect, make_engine
from tests.cluster_simulation.harness.single_node import INCARNATIONS, command


def append(engine, previous, terms, commit=1):
    """Deliver AppendEntries of the current term. `previous` is (index, term)."""
    entries = [(term, command("new")) for term in terms]
    return engine.consensus.append_entries(
        "n2", AppendEntries(engine.term, 1, *previous, entries, commit, 0, 0, None, False)
    )


def vote(engine, voter, term=None):
    engine.consensus.count_vote(voter, Vote(term or engine.term, True, INCARNATIONS[voter], 0))


def test_a_sole_voter_wins_only_after_its_term_is_durable():
    engine = make_engine(members={"n1": INCARNATIONS["n1"]})
    engine.consensus.start_election()
    assert (engine.consensus.has_won(), engine.is_leader, engine.last_index) == (False, False, 1)
    engine.wal.sync()
    assert engine.consensus.has_won()


def test_a_membership_change_voids_the_election():
    members = dict(INCARNATIONS)
    engine = make_engine(members=members)
    engine.consensus.start_election()
    engine.wal.sync()
    vote(engine, "n2")
    del members["n2"]
    assert not engine.consensus.has_won()


def test_votes_count_only_in_their_own_term():
    engine = make_engine()
    engine.consensus.start_election()
    vote(engine, "n2")
    engine.consensus.start_election()
    engine.wal.sync()
    vote(engine, "n2", term=engine.term - 1)
    assert not engine.consensus.has_won()
    vote(engine, "n2")
    assert engine.consensus.has_won()


def test_rejecting_a_duplicate_request_does_not_free_the_vote():
    engine = make_engine(5)
    engine.adopt_term(2)
    requests = [("n2", 5), ("n2", 4), ("n3", 5), ("n2", 5)]
    granted = [engine.consensus.request_vote(name, RequestVote(2, last, 1, 0, 0)) for name, last in requests]
    assert granted == [True, False, False, True]


@pytest.mark.parametrize(("count", "last_index"), [(0, 8), (2, 8), (3, 8), (5, 8), (8, 10)])
def test_a_request_that_starts_in_the_compacted_log_matches(count, last_index):
    engine = make_engine(8, applied_index=6)
    engine.compact_to(5)
    assert append(engine, (2, 1), [1] * count) == (True, 3 + count)
    assert engine.last_index == last_index


def test_matching_an_old_entry_does_not_read_the_rest_of_the_log():
    engine = make_engine(100)
    engine.wal.entries = read = Mock(wraps=engine.wal.entries)
    assert append(engine, (2, 1), []).success
    read.assert_called_once_with(2, 2)


def test_elections_and_commits_need_a_majority_of_admitted_disks():
    """Each node, this one included, is no member (0), a member (1), or a member with another disk (2)."""
    for kinds, responders in product(product((0, 1, 2), repeat=3), ([], ["n2"], ["n3"], ["n2", "n3"])):
        members = dict(INCARNATIONS)
        leader = elect(make_engine(members=members))
        members.clear()
        members |= {name: disk * kind for (name, disk), kind in zip(INCARNATIONS.items(), kinds, strict=True) if kind}
        voters = {name for name, disk in INCARNATIONS.items() if members.get(name) == disk}
        expected = 2 * len(voters & {"n1", *responders}) > len(members)

        candidate = make_engine(members=members)
        candidate.consensus.start_election()
        candidate.wal.sync()
        for name in responders:
            vote(candidate, name)
            leader.consensus.acknowledge(name, leader.last_index)
        assert candidate.consensus.has_won() == expected, (members, responders)
        assert leader.consensus.advance_commit(voters - {"n1"}) == expected, (members, responders)


def test_the_library_neither_steps_down_nor_pickles_after_an_hour():
    engine = make_engine(5, 3)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("pysyncobj.syncobj.pickle", pickle := Mock())
        patch.setattr("pysyncobj.serializer.pickle", pickle)
        engine.wal.add(b"\x00a command of PySyncObj's own type", 6, 1)
        pickle.loads.side_effect = AssertionError("unpickled a command")
        elect(engine).consensus.acknowledge("n2", 7)
        patch.setattr("pysyncobj.syncobj.monotonicTime", lambda: time.clock_gettime(time.CLOCK_MONOTONIC_RAW) + 3600)
        assert engine.consensus.advance_commit(["n2", "n3"])
    assert (engine.is_leader, engine.first_index, pickle.mock_calls) == (True, 1, [])
