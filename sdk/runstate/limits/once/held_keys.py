"""Acquire, wait for and release `once` keys, for the decorator and the MCP server. For the private loop only.

The last error of a stored key may end with a count of attempts that never started. The cluster counts those as
failures, so callers subtract them, and a further failure carries the count on.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from runstate._core.runtime.loop import private_loop
from runstate._core.session.background_retry import create_or_undo, send_with_retries
from runstate._core.session.lease import Lease
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none
from runstate._core.transport.retrying import Reply
from runstate._core.waits import deadlocks
from runstate._core.waits.long_poll import poll_while
from runstate._core.work.endings import send_end
from runstate._core.work.job_context import once_owner, outage_grace
from runstate.errors import LeaseLostError

ATTEMPTS_MAX = 1_000_000  # the most that the cluster accepts

Body = Mapping[str, Any]  # a `target` is the body that names a key: `scopeId` and `key`

_UNSTARTED = re.compile(r" \[attempts that never started: (\d{1,7})\]\Z")


async def acquire(
    space: Space,
    target: Body,
    label: str,
    lease_seconds: int | None,
    fingerprint: str | None = None,
    ttl_ms: int | None = None,
) -> HeldKey | Body:
    """Try to acquire a key. Return it with its lease being renewed, or else the response that has its state.

    If this raises or is cancelled, a grant is released in the background, so that it does not block other callers.
    """
    holder = {"holder": space.session.holder, "holderSession": space.session.id}
    body = {**target, **holder, **drop_none(leaseSeconds=lease_seconds, fingerprint=fingerprint, ttlMs=ttl_ms)}
    body |= once_owner(space)

    async def undo(reply: Reply) -> None:
        if reply.body["state"] == "ACQUIRED":
            await HeldKey(space, target, label, lease_seconds, reply.body, reply.sent_at).release()

    while True:
        reply = await create_or_undo(space, "/once/acquire", body, undo)
        if reply.body["state"] != "ACQUIRED":
            return reply.body
        held = HeldKey(space, target, label, lease_seconds, reply.body, reply.sent_at)
        try:
            await held.read_last_error()
            await space.outlast_outage(partial(space.leases.begin_after_wait, held.lease))
            return held
        except LeaseLostError:  # the lease expired in transit, and another caller may hold the key
            continue
        except BaseException:
            private_loop().spawn(held.release())
            raise


async def wait_while_held(space: Space, target: Body, until: float = math.inf, *, has_ttl: bool = False) -> Body:
    """Return a key's state after one successful long poll. With `has_ttl`, that includes an outcome that just expired.

    The poll is retried through an outage, and ends at the loop time `until` at the latest.
    """
    query = {**target, **drop_none(includeExpired="true" if has_ttl else None)}
    with deadlocks.waiting(space, {"scopeId": target["scopeId"], "onceKey": target["key"]}):
        return await poll_while(space, "/once", lambda _: False, until, **query)


def parse_last_error(state: Body) -> tuple[str, int]:
    """Return a key's last error and how many of its attempts never started."""
    error = state.get("lastError", "")
    note = _UNSTARTED.search(error)
    return (error, 0) if note is None else (error[: note.start()], min(int(note[1]), state["attempts"]))


class HeldKey:
    """A key that this client has acquired. The last two attributes are set by `read_last_error`.

    Attributes:
        attempts: The key's failed attempts, as the cluster counts them.
        unstarted: How many of those never started.
        last_error: The error of the last one, or an empty string.
    """

    def __init__(
        self, space: Space, target: Body, label: str, seconds: int | None, grant: Body, sent_at: float
    ) -> None:
        """Record a grant. Its lease is not renewed yet. `label` names the key in messages."""
        self.space, self._target = space, target
        self.attempts: int = grant["attempts"]
        self.last_error, self.unstarted = "", 0
        body, identity = {**target, "token": grant["token"]}, (target["key"], grant["generation"])
        self.lease = Lease(label, space.id, "/once/renew", body, seconds, sent_at, grant["leaseExpiresAt"], identity)
        self.lease.grace_seconds = outage_grace(space)
        self.lease.work_id = grant["workId"]

    async def read_last_error(self) -> None:
        """Fetch the last error, and its count of attempts that never started."""
        if self.attempts:
            state = (await self.space.request("GET", "/once", query=self._target)).body
            self.last_error, self.unstarted = parse_last_error(state)

    async def report(self, action: str, **fields: Any) -> Body:
        """Send `complete` or `fail` through `LeaseRenewer.finish`. After an error, the key may still be held."""
        send = partial(self._send, action, fields)
        return await self.space.leases.finish(self.lease, send, is_result=action == "complete")

    async def finish(self, action: str, **fields: Any) -> Body:
        """Stop renewing the lease, and send the last request of a holder that has no result."""
        self.space.leases.end(self.lease)
        return await self._send(action, fields)

    async def _send(self, action: str, fields: Body) -> Body:
        return await send_end(self.space, f"{action}Once", f"/once/{action}", {**self.lease.body, **fields})

    async def fail(self, error: str, attempts: int) -> Body:
        """Record a failure. It is final if `attempts` attempts have started."""
        note = f" [attempts that never started: {self.unstarted}]" if self.unstarted else ""
        limit = min(attempts + self.unstarted, ATTEMPTS_MAX)
        return await self.finish("fail", error=error + note, maxAttempts=limit)

    async def release(self) -> None:
        """Hand the key to the next caller without using an attempt. Failures are retried in the background."""

        async def send() -> None:
            with suppress(LeaseLostError):
                await self.finish("release")

        self.space.leases.end(self.lease)
        await send_with_retries(send, f"failed to release {self.lease.label}, so its lease will expire")
