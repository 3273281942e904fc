"""The rules that detect alerts. `alerts` lists the kinds and their thresholds.

- `RecentEvents` reads recent notable events to find lost workers, takeovers and quota pauses.
- `scan_resources` checks pools, quotas, budgets and barriers.
- `QueueScanner` checks queues for stuck attempts, dead letters and work that does not start.
"""

from collections.abc import Iterator
from functools import cached_property, partial
from itertools import islice
from typing import Any

import msgspec
from msgspec import UNSET

from runstate_statemachine.core.context import View
from runstate_statemachine.core.events import Event, events_before, notable_before
from runstate_statemachine.core.notable_events import classify
from runstate_statemachine.diagnostics import declined, queue_stats, waiters
from runstate_statemachine.diagnostics.alert_types import (
    MINUTE_MS,
    SECOND_MS,
    Finding,
    Lost,
    Trouble,
    format_duration,
    optional_time,
)
from runstate_statemachine.diagnostics.queue_stats import NO_WORKER_MS, Backlog, QueueStats
from runstate_statemachine.leasing import wait_queue
from runstate_statemachine.leasing.wait_queue import UNSIGNALLED, WAITERS, Waiter
from runstate_statemachine.primitives.barriers import state as barriers
from runstate_statemachine.primitives.barriers.state import Barrier
from runstate_statemachine.primitives.budgets import amounts, reservations
from runstate_statemachine.primitives.budgets import state as budgets
from runstate_statemachine.primitives.budgets.state import Budget
from runstate_statemachine.primitives.pools import state as pools
from runstate_statemachine.primitives.queues import activity as queue_activity
from runstate_statemachine.primitives.queues import counts as queue_counts
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import (
    DEAD_IN_QUEUE,
    LEASED,
    LEASED_IN_QUEUE,
    READY,
    STATE_COUNTS,
    Message,
    effective_status,
)
from runstate_statemachine.primitives.queues.resources import ShortageCache
from runstate_statemachine.primitives.queues.state import IN_SPACE, QUEUES, Queue
from runstate_statemachine.primitives.quotas import state as quotas
from runstate_statemachine.primitives.quotas.state import Quota
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.erasure import ERASED
from runstate_statemachine.schema.plurals import pluralize
from runstate_statemachine.schema.types import time_text

NOTABLE_EVENTS_MAX = 1_000
ACTIVITY_EVENTS_MAX = 1_000  # recent events searched for activity of a lost holder
LOOKBACK_MS = 60 * MINUTE_MS  # the maximum length of a cooldown
LOST_MS = 5 * MINUTE_MS  # how long a lost holder is reported
LOST_LISTED_MAX = 20  # expired leases listed per holder
NAMES = ("taskKey", "workKey", "key", "name")  # payload fields that name a resource, in order of preference


class _HolderPayload(msgspec.Struct):
    """The `holder` field of an event payload. `provisional` marks the charge of an expired reservation."""

    holder: str | None = None
    provisional: bool = False


_decode_holder = msgspec.json.Decoder(_HolderPayload).decode


class DecodedEvent(msgspec.Struct, frozen=True):
    """An event with its payload decoded."""

    position: int
    at_ms: int
    kind: str
    id: str
    payload: dict[str, Any]


