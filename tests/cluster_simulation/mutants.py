"""Mutants that each break one Raft rule, to show that the tests detect the violation.

`test_mutants.py` names the test that must fail for each. `python -m tests.cluster_simulation.mutants NAME --seeds 200`
reports how many random seeds the simulation needs to detect one. `--help` lists the names.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable
from dataclasses import replace
from operator import methodcaller
from typing import Any

import pytest
from msgspec import structs
from pysyncobj import SyncObj

from runstate_cluster.raft import proposal_queue
from runstate_cluster.raft.clocks import LeaseClock
from runstate_cluster.raft.election import Election
from runstate_cluster.raft.follower import AppendHandler
from runstate_cluster.raft.quorum import Quorum
from runstate_cluster.raft.read_index import ReadQueue
from runstate_cluster.raft.replication import Progress, Replication
from runstate_cluster.raft.state import RaftState
from runstate_cluster.raft.syncobj import log as log_view
from runstate_cluster.raft.syncobj import node as raft_node
from runstate_cluster.raft.syncobj.consensus import Consensus
from runstate_cluster.raft.syncobj.node import Peer, RaftNode
from runstate_cluster.replica.dispatch import Dispatcher
from runstate_cluster.replica.members.member_changes import MemberChanges
from runstate_cluster.replica.members.peer_set import PeerSet
from runstate_cluster.runtime.interfaces import MemberList
from runstate_cluster.snapshotting import installer as snapshotting_installer
from runstate_cluster.storage import crash_recovery
from runstate_statemachine.machine import Machine
from tests.cluster_simulation.harness.transport import SimulatedTransport
from tests.cluster_simulation.seeds import attempt

Mutant = Callable[[pytest.MonkeyPatch], None]
MUTANTS: dict[str, Mutant] = {}


def mutant(break_it: Mutant) -> Mutant:
    """Register a mutant under its function's name."""
    MUTANTS[break_it.__name__.replace("_", "-")] = break_it
    return break_it


# ---------------------------------------------------------------------- guards around PySyncObj


def _acknowledged_in_any_term(dispatcher, node_id, frame, now, on_appended=Dispatcher._on_append_response):
    return on_appended(dispatcher, node_id, structs.replace(frame, term=max(frame.term, dispatcher._state.term)), now)


# Mutant name: (owner, guard, the replacement that leaves PySyncObj's own behaviour).
UNGUARDED = {
    "any-disk-votes": (Consensus, "_is_voter", lambda *_: True),
    "duplicate-votes-count": (Consensus, "_is_first_vote", lambda *_: True),
    "leads-at-once": (RaftNode, "_SyncObj__onBecomeLeader", SyncObj._SyncObj__onBecomeLeader),
    "wins-before-the-sync": (Consensus, "_is_term_durable", lambda *_: True),
    "removed-members-elect": (Consensus, "_is_electorate_current", lambda *_: True),
    "any-candidate-raises-the-term": (Consensus, "_is_disruptive", lambda *_: False),
    "duplicate-vote-request-rejected": (Consensus, "_is_repeated_request", lambda *_: False),
    "late-entries-truncate": (Consensus, "_skip_stored_entries", lambda _, sent: (sent.prev_index, sent.prev_term)),
    "late-heartbeats-truncate": (Consensus, "_must_keep_tail", lambda *_: False),
    "compacted-entries-mismatch": (Consensus, "_is_compacted", lambda *_: False),
    "commits-an-unverified-tail": (Consensus, "_verified_commit_index", lambda _, sent: sent.commit_index),
    "reads-the-whole-tail": (log_view, "TAIL_READ_ENTRIES", 1 << 62),
    "stale-acknowledgements-count": (Dispatcher, "_on_append_response", _acknowledged_in_any_term),
    "match-survives-a-lost-disk": (Consensus, "reset_match_index", lambda *_: None),
    "leader-counts-unsynced-entries": (Consensus, "_is_log_durable", lambda *_: True),
    "any-disk-acknowledges": (Consensus, "_voter_or_placeholder", lambda _, member, voting: Peer(member)),
    "removed-node-counts-itself": (
        Consensus,
        "_other_members",
        lambda consensus: consensus._quorum.members.keys() - {consensus._quorum.node_id},
    ),
    "library-checks-the-quorum": (raft_node, "CHECK_QUORUM_S", 30.0),
    "library-applies-entries": (RaftNode, "_SyncObj__applyLogEntries", SyncObj._SyncObj__applyLogEntries),
}
MUTANTS |= {name: methodcaller("setattr", *change) for name, change in UNGUARDED.items()}


