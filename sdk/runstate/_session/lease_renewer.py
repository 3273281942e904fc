"""Renewal of all that one client holds, on the private loop: whatever the caller's threads do, its leases are renewed.

Each lease is renewed when a third of it has passed, a little jittered. Those that are due at about the same time go
together in one request. A renewal that fails for a passing reason is repeated until the holder's own deadline; what the
server refuses is lost at once. While anything is held the loop looks at the clock at least once a second, since no
timer that Python 3.10 has counts the time of a suspend.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Mapping, Sequence
from typing import Any

from runstate._runtime import clock
from runstate._runtime.deadline_heap import DeadlineHeap
from runstate._session.lease import VALID_SHARE, Lease, Renewal
from runstate._transport.retrying import Reply, Transport
from runstate.codes import refusal
from runstate.errors import LeaseLostError, NotFoundError, RunstateError, UnsupportedError

logger = logging.getLogger("runstate")

RENEW_SHARE = 1 / 3  # of the lease
BATCH_WINDOW_SHARE = 1 / 30  # of the lease, by which a renewal may come early to go with others
BATCH_OPERATIONS = 256
TICK_SECONDS = 1.0
RETRY_SECONDS = (0.05, 1.0)  # until a renewal that failed is repeated
ATTEMPT_SECONDS = (0.25, 2.5)


class LeaseRenewer:
    """All holds of one client. For the private loop alone."""

    def __init__(self, transport: Transport) -> None:
        self.transport = transport
        self._renewing: set[Lease] = set()  # those that are renewed
        self._deadlines = DeadlineHeap[Lease]()  # of those that are not, too: somebody has them, and is to be told
        self._due = DeadlineHeap[Lease]()  # without those whose renewal is under way
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0
        self._batches = True
        self._tasks: set[asyncio.Task[None]] = set()

    def __len__(self) -> int:
        return len(self._deadlines)

    def has(self, identity: tuple[str, int]) -> bool:
        """Whether it is one of these. Looks at all."""
        return any(hold.identity == identity for hold in self._deadlines)

    def begin(self, hold: Lease) -> Lease:
        """Renew it from now on."""
        self._renewing.add(hold)
        self._watch(hold)
        self._schedule_next(hold)
        return hold

    async def begin_after_wait(self, hold: Lease) -> Lease:
        """As `begin`, of what was granted at some moment of a wait: after a long one it is renewed first, since nobody
        here knows that moment. Raises LeaseLostError, or what kept it from being renewed."""
        if clock.now() > hold.sent_at + hold.seconds * RENEW_SHARE:
            hold.deadline = clock.now() + hold.seconds * VALID_SHARE  # for the patience of this renewal
            outcome = await self._send_renewal(hold, hold.seconds)
            if not isinstance(outcome, Renewal):
                raise outcome
            hold.note_renewed(outcome)
        return self.begin(hold)

    def let_expire(self, hold: Lease) -> None:
        """Renew it no more, unless it is asked for. Whoever has it is still told when it is lost."""
        self.untrack(hold)
        self._watch(hold)

    def untrack(self, hold: Lease) -> None:
        """Neither renew it nor tell that it is lost: it is being handed back, and the cluster's answer will say."""
        self._renewing.discard(hold)
        self._deadlines.discard(hold)
        self._due.discard(hold)

    def end(self, hold: Lease) -> None:
        """It was handed back, or nobody wants it."""
        hold.end()
        self.untrack(hold)

    async def renew(self, hold: Lease, seconds: int | None = None) -> None:
        """Renew it now, from now on for `seconds`. Raises LeaseLostError, or what kept it from being renewed."""
        hold.raise_if_lost()
        if hold.ended:
            return
        asked = hold.seconds if seconds is None else seconds
        if (
            hold in self._renewing and asked < hold.guaranteed_seconds
        ):  # by itself too, in case this one comes to nothing
            self._schedule(hold, clock.now() + asked * RENEW_SHARE)
        outcome = await self._send_renewal(hold, asked)
        if isinstance(outcome, Renewal):
            hold.seconds = asked
        self._apply_outcome(hold, outcome)
        if isinstance(outcome, RunstateError):
            raise hold.lost_error() if _is_final(outcome) else outcome

    async def renew_all(self) -> None:
        """Renew all that are renewed now. Those that are lost are known to be when this returns."""
        await asyncio.gather(*[self.renew(hold) for hold in self._renewing], return_exceptions=True)

    def close(self, why: str) -> None:
        """Tell everybody that nothing is renewed any more."""
        for hold in self._deadlines:
            logger.info("%s is renewed no more: %s", hold.label, why)
            self.untrack(hold)
            hold.lose(LeaseLostError(why))
        for task in self._tasks:
            task.cancel()
        if self._timer is not None:
            self._timer.cancel()

    def drop_in_child(self) -> None:
        """In a forked process: all of it is the parent's."""
        for hold in self._deadlines:
            hold.lose_in_child()

    # ------------------------------------------------------------------ the clock

    def _watch(self, hold: Lease) -> None:
        self._deadlines.put(hold, hold.deadline)
        self._arm(hold.deadline)

    def _schedule(self, hold: Lease, at: float) -> None:
        self._due.put(hold, at)
        self._arm(at)

    def _schedule_next(self, hold: Lease) -> None:
        self._schedule(hold, hold.sent_at + hold.guaranteed_seconds * RENEW_SHARE * random.uniform(0.8, 1.0))

    def _arm(self, at: float) -> None:
        """Look at the clock then, and not later than in a second."""
        now = clock.now()
        at = min(at, now + TICK_SECONDS)
        if self._timer is not None:
            if self._timer_at <= at:
                return
            self._timer.cancel()
        self._timer_at = at
        self._timer = asyncio.get_running_loop().call_later(max(at - now, 0.0), self._tick)

    def _tick(self) -> None:
        self._timer = None
        now = clock.now()
        while (first := self._deadlines.first()) and first[0] <= now:
            how = "could not be" if first[1] in self._renewing else "was not"
            self._lose(first[1], LeaseLostError(f"the lease {how} renewed in time"))
        due: dict[str, list[Lease]] = {}
        while (first := self._due.first()) and first[0] - first[1].guaranteed_seconds * BATCH_WINDOW_SHARE <= now:
            self._due.discard(first[1])
            due.setdefault(first[1].space_id, []).append(first[1])
        for holds in due.values():
            holds.sort(key=lambda hold: hold.deadline)  # a short lease does not share the patience of a long one
            for start in range(0, len(holds), BATCH_OPERATIONS):
                self._start(holds[start : start + BATCH_OPERATIONS])
        for agenda in (self._due, self._deadlines):
            if (first := agenda.first()) is not None:
                self._arm(first[0])

    # ------------------------------------------------------------------ renewing

    def _start(self, holds: Sequence[Lease]) -> None:
        task = asyncio.get_running_loop().create_task(self._renew(holds))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _renew(self, holds: Sequence[Lease]) -> None:
        if len(holds) == 1 or not self._batches:
            for hold in holds[1:]:
                self._start([hold])
            self._apply_outcome(holds[0], await self._send_renewal(holds[0], holds[0].seconds))
            return
        asked = [hold.seconds for hold in holds]
        operations = [{"method": "POST", "path": hold.path, "body": _body(hold, hold.seconds)} for hold in holds]
        within, attempt = _timeouts(holds[0])
        path = f"/v1/spaces/{holds[0].space_id}/batch"
        for hold in holds:
            self._note_sent(hold, hold.seconds)
        try:
            reply = await self.transport.request(
                "POST", path, {"operations": operations}, within_seconds=within, attempt_seconds=attempt
            )
        except (NotFoundError, UnsupportedError):
            self._batches = False
            await self._renew(holds)
        except RunstateError as error:
            for hold in holds:
                self._apply_outcome(hold, error)
        else:
            for hold, seconds, result in zip(holds, asked, reply.body["results"], strict=True):
                refused = result["status"] >= 400
                self._apply_outcome(hold, refusal(result) if refused else _renewal(seconds, reply, result["body"]))

    async def _send_renewal(self, hold: Lease, seconds: int) -> Renewal | RunstateError:
        """The renewal, or what kept it from being made."""
        within, attempt = _timeouts(hold)
        path = f"/v1/spaces/{hold.space_id}{hold.path}"
        self._note_sent(hold, seconds)
        try:
            reply = await self.transport.request(
                "POST", path, _body(hold, seconds), within_seconds=within, attempt_seconds=attempt
            )
        except RunstateError as error:
            return error
        return _renewal(seconds, reply, reply.body)

    def _note_sent(self, hold: Lease, seconds: int) -> None:
        hold.note_sent(seconds)
        if hold in self._deadlines:
            self._watch(hold)

    def _apply_outcome(self, hold: Lease, outcome: Renewal | RunstateError) -> None:
        if isinstance(outcome, Renewal):
            hold.note_renewed(outcome)
            if hold in self._deadlines:
                self._watch(hold)
            if hold in self._renewing:
                self._schedule_next(hold)
        elif _is_final(outcome):
            self._lose(hold, outcome)
        elif hold in self._renewing:
            logger.info("%s is not renewed yet: %s", hold.label, outcome)
            low, high = RETRY_SECONDS
            left = (hold.deadline - clock.now()) / 4
            self._schedule(hold, clock.now() + min(max(left, low), high) * random.uniform(0.75, 1.0))

    def _lose(self, hold: Lease, reason: RunstateError) -> None:
        if hold in self._deadlines:
            logger.log(
                logging.WARNING if hold in self._renewing else logging.INFO, "%s was lost: %s", hold.label, reason
            )
            self.untrack(hold)
            hold.lose(reason)


def _body(hold: Lease, seconds: int) -> dict[str, Any]:
    return {**hold.body, "leaseSeconds": seconds}


def _renewal(seconds: int, reply: Reply, body: Mapping[str, Any]) -> Renewal:
    return Renewal(seconds, reply.sent_at, body["leaseExpiresAt"], reply.in_doubt)


def _timeouts(hold: Lease) -> tuple[float, float]:
    """Seconds for a renewal with all its repeats, and for its first attempt."""
    low, high = ATTEMPT_SECONDS
    return max(hold.deadline - clock.now(), low), min(max(hold.seconds / 10, low), high)


def _is_final(error: RunstateError) -> bool:
    """Whether a renewal that failed so can never succeed."""
    return 400 <= error.status < 500 and error.status != 429
