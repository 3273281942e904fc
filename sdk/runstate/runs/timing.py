"""The `sleep` and `together` verbs: waits that belong to the run and survive a process restart.

`sleep` waits for a named timer of the run. `together` waits at a named barrier. The timer and barrier handles share
their requests, which run on the private loop.

The arrival key at a barrier is the worker's name, so a worker with a stable name counts once even after a restart.
Concurrent calls in one process count separately: the first uses the worker's name, and the others append a number. A
number is reused when its call ends, so a call that times out and retries does not count twice.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any

from runstate._core.identity.keys import NAME_CHARACTERS, check_name, hash_args
from runstate._core.runtime.checking import is_checking
from runstate._core.runtime.loop import run_async, run_sync
from runstate._core.session.background_retry import create_or_undo, send_with_retries
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none, quote_segment
from runstate._core.transport.retrying import Reply
from runstate._core.waits.long_poll import poll_while
from runstate._core.work.job_context import JOB
from runstate.config.units import Duration, check_count, parse_duration, parse_moment
from runstate.durable.engine.calls import run_blocking
from runstate.durable.state.routines import ROUTINE
from runstate.errors import (
    BarrierCancelledError,
    ConfigError,
    ConflictError,
    DeadlineExceededError,
    RunstateError,
    ScopeCancelledError,
    TimeoutError,
)
from runstate.runs.implicit_steps import current_facts, home_of, unless_recorded
from runstate.runs.run import Run, Verbs
from runstate.runs.senders import count_call

Timer = Mapping[str, Any]  # the server's JSON
Barrier = Mapping[str, Any]  # the server's JSON

_keys_in_use: set[tuple[int, str, str]] = set()  # process ID, barrier and arrival key of each waiting call


class TimingVerbs(Verbs):
    """Mixin that adds `sleep` and `together` to `Runstate`."""

    def sleep(self, name: str, duration: Duration | None = None, *, until: datetime | str | None = None) -> None:
        """Sleep on a durable timer. After a restart, the same call sleeps only for the remaining time.

        Args:
            name: The timer's name. In a job, each call has its own timer. Elsewhere, all callers with this name in the
                run wake together, and later calls return immediately.
            duration: The time to sleep, in seconds or as a string such as `"10m"`. Rounded up to whole seconds.
            until: The time to wake, instead of `duration`: a `datetime`, or a timestamp with a time zone such as
                `"2030-01-31T09:00:00Z"`. A naive `datetime` is in local time.

        Raises:
            ConfigError: An argument is invalid, or not exactly one of `duration` and `until` is given.
            StoppedError: The run ended before the timer fired.
            ConflictError: The timer was cancelled during the sleep.
        """
        run_blocking(_sleep(self._run.current(), name, duration, until, blocking=True))

    async def asleep(self, name: str, duration: Duration | None = None, *, until: datetime | str | None = None) -> None:
        """Async version of `sleep`."""
        await _sleep(self._run.current(), name, duration, until, blocking=False)

    def together(self, name: str, count: int, *, timeout: Duration | None = None) -> None:
        """Wait at a barrier until `count` workers have arrived. After the release, calls return immediately.

        Each thread or task that waits concurrently counts as a worker. An arrival still counts after its call times
        out.

        Args:
            name: The barrier's name, unique in the run.
            count: The number of arrivals that releases the barrier.
            timeout: The maximum wait, in seconds or as a string such as `"10m"`. By default, there is no limit.

        Raises:
            TimeoutError: The barrier was not released within `timeout`.
            StoppedError: The run ended before the release.
            ConflictError: The barrier exists with a different `count`.
        """
        with (run := self._run.current()).monitor():
            run_sync(_together(run, name, count, timeout))

    async def atogether(self, name: str, count: int, *, timeout: Duration | None = None) -> None:
        """Async version of `together`."""
        with (run := self._run.current()).monitor():
            await run_async(_together(run, name, count, timeout))


async def _sleep(
    run: Run, name: str, duration: Duration | None, until: datetime | str | None, *, blocking: bool
) -> None:
    check_name(name, "sleep")
    if (duration is None) == (until is None):
        raise ConfigError("sleep: pass exactly one of a duration and until=")
    if duration is not None:
        when: dict[str, Any] = {"afterSeconds": math.ceil(parse_duration(duration, "duration"))}
    elif isinstance(until, datetime):
        when = {"at": until.astimezone(UTC).isoformat()}  # a naive datetime is in local time
    else:
        when = {"at": parse_moment(until, "until").isoformat()}
    if is_checking():  # it ends at the last record, so the job has slept already
        return
    run = home_of(run, "sleep", name)
    timer_name = _timer_name(run, name)
    if timer_name != name:  # a run that never ends would otherwise keep a timer for each of its jobs
        when["temporary"] = True
    with run.monitor():
        await unless_recorded(run, ["sleep", name], lambda: _wait(run, timer_name, when), blocking=blocking)


def _timer_name(run: Run, name: str) -> str:
    """In a job, each call has its own timer, which the job's next attempt finds again."""
    if (facts := current_facts()) is not None:
        call = facts.key("sleep", run.path, name)
    elif JOB.get() is not None and ROUTINE.get() is None:
        call = hash_args([name, count_call(hash_args(["sleep", name]))])
    else:
        return name
    return f"{name[: NAME_CHARACTERS - len(call) - 1]}#{call}"


