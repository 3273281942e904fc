"""What goes wrong in queues: attempts that take far too long, work that nobody asks for or that nothing lets start, and
messages that are dead.

Most queues are dismissed by a count or two. Only where something is ready and nothing has changed hands for a while, it
is looked at why, and that of a bounded number of queues in one look.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from itertools import islice

from statemachine import paces, queues
from statemachine.context import View
from statemachine.mailboxes import IN_SPACE, MAILBOXES, Mailbox
from statemachine.message_records import DEAD_IN_MAILBOX, IN_STATE, LEASED, READY, RUNNING, Message
from statemachine.message_states import seen
from statemachine.messages import MESSAGES
from statemachine.needs import Known
from statemachine.queues import Queue
from statemachine.troubles import MINUTE_MS, SECOND_MS, Found, Trouble, lasting, many, since

STUCK_TIMES = 10  # as long as is usual in its queue
STUCK_MS = 10 * MINUTE_MS  # at least
UNTAKEN_MS = 30 * SECOND_MS  # as long as whoever asks for work waits at most
STARVED_MS = 3 * MINUTE_MS
STUCK_MAX = 100  # of one queue that are told
LOOKED_AT_MAX = 2_000  # queues, runs and shelves that one look judges


class QueueTroubles:
    """One look at all queues of a space. partial: there was too much to look at all of it."""

    def __init__(self, view: View) -> None:
        self._view = view
        self._known: Known = {}
        self._left = LOOKED_AT_MAX
        self.partial = False

    def found(self) -> Iterator[Found]:
        """All that is found, queue by queue."""
        for mailbox in self._view.rows(MAILBOXES).ordered(IN_SPACE, self._view.space):
            yield from self._stuck(mailbox)
            yield from self._dead(mailbox)
            yield from self._standing_still(mailbox)

    def _stuck(self, mailbox: Mailbox) -> Iterator[Found]:
        view, rows = self._view, self._view.rows(MESSAGES)
        longest = rows.first(RUNNING, mailbox.id)
        if longest is None or longest.lease is None or view.told_now_ms - longest.lease.since_ms < STUCK_MS:
            return
        usual_ms = paces.usual_ms(view, mailbox.id)
        if usual_ms is None:
            return
        for message in islice(rows.ordered(RUNNING, mailbox.id), STUCK_MAX):
            assert message.lease is not None, message
            length_ms = view.told_now_ms - message.lease.since_ms
            if length_ms < max(STUCK_MS, STUCK_TIMES * usual_ms):
                return
            if seen(view, message).state != LEASED:
                continue
            id_ = message.task_id if message.task else message.id
            yield Found("STUCK", message.lease.since_ms, id_, partial(_stuck, mailbox, message, length_ms, usual_ms))

    def _dead(self, mailbox: Mailbox) -> Iterator[Found]:
        rows = self._view.rows(MESSAGES)
        count = rows.count(DEAD_IN_MAILBOX, mailbox.id)
        if not count:
            return
        oldest, newest = rows.first(DEAD_IN_MAILBOX, mailbox.id), next(rows.backwards(DEAD_IN_MAILBOX, mailbox.id))
        assert oldest is not None
        yield Found("DEAD", oldest.ended_at_ms, mailbox.id, partial(_dead, mailbox, count, oldest, newest))

    def _standing_still(self, mailbox: Mailbox) -> Iterator[Found]:
        view, now_ms = self._view, self._view.told_now_ms
        moved_at_ms = paces.moved_at(view, mailbox.id)
        if not view.rows(MESSAGES).tally(IN_STATE, (mailbox.id, READY)) or now_ms - moved_at_ms < UNTAKEN_MS:
            return
        if self._left <= 0:
            self.partial = True
            return
        queue = queues.look(view, mailbox, self._known)
        self._left -= queue.looked_at
        self.partial = self.partial or queue.partial
        untaken_ms = queues.untaken_since(view, queue)
        if untaken_ms is not None and now_ms - untaken_ms >= UNTAKEN_MS:
            yield Found("NO_WORKER", untaken_ms, mailbox.id, partial(_unasked, queue, untaken_ms, now_ms))
        if queue.since_ms is None or any(not group.short for group in queue.ready):
            return
        since_ms = max(queue.since_ms, moved_at_ms)
        if now_ms - since_ms >= STARVED_MS:
            yield Found("STARVED", since_ms, mailbox.id, partial(_starved, queue, since_ms, now_ms))


def _stuck(mailbox: Mailbox, message: Message, length_ms: int, usual_ms: int) -> Trouble:
    assert message.lease is not None, message
    holder, name = message.lease.holder, message.key or message.id
    return Trouble(
        kind="STUCK",
        severity="bad",
        id=message.task_id if message.task else message.id,
        name=name,
        message=f"{holder!r} has worked on {name!r} for {lasting(length_ms)}; {lasting(usual_ms)} is usual in "
        f"{mailbox.name!r}. It is attempt {message.attempt} of {mailbox.max_attempts}.",
        since=since(message.lease.since_ms),
        scope_id=message.scope_id,
        holder=holder,
        attempt=message.attempt,
        max_attempts=mailbox.max_attempts,
        usual_ms=usual_ms,
    )


def _dead(mailbox: Mailbox, count: int, oldest: Message, newest: Message) -> Trouble:
    return Trouble(
        kind="DEAD",
        severity="warn",
        id=mailbox.id,
        name=mailbox.name,
        message=f"{many(count, 'message')} of {mailbox.name!r} could not be handled; the newest: {newest.reason}",
        since=since(oldest.ended_at_ms),
        count=count,
        reason=newest.reason,
    )


def _unasked(queue: Queue, since_ms: int, now_ms: int) -> Trouble:
    mailbox, could = queue.mailbox, sum(group.count for group in queue.ready if not group.short)
    return Trouble(
        kind="NO_WORKER",
        severity="warn",
        id=mailbox.id,
        name=mailbox.name,
        message=f"Nobody has asked {mailbox.name!r} for work for {lasting(now_ms - since_ms)}; {could} could start.",
        since=since(since_ms),
        count=could,
    )


def _starved(queue: Queue, since_ms: int, now_ms: int) -> Trouble:
    mailbox, ready, first = queue.mailbox, queue.counts.ready, queue.ready[0]
    short = first.short[0]
    return Trouble(
        kind="STARVED",
        severity="warn",
        id=mailbox.id,
        name=mailbox.name,
        message=f"Nothing has started in {mailbox.name!r} for {lasting(now_ms - since_ms)}: "
        f"{first.count} of {many(ready, 'task')} cannot, for {short.message}.",
        since=since(since_ms),
        count=ready,
        reason=short.message,
        until=since(short.again_at_ms),
    )
