"""A `RaftState` on a simulated WAL, without the rest of a node."""

from unittest.mock import Mock

from runstate_cluster.raft.messages import Vote
from runstate_cluster.raft.quorum import Quorum
from runstate_cluster.raft.state import RaftState
from tests.cluster_simulation.harness.disk import Disk, SimulatedWal
from tests.cluster_simulation.harness.single_node import INCARNATIONS, ScriptedTransport, command


def make_engine(records=1, commit_index=1, applied_index=0, members=INCARNATIONS):
    """Return the `RaftState` of n1, whose log has `records` entries of term 1."""
    disk = Disk.with_genesis(b"genesis") if records else Disk()
    disk.records += [(command(f"o{index}"), index, 1) for index in range(2, records + 1)]
    disk.commit_index = commit_index
    quorum = Quorum(lambda: members, "n1", INCARNATIONS["n1"])
    return RaftState(quorum, list(INCARNATIONS), SimulatedWal(disk), ScriptedTransport("n1"), Mock(), applied_index)


def elect(engine):
    """Win an election with the vote of n2, and sync the no-op entry."""
    engine.consensus.start_election()
    engine.wal.sync()
    engine.consensus.count_vote("n2", Vote(engine.term, True, INCARNATIONS["n2"], 0))
    engine.become_leader()
    engine.wal.sync()
    return engine
