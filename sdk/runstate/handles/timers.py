"""Timers of a run: durable wake-ups, once or again and again, that fire with no client asking.

    timer = await run.timers.create(after_seconds=3600)
    await timer.wait(timeout_ms=4_000_000)

What has fired waits for somebody to take it, which `wait` does. One that fires once wakes everybody who waits for it,
also those who come later. Of one that recurs each firing wakes whoever is first, and all who see it in that moment: a
timer is no lease.
"""

from __future__ import annotations

import asyncio
from datetime import datetime
from typing import Any, Literal, TypedDict, cast

from runstate._operations.timers import Timer, arm, change, disarm, wait_fired
from runstate._runtime import timestamps
from runstate._runtime.loop import private_loop, run_async, run_sync
from runstate._runtime.timestamps import Moment
from runstate._session.session import Space
from runstate._transport.retrying import drop_none, quote_segment

TIMEOUT_MS = 30_000

Missed = Literal["SKIP", "CATCH_UP"]


class Fired(TypedDict):
    """fired_at: when it did, by the cluster's clock."""

    fired_at: datetime


class _TimerFields(TypedDict):
    id: str
    scopeId: str
    state: str
    fireAt: str
    now: str


class TimerStatus(_TimerFields, total=False):
    """state: ARMED, FIRED (and nobody took it yet), ACKED (taken), CANCELLED, or EXPIRED (nobody took it for days).

    Times are RFC 3339; now: the cluster's clock. everySeconds to nextFireAt: of a timer that recurs.
    """

    name: str
    firedAt: str
    everySeconds: int
    cron: str
    timeZone: str
    missed: str
    nextFireAt: str


async def _wait(space: Space, timer_id: str, timeout_ms: float) -> Fired:
    timer = await wait_fired(space, timer_id, asyncio.get_running_loop().time() + timeout_ms / 1000)
    return {"fired_at": timestamps.from_rfc3339(timer["firedAt"])}


async def _status(space: Space, timer_id: str) -> TimerStatus:
    return cast(TimerStatus, (await space.request("GET", f"/timers/{quote_segment(timer_id)}")).body)


async def _cancel(space: Space, timer_id: str) -> TimerStatus:
    return cast(TimerStatus, await change(space, timer_id, "cancel"))


class _Handle:
    """fire_at: for when it was armed, at first; None if that was not looked up."""

    def __init__(self, space: Space, timer_id: str, fire_at: datetime | None = None) -> None:
        self._space = space
        self.id = timer_id
        self.fire_at = fire_at

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id}>"


class TimerHandle(_Handle):
    """One timer, for asynchronous code."""

    async def wait(self, *, timeout_ms: float = TIMEOUT_MS) -> Fired:
        """Wait until it fires, and take that.

        Raises WaitTimeoutError, StoppedError when the run ends before, ConflictError when it is cancelled.
        """
        return await run_async(_wait(self._space, self.id, timeout_ms))

    async def cancel(self) -> TimerStatus:
        """Let it fire no more, and nobody take what it fired. One that was taken stays as it is."""
        return await run_async(_cancel(self._space, self.id), insist=True)

    async def status(self) -> TimerStatus:
        """The timer as it is now."""
        return await run_async(_status(self._space, self.id))


class BlockingTimerHandle(_Handle):
    """One timer, for blocking code."""

    def wait(self, *, timeout_ms: float = TIMEOUT_MS) -> Fired:
        """As `TimerHandle.wait`."""
        return run_sync(_wait(self._space, self.id, timeout_ms))

    def cancel(self) -> TimerStatus:
        """As `TimerHandle.cancel`."""
        return run_sync(_cancel(self._space, self.id), insist=True)

    def status(self) -> TimerStatus:
        """As `TimerHandle.status`."""
        return run_sync(_status(self._space, self.id))


class _Timers:
    """The timers of one run."""

    def __init__(self, space: Space, scope_id: str) -> None:
        self._space = space
        self.scope_id = scope_id

    async def _arm(self, name: str | None, at: Moment | None, **when: Any) -> Timer:
        return await arm(self._space, self.scope_id, name, drop_none(at=timestamps.to_rfc3339(at, "at"), **when))

    def _cancel_abandoned(self, timer: Timer) -> None:
        private_loop().spawn(disarm(self._space, timer))


class TimersAPI(_Timers):
    """Arms and finds timers of a run, for asynchronous code."""

    async def create(
        self,
        *,
        after_seconds: int | None = None,
        at: Moment | None = None,
        name: str | None = None,
        every_seconds: int | None = None,
        cron: str | None = None,
        time_zone: str | None = None,
        missed: Missed | None = None,
    ) -> TimerHandle:
        """A timer that fires after so many seconds, or at a time, RFC 3339 or a datetime with time zone.

        name: unique in the run; who comes later gets the timer that there is, with the time that it has.
        every_seconds: again and again, at first at the time given, or after as many seconds.
        cron: at the times of a line of five fields, such as "0 9 * * 1-5", in time_zone ("Europe/Berlin"; UTC).
        missed: what becomes of times at which nobody had taken the last firing: SKIP (the default) or CATCH_UP.
        """
        call = self._arm(
            name,
            at,
            afterSeconds=after_seconds,
            everySeconds=every_seconds,
            cron=cron,
            timeZone=time_zone,
            missed=missed,
        )
        timer = await run_async(call, self._cancel_abandoned)
        return TimerHandle(self._space, timer["id"], timestamps.from_rfc3339(timer["fireAt"]))

    def get(self, timer_id: str) -> TimerHandle:
        """The timer of that id. Sends nothing."""
        return TimerHandle(self._space, timer_id)


class BlockingTimersAPI(_Timers):
    """Arms and finds timers of a run, for blocking code."""

    def create(
        self,
        *,
        after_seconds: int | None = None,
        at: Moment | None = None,
        name: str | None = None,
        every_seconds: int | None = None,
        cron: str | None = None,
        time_zone: str | None = None,
        missed: Missed | None = None,
    ) -> BlockingTimerHandle:
        """As `TimersAPI.create`."""
        call = self._arm(
            name,
            at,
            afterSeconds=after_seconds,
            everySeconds=every_seconds,
            cron=cron,
            timeZone=time_zone,
            missed=missed,
        )
        timer = run_sync(call, self._cancel_abandoned)
        return BlockingTimerHandle(self._space, timer["id"], timestamps.from_rfc3339(timer["fireAt"]))

    def get(self, timer_id: str) -> BlockingTimerHandle:
        """The timer of that id. Sends nothing."""
        return BlockingTimerHandle(self._space, timer_id)
