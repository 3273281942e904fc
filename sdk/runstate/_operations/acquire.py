"""What handles hold under a lease, a claim or slots of a pool: how it is acquired and handed back, and what it tells.

Whatever becomes of a caller, nothing stays behind that nobody knows of: what arrives when nobody takes it is handed
back, and after an acquire whose outcome was not seen the cluster is asked, and what was granted is handed back.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from types import TracebackType
from typing import Any, TypeVar

from runstate._operations.background_retry import send_with_retries
from runstate._operations.lease_guard import LeaseGuard
from runstate._runtime import clock
from runstate._runtime.loop import private_loop, run_async, run_sync
from runstate._session.lease import HoldView, Lease
from runstate._session.session import Space
from runstate._transport.retrying import drop_none
from runstate.errors import ConflictError, LeaseLostError, RateLimitError, RunstateError, TimeoutError, UnavailableError

LEASE_SECONDS = 30

WAIT_SECONDS_MAX = 30.0  # for which the server keeps a request open
WAITER_TTL_SECONDS_MAX = 86_400  # for which a place in line may stay over several requests
STILL_WAITING = 202  # the answer to a request whose time is up while its place stays
BUSY_SECONDS = 1.0  # until a plan's number of agents at once is asked for again
EARLY_SECONDS = 0.5  # a wait that ends sooner than asked for, by more than this, was cut short by its node
OVERTIME_SECONDS = 2.0  # by which a wait may be late, in case a repeat through another node is under way
ARRIVAL_SECONDS = 0.1
RETRY_TIMEOUT_SECONDS = 2.0
REJOIN_SECONDS = 0.5
ORPHAN_CHECK_SECONDS = (
    0.1,
    1.5,
)  # when the fate of an acquire is looked up; a place in line outlives its client by 1 s

Identity = tuple[str, int]
A = TypeVar("A", bound="AsyncLease")
B = TypeVar("B", bound="BlockingLease")

logger = logging.getLogger("runstate")


@dataclass(frozen=True)
class AcquireRequest:
    """Something to acquire, once.

    what: for people, such as `claim 'file:a'`. path, body: of the request that acquires it, below the space; the
    client's identity and the wait are added. busy: the code that says that others have it.
    place: of the answer, where what was acquired is renewed and released (`PLACE/renew`), and which it is.
    listed: what the cluster says is held of it, each with its identity, `holder` and `holderSession`.
    """

    label: str
    path: str
    body: Mapping[str, Any]
    busy_code: str
    locate: Callable[[Mapping[str, Any]], tuple[str, Identity]]
    list_holders: Callable[[], Awaitable[list[tuple[Identity, Mapping[str, Any]]]]]


@dataclass(frozen=True)
class Acquisition:
    """Something that was acquired. space: settled. answer: to the request that did, with what only the owner knows."""

    space: Space
    lease: Lease
    path: str
    response: Mapping[str, Any]


async def acquire(
    space: Space, wanted: AcquireRequest, *, lease_seconds: int, wait: bool, timeout_ms: float
) -> Acquisition:
    """Hold it, renewed from now on. wait: in its line, for at most timeout_ms.

    Raises ConflictError (code `wanted.busy`) when others have it, TimeoutError when the wait runs out.
    """
    space, core, time = space.pin(), space.session, asyncio.get_running_loop().time
    body = {**wanted.body, "holder": core.holder, "holderSession": core.id, **drop_none(leaseSeconds=lease_seconds)}
    if not wait:
        return await _acquire_once(space, wanted, body)
    deadline = time() + timeout_ms / 1000
    while True:
        seconds = min(max(deadline - time(), 0.0), WAITER_TTL_SECONDS_MAX)
        until, open_seconds = time() + seconds, min(seconds, WAIT_SECONDS_MAX)
        stays = {} if seconds == open_seconds else {"ttlSeconds": math.ceil(seconds)}
        try:
            asking = _acquire_once(space, wanted, {**body, **stays, "waitMs": int(open_seconds * 1000)}, open_seconds)
            return await asyncio.wait_for(asking, deadline - time() + OVERTIME_SECONDS)
        except asyncio.TimeoutError:
            raise _timeout(wanted, timeout_ms) from None
        except (ConflictError, RateLimitError) as error:
            if error.code not in (wanted.busy_code, "CONCURRENCY_LIMITED"):
                raise
            if time() >= deadline:
                raise _timeout(wanted, timeout_ms) from error
            await asyncio.sleep(_pause(error, until - time()))


def _pause(error: RunstateError, early_seconds: float) -> float:
    """Until asking again. early_seconds: by which the server answered before the wait was over."""
    if error.code == "CONCURRENCY_LIMITED":
        return (error.retry_after or BUSY_SECONDS) * random.uniform(0.75, 1.25)
    return random.uniform(0.05, 0.2) if early_seconds > EARLY_SECONDS else 0.0


def _timeout(wanted: AcquireRequest, timeout_ms: float) -> TimeoutError:
    return TimeoutError(f"{wanted.label}: not free within {timeout_ms:g} ms", code="WAIT_TIMEOUT")


async def _acquire_once(
    space: Space, wanted: AcquireRequest, body: Mapping[str, Any], hold_seconds: float = 0.0
) -> Acquisition:
    idempotency_key = space.new_key()
    try:
        held = await _send_acquire(space, wanted, body, idempotency_key, hold_seconds=hold_seconds)
    except (asyncio.CancelledError, UnavailableError) as error:
        if not isinstance(error, UnavailableError) or error.outcome_unknown:
            private_loop().spawn(_release_orphan(space, wanted, body, idempotency_key))
        raise
    space.acknowledge(idempotency_key)
    return held


async def _send_acquire(
    space: Space, wanted: AcquireRequest, body: Mapping[str, Any], idempotency_key: str, **options: Any
) -> Acquisition:
    reply = await space.request("POST", wanted.path, body, idempotency_key=idempotency_key, **options)
    place_ends_at = reply.sent_at + body.get("ttlSeconds", 0)
    while reply.status == STILL_WAITING:
        if clock.now() >= place_ends_at:  # asked for once more, it would be a new one
            raise ConflictError(f"{wanted.label}: the place in line has ended", code=wanted.busy_code)
        if clock.now() - reply.sent_at < options["hold_seconds"] - EARLY_SECONDS:
            await asyncio.sleep(random.uniform(0.05, 0.2))
        reply = await space.request("POST", wanted.path, body, idempotency_key=idempotency_key, **options)
    place, identity = wanted.locate(reply.body)
    hold = Lease(
        wanted.label,
        space.id,
        f"{place}/renew",
        {"token": reply.body["token"]},
        body.get("leaseSeconds", LEASE_SECONDS),
        reply.sent_at,
        reply.body["leaseExpiresAt"],
        identity,
    )
    await space.leases.begin_after_wait(hold)
    return Acquisition(space, hold, place, reply.body)


async def _release_orphan(space: Space, wanted: AcquireRequest, body: Mapping[str, Any], idempotency_key: str) -> None:
    """Hand back what the request that nobody saw the answer of was granted, if it was."""
    leases = space.leases
    if "ttlSeconds" in body:
        # Its place may stay where no request stands in it just now. So one does, and goes: then the place goes too.
        with suppress(asyncio.TimeoutError, RunstateError):
            again = _send_acquire(space, wanted, body, idempotency_key, hold_seconds=WAIT_SECONDS_MAX)
            await release_quietly(await asyncio.wait_for(again, REJOIN_SECONDS))
            return
    for seconds in ORPHAN_CHECK_SECONDS:
        await asyncio.sleep(seconds)
        for identity, row in await wanted.list_holders():
            ours = (row["holder"], row["holderSession"]) == (body["holder"], body["holderSession"])
            if not ours or leases.has(identity):
                continue
            await asyncio.sleep(ARRIVAL_SECONDS)  # it may be another task's of this client, and on its way
            if not leases.has(identity):
                # If it is this request's, a repeat gets its answer, and with it the token. If it is another's that was
                # left as well, the repeat stands in line, and stays until it is served: left there, it would be granted
                # what nobody knows of.
                waits = body.get("waitMs", 0) / 1000
                repeat = _send_acquire(
                    space, wanted, body, idempotency_key, within_seconds=RETRY_TIMEOUT_SECONDS, hold_seconds=waits
                )
                await release_quietly(await repeat)
                return


async def release(held: Acquisition, observation: Any = None) -> None:
    """Hand it back. When no node takes that it is raised, and told again in the background."""
    try:
        await _release(held, observation)
    except UnavailableError:
        private_loop().spawn(release_quietly(held, observation))
        raise


async def release_quietly(held: Acquisition, observation: Any = None) -> None:
    """Hand back what was worked with; the work is done, whether or not that can be told now."""
    await send_with_retries(
        lambda: _release(held, observation), f"{held.lease.label} is not released, and lapses by itself"
    )


async def _release(held: Acquisition, observation: Any) -> None:
    """At most once. A lost one is handed back too, in case nobody has it, but nobody waits for that."""
    hold, leases = held.lease, held.space.leases
    if hold.ended:
        return
    if hold.is_lost:
        leases.end(hold)
        private_loop().spawn(_send_release(held, observation))
        return
    leases.untrack(hold)
    try:
        await _send_release(held, observation)
    except RunstateError:
        leases.let_expire(hold)  # it can be said again
        raise
    leases.end(hold)


async def _send_release(held: Acquisition, observation: Any) -> None:
    body = {"token": held.response["token"]} | ({} if observation is None else {"observation": observation})
    try:
        await held.space.request("POST", f"{held.path}/release", body)
    except LeaseLostError:
        logger.debug("%s was lost before it was released", held.lease.label)


def release_in_background(held: Acquisition) -> None:
    """On the private loop: nobody takes it."""
    private_loop().spawn(release_quietly(held))


async def _abandon(held: Acquisition) -> None:
    if not held.lease.ended:
        held.space.leases.let_expire(held.lease)


class LeaseView(HoldView):
    """What both colours of something that is held tell of it, from any thread. generation: rises with every owner."""

    def __init__(self, held: Acquisition) -> None:
        super().__init__(held.lease)
        self._acquisition = held
        self.generation: int = held.response["generation"]

    def token(self) -> str:
        """The secret that proves ownership; a system outside can ask the cluster whether it is valid still."""
        return str(self._acquisition.response["token"])

    def __repr__(self) -> str:
        state = "lost" if self.is_lost else "released" if self._lease.ended else "held"
        return f"<{type(self).__name__} {self._lease.label} generation {self.generation} {state}>"


class AsyncLease(LeaseView):
    """Something that is held, for asynchronous code. Renewed until it is released; a context manager that releases it.

    In the block, the task is cancelled when the lease is lost, and the block raises LeaseLostError.
    """

    def __init__(self, held: Acquisition) -> None:
        super().__init__(held)
        self._guard: LeaseGuard | None = None

    async def renew(self, lease_seconds: int | None = None) -> None:
        """Renew it now. lease_seconds: also changes how long each renewal lasts. Raises LeaseLostError."""
        await run_async(self._acquisition.space.leases.renew(self._lease, lease_seconds))

    async def release(self, observation: Any = None) -> None:
        """Hand it to the next. observation: any JSON value for those who come after, at most 64 KiB.

        Releasing again, or what is lost, does nothing. Raises UnavailableError when no node takes it: then it is told
        again in the background, and may be tried again here.
        """
        await run_async(release(self._acquisition, observation), insist=True)

    async def aclose(self) -> None:
        """Renew it no more, and let it lapse."""
        await run_async(_abandon(self._acquisition))

    async def __aenter__(self: A) -> A:
        self._guard = LeaseGuard(self._lease)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        assert self._guard is not None
        loss = self._lease.lost_error() if self._guard.leave(kind) else None
        await run_async(release_quietly(self._acquisition), insist=True)
        if loss is not None:
            raise loss from loss.__cause__


class BlockingLease(LeaseView):
    """Something that is held, for blocking code. Renewed until it is released; a context manager that releases it.

    Blocking code cannot be interrupted: look at `signal` in long work. The block raises LeaseLostError at its end.
    """

    def renew(self, lease_seconds: int | None = None) -> None:
        """As `AsyncLease.renew`."""
        run_sync(self._acquisition.space.leases.renew(self._lease, lease_seconds))

    def release(self, observation: Any = None) -> None:
        """As `AsyncLease.release`."""
        run_sync(release(self._acquisition, observation), insist=True)

    def close(self) -> None:
        """Renew it no more, and let it lapse."""
        run_sync(_abandon(self._acquisition))

    def __enter__(self: B) -> B:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        loss = self._lease.lost_error() if kind is None and self._lease.is_lost else None
        run_sync(release_quietly(self._acquisition), insist=True)
        if loss is not None:
            raise loss from loss.__cause__