class RecentEvents:
    """A summary of a space's notable events, limited to the newest NOTABLE_EVENTS_MAX within LOOKBACK_MS.

    Attributes:
        pauses: The latest pause of each quota, by quota ID.
        expiries: Lease expiry events by holder, newest first.
        takeovers: The latest holder to take over each resource, by (kind, ID).
        partial: Whether the limit left out events within LOOKBACK_MS.
    """

    def __init__(self, view: View) -> None:
        self._view = view
        self.pauses: dict[str, DecodedEvent] = {}
        self.expiries: dict[str, list[DecodedEvent]] = {}
        self.takeovers: dict[tuple[str, str], str] = {}
        self.partial = False
        for examined, event in enumerate(notable_before(view.store, view.space)):
            if event.created_at_ms < view.read_now_ms - LOOKBACK_MS:
                break
            if examined == NOTABLE_EVENTS_MAX:
                self.partial = True
                break
            self._add(event)

    def _add(self, event: Event) -> None:
        payload = msgspec.json.decode(event.payload)
        decoded = DecodedEvent(event.position, event.created_at_ms, event.aggregate_type, event.aggregate_id, payload)
        if event.type == "allowance.paused":
            self.pauses.setdefault(decoded.id, decoded)
        elif classify(event.type, event.payload) == "TAKEOVER":
            self.takeovers.setdefault((decoded.kind, decoded.id), payload["holder"])
        elif event.type.endswith(".lapsed") and payload.get("holder", ERASED) != ERASED:
            self.expiries.setdefault(payload["holder"], []).append(decoded)

    def lost_holders(self) -> Iterator[Finding]:
        """Yield the holders that recently lost a lease, hold no other lease and have been inactive since."""
        for holder, expiries in self.expiries.items():
            newest = expiries[0]
            if self._view.read_now_ms - newest.at_ms >= LOST_MS or holds_any_lease(self._view, holder):
                continue
            if self._last_activity.get(holder, 0) <= newest.position:
                yield Finding("LOST", newest.at_ms, holder, partial(self._lost_alert, holder, expiries))

    def _lost_alert(self, holder: str, expiries: list[DecodedEvent]) -> Trouble:
        newest = expiries[0]
        lost = [self._lost_item(decoded) for decoded in expiries if decoded.at_ms >= newest.at_ms - LOST_MS]
        shown = (f"{'job' if one.kind == 'task' else one.kind} {one.label or one.name!r}" for one in lost[:3])
        names = ", ".join(shown) + (" and more" if len(lost) > 3 else "")
        successors = ", ".join(dict.fromkeys(repr(one.taken_by) for one in lost[:3] if isinstance(one.taken_by, str)))
        age = format_duration(self._view.read_now_ms - newest.at_ms)
        healed = all(one.taken_by or one.kind == "grant" for one in lost)  # a grant's units are simply free again
        return Trouble(
            kind="LOST",
            severity="warn" if healed else "bad",
            id=holder,
            name=holder,
            message=f"{holder!r} stopped renewing its leases {age} ago and lost {names}"
            f"{f'; {successors} took over' if successors else ''}. Late results from this holder are rejected.",
            since=optional_time(newest.at_ms),
            holder=holder,
            lost=lost[:LOST_LISTED_MAX],
        )

    def _lost_item(self, decoded: DecodedEvent) -> Lost:
        name = next((decoded.payload[field] for field in NAMES if field in decoded.payload), decoded.id)
        taken_by = self.takeovers.get((decoded.kind, decoded.id), msgspec.UNSET)
        return Lost(decoded.kind, decoded.id, name, taken_by, decoded.payload.get("label", UNSET))

    @cached_property
    def _last_activity(self) -> dict[str, int]:
        """The position of each holder's latest event other than an expiry, among the newest ACTIVITY_EVENTS_MAX."""
        seen: dict[str, int] = {}
        for event in islice(events_before(self._view.store, self._view.space), ACTIVITY_EVENTS_MAX):
            payload = _decode_holder(event.payload)
            expiry = (
                payload.provisional or event.type == "budget.released" or classify(event.type, event.payload) == "LOSS"
            )
            if payload.holder is not None and not expiry:
                seen.setdefault(payload.holder, event.position)
        return seen


def holds_any_lease(view: View, holder: str) -> bool:
    """Return whether a client with this holder name has a lease in the space."""
    return view.store.agents.is_active(view.space, holder)


WAITER_STARVED_MS = MINUTE_MS  # wait time of the first waiter
BARRIER_STALLED_MS = 3 * MINUTE_MS  # time since the last arrival
BUDGET_ALERT_PERCENT = 90  # spent plus reserved
BARRIERS_MAX = 2_000  # barriers checked per query


