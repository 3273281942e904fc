"""What goes wrong where people share something: pools and quotas for which somebody waits too long, quotas that cool
down, budgets that are nearly used up, barriers at which the last ones do not come.

What goes wrong in queues: attempts that take far too long, work that nobody asks for or that nothing lets start, and
messages that are dead.

Most queues are dismissed by a count or two. Only where something is ready and nothing has changed hands for a while, it
is looked at why, and that of a bounded number of queues in one look.

The last milestones of a space, read once: who lost what, who took it over, which quotas were paused.

From the retained events, the newest first, of a bounded number and an hour at most.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cached_property, partial
from itertools import islice
from typing import Any

import msgspec
from msgspec import UNSET

from runstate_statemachine.core.context import View
from runstate_statemachine.core.events import Event, events_before, notable_before
from runstate_statemachine.core.notable_events import classify
from runstate_statemachine.diagnostics import queue_stats, waiters
from runstate_statemachine.diagnostics.alert_types import (
    MINUTE_MS,
    SECOND_MS,
    Finding,
    Lost,
    Trouble,
    format_duration,
    optional_time,
    pluralize,
)
from runstate_statemachine.diagnostics.queue_stats import QueueStats
from runstate_statemachine.leasing import wait_queue
from runstate_statemachine.leasing.wait_queue import UNSIGNALLED, WAITERS, Waiter
from runstate_statemachine.primitives.barriers import state as barriers
from runstate_statemachine.primitives.barriers.state import Barrier
from runstate_statemachine.primitives.budgets import amounts, reservations
from runstate_statemachine.primitives.budgets import state as budgets
from runstate_statemachine.primitives.budgets.state import Budget
from runstate_statemachine.primitives.pools import state as pools
from runstate_statemachine.primitives.queues import activity as queue_activity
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
from runstate_statemachine.schema.types import time_text

NOTABLE_EVENTS_MAX = 1_000  # milestones
ACTIVITY_EVENTS_MAX = 1_000  # events among which it is looked for a sign of life
LOOKBACK_MS = 60 * MINUTE_MS  # as long as a cooldown lasts at most
LOST_MS = 5 * MINUTE_MS  # for which somebody who vanished is told of
LOST_LISTED_MAX = 20  # things that one lost
NAMES = ("taskKey", "workKey", "key", "name")  # fields of an event by which people know what it is about


class _HolderPayload(msgspec.Struct):
    """A payload, as far as it tells of a holder."""

    holder: str | None = None


_decode_holder = msgspec.json.Decoder(_HolderPayload).decode


class DecodedEvent(msgspec.Struct, frozen=True):
    """An event with its payload read."""

    position: int
    at_ms: int
    kind: str
    id: str
    payload: dict[str, Any]


class RecentEvents:
    """pauses: the last pause of each quota. lapses: what holders did not renew in time, by holder, the newest first.
    taken: who took something over last, by its kind and id.
    """

    def __init__(self, view: View) -> None:
        self._view = view
        self.pauses: dict[str, DecodedEvent] = {}
        self.expiries: dict[str, list[DecodedEvent]] = {}
        self.takeovers: dict[tuple[str, str], str] = {}
        for event in islice(notable_before(view.store, view.space), NOTABLE_EVENTS_MAX):
            if event.created_at_ms < view.read_now_ms - LOOKBACK_MS:
                break
            self._add(event)

    def _add(self, event: Event) -> None:
        payload = msgspec.json.decode(event.payload)
        told = DecodedEvent(event.position, event.created_at_ms, event.aggregate_type, event.aggregate_id, payload)
        if event.type == "allowance.paused":
            self.pauses.setdefault(told.id, told)
        elif classify(event.type, event.payload) == "TAKEOVER":
            self.takeovers.setdefault((told.kind, told.id), payload["holder"])
        elif event.type.endswith(".lapsed") and "holder" in payload:
            self.expiries.setdefault(payload["holder"], []).append(told)

    def lost_holders(self) -> Iterator[Finding]:
        """Holders who lost a lease lately, hold nothing, and have given no sign of life since."""
        for holder, lapses in self.expiries.items():
            newest = lapses[0]
            if self._view.read_now_ms - newest.at_ms >= LOST_MS or holds_any_lease(self._view, holder):
                continue
            if self._last_activity.get(holder, 0) <= newest.position:
                yield Finding("LOST", newest.at_ms, holder, partial(self._lost_alert, holder, lapses))

    def _lost_alert(self, holder: str, lapses: list[DecodedEvent]) -> Trouble:
        newest = lapses[0]
        lost = [self._lost_item(told) for told in lapses if told.at_ms >= newest.at_ms - LOST_MS]
        names = ", ".join(f"{one.kind} {one.name!r}" for one in lost[:3]) + (" and more" if len(lost) > 3 else "")
        heirs = ", ".join(dict.fromkeys(repr(one.taken_by) for one in lost[:3] if isinstance(one.taken_by, str)))
        return Trouble(
            kind="LOST",
            severity="bad",
            id=holder,
            name=holder,
            message=f"{holder!r} stopped renewing {format_duration(self._view.read_now_ms - newest.at_ms)} ago and lost {names}"
            f"{f'; taken over by {heirs}' if heirs else ''}. What it still hands in is refused.",
            since=optional_time(newest.at_ms),
            holder=holder,
            lost=lost[:LOST_LISTED_MAX],
        )

    def _lost_item(self, told: DecodedEvent) -> Lost:
        name = next((told.payload[field] for field in NAMES if field in told.payload), told.id)
        taken_by = self.takeovers.get((told.kind, told.id), msgspec.UNSET)
        return Lost(told.kind, told.id, name, taken_by)

    @cached_property
    def _last_activity(self) -> dict[str, int]:
        """The position of the last event that tells anything but a loss of a holder, among the newest events."""
        seen: dict[str, int] = {}
        for event in islice(events_before(self._view.store, self._view.space), ACTIVITY_EVENTS_MAX):
            holder = _decode_holder(event.payload).holder
            if holder is not None and classify(event.type, event.payload) != "LOSS":
                seen.setdefault(holder, event.position)
        return seen


def holds_any_lease(view: View, holder: str) -> bool:
    """Whether somebody of that name holds anything in the space."""
    return view.store.agents.is_active(view.space, holder)


WAITER_STARVED_MS = MINUTE_MS  # that somebody who is first in line has waited
BARRIER_STALLED_MS = 3 * MINUTE_MS  # since the last one arrived at a barrier
BUDGET_ALERT_PERCENT = 90  # of a budget, spent and reserved
BARRIERS_MAX = 2_000  # that one look judges


def scan_resources(view: View, past: RecentEvents) -> Iterator[Finding]:
    """All that is found in the space."""
    for pool in view.rows(pools.POOLS).ordered(pools.POOLS_IN_SPACE, view.space):
        yield from _check_head_waiter(view, pools.WAIT_QUEUE_KIND, pool.id)
    for quota in view.rows(quotas.QUOTAS).ordered(quotas.IN_SPACE, view.space):
        if quota.cooldown_until_ms > view.read_now_ms:
            paused = past.pauses.get(quota.id)
            since_ms = None if paused is None else paused.at_ms
            yield Finding("COOLDOWN", since_ms, quota.id, partial(_cooldown_alert, view, quota, paused))
        else:
            yield from _check_head_waiter(view, quotas.WAIT_QUEUE_KIND, quota.id)
    for budget in view.rows(budgets.BUDGETS).ordered(budgets.IN_SPACE, view.space):
        # What is told by records is never less than what is so by now, and costs next to nothing.
        if _is_nearly_used(budget, budget.spent + reservations.held(view, budget)):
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


def _check_head_waiter(view: View, kind: str, line: str) -> Iterator[Finding]:
    first = view.rows(WAITERS).first(UNSIGNALLED, (kind, line))
    if first is None:
        return
    if not wait_queue.is_waiting(view, first):
        first = wait_queue.head(view, kind, line, unsignalled=True)
    if first is not None and view.read_now_ms - first.since_ms >= WAITER_STARVED_MS:
        yield Finding("STARVED", first.since_ms, first.id, partial(_starved_waiter_alert, view, first))


def _is_nearly_used(budget: Budget, amount: int) -> bool:
    return amount * 100 > budget.limit * BUDGET_ALERT_PERCENT


def _starved_waiter_alert(view: View, first: Waiter) -> Trouble:
    thing, waiting = (
        waiters.summarize_resource(view, first.kind, first.line),
        wait_queue.length(view, first.kind, first.line),
    )
    what = "pool" if first.kind == pools.WAIT_QUEUE_KIND else "quota"
    holders = ", ".join(repr(held.holder) for held in thing.held_by)
    return Trouble(
        kind="STARVED",
        severity="warn",
        id=first.id,
        name=thing.name,
        message=f"{first.holder!r} has waited for {pluralize(first.units, 'unit')} of the {what} {thing.name!r} for "
        f"{format_duration(view.read_now_ms - first.since_ms)} and is first of {waiting} in line; {thing.free} of {thing.of} "
        f"are free{', held by ' + holders if holders else ''}.",
        since=optional_time(first.since_ms),
        scope_id=first.scope_id,
        holder=first.holder,
        waiting=waiting,
        units=first.units,
        free=thing.free,
        held_by=thing.held_by,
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
        message=f"The quota {quota.name!r} cools down for another {left}{f' ({reason})' if reason else ''}; "
        f"{waiting} in line.",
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
        message=f"{percent} % of the budget {budget.name!r} is spent or reserved.",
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
        message=f"{arrived} of {barrier.target} have arrived at the barrier {name!r}, the last of them "
        f"{format_duration(view.read_now_ms - last_ms)} ago.",
        since=optional_time(last_ms),
        scope_id=barrier.scope_id,
        arrived=arrived,
        target=barrier.target,
    )


STUCK_FACTOR = 10  # as long as is usual in its queue
STUCK_MS = 10 * MINUTE_MS  # at least
NO_WORKER_MS = 30 * SECOND_MS  # as long as whoever asks for work waits at most
QUEUE_STARVED_MS = 3 * MINUTE_MS
STUCK_MAX = 100  # of one queue that are told
SCAN_MAX = 2_000  # queues, runs and shelves that one look judges


class QueueScanner:
    """One look at all queues of a space. partial: there was too much to look at all of it."""

    def __init__(self, view: View) -> None:
        self._view = view
        self._shortage_cache: ShortageCache = {}
        self._remaining = SCAN_MAX
        self.partial = False

    def scan(self) -> Iterator[Finding]:
        """All that is found, queue by queue."""
        for mailbox in self._view.rows(QUEUES).ordered(IN_SPACE, self._view.space):
            yield from self._check_stuck(mailbox)
            yield from self._check_dead_letters(mailbox)
            yield from self._check_stalled(mailbox)

    def _check_stuck(self, mailbox: Queue) -> Iterator[Finding]:
        view, rows = self._view, self._view.rows(MESSAGES)
        longest = rows.first(LEASED_IN_QUEUE, mailbox.id)
        if longest is None or longest.lease is None or view.read_now_ms - longest.lease.since_ms < STUCK_MS:
            return
        usual_ms = queue_activity.median_duration_ms(view, mailbox.id)
        if usual_ms is None:
            return
        for message in islice(rows.ordered(LEASED_IN_QUEUE, mailbox.id), STUCK_MAX):
            assert message.lease is not None, message
            length_ms = view.read_now_ms - message.lease.since_ms
            if length_ms < max(STUCK_MS, STUCK_FACTOR * usual_ms):
                return
            if effective_status(view, message).state != LEASED:
                continue
            id_ = message.task_id if message.task else message.id
            yield Finding(
                "STUCK", message.lease.since_ms, id_, partial(_stuck_alert, mailbox, message, length_ms, usual_ms)
            )

    def _check_dead_letters(self, mailbox: Queue) -> Iterator[Finding]:
        rows = self._view.rows(MESSAGES)
        count = rows.count(DEAD_IN_QUEUE, mailbox.id)
        if not count:
            return
        oldest, newest = rows.first(DEAD_IN_QUEUE, mailbox.id), next(rows.backwards(DEAD_IN_QUEUE, mailbox.id))
        assert oldest is not None
        yield Finding(
            "DEAD", oldest.ended_at_ms, mailbox.id, partial(_dead_letter_alert, mailbox, count, oldest, newest)
        )

    def _check_stalled(self, mailbox: Queue) -> Iterator[Finding]:
        view, now_ms = self._view, self._view.read_now_ms
        moved_at_ms = queue_activity.last_activity_ms(view, mailbox.id)
        if not view.rows(MESSAGES).total(STATE_COUNTS, (mailbox.id, READY)) or now_ms - moved_at_ms < NO_WORKER_MS:
            return
        if self._remaining <= 0:
            self.partial = True
            return
        queue = queue_stats.collect(view, mailbox, self._shortage_cache)
        self._remaining -= queue.scanned
        self.partial = self.partial or queue.partial
        untaken_ms = queue_stats.unpolled_since_ms(view, queue)
        if untaken_ms is not None and now_ms - untaken_ms >= NO_WORKER_MS:
            yield Finding("NO_WORKER", untaken_ms, mailbox.id, partial(_no_worker_alert, queue, untaken_ms, now_ms))
        if queue.since_ms is None or any(not group.shortages for group in queue.ready):
            return
        since_ms = max(queue.since_ms, moved_at_ms)
        if now_ms - since_ms >= QUEUE_STARVED_MS:
            yield Finding("STARVED", since_ms, mailbox.id, partial(_starved_queue_alert, queue, since_ms, now_ms))


def _stuck_alert(mailbox: Queue, message: Message, length_ms: int, usual_ms: int) -> Trouble:
    assert message.lease is not None, message
    holder, name = message.lease.holder, message.key or message.id
    return Trouble(
        kind="STUCK",
        severity="bad",
        id=message.task_id if message.task else message.id,
        name=name,
        message=f"{holder!r} has worked on {name!r} for {format_duration(length_ms)}; {format_duration(usual_ms)} is usual in "
        f"{mailbox.name!r}. It is attempt {message.attempt} of {mailbox.max_attempts}.",
        since=optional_time(message.lease.since_ms),
        scope_id=message.scope_id,
        holder=holder,
        attempt=message.attempt,
        max_attempts=mailbox.max_attempts,
        usual_ms=usual_ms,
    )


def _dead_letter_alert(mailbox: Queue, count: int, oldest: Message, newest: Message) -> Trouble:
    return Trouble(
        kind="DEAD",
        severity="warn",
        id=mailbox.id,
        name=mailbox.name,
        message=f"{pluralize(count, 'message')} of {mailbox.name!r} could not be handled; the newest: {newest.reason}",
        since=optional_time(oldest.ended_at_ms),
        count=count,
        reason=newest.reason,
    )


def _no_worker_alert(queue: QueueStats, since_ms: int, now_ms: int) -> Trouble:
    mailbox, could = queue.queue, sum(group.count for group in queue.ready if not group.shortages)
    return Trouble(
        kind="NO_WORKER",
        severity="warn",
        id=mailbox.id,
        name=mailbox.name,
        message=f"Nobody has asked {mailbox.name!r} for work for {format_duration(now_ms - since_ms)}; {could} could start.",
        since=optional_time(since_ms),
        count=could,
    )


def _starved_queue_alert(queue: QueueStats, since_ms: int, now_ms: int) -> Trouble:
    mailbox, ready, first = queue.queue, queue.counts.ready, queue.ready[0]
    short = first.shortages[0]
    return Trouble(
        kind="STARVED",
        severity="warn",
        id=mailbox.id,
        name=mailbox.name,
        message=f"Nothing has started in {mailbox.name!r} for {format_duration(now_ms - since_ms)}: "
        f"{first.count} of {pluralize(ready, 'task')} cannot, for {short.message}.",
        since=optional_time(since_ms),
        count=ready,
        reason=short.message,
        until=optional_time(short.again_at_ms),
    )
