"""Keep a job's failure hook from starting while code of an attempt that has ended is still running.

A step cannot always be interrupted. If its effect came after the hook had cleaned up, nothing would undo it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial

from runstate._core.runtime.loop import private_loop
from runstate._core.transport.encoding import quote_segment
from runstate._core.work.deliveries import LeasedMessage
from runstate.errors import RunstateError

HOLD_MS = 30_000
RENEW_SECONDS = 5.0
CHECK_SECONDS = 0.1
HOLD_SECONDS_MAX = 600.0  # the cluster waits no longer

logger = logging.getLogger("runstate")


class HookHold:
    """The hold of one delivery. It begins by itself if the lease is lost."""

    def __init__(self, received: LeasedMessage, is_running: Callable[[], bool]) -> None:
        """`is_running` returns whether the handler or a step is running. It is called on the private loop."""
        self._received = received
        self._is_running = is_running
        self._has_begun = False
        self._first_sent = asyncio.Event()
        received.lease.signal.add_callback(partial(private_loop().post, self._begin))

    async def precede_outcome(self) -> None:
        """Hold the hook before an outcome is reported that could start it. Runs on the private loop."""
        if self._is_running():
            self._begin()
            await self._first_sent.wait()

    def _begin(self) -> None:
        if not self._has_begun:
            self._has_begun = True
            private_loop().spawn_daemon(self._hold())

    async def _hold(self) -> None:
        time = asyncio.get_running_loop().time
        until = time() + HOLD_SECONDS_MAX
        renew_at = time()
        try:
            while self._is_running() and time() < until:
                if time() >= renew_at:
                    await self._send(HOLD_MS)
                    self._first_sent.set()
                    renew_at = time() + RENEW_SECONDS
                await asyncio.sleep(CHECK_SECONDS)
        finally:
            self._first_sent.set()
        await self._send(0)  # also if it has sent no hold, because the cluster would wait for the lease to expire

    async def _send(self, hold_ms: int) -> None:
        received = self._received
        path = f"/messages/{quote_segment(received.message['id'])}/hold-hook"
        try:
            await received.space.request("POST", path, {**received.lease.body, "holdMs": hold_ms})
        except RunstateError as error:  # a hold is renewed soon, and expires by itself
            logger.info("failed to hold back or release the failure hook of %s: %s", received.lease.label, error)