async def _wait(run: Run, name: str, when: dict[str, Any]) -> None:
    timer = await arm(run.space, (await run.join()).id, name, when)
    await wait_fired(run.space, timer["id"], math.inf)


async def arm(space: Space, scope_id: str, name: str | None, when: Mapping[str, Any]) -> Timer:
    """Create a timer, or return the one with this name. `when` holds the JSON fields of its schedule."""
    body = {"scopeId": scope_id, **when}
    if name is not None:
        return (await space.request("PUT", f"/timers/by-name/{quote_segment(name)}", body)).body

    async def undo(reply: Reply) -> None:
        await disarm(space, reply.body)

    return (await create_or_undo(space, "/timers", body, undo)).body


async def disarm(space: Space, timer: Timer) -> None:
    """Cancel a timer whose caller has gone. A named timer is shared, so it is left armed."""
    if "name" not in timer:
        await send_with_retries(
            lambda: change_timer(space, timer["id"], "cancel"), f"failed to cancel timer {timer['id']}"
        )


async def wait_fired(space: Space, timer_id: str, until: float) -> Timer:
    """Wait until the timer fires, and acknowledge the firing.

    Raises:
        TimeoutError: The timer had not fired by the loop time `until`.
        StoppedError: Its run has ended.
        ConflictError: It was cancelled.
    """
    while True:
        timer = await poll_while(
            space, f"/timers/{quote_segment(timer_id)}", lambda found: found["state"] == "ARMED", until
        )
        if timer["state"] == "ARMED":
            raise TimeoutError(f"timed out waiting for timer {timer_id} to fire", code="WAIT_TIMEOUT")
        if timer["state"] == "CANCELLED":
            raise await _cancellation_error(space, timer)
        if timer["state"] != "FIRED":
            return timer
        try:
            await change_timer(space, timer_id, "ack", {"token": timer["token"]})
        except ConflictError:
            continue  # the token is out of date, or the timer was cancelled
        return timer


async def change_timer(space: Space, timer_id: str, how: str, body: Mapping[str, Any] | None = None) -> Timer:
    """Acknowledge or cancel a timer. `how` is `ack` or `cancel`."""
    return (await space.request("POST", f"/timers/{quote_segment(timer_id)}/{how}", body)).body


