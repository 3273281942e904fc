"""Detect cancelled deliveries sooner than their renewals would. For the private loop only.

One periodic read covers all running deliveries of a client, and adds nothing to the cluster's log. Its errors are
ignored, because the next renewal reports a cancellation too.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextvars import Context

from runstate._runtime.loop import private_loop
from runstate._session.lease import Lease
from runstate._transport.retrying import Transport
from runstate.errors import LeaseLostError, RunstateError

INTERVAL_SECONDS = 1.5
TIMEOUT_SECONDS = 5.0
MESSAGES_MAX = 1_000  # the server's limit for one request

logger = logging.getLogger("runstate")


class CancellationPoller:
    """Polls while it has deliveries, and calls `reject` for each cancelled one with the error of a renewal."""

    def __init__(self, transport: Transport, reject: Callable[[Lease, RunstateError], None]) -> None:
        self._transport = transport
        self._reject = reject
        self._leases: set[Lease] = set()
        self._polling = False

    def add(self, lease: Lease) -> None:
        """Start watching the lease of a delivery."""
        self._leases.add(lease)
        if not self._polling:
            self._polling = True
            Context().run(private_loop().spawn_daemon, self._poll())  # it must not keep the caller's run alive

    def discard(self, lease: Lease) -> None:
        """Stop watching a lease, if it is watched."""
        self._leases.discard(lease)

    async def _poll(self) -> None:
        try:
            while self._leases:
                await asyncio.sleep(INTERVAL_SECONDS)
                await asyncio.gather(*map(self._check, self._batches()))
        finally:
            self._polling = False

    def _batches(self) -> list[list[Lease]]:
        by_space: dict[str, list[Lease]] = {}
        for lease in self._leases:
            by_space.setdefault(lease.space_id, []).append(lease)
        return [each[at : at + MESSAGES_MAX] for each in by_space.values() for at in range(0, len(each), MESSAGES_MAX)]

    async def _check(self, leases: Sequence[Lease]) -> None:
        path = f"/v1/spaces/{leases[0].space_id}/messages/cancellations"
        body = {"messageIds": [lease.message_id for lease in leases]}
        try:
            if await self._transport.feature_level() < 3:
                return
            reply = await self._transport.request(
                "POST", path, body, within_seconds=TIMEOUT_SECONDS, busy_until=0.0, read_only=True
            )
        except RunstateError as error:
            logger.debug("failed to check for cancelled jobs: %s", error)
            return
        reasons = {row["messageId"]: row["message"] for row in reply.body["messages"]}
        for lease in leases:
            if lease.message_id in reasons and lease in self._leases:
                self._reject(lease, LeaseLostError(reasons[lease.message_id], status=409))
