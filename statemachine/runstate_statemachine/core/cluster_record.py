"""The replicated record of the cluster: ID, members, feature level and epoch.

Entry 1 writes the record, and only later log entries change it, so all nodes count votes and acknowledgements against
the same member list. The operations are in `membership`.

A new epoch begins when a cluster is recovered from its sole surviving replica or restored from a backup. Acknowledged
entries may be lost then, and the generations, IDs and event positions that they issued must never be reissued. The
number of lost entries is unknown, and the same backup can be restored again later. Numbers therefore skip ahead in
proportion to the elapsed time, assuming that no cluster exceeds the rates below.
"""

import msgspec

from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Store, Table

MEMBERS_MAX = 7
GENERATIONS_PER_SECOND = 1 << 13  # per key; at this rate 2^53 is reached in 34,000 years
ENTRIES_PER_SECOND = 1 << 12
ENTRY_NUMBER_MAX = 1 << 42  # an event position has 21 more bits and must fit in 63
# How far numbers skip ahead when the elapsed time is unknown.
GENERATION_SHIFT = 40
LOST_ENTRIES_MAX = 1 << 26


class Learner(Record, frozen=True):
    """A non-voting member, which becomes a voter once it has caught up.

    Attributes:
        incarnation: The WAL incarnation that it will vote with, or 0 to accept any.
        index: The entry that made it a learner. A log that reaches this index has all earlier committed entries.
    """

    incarnation: int
    index: int


class Cluster(Record, frozen=True):
    """The cluster's identity and membership.

    Attributes:
        members: The voters: node ID to the incarnation of its WAL.
        awaited: The learners by node ID.
        epoch: The number of recoveries and restores so far.
        lost: The exclusive range of entry numbers that entries lost in the last recovery or restore may have used.
        skipped: The offset of entry numbers from log indexes. 0 means that it is derived from `epoch`.
        floor: The highest generation that an earlier epoch may have issued. 0 means that it is derived from `epoch`.
        spread: A left shift applied to entry numbers. New clusters use 0. State created by an earlier build keeps the
            default until its next epoch.
    """

    cluster_id: str
    members: dict[str, int]
    feature_level: int
    awaited: dict[str, Learner] = msgspec.field(default_factory=dict)
    epoch: int = 0
    lost: tuple[int, int] = (0, 0)
    skipped: int = 0
    floor: int = 0
    spread: int = 7


class AddedMember(Record, frozen=True):
    """The peer address of a member that was added to the running cluster. The `peers` option has all others.

    `index` is that of the entry that added it.
    """

    node_id: str
    address: str
    index: int = 0


class LeavingMember(Record, frozen=True):
    """The member that is being removed. `incarnation` is the one that it voted with, or 0 if it was a learner."""

    node_id: str
    incarnation: int


CLUSTER = Table("cluster", Cluster, key=lambda _: "cluster")
ADDED = Table("added_members", AddedMember, key=lambda member: member.node_id)
LEAVING = Table("leaving_members", LeavingMember, key=lambda member: member.node_id)  # at most one record


def cluster(store: Store) -> Cluster | None:
    """Return the cluster record, or None before genesis."""
    return store._rows[CLUSTER].get("cluster")  # hot path: saves the call to `Store.rows`


def leaving_member(store: Store) -> LeavingMember | None:
    """Return the member that is being removed, if any."""
    rows = store.rows(LEAVING)
    return next(iter(rows.all())) if len(rows) else None


def member_ids(store: Store) -> list[str]:
    """Return the sorted IDs of the voters, the learners and the leaving member."""
    known, leaving = cluster(store), leaving_member(store)
    if known is None:
        return []
    return sorted([*known.members, *known.awaited, *([] if leaving is None else [leaving.node_id])])


def level_of(store: Store) -> int:
    """Return the feature level, or 0 before genesis."""
    known = store._rows[CLUSTER].get("cluster")
    return 0 if known is None else known.feature_level


def generation_floor(store: Store) -> int:
    """Return the floor of this epoch. All new generations are above it."""
    known = cluster(store)
    return 0 if known is None else known.floor or known.epoch << GENERATION_SHIFT


def entry_number(store: Store, index: int) -> int:
    """Convert a log index of this epoch to the entry number used in IDs and event positions."""
    known = store._rows[CLUSTER].get("cluster")
    return index if known is None else (index + (known.skipped or known.epoch * LOST_ENTRIES_MAX)) << known.spread


def was_lost(store: Store, index: int) -> bool:
    """Return whether an entry number is in the range skipped by the last recovery or restore."""
    known = cluster(store)
    return known is not None and known.lost[0] < (index >> known.spread) < known.lost[1]


def begin_epoch(store: Store, index: int, wall_now_ms: int, now_ms: int) -> Cluster:
    """Return the cluster record for a new epoch.

    Args:
        store: The recovered state.
        index: The entry that begins the epoch.
        wall_now_ms: The wall time of the recovered state.
        now_ms: The actual wall time, or 0 if unknown.
    """
    old = store.rows(CLUSTER)["cluster"]
    here, floor, lost_ms = entry_number(store, index), generation_floor(store), now_ms - wall_now_ms
    lost_entries, by_time = LOST_ENTRIES_MAX, now_ms // 1000 * GENERATIONS_PER_SECOND
    if lost_ms > 0:
        # A long gap at the maximum rate would use up the numbers, so skip at most a quarter of those left.
        lost_entries = min(lost_ms * ENTRIES_PER_SECOND // 1000 + 1, (ENTRY_NUMBER_MAX - here) // 4)
    return msgspec.structs.replace(
        old,
        epoch=old.epoch + 1,
        lost=(here - 1, here + lost_entries),  # a lost entry may have had this index too
        skipped=here + lost_entries - index,
        floor=by_time if by_time > floor else floor + (1 << GENERATION_SHIFT),
        spread=0,
    )
