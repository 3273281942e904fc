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
from runstate._runtime.deadline_heap import Agenda
from runstate._session.lease import OWN_SHARE, Hold, Renewal
from runstate._transport.retrying import Reply, Transport
from runstate.codes import refusal
from runstate.errors import LeaseLostError, NotFoundError, RunstateError, UnsupportedError

logger = logging.getLogger("runstate")

RENEW_SHARE = 1 / 3  # of the lease
TOGETHER_SHARE = 1 / 30  # of the lease, by which a renewal may come early to go with others
BATCH_OPERATIONS = 256
LOOK_SECONDS = 1.0
AGAIN_SECONDS = (0.05, 1.0)  # until a renewal that failed is repeated
ATTEMPT_SECONDS = (0.25, 2.5)


class Leases:
    """All holds of one client. For the private loop alone."""

    def __init__(self, transport: Transport) -> None:
        self.transport = transport
        self._holds: set[Hold] = set()  # those that are renewed
        self._deadlines = Agenda[Hold]()  # of those that are not, too: somebody has them, and is to be told
        self._due = Agenda[Hold]()  # without those whose renewal is under way
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0
        self._batches = True
        self._tasks: set[asyncio.Task[None]] = set()

    def __len__(self) -> int:
        return len(self._deadlines)

    def has(self, identity: tuple[str, int]) -> bool:
        """Whether it is one of these. Looks at all."""
        return any(hold.identity == identity for hold in self._deadlines)

    def begin(self, hold: Hold) -> Hold:
        """Renew it from now on."""
        self._holds.add(hold)
        self._watch(hold)
        self._plan_next(hold)
        return hold

    async def begin_waited(self, hold: Hold) -> Hold:
        """As `begin`, of what was granted at some moment of a wait: after a long one it is renewed first, since nobody
        here knows that moment. Raises LeaseLostError, or what kept it from being renewed."""
        if clock.now() > hold.sent_at + hold.seconds * RENEW_SHARE:
            hold.deadline = clock.now() + hold.seconds * OWN_SHARE  # for the patience of this renewal
            outcome = await self._ask(hold, hold.seconds)
            if not isinstance(outcome, Renewal):
                raise outcome
            hold.renewed(outcome)
        return self.begin(hold)

    def let_lapse(self, hold: Hold) -> None:
        """Renew it no more, unless it is asked for. Whoever has it is still told when it is lost."""
        self.forget(hold)
        self._watch(hold)

    def forget(self, hold: Hold) -> None:
        """Neither renew it nor tell that it is lost: it is being handed back, and the cluster's answer will say."""
        self._holds.discard(hold)
        self._deadlines.take_off(hold)
        self._due.take_off(hold)

    def end(self, hold: Hold) -> None:
        """It was handed back, or nobody wants it."""
        hold.end()
        self.forget(hold)

    async def renew(self, hold: Hold, seconds: int | None = None) -> None:
        """Renew it now, from now on for `seconds`. Raises LeaseLostError, or what kept it from being renewed."""
        hold.raise_if_lost()
        if hold.ended:
            return
        asked = hold.seconds if seconds is None else seconds
        if hold in self._holds and asked < hold.sure_seconds:  # by itself too, in case this one comes to nothing
            self._plan(hold, clock.now() + asked * RENEW_SHARE)
        outcome = await self._ask(hold, asked)
        if isinstance(outcome, Renewal):
            hold.seconds = asked
        self._settle(hold, outcome)
        if isinstance(outcome, RunstateError):
            raise hold.loss() if _is_final(outcome) else outcome

    async def look_at_all(self) -> None:
        """Renew all that are renewed now. Those that are lost are known to be when this returns."""
        await asyncio.gather(*[self.renew(hold) for hold in self._holds], return_exceptions=True)

    def close(self, why: str) -> None:
        """Tell everybody that nothing is renewed any more."""
        for hold in self._deadlines:
            logger.info("%s is renewed no more: %s", hold.what, why)
            self.forget(hold)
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

    def _watch(self, hold: Hold) -> None:
        self._deadlines.put(hold, hold.deadline)
        self._arm(hold.deadline)

    def _plan(self, hold: Hold, at: float) -> None:
        self._due.put(hold, at)
        self._arm(at)

    def _plan_next(self, hold: Hold) -> None:
        self._plan(hold, hold.sent_at + hold.sure_seconds * RENEW_SHARE * random.uniform(0.8, 1.0))

    def _arm(self, at: float) -> None:
        """Look at the clock then, and not later than in a second."""
        now = clock.now()
        at = min(at, now + LOOK_SECONDS)
        if self._timer is not None:
            if self._timer_at <= at:
                return
            self._timer.cancel()
        self._timer_at = at
        self._timer = asyncio.get_running_loop().call_later(max(at - now, 0.0), self._look)

    def _look(self) -> None:
        self._timer = None
        now = clock.now()
        while (first := self._deadlines.first()) and first[0] <= now:
            how = "could not be" if first[1] in self._holds else "was not"
            self._lose(first[1], LeaseLostError(f"the lease {how} renewed in time"))
        due: dict[str, list[Hold]] = {}
        while (first := self._due.first()) and first[0] - first[1].sure_seconds * TOGETHER_SHARE <= now:
            self._due.take_off(first[1])
            due.setdefault(first[1].space_id, []).append(first[1])
        for holds in due.values():
            holds.sort(key=lambda hold: hold.deadline)  # a short lease does not share the patience of a long one
            for start in range(0, len(holds), BATCH_OPERATIONS):
                self._start(holds[start : start + BATCH_OPERATIONS])
        for agenda in (self._due, self._deadlines):
            if (first := agenda.first()) is not None:
                self._arm(first[0])

    # ------------------------------------------------------------------ renewing

    def _start(self, holds: Sequence[Hold]) -> None:
        task = asyncio.get_running_loop().create_task(self._renew(holds))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _renew(self, holds: Sequence[Hold]) -> None:
        if len(holds) == 1 or not self._batches:
            for hold in holds[1:]:
                self._start([hold])
            self._settle(holds[0], await self._ask(holds[0], holds[0].seconds))
            return
        asked = [hold.seconds for hold in holds]
        operations = [{"method": "POST", "path": hold.path, "body": _body(hold, hold.seconds)} for hold in holds]
        within, attempt = _patience(holds[0])
        path = f"/v1/spaces/{holds[0].space_id}/batch"
        for hold in holds:
            self._asking(hold, hold.seconds)
        try:
            reply = await self.transport.request(
                "POST", path, {"operations": operations}, within_seconds=within, attempt_seconds=attempt
            )
        except (NotFoundError, UnsupportedError):
            self._batches = False
            await self._renew(holds)
        except RunstateError as error:
            for hold in holds:
                self._settle(hold, error)
        else:
            for hold, seconds, result in zip(holds, asked, reply.body["results"], strict=True):
                refused = result["status"] >= 400
                self._settle(hold, refusal(result) if refused else _renewal(seconds, reply, result["body"]))

    async def _ask(self, hold: Hold, seconds: int) -> Renewal | RunstateError:
        """The renewal, or what kept it from being made."""
        within, attempt = _patience(hold)
        path = f"/v1/spaces/{hold.space_id}{hold.path}"
        self._asking(hold, seconds)
        try:
            reply = await self.transport.request(
                "POST", path, _body(hold, seconds), within_seconds=within, attempt_seconds=attempt
            )
        except RunstateError as error:
            return error
        return _renewal(seconds, reply, reply.body)

    def _asking(self, hold: Hold, seconds: int) -> None:
        hold.asking(seconds)
        if hold in self._deadlines:
            self._watch(hold)

    def _settle(self, hold: Hold, outcome: Renewal | RunstateError) -> None:
        if isinstance(outcome, Renewal):
            hold.renewed(outcome)
            if hold in self._deadlines:
                self._watch(hold)
            if hold in self._holds:
                self._plan_next(hold)
        elif _is_final(outcome):
            self._lose(hold, outcome)
        elif hold in self._holds:
            logger.info("%s is not renewed yet: %s", hold.what, outcome)
            low, high = AGAIN_SECONDS
            left = (hold.deadline - clock.now()) / 4
            self._plan(hold, clock.now() + min(max(left, low), high) * random.uniform(0.75, 1.0))

    def _lose(self, hold: Hold, reason: RunstateError) -> None:
        if hold in self._deadlines:
            logger.log(logging.WARNING if hold in self._holds else logging.INFO, "%s was lost: %s", hold.what, reason)
            self.forget(hold)
            hold.lose(reason)


def _body(hold: Hold, seconds: int) -> dict[str, Any]:
    return {**hold.body, "leaseSeconds": seconds}


def _renewal(seconds: int, reply: Reply, body: Mapping[str, Any]) -> Renewal:
    return Renewal(seconds, reply.sent_at, body["leaseExpiresAt"], reply.in_doubt)


def _patience(hold: Hold) -> tuple[float, float]:
    """Seconds for a renewal with all its repeats, and for its first attempt."""
    low, high = ATTEMPT_SECONDS
    return max(hold.deadline - clock.now(), low), min(max(hold.seconds / 10, low), high)


def _is_final(error: RunstateError) -> bool:
    """Whether a renewal that failed so can never succeed."""
    return 400 <= error.status < 500 and error.status != 429