# ------------------------------------------------------------------ voters and elections


@mutant
def unlisted_disks_count(patch: pytest.MonkeyPatch) -> None:
    """Votes and acknowledgements count even from a disk that was never admitted."""
    patch.setattr(Quorum, "is_voter", lambda quorum, node_id, incarnation: node_id in quorum.members)


@mutant
def campaigns_before_applying(patch: pytest.MonkeyPatch) -> None:
    """A node campaigns with a member list that may be outdated."""
    patch.setattr(Election, "_is_membership_current", lambda election: True)


@mutant
def no_sticky_leader(patch: pytest.MonkeyPatch) -> None:
    """A node grants votes even while it has an active leader."""
    patch.setattr(Election, "_is_sticky", lambda election, now: False)


@mutant
def no_check_quorum(patch: pytest.MonkeyPatch) -> None:
    """A leader without a quorum does not step down."""
    patch.setattr(Election, "_check_quorum", lambda election, now: None)


@mutant
def transfers_to_a_lagging_follower(patch: pytest.MonkeyPatch) -> None:
    """The target of a transfer campaigns before it has caught up."""
    patch.setattr(Replication, "is_caught_up", lambda replication, node_id: True)


# ------------------------------------------------------------------ membership changes


@mutant
def no_membership_lane(patch: pytest.MonkeyPatch) -> None:
    """Membership requests are batched like any other operation."""
    patch.setattr(proposal_queue, "OPERATOR_CHANGES", ())


@mutant
def changes_overlap(patch: pytest.MonkeyPatch) -> None:
    """The leader appends a change before it has applied the previous one."""
    step = MemberChanges.step

    def without_waiting(changes: Any, now: float) -> None:
        changes._appended_index = 0
        step(changes, now)

    patch.setattr(MemberChanges, "step", without_waiting)


@mutant
def requests_go_before_the_current_change(patch: pytest.MonkeyPatch) -> None:
    """The leader promotes or drops a member only while no membership request is queued."""

    def when_idle(complete: Any) -> Any:
        return lambda changes, now: not changes._queue._member_changes and complete(changes, now)

    for name in ("_promote", "_drop"):
        patch.setattr(MemberChanges, name, when_idle(getattr(MemberChanges, name)))


@mutant
def a_lagging_learner_is_promoted(patch: pytest.MonkeyPatch) -> None:
    """A learner only needs the entry that added it, however far behind it is."""

    def promote(changes: Any, now: float, original: Any = MemberChanges._promote) -> Any:
        changes._target = (0, now - changes._max_lag_s / 2)
        return original(changes, now)

    patch.setattr(MemberChanges, "_promote", promote)


@mutant
def removal_in_one_step(patch: pytest.MonkeyPatch) -> None:
    """A member is disconnected by the entry that ends its vote."""
    addresses = Machine.member_addresses

    def without_leaving(machine: Machine) -> dict[str, str]:
        staying = {*machine.members(), *machine.learners()}
        return {name: address for name, address in addresses(machine).items() if name in staying}

    patch.setattr(Machine, "member_addresses", without_leaving)


@mutant
def a_leaving_node_never_campaigns(patch: pytest.MonkeyPatch) -> None:
    """Only voters campaign, even if a leaving node has the only log that can win."""
    patch.setattr(Quorum, "self_may_campaign", Quorum.self_is_voter)


