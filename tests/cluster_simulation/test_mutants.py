"""Each mutant in `mutants.py` makes the test named here fail."""

from collections.abc import Callable
from functools import partial

import pytest

from runstate_cluster.runtime.fatal import InvariantViolation
from tests.cluster.raft import (
    test_clocks,
    test_consensus,
    test_election,
    test_faults,
    test_follower,
    test_leadership_transfer,
    test_read_index,
    test_replication,
)
from tests.cluster.replica import test_keep_alive, test_leadership
from tests.cluster.snapshotting import test_installer
from tests.cluster_simulation import test_membership as test_changes
from tests.cluster_simulation import test_one_way
from tests.cluster_simulation.mutants import MUTANTS, UNGUARDED
from tests.source_files import modules, read

pytestmark = pytest.mark.slow

NOTICED_BY: dict[str, Callable[[], None]] = {
    "any-disk-votes": test_faults.test_f6_duplicate_votes_and_unlisted_disks_do_not_count,
    "duplicate-votes-count": test_faults.test_f6_duplicate_votes_and_unlisted_disks_do_not_count,
    "leads-at-once": test_consensus.test_a_sole_voter_wins_only_after_its_term_is_durable,
    "wins-before-the-sync": test_consensus.test_a_sole_voter_wins_only_after_its_term_is_durable,
    "removed-members-elect": test_consensus.test_a_membership_change_voids_the_election,
    "any-candidate-raises-the-term": test_election.test_follower_with_a_live_leader_denies_votes_and_keeps_its_term,
    "duplicate-vote-request-rejected": test_consensus.test_rejecting_a_duplicate_request_does_not_free_the_vote,
    "late-entries-truncate": test_faults.test_f5_late_append_does_not_truncate_the_log,
    "late-heartbeats-truncate": test_faults.test_f5_late_append_does_not_truncate_the_log,
    "compacted-entries-mismatch": test_follower.test_append_before_the_first_entry_matches_but_commits_nothing,
    "commits-an-unverified-tail": test_follower.test_commit_index_covers_only_verified_entries_and_never_decreases,
    "reads-the-whole-tail": test_consensus.test_matching_an_old_entry_does_not_read_the_rest_of_the_log,
    "stale-acknowledgements-count": (
        test_faults.test_f6_an_acknowledgement_of_an_earlier_term_or_an_unlisted_disk_commits_nothing
    ),
    "match-survives-a-lost-disk": test_replication.test_new_incarnation_resets_follower_progress,
    "any-disk-acknowledges": test_consensus.test_elections_and_commits_need_a_majority_of_admitted_disks,
    "removed-node-counts-itself": test_consensus.test_elections_and_commits_need_a_majority_of_admitted_disks,
    "library-checks-the-quorum": test_consensus.test_the_library_neither_steps_down_nor_pickles_after_an_hour,
    "library-applies-entries": test_consensus.test_the_library_neither_steps_down_nor_pickles_after_an_hour,
    "unlisted-disks-count": test_faults.test_f6_duplicate_votes_and_unlisted_disks_do_not_count,
    "campaigns-before-applying": test_election.test_pending_timeout_now_is_dropped_in_a_new_term,
    "no-sticky-leader": test_one_way.test_follower_cut_off_from_the_leader_causes_no_election,
    "no-check-quorum": test_election.test_leader_without_a_quorum_steps_down_within_an_election_timeout,
    "transfers-to-a-lagging-follower": test_leadership_transfer.test_timeout_now_waits_for_the_target_to_catch_up,
    "no-membership-lane": test_changes.test_only_one_of_two_simultaneous_removals_succeeds,
    "changes-overlap": test_changes.test_two_additions_during_a_partition_do_not_create_a_second_quorum,
    "requests-go-before-the-current-change": partial(
        test_changes.test_retries_of_conflicting_requests_do_not_delay_the_current_change, remove_leader=False
    ),
    "a-lagging-learner-is-promoted": test_changes.test_a_lagging_learner_is_promoted_only_when_it_keeps_up,
    "removal-in-one-step": test_changes.test_a_removed_leader_votes_for_the_follower_that_missed_the_commit,
    "a-leaving-node-never-campaigns": test_changes.test_removed_leader_with_the_longest_log_is_elected_then_exits,
    "a-learner-keeps-leading": test_changes.test_a_leader_that_is_added_again_after_its_own_drop_is_promoted,
    "no-member-exchange": test_changes.test_a_member_that_knows_no_current_member_is_needed_for_an_election,
    "no-joined-index": test_changes.test_a_learner_that_is_cut_off_before_it_has_the_log_does_not_exit_as_removed,
    "a-removed-disk-passes-as-its-successor": (
        test_changes.test_a_removed_disk_exits_after_its_id_was_added_with_another_one
    ),
    "commits-entries-of-earlier-terms": (
        test_replication.test_earlier_terms_commit_only_with_an_entry_of_the_current_term
    ),
    "leader-counts-unsynced-entries": test_replication.test_commit_needs_a_majority_and_the_leaders_own_sync,
    "stale-rejections-lower-next-index": test_faults.test_f4_stale_rejection_below_the_match_index_is_ignored,
    "stale-rejections-expel": test_faults.test_f4_stale_rejection_below_the_match_index_is_ignored,
    "match-index-decreases": test_replication.test_late_acknowledgement_does_not_lower_the_match_index,
    "installs-below-the-commit-index": (test_installer.test_skips_a_snapshot_at_or_below_the_commit_index),
    "an-install-clears-a-matching-log": (test_installer.test_skips_a_snapshot_whose_last_entry_is_in_the_log),
    "rounds-of-another-term-count": (test_follower.test_response_to_a_stale_term_does_not_echo_its_round),
    "repeated-heartbeats-confirm-reads": test_keep_alive.test_response_to_a_repeated_heartbeat_confirms_no_read,
    "read-numbers-start-at-zero": test_read_index.test_ignores_a_response_to_a_request_from_before_a_restart,
    "lease-time-ignores-heartbeats": (test_clocks.test_new_leader_resumes_the_latest_lease_time_after_a_grace_period),
    "no-lease-grace-period": test_clocks.test_new_leader_resumes_the_latest_lease_time_after_a_grace_period,
    "lease-time-runs-during-a-stall": test_leadership.test_lease_time_stops_while_all_nodes_are_paused,
}
# The Raft loop tolerates these: rounds, sequence numbers and terms identify stale frames on any connection.
HARMLESS = {"a-replaced-connection-delivers"}


def test_each_mutant_has_its_test() -> None:
    assert NOTICED_BY.keys() | HARMLESS == MUTANTS.keys()


def test_each_guard_around_pysyncobj_has_a_mutant():
    assert sum(read(path).count("Guard: PySyncObj") for path in modules("cluster")) == len(UNGUARDED)


@pytest.mark.parametrize("name", NOTICED_BY)
def test_mutant_is_detected(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    MUTANTS[name](monkeypatch)
    with pytest.raises((AssertionError, InvariantViolation)):
        NOTICED_BY[name]()
