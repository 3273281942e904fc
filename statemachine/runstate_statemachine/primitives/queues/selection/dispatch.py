"""Select the next message to deliver, and tell nodes whether a long poll can be served.

A WORK queue delivers by priority, then in the order in which messages became ready. An INBOX delivers only the oldest
unsettled message of each run. Admission also requires that all of a task's resources are available. A plain receive
ignores requirements. A paused queue delivers nothing. Of a partition, only the head can be selected.

Selection does not scan messages. The dispatch index groups them into buckets with equal requirements, so one check
covers a whole bucket. The number of buckets per queue and run tree is limited to BUCKETS_MAX.
Suspects have buckets of their own, at most as many again, which a worker skips while it runs a suspect.
So do the tasks of each history format, which a worker skips unless it supports that format, and those that the
same builds have declined (see `builds`).
Each awaited budget key has a bucket too (see `budget_keys`), but a selection considers only the first of those.

Messages that have ended but are not yet swept are skipped. After SKIPPED_MAX of them, a selection examines only the
first message of each bucket. Any other deliverable message then waits for the sweep.
"""

from collections.abc import Iterable
from heapq import merge
from operator import itemgetter
from typing import Any, TypeAlias

from runstate_statemachine.core.context import View
from runstate_statemachine.core.declarations import Offer
from runstate_statemachine.primitives.queues import partitions, suspects
from runstate_statemachine.primitives.queues import resources as queue_resources
from runstate_statemachine.primitives.queues import state as queues
from runstate_statemachine.primitives.queues.builds import Build
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES, subtree_topic, topic
from runstate_statemachine.primitives.queues.records import (
    DISPATCH,
    PLAIN,
    READY,
    Message,
    RestrictedBucket,
    effective_status,
    run_place,
    subtree_place,
    tree_place,
    wants_of,
    without_key,
)
from runstate_statemachine.primitives.queues.resources import ResourceRequirements, Shortage, ShortageCache
from runstate_statemachine.primitives.queues.state import INBOX, Queue
from runstate_statemachine.primitives.queues.suspects import Worker
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.state import Run, lineage_topics
from runstate_statemachine.schema.errors import RESOURCE_EXHAUSTED, SCOPE_CANCELLED, ApiError
from runstate_statemachine.store.dispatch_index import DispatchIndex
from runstate_statemachine.store.tables import Topic

SKIPPED_MAX = 256
BUCKETS_MAX = 1_000  # distinct requirements of unsettled tasks, per queue and run tree
KEY_BUCKETS_MAX = 64  # buckets of budget keys that one selection or offer considers, but at least one per section
OFFERED_MAX = 1_000  # maximum count of an offer

ANY_BUILD = Build()

BucketKey: TypeAlias = Any  # the result of `records.bucket_key`


def place(queue: Queue, scope_id: str, descendants: bool) -> object:
    """Return the dispatch place for a worker that polls a run, with or without its descendants."""
    return subtree_place(queue.id, scope_id) if descendants else run_place(queue.id, scope_id)


def require_run(view: View, scope_id: str) -> Run:
    """Return the run that a worker polls, if it is active.

    Raises NOT_FOUND, or SCOPE_CANCELLED regardless of how the run ended. Released consumers keep polling after any
    other error.
    """
    run = runs.find(view, scope_id)
    if runs.ended(view, run) is not None:
        state = runs.effective(view, run)
        raise ApiError(SCOPE_CANCELLED, f"run {scope_id} is {state} and delivers no more messages or jobs")
    return run


def next_message(
    view: View,
    queue: Queue,
    scope_id: str,
    worker: Worker,
    *,
    descendants: bool,
    admission: bool,
    history_format: int = 0,
    build: Build = ANY_BUILD,
) -> Message | None:
    """Return the next message for a worker, or None. With `admission`, consider only tasks that can start now."""
    if queue.paused:
        return None
    rows = view.rows(MESSAGES)
    index, at = rows.dispatch_index(DISPATCH), place(queue, scope_id, descendants)
    best: tuple[Any, Message] | None = None
    skipped = 0
    known: ShortageCache = {}
    for order, bucket in _candidates(view, index, at, admission):
        if best is not None and order >= best[0]:
            break
        if build.skips(bucket):
            view.search()
            continue
        if isinstance(bucket, RestrictedBucket) and (
            bucket.history_format > history_format
            or (bucket.suspect and suspects.blocking(view, rows, worker) is not None)
        ):
            view.search()
            continue
        wants = wants_of(bucket)
        if admission and (wants == PLAIN or _shortage_for_selection(view, queue, wants, known) is not None):
            view.search()
            continue
        for first_order, key in index.heads(at, bucket):
            if best is not None and first_order >= best[0]:
                break
            message = rows[key]
            if admission and message.parked:  # the heads before it have ended
                break
            if effective_status(view, message).state == READY:
                best = first_order, message
                break
            view.search()
            skipped += 1
            if skipped > SKIPPED_MAX:
                break
    return None if best is None else best[1]


