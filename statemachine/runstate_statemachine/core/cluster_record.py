"""The cluster itself as replicated state: its id, its members and their incarnations, its feature level, its epoch.

Written by entry 1 (`runstate_statemachine.membership.genesis`) and changed only through the log (`runstate_statemachine.membership.replacement`), so that
every node counts votes and acknowledgements by the same list.

An epoch ends when a cluster goes on from less than it had acknowledged: from its last copy, or from a backup. What was
lost may have had generations, ids and positions; so those of the next epoch are above all that the lost entries can
have had, and never given twice. How much was lost nobody knows, and the same backup may be restored again later. So
numbers go with the time that is lost: no cluster is faster than the constants below say, and whatever was given until
now, by whichever cluster that came of the same past, is below.
"""

from __future__ import annotations

import msgspec

from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Store, Table

GENERATIONS_PER_SECOND = 1 << 13  # of one key; so 2^53 is reached in 34,000 years
ENTRIES_PER_SECOND = 1 << 12
ENTRY_NUMBER_MAX = 1 << 42  # a position of an event has 21 bits more, and fits 63
# Where nobody knows how much time is lost, numbers begin by so much higher.
GENERATION_SHIFT = 40
LOST_ENTRIES_MAX = 1 << 26


class Learner(Record, frozen=True):
    """A member that does not count, and will once it has what the others have.

    incarnation: of the journal that it will count with, 0 for whichever it comes with. index: of the entry that said
    so; whoever has the log up to there has all that the others had committed before.
    """

    incarnation: int
    index: int


class Cluster(Record, frozen=True):
    """members: those that count, node id to the incarnation of the journal. awaited: the others, by node id.

    epoch: how often the cluster went on from less than it had acknowledged. lost: what is between these two indexes,
    as `numbered` counts, was numbered by what the last such time lost, if by anything. skipped: by how much `numbered`
    is ahead of the log, floor: the highest generation that may have been given before the epoch; 0 for as much as the
    epochs alone make. spread: by how many bits the entries are numbered further apart than need be: a state that began
    with an earlier build goes on so until its next epoch.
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


CLUSTER = Table("cluster", Cluster, key=lambda _: "cluster")


def cluster(store: Store) -> Cluster | None:
    """The cluster's record, None before genesis was applied."""
    return store._rows[CLUSTER].get("cluster")  # asked so often that each call less counts


def level_of(store: Store) -> int:
    """The feature level (`runstate_statemachine.membership.feature_level`), 0 before genesis."""
    known = cluster(store)
    return 0 if known is None else known.feature_level


def generation_floor(store: Store) -> int:
    """No generation at or below it is given any more."""
    known = cluster(store)
    return 0 if known is None else known.floor or known.epoch << GENERATION_SHIFT


def entry_number(store: Store, index: int) -> int:
    """The index of an entry of this epoch as ids and positions have it."""
    known = store._rows[CLUSTER].get("cluster")
    return index if known is None else (index + (known.skipped or known.epoch * LOST_ENTRIES_MAX)) << known.spread


def was_lost(store: Store, index: int) -> bool:
    """Whether an index, as `numbered` counts, is of no entry that this state has ever seen."""
    known = cluster(store)
    return known is not None and known.lost[0] < (index >> known.spread) < known.lost[1]


def begin_epoch(store: Store, index: int, wall_now_ms: int, now_ms: int) -> Cluster:
    """The cluster's record as it is from the entry of this index on, with which the next epoch begins.

    wall_now_ms: the wall time of the state. now_ms: the true one, 0 when it is not known.
    """
    old = store.rows(CLUSTER)["cluster"]
    here, floor, lost_ms = entry_number(store, index), generation_floor(store), now_ms - wall_now_ms
    lost_entries, by_time = LOST_ENTRIES_MAX, now_ms // 1000 * GENERATIONS_PER_SECOND
    if lost_ms > 0:
        # A year of the fastest cluster would fill all the numbers: of what is left, a fourth must do for any time.
        lost_entries = min(lost_ms * ENTRIES_PER_SECOND // 1000 + 1, (ENTRY_NUMBER_MAX - here) // 4)
    return msgspec.structs.replace(
        old,
        epoch=old.epoch + 1,
        lost=(here - 1, here + lost_entries),  # the entry of this index may have been another one
        skipped=here + lost_entries - index,
        floor=by_time if by_time > floor else floor + (1 << GENERATION_SHIFT),
        spread=0,
    )