def scan_resources(view: View, recent: RecentEvents) -> Iterator[Finding]:
    """Yield the findings for the pools, quotas, budgets and barriers of the space."""
    for pool in view.rows(pools.POOLS).ordered(pools.POOLS_IN_SPACE, view.space):
        yield from check_head_waiter(view, pools.WAIT_QUEUE_KIND, pool.id)
    for quota in view.rows(quotas.QUOTAS).ordered(quotas.IN_SPACE, view.space):
        if quota.cooldown_until_ms > view.read_now_ms:
            yield cooldown_finding(view, quota, recent.pauses.get(quota.id))
        else:
            yield from check_head_waiter(view, quotas.WAIT_QUEUE_KIND, quota.id)
    for budget in view.rows(budgets.BUDGETS).ordered(budgets.IN_SPACE, view.space):
        yield from check_head_waiter(view, budgets.WAIT_QUEUE_KIND, budget.id)
        # Check the stored totals first: they are cheap and never lower than the effective ones.
        if not budget.is_split and _is_nearly_used(budget, budget.spent + reservations.held(view, budget)):
            spent, reserved = budgets.spent(view, budget), reservations.reserved(view, budget)
            if _is_nearly_used(budget, spent + reserved):
                yield Finding("BUDGET", None, budget.id, partial(_budget_alert, budget, spent, reserved))
    for barrier in islice(view.rows(barriers.BARRIERS).ordered(barriers.OPEN_IN_SPACE, view.space), BARRIERS_MAX):
        last = barriers.last_arrival(view, barrier)
        if (
            last is None
            or view.read_now_ms - last.at_ms < BARRIER_STALLED_MS
            or barriers.effective_state(view, barrier) != barriers.OPEN
        ):
            continue
        yield Finding("BARRIER", last.at_ms, barrier.id, partial(_barrier_alert, view, barrier, last.at_ms))


def check_head_waiter(view: View, kind: str, queue_id: str) -> Iterator[Finding]:
    """Yield a finding if the first waiter of a queue is starved."""
    first = view.rows(WAITERS).first(UNSIGNALLED, (kind, queue_id))
    if first is None:
        return
    if not wait_queue.is_waiting(view, first):
        first = wait_queue.head(view, kind, queue_id, unsignalled=True)
    if first is None or view.read_now_ms - first.since_ms < WAITER_STARVED_MS:
        return
    if waiters.blocked_at(view, first).id == first.id:  # otherwise, the resource that blocks this hold has the alert
        yield Finding("STARVED", first.since_ms, first.id, partial(_starved_waiter_alert, view, first))


def cooldown_finding(view: View, quota: Quota, paused: DecodedEvent | None) -> Finding:
    """Return the finding for a quota in cooldown. `paused` is the event that started it, if that is known."""
    since_ms = None if paused is None else paused.at_ms
    return Finding("COOLDOWN", since_ms, quota.id, partial(_cooldown_alert, view, quota, paused))


def _is_nearly_used(budget: Budget, amount: int) -> bool:
    return amount * 100 > budget.limit * BUDGET_ALERT_PERCENT