def offer(
    view: View,
    queue: Queue,
    scope_id: str,
    worker: Worker,
    *,
    descendants: bool,
    admission: bool,
    history_format: int = 0,
    build: Build = ANY_BUILD,
) -> Offer:
    """Return how many long polls could be served now, starting with that of `worker`, and when to check again."""
    rows = view.rows(MESSAGES)
    index, at = rows.dispatch_index(DISPATCH), place(queue, scope_id, descendants)
    topics: dict[Topic, None] = dict.fromkeys(
        (subtree_topic(queue.id, scope_id), queues.topic(queue.id), *lineage_topics(view, scope_id))
    )
    if queue.paused:
        return Offer(0, tuple(topics))  # resuming notifies the queue's topic
    count, again_at_ms = 0, None
    shared: dict[Topic, int] | None = None
    opening: tuple[tuple[Topic, int], ...] = ()
    known: ShortageCache = {}
    blocking: Message | None = None
    for _, bucket in _candidates(view, index, at, admission):
        wants = wants_of(bucket)
        if (admission and wants == PLAIN) or build.skips(bucket):
            continue
        restricted = isinstance(bucket, RestrictedBucket)
        if restricted and bucket.history_format > history_format:
            continue
        if restricted and bucket.suspect and (blocking := suspects.blocking(view, rows, worker)) is not None:
            continue
        shortage = _shortage_for_selection(view, queue, wants, known) if admission else None
        if shortage is not None:
            topics.update(dict.fromkeys(shortage.topics))
            if shortage.again_at_ms is not None and (again_at_ms is None or shortage.again_at_ms < again_at_ms):
                again_at_ms, opening = shortage.again_at_ms, ((shortage.topics[0], 1),)
            continue
        times = queue_resources.admission_capacity(view, *bucket_requirements(queue, wants)) if admission else {}
        if restricted and bucket.suspect:
            available = 1  # the next worker in the node's queue may be running one
        else:
            available = index.lane_count(at, bucket) if queue.mode == INBOX else index.count(at, bucket)
            if len(view.rows(partitions.PARTITIONS)):
                _, first_key = next(index.heads(at, bucket))
                available += partitions.following(view, rows[first_key])
        count += min((available, *times.values()))
        if shared is not None:
            times = {resource: max(shared[resource], often) for resource, often in times.items() if resource in shared}
        shared = times
        if count >= OFFERED_MAX:
            break
    if count and not next_message(
        view,
        queue,
        scope_id,
        worker,
        descendants=descendants,
        admission=admission,
        history_format=history_format,
        build=build,
    ):
        count = 0  # all counted messages have ended; the sweep will notify the topics
    if blocking is not None:
        topics[topic(blocking.id)] = None
        free_at_ms = view.wall_now_ms + suspects.isolation_left_ms(view, blocking)
        if again_at_ms is None or free_at_ms < again_at_ms:
            again_at_ms, opening = free_at_ms, ()
    common = tuple((shared or {}).items()) if count else opening
    return Offer(min(count, OFFERED_MAX), tuple(topics), again_at_ms, common, withheld=blocking is not None)


def _candidates(view: View, index: DispatchIndex, at: object, admission: bool) -> Iterable[tuple[Any, Any]]:
    """Return the buckets to consider at a place, in order. Admission leaves out those that are parked."""
    sections = index.sections(at)
    if len(sections) == 1 and None in sections:
        return sections[None]
    if view.feature_level < 4:
        return index.buckets(at)
    of_keys = [found for section, found in sections.items() if section and not (admission and section.parked)]
    firsts = [found[: max(KEY_BUCKETS_MAX // len(of_keys), 1)] for found in of_keys]
    return merge(sections.get(None, ()), *firsts, key=itemgetter(0))


def _shortage_for_selection(view: View, queue: Queue, wants: BucketKey, known: ShortageCache) -> Shortage | None:
    """Ignore the key of a bucket: a task whose key is short must be selected, so that admission parks it."""
    return bucket_shortage(view, queue, without_key(wants) if wants[2] and view.feature_level >= 4 else wants, known)


def bucket_shortage(view: View, queue: Queue, wants: BucketKey, known: ShortageCache | None = None) -> Shortage | None:
    """Return the first shortage that blocks admission from a bucket, or None."""
    return queue_resources.shortage(view, *bucket_requirements(queue, wants), known)


def bucket_requirements(queue: Queue, wants: BucketKey) -> tuple[ResourceRequirements, str]:
    """Return the current resource requirements of a bucket and the ID of the work limit in which it needs a slot."""
    own, limit_id, account_id = wants
    # A producer without exact amounts sends the rounded form of the queue's requirements, which may reserve nothing.
    needs = queue.needs if own is None or queue.needs.refines(own) else own
    return needs.with_account(account_id) if account_id else needs, limit_id


def check_bucket_limit(view: View, queue: Queue, root_id: str) -> None:
    """Raise RESOURCE_EXHAUSTED if a queue's tasks in one run tree have too many distinct requirements.

    Delayed and leased tasks count too, because the limit is not checked when they become ready again.
    """
    if view.rows(MESSAGES).dispatch_index(DISPATCH).kinds(tree_place(queue.id, root_id)) > BUCKETS_MAX:
        raise ApiError(
            RESOURCE_EXHAUSTED,
            f"requirements: queue {queue.name!r} has reached the limit of {BUCKETS_MAX} distinct requirements and "
            f"work limits in the tree of run {root_id}; reuse existing requirements or wait for jobs to end",
        )