async def _cancellation_error(space: Space, timer: Timer) -> RunstateError:
    state = (await space.request("GET", f"/scopes/{quote_segment(timer['scopeId'])}")).body["effective"]
    if state == "ACTIVE":
        return ConflictError(f"timer {timer['id']} was cancelled")
    return (DeadlineExceededError if state == "EXPIRED" else ScopeCancelledError)(
        f"timer {timer['id']} was cancelled because its run is {state.lower()}"
    )


async def _together(run: Run, name: str, count: int, timeout: Duration | None) -> None:
    check_name(name, "together")
    check_count(count, "count")
    until = math.inf if timeout is None else asyncio.get_running_loop().time() + parse_duration(timeout, "timeout")
    barrier = await create_barrier(run.space, (await run.join()).id, name, count, busy_until=until)
    # IDs repeat across clusters, so the creation time of the run tells their barriers apart.
    created_at = (await run.space.request("GET", f"/scopes/{barrier['scopeId']}", busy_until=until)).body["createdAt"]
    with _arrival_key(f"{barrier['id']} {created_at}", run.space.session.holder) as key:
        try:
            barrier = await arrive(run.space, barrier["id"], key, busy_until=until)
        except ConflictError as error:
            if error.code != "BARRIER_RELEASED":
                raise
            return
        if barrier["state"] == "OPEN":
            await wait_released(run.space, barrier["id"], barrier["epoch"], until)


@contextmanager
def _arrival_key(barrier: str, worker: str) -> Iterator[str]:
    """Yield the first arrival key that no other call in this process is using at the barrier."""
    for number in itertools.count(1):
        key = worker if number == 1 else f"{worker}#{number}"
        entry = (os.getpid(), barrier, key)  # the PID makes a fork ignore its parent's keys
        if entry not in _keys_in_use:
            break
    _keys_in_use.add(entry)
    try:
        yield key
    finally:
        _keys_in_use.remove(entry)


async def create_barrier(
    space: Space, scope_id: str, name: str | None, target: int, busy_until: float = math.inf
) -> Barrier:
    """Create a barrier, or return the one with this name, which must have the same target.

    An unused barrier blocks no client, so it needs no cleanup if the caller is cancelled.
    """
    body = {"scopeId": scope_id, "target": target}
    if name is None:
        return (await space.request("POST", "/barriers", body, busy_until=busy_until)).body
    path = f"/barriers/by-name/{quote_segment(name)}"
    return (await space.request("PUT", path, body, busy_until=busy_until)).body


async def arrive(
    space: Space, barrier_id: str, key: str, epoch: int | None = None, busy_until: float = math.inf
) -> Barrier:
    """Record an arrival. Raises ConflictError (BARRIER_RELEASED) if the barrier was released without it."""
    body = drop_none(arrivalKey=key, epoch=epoch)
    return (
        await space.request("POST", f"/barriers/{quote_segment(barrier_id)}/arrive", body, busy_until=busy_until)
    ).body


async def wait_released(space: Space, barrier_id: str, epoch: int | None, until: float) -> Barrier:
    """Wait until the barrier is released in `epoch`, or in the current epoch if that is None.

    Raises TimeoutError at the loop time `until`, and BarrierCancelledError if the barrier's run ends.
    """
    if epoch is None:
        epoch = (await space.request("GET", f"/barriers/{quote_segment(barrier_id)}", busy_until=until)).body["epoch"]

    def waits(found: Barrier) -> bool:
        return bool(found["state"] == "OPEN" and found["epoch"] == epoch)

    found = await poll_while(space, f"/barriers/{quote_segment(barrier_id)}", waits, until, epoch=epoch)
    if waits(found):
        arrived, target = found["arrived"], found["target"]
        raise TimeoutError(
            f"timed out waiting for barrier {barrier_id}: {arrived} of {target} participants arrived",
            code="WAIT_TIMEOUT",
        )
    if found["state"] == "CANCELLED" and found["epoch"] == epoch:
        raise BarrierCancelledError(f"barrier {barrier_id} was cancelled because its run has ended")
    return found