@mutant
def a_learner_keeps_leading(patch: pytest.MonkeyPatch) -> None:
    """Only a leaving leader transfers leadership, so one that is a learner is never promoted."""

    def is_leaving(changes: Any) -> bool:
        leaving = changes._machine.leaving()
        return leaving is not None and leaving.node_id == changes._state.node_id

    patch.setattr(MemberChanges, "_must_hand_over", is_leaving)


@mutant
def no_member_exchange(patch: pytest.MonkeyPatch) -> None:
    """A node learns of membership changes only from the log."""
    patch.setattr(PeerSet, "receive", lambda peers, members: None)


@mutant
def no_joined_index(patch: pytest.MonkeyPatch) -> None:
    """A new node acts on the member lists from before it was added."""
    tick = PeerSet.tick

    def from_genesis(peers: Any, now: float) -> None:
        peers._joined_index = 0
        tick(peers, now)

    patch.setattr(PeerSet, "tick", from_genesis)


@mutant
def a_removed_disk_passes_as_its_successor(patch: pytest.MonkeyPatch) -> None:
    """A removed node counts as a member again when another node is added with its ID."""
    patch.setattr(MemberList, "has_replaced", lambda *_: False)


# ------------------------------------------------------------------ the commit rule


@mutant
def commits_entries_of_earlier_terms(patch: pytest.MonkeyPatch) -> None:
    """Entries of earlier terms are committed by counting replicas (paper, figure 8)."""

    def advance_commit(replication: Any) -> bool:
        engine = replication._state
        reached = {node: p.match_index for node, p in replication._voters()}
        if engine.wal.durable_term == engine.term and replication._quorum.self_is_voter:
            reached[engine.node_id] = engine.wal.durable_index
        index = replication._quorum.reached_by_majority(reached)
        if index <= engine.commit_index:
            return False
        engine._raft.set_commit_index(index)
        return True

    patch.setattr(Replication, "advance_commit", advance_commit)


@mutant
def stale_rejections_lower_next_index(patch: pytest.MonkeyPatch) -> None:
    """A stale rejection moves the next index below the match index."""

    def disagreed(replication: Any, node_id: str, progress: Progress, frame: Any) -> None:
        replication._probe_from(progress, max(frame.hint, 2))

    patch.setattr(Replication, "_on_rejection", disagreed)


@mutant
def stale_rejections_expel(patch: pytest.MonkeyPatch) -> None:
    """A stale rejection below the match index is mistaken for lost entries."""
    disagreed = Replication._on_rejection

    def believed(replication: Any, node_id: str, progress: Progress, frame: Any) -> None:
        progress.match_round = 0
        disagreed(replication, node_id, progress, frame)

    patch.setattr(Replication, "_on_rejection", believed)


@mutant
def match_index_decreases(patch: pytest.MonkeyPatch) -> None:
    """The latest acknowledgement sets the match index, instead of the highest."""

    def agreed(replication: Any, node_id: str, progress: Progress, frame: Any) -> None:
        progress.probing = False
        progress.match_round = frame.round
        progress.consensus.reset_match_index(node_id)
        progress.consensus.acknowledge(node_id, frame.match_index)
        progress.next_index = progress.match_index + 1

    patch.setattr(Replication, "_on_success", agreed)


# ------------------------------------------------------------------ snapshots


@mutant
def installs_below_the_commit_index(patch: pytest.MonkeyPatch) -> None:
    """A snapshot is installed even if the node already has its entries."""
    on_install = snapshotting_installer.SnapshotInstaller.on_install

    def taken(installer: Any, node_id: str, frame: Any, now: float) -> None:
        engine = installer._state
        with pytest.MonkeyPatch.context() as meanwhile:
            meanwhile.setattr(RaftState, "commit_index", property(lambda one: -1 if one is engine else 0))
            meanwhile.setattr(snapshotting_installer, "has_entry", lambda *_: False)
            on_install(installer, node_id, frame, now)

    patch.setattr(snapshotting_installer.SnapshotInstaller, "on_install", taken)