def _starved_waiter_alert(view: View, first: Waiter) -> Trouble:
    resource, waiting = (
        waiters.summarize_resource(view, first.kind, first.line),
        wait_queue.length(view, first.kind, first.line),
    )
    holders = ", ".join(repr(held.holder) for held in resource.held_by)
    details: dict[str, Any]
    if first.kind == budgets.WAIT_QUEUE_KIND:
        (waiter,) = waiters.group_by_kind(view, [first]).budgets
        wanted = f"{waiter.amount} {waiter.currency} of budget"
        has = f"{waiter.available} available, {waiter.reserved} reserved"
        details = {"currency": waiter.currency, "reserved": waiter.reserved}
    else:
        wanted = f"{pluralize(first.units, 'unit')} of {'pool' if first.kind == pools.WAIT_QUEUE_KIND else 'quota'}"
        has = f"{resource.free} of {resource.of} free{f', a debt of {resource.debt}' if resource.debt else ''}"
        details = {"units": first.units, "free": resource.free, "held_by": resource.held_by}
    return Trouble(
        kind="STARVED",
        severity="warn",
        id=first.id,
        name=resource.name,
        message=f"{first.holder!r} has waited {format_duration(view.read_now_ms - first.since_ms)} for {wanted} "
        f"{resource.name!r}, which has {has} and {pluralize(waiting, 'waiter')}."
        f"{f' Current holders: {holders}.' if holders else ''}",
        since=optional_time(first.since_ms),
        scope_id=first.scope_id,
        holder=first.holder,
        waiting=waiting,
        **details,
    )


def _cooldown_alert(view: View, quota: Quota, paused: DecodedEvent | None) -> Trouble:
    waiting, until = wait_queue.length(view, quotas.WAIT_QUEUE_KIND, quota.id), time_text(quota.cooldown_until_ms)
    reason = None if paused is None else paused.payload.get("reason")
    left = format_duration(quota.cooldown_until_ms - view.read_now_ms)
    return Trouble(
        kind="COOLDOWN",
        severity="warn",
        id=quota.id,
        name=quota.name,
        message=f"Quota {quota.name!r} is in cooldown for another {left}{f' ({reason})' if reason else ''} and has "
        f"{pluralize(waiting, 'waiter')}.",
        since=optional_time(None if paused is None else paused.at_ms),
        waiting=waiting,
        until=until,
        reason=reason or UNSET,
    )


def _budget_alert(budget: Budget, spent: int, reserved: int) -> Trouble:
    percent = (spent + reserved) * 100 // budget.limit if budget.limit else 100
    spent_minor, reserved_minor, _ = amounts.balance(budget.limit, spent, reserved)
    return Trouble(
        kind="BUDGET",
        severity="warn",
        id=budget.id,
        name=budget.name,
        message=f"{percent}% of budget {budget.name!r} is spent or reserved.",
        currency=budget.currency,
        scale=budget.scale,
        limit_minor=str(budget.terms.limit_minor),
        spent_minor=str(spent_minor),
        reserved_minor=str(reserved_minor),
        limit=amounts.text(budget.limit, budget.scale),
        spent=amounts.text(spent, budget.scale),
        reserved=amounts.text(reserved, budget.scale),
    )


def _barrier_alert(view: View, barrier: Barrier, last_ms: int) -> Trouble:
    arrived, name = barriers.arrival_count(view, barrier), barrier.name or barrier.id
    return Trouble(
        kind="BARRIER",
        severity="warn",
        id=barrier.id,
        name=name,
        message=f"Barrier {name!r} has {arrived} of {barrier.target} participants; the last one arrived "
        f"{format_duration(view.read_now_ms - last_ms)} ago.",
        since=optional_time(last_ms),
        scope_id=barrier.scope_id,
        arrived=arrived,
        target=barrier.target,
    )


STUCK_FACTOR = 10  # multiple of the queue's median attempt duration
STUCK_MS = 10 * MINUTE_MS  # minimum duration of a stuck attempt
QUEUE_STARVED_MS = 3 * MINUTE_MS
STUCK_MAX = 100  # stuck attempts counted per queue
SCAN_MAX = 2_000  # queues, runs and dispatch lanes examined per query


