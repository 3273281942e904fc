"""`sleep` and `together`: waits that belong to the run, and outlast the process that waits.

A sleep is a timer of the run with that name. Whoever sleeps under it, now or after a restart, wakes when it fires.

`together` is a barrier of the run with that name. A worker arrives under its own name, so that one which comes again,
also after a restart, counts once. Several calls at the same time in one process are as many workers: the first arrives
under the worker's name, the others under that name and a number. A number is free again when its call ends, so one who
gave up and comes again takes the place that it had.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import os
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime, timezone
from typing import Any

from runstate._operations.barriers import arrive, create_barrier, wait_released
from runstate._operations.timers import arm, wait_fired
from runstate._runtime.loop import run_async, run_sync
from runstate.errors import ConfigError, ConflictError
from runstate.keys import check_name
from runstate.units import Duration, check_count, parse_duration
from runstate.verbs.runs import Run, Verbs

_keys_in_use: set[tuple[int, str, str]] = set()  # process, barrier and arrival key of each call that is under way


async def _sleep(run: Run, name: str, duration: Duration | None, until: datetime | None) -> None:
    check_name(name, "sleep")
    if (duration is None) == (until is None):
        raise ConfigError("sleep: takes either a duration or until=")
    if duration is not None:
        when: dict[str, Any] = {"afterSeconds": math.ceil(parse_duration(duration, "duration"))}
    elif isinstance(until, datetime):
        when = {"at": until.astimezone(timezone.utc).isoformat()}  # one without time zone is in that of the machine
    else:
        raise ConfigError(f"until: must be a datetime, not {until!r:.80}")
    timer = await arm(run.space, (await run.join()).id, name, when)
    await wait_fired(run.space, timer["id"], math.inf)


async def _together(run: Run, name: str, count: int, timeout: Duration | None) -> None:
    check_name(name, "together")
    check_count(count, "count")
    until = math.inf if timeout is None else asyncio.get_running_loop().time() + parse_duration(timeout, "timeout")
    barrier = await create_barrier(run.space, (await run.join()).id, name, count)
    with _arrival_key(barrier["id"], run.space.session.holder) as key:
        try:
            barrier = await arrive(run.space, barrier["id"], key)
        except ConflictError as error:
            if error.code != "BARRIER_RELEASED":
                raise
            return
        if barrier["state"] == "OPEN":
            await wait_released(run.space, barrier["id"], barrier["epoch"], until)


@contextmanager
def _arrival_key(barrier_id: str, worker: str) -> Iterator[str]:
    """The key under which a call arrives: the first that no other call of this process has at that barrier now."""
    for number in itertools.count(1):
        key = worker if number == 1 else f"{worker}#{number}"
        place = (os.getpid(), barrier_id, key)  # a forked process has taken none
        if place not in _keys_in_use:
            break
    _keys_in_use.add(place)
    try:
        yield key
    finally:
        _keys_in_use.remove(place)


class TimingVerbs(Verbs):
    """A part of `Runstate`."""

    def sleep(self, name: str, duration: Duration | None = None, *, until: datetime | None = None) -> None:
        """Sleep for a time that outlasts this process: one that restarts sleeps only for the rest.

        name: unique in the run; all who sleep under it wake together, and who comes later does not sleep at all.
        duration: seconds, or a text such as "10m"; rounded up to whole seconds. until: instead of it.
        Raises StoppedError when the run ends before.
        """
        with self._run.monitor():
            run_sync(_sleep(self._run, name, duration, until))

    async def asleep(self, name: str, duration: Duration | None = None, *, until: datetime | None = None) -> None:
        """As `sleep`."""
        with self._run.monitor():
            await run_async(_sleep(self._run, name, duration, until))

    def together(self, name: str, count: int, *, timeout: Duration | None = None) -> None:
        """Wait until `count` workers have come here, and go on with them. Who comes later goes on at once.

        name: of the meeting, unique in the run. Each thread or task that waits at the same time counts.
        timeout: for how long at most; by default for ever. Who gave up still counts as one who has come.
        Raises TimeoutError, and StoppedError when the run ends before.
        """
        with self._run.monitor():
            run_sync(_together(self._run, name, count, timeout))

    async def atogether(self, name: str, count: int, *, timeout: Duration | None = None) -> None:
        """As `together`."""
        with self._run.monitor():
            await run_async(_together(self._run, name, count, timeout))
