"""Which message or task is handed out next to one who asks, and what keeps the others.

The first in order of those that can be had: WORK by priority, then by who was ready first; INBOX the oldest of each
run, while no earlier one there is unsettled. A task is admitted only if all that it needs is there; a plain receive
asks for nothing of that. No scan: what wants the same things stands on one shelf, so one look at it judges all that is
there (`shelves`), and a mailbox has a bounded number of shelves in a tree of runs.

What has ended by itself and is not swept yet is passed over, PASSED_MAX of them in one look beside the first one of
each shelf; behind so many, what is next is handed out once the sweep has come by.
"""

from __future__ import annotations

from typing import Any, TypeAlias

from runstate_statemachine.core.context import View
from runstate_statemachine.core.declarations import Offer
from runstate_statemachine.primitives.queues import resources as queue_resources
from runstate_statemachine.primitives.queues import state as queues
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES, subtree_topic
from runstate_statemachine.primitives.queues.records import (
    DISPATCH,
    PLAIN,
    READY,
    Message,
    effective_status,
    run_partition,
    subtree_partition,
    tree_partition,
)
from runstate_statemachine.primitives.queues.resources import ResourceRequirements, Shortage, ShortageCache
from runstate_statemachine.primitives.queues.state import INBOX, Queue
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.state import Run, lineage_topics
from runstate_statemachine.schema.errors import RESOURCE_EXHAUSTED, SCOPE_CANCELLED, ApiError
from runstate_statemachine.store.tables import Topic

SKIPPED_MAX = 256
BUCKETS_MAX = 1_000  # different needs of unsettled tasks of one mailbox, in one tree of runs
OFFERED_MAX = 1_000  # up to which `offer` counts

BucketKey: TypeAlias = Any  # PLAIN, or what `message_records.wants` says of a task


def partition(mailbox: Queue, scope_id: str, descendants: bool) -> object:
    """Where one looks who asks through that run. descendants: also for what is in the runs below it."""
    return subtree_partition(mailbox.id, scope_id) if descendants else run_partition(mailbox.id, scope_id)


def require_run(view: View, scope_id: str) -> Run:
    """The run through which somebody asks for work, if it hands out any.

    Raises NOT_FOUND, or SCOPE_CANCELLED in whatever way it ended, for released consumers go on after anything else.
    """
    scope = runs.find(view, scope_id)
    if runs.ended(view, scope) is not None:
        state = runs.effective(view, scope)
        raise ApiError(SCOPE_CANCELLED, f"scope {scope_id} is {state} and hands out nothing")
    return scope


def next_message(view: View, mailbox: Queue, scope_id: str, *, descendants: bool, admission: bool) -> Message | None:
    """The one that is handed out next, by now. admission: a task whose needs are all there; else whatever is ready."""
    shelves, at = view.rows(MESSAGES).dispatch_index(DISPATCH), partition(mailbox, scope_id, descendants)
    best: tuple[Any, Message] | None = None
    passed = 0
    known: ShortageCache = {}
    for order, wants in shelves.buckets(at):
        if best is not None and order >= best[0]:
            break
        if admission and (wants == PLAIN or bucket_shortage(view, mailbox, wants, known) is not None):
            continue
        for first_order, key in shelves.heads(at, wants):
            if best is not None and first_order >= best[0]:
                break
            message = view.rows(MESSAGES)[key]
            if effective_status(view, message).state == READY:
                best = first_order, message
                break
            passed += 1
            if passed > SKIPPED_MAX:
                break
    return None if best is None else best[1]


def offer(view: View, mailbox: Queue, scope_id: str, *, descendants: bool, admission: bool) -> Offer:
    """How many of those who ask could be served now, and when to look again."""
    shelves, at = view.rows(MESSAGES).dispatch_index(DISPATCH), partition(mailbox, scope_id, descendants)
    topics: dict[Topic, None] = dict.fromkeys(
        (subtree_topic(mailbox.id, scope_id), queues.topic(mailbox.id), *lineage_topics(view, scope_id))
    )
    count, again_at_ms = 0, None
    shared: dict[Topic, int] | None = None
    opening: tuple[tuple[Topic, int], ...] = ()
    known: ShortageCache = {}
    for _, wants in shelves.buckets(at):
        if admission and wants == PLAIN:
            continue
        shortage = bucket_shortage(view, mailbox, wants, known) if admission else None
        if shortage is not None:
            topics.update(dict.fromkeys(shortage.topics))
            if shortage.again_at_ms is not None and (again_at_ms is None or shortage.again_at_ms < again_at_ms):
                again_at_ms, opening = shortage.again_at_ms, ((shortage.topics[0], 1),)
            continue
        times = queue_resources.admission_capacity(view, *bucket_requirements(mailbox, wants)) if admission else {}
        there = shelves.lane_count(at, wants) if mailbox.mode == INBOX else shelves.count(at, wants)
        count += min((there, *times.values()))
        if shared is not None:
            times = {thing: max(shared[thing], often) for thing, often in times.items() if thing in shared}
        shared = times
        if count >= OFFERED_MAX:
            break
    if count and next_message(view, mailbox, scope_id, descendants=descendants, admission=admission) is None:
        count = 0  # all of it has ended, and the sweep will touch it
    common = tuple((shared or {}).items()) if count else opening
    return Offer(min(count, OFFERED_MAX), tuple(topics), again_at_ms, common)


def bucket_shortage(
    view: View, mailbox: Queue, wants: BucketKey, known: ShortageCache | None = None
) -> Shortage | None:
    """The first thing that keeps those on a shelf from being admitted. known: as of `needs.shortages`."""
    return queue_resources.shortage(view, *bucket_requirements(mailbox, wants), known)


def bucket_requirements(mailbox: Queue, wants: BucketKey) -> tuple[ResourceRequirements, str]:
    """What those on a shelf need by now, and the work limit that they need a slot of."""
    own, limit_id = wants
    # A producer without exact amounts sends the rounded form of the queue's requirements, which may reserve nothing.
    return mailbox.needs if own is None or mailbox.needs.refines(own) else own, limit_id


def check_bucket_limit(view: View, mailbox: Queue, root_id: str) -> None:
    """Raises RESOURCE_EXHAUSTED when tasks in a tree of runs have more different needs than they may.

    All that may come back to a shelf count, also what is delayed or worked on, for nothing is asked when it does.
    """
    if view.rows(MESSAGES).dispatch_index(DISPATCH).kinds(tree_partition(mailbox.id, root_id)) > BUCKETS_MAX:
        raise ApiError(
            RESOURCE_EXHAUSTED,
            f"requirements: the unsettled tasks of the mailbox {mailbox.name!r} in the tree of run {root_id} have "
            f"{BUCKETS_MAX} different requirements and work limits, and may have no more",
        )