class QueueScanner:
    """One scan of all queues in a space.

    Index counts rule out most queues. A queue is examined in detail only if it has ready messages and no recent
    activity by a worker that can take them. That work is limited by SCAN_MAX, and `partial` is set if the scan was
    incomplete.
    """

    def __init__(self, view: View) -> None:
        self._view = view
        self._shortage_cache: ShortageCache = {}
        self._remaining = SCAN_MAX
        self.partial = False

    def scan(self) -> Iterator[Finding]:
        """Yield the findings for each queue."""
        for queue in self._view.rows(QUEUES).ordered(IN_SPACE, self._view.space):
            yield from self._check_stuck(queue)
            yield from self._check_dead_letters(queue)
            yield from self._check_declined(queue)
            yield from self._check_stalled(queue)

    def _check_declined(self, queue: Queue) -> Iterator[Finding]:
        """During a rollout, a worker of the old build takes such a task at once."""
        groups = declined.leftovers(self._view, queue.id)
        since_ms = min((queue_stats.ready_since_ms(self._view, each.first) for each in groups), default=None)
        if since_ms is not None and self._view.read_now_ms - since_ms >= NO_WORKER_MS:
            yield Finding("DECLINED", since_ms, queue.id, partial(_declined_alert, queue, groups, since_ms))

    def _check_stuck(self, queue: Queue) -> Iterator[Finding]:
        view, rows = self._view, self._view.rows(MESSAGES)
        longest = rows.first(LEASED_IN_QUEUE, queue.id)
        if longest is None or longest.lease is None or view.read_now_ms - longest.lease.since_ms < STUCK_MS:
            return
        usual_ms = queue_activity.median_duration_ms(view, queue.id)
        if usual_ms is None:
            return
        for message in islice(rows.ordered(LEASED_IN_QUEUE, queue.id), STUCK_MAX):
            assert message.lease is not None, message
            length_ms = view.read_now_ms - message.lease.since_ms
            if length_ms < max(STUCK_MS, STUCK_FACTOR * usual_ms):
                return
            if effective_status(view, message).state != LEASED:
                continue
            id_ = message.task_id if message.task else message.id
            yield Finding(
                "STUCK", message.lease.since_ms, id_, partial(_stuck_alert, queue, message, length_ms, usual_ms)
            )

    def _check_dead_letters(self, queue: Queue) -> Iterator[Finding]:
        rows, count = self._view.rows(MESSAGES), queue_counts.dead(self._view, queue.id)
        if not count:
            return
        oldest = self._first_visible(rows.ordered(DEAD_IN_QUEUE, queue.id))
        newest = self._first_visible(rows.backwards(DEAD_IN_QUEUE, queue.id))
        if oldest is None or newest is None:
            return
        yield Finding("DEAD", oldest.ended_at_ms, queue.id, partial(_dead_letter_alert, queue, count, oldest, newest))

    def _first_visible(self, messages: Iterator[Message]) -> Message | None:
        """Return the first message that is not being purged, or None if the scan reaches its limit before it."""
        for message in messages:
            if runs.is_visible(self._view, message):
                return message
            self._remaining -= 1
            if self._remaining <= 0:
                self.partial = True
                break
        return None

    def _check_stalled(self, queue: Queue) -> Iterator[Finding]:
        view, now_ms = self._view, self._view.read_now_ms
        if queue.paused:
            return
        moved_at_ms = queue_activity.last_activity_ms(view, queue.id)
        if not view.rows(MESSAGES).total(STATE_COUNTS, (queue.id, READY)):
            return
        if now_ms - moved_at_ms < NO_WORKER_MS and not queue_stats.may_lack_a_format(view, queue):
            return
        if self._remaining <= 0:
            self.partial = True
            return
        stats = queue_stats.collect(view, queue, self._shortage_cache)
        self._remaining -= stats.scanned
        self.partial = self.partial or stats.partial
        waiting = queue_stats.unserved(view, stats)
        if waiting is not None and now_ms - waiting.since_ms >= NO_WORKER_MS:
            yield Finding("NO_WORKER", waiting.since_ms, queue.id, partial(_no_worker_alert, stats, waiting, now_ms))
        if stats.since_ms is None or any(not group.shortages for group in stats.ready):
            return
        since_ms = max(stats.since_ms, moved_at_ms)
        if now_ms - since_ms >= QUEUE_STARVED_MS:
            yield Finding("STARVED", since_ms, queue.id, partial(_starved_queue_alert, stats, since_ms, now_ms))