@mutant
def an_install_clears_a_matching_log(patch: pytest.MonkeyPatch) -> None:
    """An install also deletes the entries after the snapshot, which may have been acknowledged."""

    def begin_log(journal: Any, mark: Any) -> None:
        journal.clear()
        journal.add(mark.command, mark.index, mark.term)

    patch.setattr(snapshotting_installer, "has_entry", lambda *_: False)
    patch.setattr(snapshotting_installer, "align_log", begin_log)
    patch.setattr(crash_recovery, "align_log", begin_log)


# ---------------------------------------------------------------------- reads and connections


@mutant
def rounds_of_another_term_count(patch: pytest.MonkeyPatch) -> None:
    """A response to a stale request echoes its round, and so confirms a round of the current term."""
    answer = AppendHandler._respond

    def with_any_round(handler: Any, node_id: str, round_: int, *more: Any, **named: Any) -> None:
        answer(handler, node_id, round_ or 1_000_000, *more, **named)

    patch.setattr(AppendHandler, "_respond", with_any_round)


@mutant
def repeated_heartbeats_confirm_reads(patch: pytest.MonkeyPatch) -> None:
    """A repeated heartbeat carries the round that the next read will wait for."""
    repeat = Replication.repeat_heartbeats

    def with_the_next_round(replication: Any, wall_now_ms: int) -> None:
        for progress in replication.progress.values():
            if progress.last_frame is not None:
                progress.last_frame = structs.replace(progress.last_frame, round=replication.round + 1)
        repeat(replication, wall_now_ms)

    patch.setattr(Replication, "repeat_heartbeats", with_the_next_round)


@mutant
def read_numbers_start_at_zero(patch: pytest.MonkeyPatch) -> None:
    """Read requests are numbered from 0, so a response to a previous process matches a new request."""
    make = ReadQueue.__init__

    def made(reads: Any, context: Any, *parts: Any) -> None:
        make(reads, replace(context, session=0), *parts)

    patch.setattr(ReadQueue, "__init__", made)


@mutant
def a_replaced_connection_delivers(patch: pytest.MonkeyPatch) -> None:
    """Messages from a replaced connection are delivered after those of the new one."""

    def receive(transport: Any, peer_id: str, connection: object, message: Any) -> None:
        transport._last[peer_id] = message
        transport._onMessageReceived(transport.nodes[peer_id], message)

    patch.setattr(SimulatedTransport, "receive", receive)


# ---------------------------------------------------------------------- lease time


@mutant
def lease_time_ignores_heartbeats(patch: pytest.MonkeyPatch) -> None:
    """A new leader resumes lease time from its log and ignores the last heartbeat."""

    def lead(clock: Any, logged_ms: int, now: float) -> None:
        clock._start_ms = clock._stamped_ms = logged_ms
        clock._led_since = clock._checked_at = now

    patch.setattr(LeaseClock, "start_leading", lead)


@mutant
def no_lease_grace_period(patch: pytest.MonkeyPatch) -> None:
    """Lease time advances immediately after an election, before clients can renew."""
    patch.setattr("runstate_cluster.raft.clocks.LEASE_GRACE_S", 0.0)


@mutant
def lease_time_runs_during_a_stall(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LeaseClock, "skip_stall", lambda clock, now: None)


def main() -> int:
    """Return exit status 0 if a seed detects the mutant."""
    parser = argparse.ArgumentParser(prog="python -m tests.cluster_simulation.mutants", description=__doc__)
    parser.add_argument("name", choices=MUTANTS)
    parser.add_argument("--seeds", type=int, default=200)
    parser.add_argument("--seed-from", type=int, default=1)
    options = parser.parse_args()
    with pytest.MonkeyPatch.context() as patch:
        MUTANTS[options.name](patch)
        for seed in range(options.seed_from, options.seed_from + options.seeds):
            if failure := attempt(seed).failure:
                print(f"{failure.strip().splitlines()[-1]:.300}\n{options.name}: noticed by seed {seed}")
                return 0
    print(f"{options.name}: not noticed by {options.seeds} seeds")
    return 1


if __name__ == "__main__":
    sys.exit(main())
