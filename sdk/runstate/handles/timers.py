"""A timer is a durable wake-up in a run. It fires once or on a schedule, even if no client is connected.

A firing stays pending until a client acknowledges it, which `wait` does. A one-off timer wakes all waiters, including
later ones. Each firing of a recurring timer wakes the first waiter, and any others that see it before it is
acknowledged. If only one process should act on a firing, use a claim.

Example:
    timer = await run.timers.create(after_seconds=3600)
    await timer.wait(timeout_ms=4_000_000)
"""

from __future__ import annotations

import asyncio
from datetime import datetime
from typing import Any, Literal, TypedDict, cast

from runstate._core.runtime.blocking import Blocking, blocking, run_call
from runstate._core.runtime.loop import private_loop
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none, quote_segment
from runstate.config.units import Moment, to_rfc3339
from runstate.errors import ConfigError
from runstate.runs.timing import Timer, arm, change_timer, disarm, wait_fired

TIMEOUT_MS = 30_000

Missed = Literal["SKIP", "CATCH_UP"]


class Fired(TypedDict):
    """The result of `TimerHandle.wait`.

    Attributes:
        fired_at: When the timer fired, by the cluster's clock.
    """

    fired_at: datetime


class _TimerFields(TypedDict):
    id: str
    scopeId: str
    state: str
    fireAt: str
    now: str


class TimerStatus(_TimerFields, total=False):
    """The state of a timer. Times are in RFC 3339 format.

    Attributes:
        state: `ARMED`, `FIRED` (not yet acknowledged), `ACKED`, `CANCELLED`, or `EXPIRED` (not acknowledged within 7
            days).
        now: The cluster's current time.
        everySeconds, cron, timeZone, missed, nextFireAt: The schedule. Present only for a recurring timer.
    """

    name: str
    firedAt: str
    everySeconds: int
    cron: str
    timeZone: str
    missed: str
    nextFireAt: str


class TimersAPI:
    """Creates and looks up the timers of a run. Available as `run.timers`."""

    def __init__(self, space: Space, scope_id: str) -> None:
        self._space = space
        self.scope_id = scope_id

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
        update: bool = False,
    ) -> TimerHandle:
        """Create a timer, or return the existing one with the same name.

        Args:
            after_seconds: Fire after this delay.
            at: Fire at this time, given as an RFC 3339 string or a timezone-aware `datetime`.
            name: A name that is unique in the run. An existing timer keeps its original firing time. A cancelled
                timer is replaced by a new one.
            every_seconds: Repeat at this interval. Without `after_seconds` or `at`, the first firing is after one
                interval.
            cron: Repeat on this five-field cron schedule, such as `"0 9 * * 1-5"`.
            time_zone: The time zone for `cron`, such as `"Europe/Berlin"`. Defaults to UTC.
            missed: The policy for scheduled times that pass while a firing is unacknowledged: `SKIP` (the default)
                drops them, and `CATCH_UP` fires them late.
            update: Give the existing timer with this `name` the new schedule.

        Raises:
            ConfigError: `update` is given without `name`.
            ConflictError: A timer with this name exists with different recurrence settings. With `update`, it is a
                one-off timer that has fired.
        """
        call = self._arm(
            name,
            at,
            update,
            afterSeconds=after_seconds,
            everySeconds=every_seconds,
            cron=cron,
            timeZone=time_zone,
            missed=missed,
        )
        timer = await run_call(call, self._cancel_abandoned)
        return TimerHandle(self._space, timer["id"], datetime.fromisoformat(timer["fireAt"]))

    def get(self, timer_id: str) -> TimerHandle:
        """Return a handle for the timer with this ID, without sending a request."""
        return TimerHandle(self._space, timer_id)

    async def _arm(self, name: str | None, at: Moment | None, update: bool, **when: Any) -> Timer:
        if update:
            if name is None:
                raise ConfigError("update=True changes a named timer; pass name=")
            when["update"] = True
        return await arm(self._space, self.scope_id, name, drop_none(at=to_rfc3339(at, "at"), **when))

    def _cancel_abandoned(self, timer: Timer) -> None:
        private_loop().spawn(disarm(self._space, timer))


class TimerHandle:
    """A handle for one timer.

    Attributes:
        id: The timer's ID.
        fire_at: The scheduled time as returned by `TimersAPI.create`, or `None` for a handle from `TimersAPI.get`.
    """

    _identified_by = ("id",)

    def __init__(self, space: Space, timer_id: str, fire_at: datetime | None = None) -> None:
        self._space = space
        self.id = timer_id
        self.fire_at = fire_at

    async def wait(self, *, timeout_ms: float = TIMEOUT_MS) -> Fired:
        """Wait until the timer fires, and acknowledge the firing.

        Args:
            timeout_ms: The maximum time to wait, in milliseconds.

        Raises:
            TimeoutError: The timer did not fire within `timeout_ms`.
            StoppedError: The run ended first.
            ConflictError: The timer was cancelled.
        """
        return await run_call(_wait(self._space, self.id, timeout_ms))

    async def cancel(self) -> TimerStatus:
        """Cancel the timer and any pending firing, and return its status. Does nothing if the timer is `ACKED`."""
        return cast(TimerStatus, await run_call(change_timer(self._space, self.id, "cancel"), shield=True))

    async def status(self) -> TimerStatus:
        """Return the timer's current status."""
        return await run_call(_status(self._space, self.id))

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id}>"


async def _wait(space: Space, timer_id: str, timeout_ms: float) -> Fired:
    timer = await wait_fired(space, timer_id, asyncio.get_running_loop().time() + timeout_ms / 1000)
    return {"fired_at": datetime.fromisoformat(timer["firedAt"])}


async def _status(space: Space, timer_id: str) -> TimerStatus:
    return cast(TimerStatus, (await space.request("GET", f"/timers/{quote_segment(timer_id)}")).body)


class BlockingTimerHandle(Blocking[TimerHandle]):
    """Blocking version of `TimerHandle`."""

    id: str
    fire_at: datetime | None

    wait = blocking(TimerHandle.wait)
    cancel = blocking(TimerHandle.cancel)
    status = blocking(TimerHandle.status)


class BlockingTimersAPI(Blocking[TimersAPI]):
    """Blocking version of `TimersAPI`."""

    scope_id: str

    create = blocking(TimersAPI.create, BlockingTimerHandle)
    get = blocking(TimersAPI.get, BlockingTimerHandle)