def _stuck_alert(queue: Queue, message: Message, length_ms: int, usual_ms: int) -> Trouble:
    assert message.lease is not None, message
    holder, name = message.lease.holder, message.key or message.id
    return Trouble(
        kind="STUCK",
        severity="bad",
        id=message.task_id if message.task else message.id,
        name=name,
        message=f"{holder!r} has been running {message.display_name!r} for {format_duration(length_ms)} "
        f"(attempt {message.attempt} of {queue.max_attempts}). Attempts in queue {queue.name!r} typically take "
        f"{format_duration(usual_ms) if usual_ms >= SECOND_MS else 'less than a second'}.",
        since=optional_time(message.lease.since_ms),
        scope_id=message.scope_id,
        label=message.display_name if message.task else UNSET,
        holder=holder,
        attempt=message.attempt,
        max_attempts=queue.max_attempts,
        usual_ms=usual_ms,
    )


def _dead_letter_alert(queue: Queue, count: int, oldest: Message, newest: Message) -> Trouble:
    return Trouble(
        kind="DEAD",
        severity="warn",
        id=queue.id,
        name=queue.name,
        message=f"Queue {queue.name!r} has {pluralize(count, 'dead letter')}. Latest failure: {newest.reason}",
        since=optional_time(oldest.ended_at_ms),
        count=count,
        reason=newest.reason,
    )


def _declined_alert(queue: Queue, groups: list[declined.Leftovers], since_ms: int) -> Trouble:
    count = sum(each.size for each in groups)
    remedies = [f"For {each.size}, {declined.remedy(each.first)}." for each in groups]
    if len(groups) == 1:
        remedies = [f"To finish {'it' if count == 1 else 'them'}, {declined.remedy(groups[0].first)}."]
    return Trouble(
        kind="DECLINED",
        severity="bad",
        id=queue.id,
        name=queue.name,
        message=f"Queue {queue.name!r} has {pluralize(count, 'job')} that a build could not replay. "
        + " ".join(remedies),
        since=optional_time(since_ms),
        count=count,
        builds=[each.first.needs_build for each in groups if each.first.needs_build],
    )


def _no_worker_alert(stats: QueueStats, waiting: Backlog, now_ms: int) -> Trouble:
    queue, duration = stats.queue, format_duration(now_ms - waiting.since_ms)
    ready = f"{pluralize(waiting.size, 'job is', 'jobs are')} ready"
    if waiting.history_format:
        message = (
            f"The workers of queue {queue.name!r} have skipped jobs for {duration}, because they cannot replay history "
            f"format {waiting.history_format}; {ready}. Start a worker with `durable=True` and a current SDK."
        )
    else:
        message = f"No worker has polled queue {queue.name!r} for {duration}; {ready}."
        if any(group.durable for group in stats.ready if not group.shortages):
            message += " Jobs with recorded steps need a worker with `durable=True` and a current SDK."
    return Trouble(
        kind="NO_WORKER",
        severity="warn",
        id=queue.id,
        name=queue.name,
        message=message,
        since=optional_time(waiting.since_ms),
        count=waiting.size,
        missing_format=waiting.history_format or UNSET,
    )


def _starved_queue_alert(stats: QueueStats, since_ms: int, now_ms: int) -> Trouble:
    queue, ready, first = stats.queue, stats.counts.ready, stats.ready[0]
    short = first.shortages[0]
    return Trouble(
        kind="STARVED",
        severity="warn",
        id=queue.id,
        name=queue.name,
        message=f"No job has started in queue {queue.name!r} for {format_duration(now_ms - since_ms)}. "
        f"{first.count} of {pluralize(ready, 'ready job')} cannot start: {short.message}.",
        since=optional_time(since_ms),
        count=ready,
        reason=short.message,
        until=optional_time(short.again_at_ms),
    )
