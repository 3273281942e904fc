"""Detect cancelled deliveries and ended runs sooner than renewals would. For the private loop only.

One long poll covers a client's work in a space. Periodic reads cover the rest: work that is younger than the poll, and
all work if the cluster does not offer the poll or has refused it. Neither adds anything to the cluster's log. Errors
are ignored, because the next renewal reports a cancellation too.

Faster renewals would add log entries instead. In each interval, the client either starts a poll or reads what its open
poll does not cover, so short jobs cannot multiply the requests.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
from collections.abc import Callable, Collection, Hashable, Mapping
from contextvars import Context
from dataclasses import dataclass
from itertools import islice
from typing import Any

from runstate._core.runtime.loop import private_loop
from runstate._core.session.lease import Lease
from runstate._core.transport.retrying import Transport
from runstate.errors import LeaseLostError, RunstateError, UnavailableError

INTERVAL_SECONDS = 1.5
TIMEOUT_SECONDS = 5.0
POLL_SECONDS = (25.0, 30.0)  # random, so that clients that start together drift apart
REPLACE_SECONDS = 5.0  # an open poll is kept for this long, because replacing it costs a new connection
REFUSED_SECONDS = 60.0  # between a refusal and the next poll
END_DELAY_SECONDS = 1.0  # a call whose job has finished the run should get its result before the signal is set
IDS_MAX = 1_000  # the server's limit for each list in a request

logger = logging.getLogger("runstate")


@dataclass(frozen=True)
class WatchedRun:
    """A run that is watched while `is_in_use`. `on_end` gets its effective state, or None if it was purged."""

    id: str
    is_in_use: Callable[[], bool]
    on_end: Callable[[str | None], None]


class CancellationPoller:
    """Watches the work in one space, and calls `reject` for each cancelled delivery with the error of a renewal."""

    def __init__(self, transport: Transport, space_id: str, reject: Callable[[Lease, RunstateError], None]) -> None:
        self._transport = transport
        self._path = f"/v1/spaces/{space_id}"
        self._reject = reject
        self._leases: dict[Lease, None] = {}  # oldest first
        self._runs: dict[Hashable, WatchedRun] = {}
        self._polling = False
        self._poll: asyncio.Task[None] | None = None
        self._covered: set[Lease | str] = set()  # the leases and run IDs of the poll
        self._started_at = -math.inf
        self._refused_at = -math.inf

    def add(self, lease: Lease) -> None:
        """Start watching the lease of a delivery."""
        self._leases[lease] = None
        self._start()

    def discard(self, lease: Lease) -> None:
        """Stop watching a lease, if it is watched."""
        self._leases.pop(lease, None)
        self._covered.discard(lease)

    def add_run(self, owner: Hashable, run: WatchedRun) -> None:
        """Include a run in later polls. Its owner must still read it periodically, unless `covers_run`."""
        self._runs[owner] = run
        self._start()

    def covers_run(self, owner: Hashable) -> bool:
        """Return whether the long poll will report the end of the owner's run."""
        return owner in self._runs and self._runs[owner].id in self._covered

    def _start(self) -> None:
        if not self._polling:
            self._polling = True
            Context().run(private_loop().spawn_daemon, self._check_periodically())  # without the caller's run

    async def _check_periodically(self) -> None:
        try:
            while self._leases or self._runs:
                earlier = self._oldest_work()
                await asyncio.sleep(INTERVAL_SECONDS)
                self._runs = {owner: run for owner, run in self._runs.items() if run.is_in_use()}
                if self._poll is not None and self._poll.done():
                    self._poll = None
                    self._covered.clear()
                self._update_poll(earlier)
                await self._read_uncovered()
        finally:
            self._polling = False

    def _oldest_work(self) -> set[Lease | str]:
        """Return the leases and run IDs that fit into one poll."""
        run_ids = dict.fromkeys(run.id for run in self._runs.values())
        return {*islice(self._leases, IDS_MAX), *islice(run_ids, IDS_MAX)}

    def _update_poll(self, earlier: set[Lease | str]) -> None:
        """Start a new poll if work that has lasted since the previous check has none. Shorter work is not worth one."""
        now = asyncio.get_running_loop().time()
        if self._poll is not None and now < self._started_at + REPLACE_SECONDS:
            return
        work = self._oldest_work()
        if (work & earlier) <= self._covered or now < self._refused_at + REFUSED_SECONDS:
            return
        if self._poll is not None:
            self._poll.cancel()
        self._covered = work
        self._started_at = now
        self._poll = private_loop().spawn_daemon(self._wait_for_end())

    async def _wait_for_end(self) -> None:
        seconds = random.uniform(*POLL_SECONDS)
        body = {
            "messageIds": [one.message_id for one in self._covered if isinstance(one, Lease)],
            "scopeIds": [one for one in self._covered if isinstance(one, str)],
            "waitMs": round(1000 * seconds),
        }
        try:
            reply = await self._transport.watch(
                f"{self._path}/work/watch", body, long_poll_seconds=seconds, within_seconds=TIMEOUT_SECONDS
            )
        except RunstateError as error:
            logger.debug("failed to wait for cancellations: %s", error)
            if not isinstance(error, UnavailableError):
                self._refused_at = asyncio.get_running_loop().time()
            self._covered.clear()
            await self._read_uncovered()  # the last check relied on this poll
            return
        self._reject_cancelled([lease for lease in self._leases if lease in self._covered], reply.body)
        states = {row["scopeId"]: row["effective"] for row in reply.body["scopes"]}
        if states:
            await asyncio.sleep(END_DELAY_SECONDS)
        for run in self._runs.values():
            if run.id in states and run.is_in_use():
                run.on_end(states[run.id])

    async def _read_uncovered(self) -> None:
        leases = [lease for lease in self._leases if lease not in self._covered]
        await asyncio.gather(*(self._read(leases[at : at + IDS_MAX]) for at in range(0, len(leases), IDS_MAX)))

    async def _read(self, leases: Collection[Lease]) -> None:
        path = f"{self._path}/messages/cancellations"
        body = {"messageIds": [lease.message_id for lease in leases]}
        try:
            reply = await self._transport.request(
                "POST", path, body, within_seconds=TIMEOUT_SECONDS, busy_until=0.0, read_only=True
            )
        except RunstateError as error:
            logger.debug("failed to check for cancelled jobs: %s", error)
        else:
            self._reject_cancelled(leases, reply.body)

    def _reject_cancelled(self, leases: Collection[Lease], response: Mapping[str, Any]) -> None:
        reasons = {row["messageId"]: row["message"] for row in response["messages"]}
        for lease in leases:
            if lease.message_id in reasons and lease in self._leases:
                self._reject(lease, LeaseLostError(reasons[lease.message_id], status=409))
