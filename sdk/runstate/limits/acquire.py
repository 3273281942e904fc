"""Acquire claims, pool slots and holds, and release the first two.

A cancelled caller must not leave a lease behind. A grant that arrives after its caller has gone is released. If the
outcome of an acquire is unknown, a background task withdraws the request. Where the server has no such operation, the
task checks whether the request was granted, and releases the grant.
"""

from __future__ import annotations

import asyncio
import builtins
import logging
import math
import random
from collections.abc import Awaitable, Callable, Mapping
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from types import TracebackType
from typing import Any, Self

from runstate._core.runtime import clock
from runstate._core.runtime.frame_leases import FrameLease
from runstate._core.runtime.loop import private_loop, run_async, run_sync
from runstate._core.session.background_retry import end_in_time, send_with_retries
from runstate._core.session.lease import STRETCHED_SECONDS, Lease, LeaseState
from runstate._core.session.lease_renewer import RENEW_SHARE, SLOW_SECONDS
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none
from runstate._core.transport.writes import STILL_WAITING
from runstate._core.waits import deadlocks
from runstate._core.work.endings import send_end
from runstate._core.work.job_context import JOB, until_attempt_ends
from runstate._core.work.lease_guard import LeaseGuard
from runstate.errors import (
    AuthError,
    ConflictError,
    DeadlockError,
    LeaseLostError,
    RateLimitError,
    RunstateError,
    TimeoutError,
    UnavailableError,
)

WAIT_SECONDS_MAX = 30.0  # the server's limit on a long poll
WAITER_TTL_SECONDS_MAX = 86_400  # how long a waiter can keep its position across long polls
BUSY_SECONDS = 1.0  # default delay before retrying after CONCURRENCY_LIMITED
EARLY_SECONDS = 0.5  # a long poll that returns this much too early was cut short by its node
OVERTIME_SECONDS = 2.0  # grace period after the timeout, for a retry in flight through another node
EXTENSION_MS = 10_000  # how long a waiter that outlasts a `DefaultTimeout` waits before it looks again
ARRIVAL_SECONDS = 0.1
RETRY_TIMEOUT_SECONDS = 2.0
REJOIN_SECONDS = 0.5
LEAVE_SECONDS = 3.0  # how long the victim of a deadlock waits for its waiter to be removed
ORPHAN_CHECK_SECONDS = (0.1, 1.5)  # delays before checking for an orphan; a waiter outlives its client by 1 s
REJECTIONS = ("INSUFFICIENT_BUDGET", "NOT_FOUND", "VALIDATION_FAILED")  # codes after which a request holds nothing

Identity = tuple[str, int]

logger = logging.getLogger("runstate")


class DefaultTimeout(int):
    """A timeout in milliseconds that the program has not chosen.

    The default timeouts suit a lease of 30 seconds. A stretched one blocks its resource for up to two minutes, so a
    waiter outlasts this timeout while a dead holder has such a lease.
    """


@dataclass(frozen=True)
class AcquireRequest:
    """Describes how to acquire one resource.

    Attributes:
        label: Names the resource in messages, such as `claim 'file:a'`.
        path: The path of the request, relative to the space.
        body: Its body. `acquire` adds the holder, the lease duration and the wait.
        busy_code: The error code that means other clients hold the resource.
        locate: Maps a response to the lease's identity and the path under which `/renew` and `/release` are found.
        list_holders: Fetches the current leases, each as its identity and a row with `holder` and `holderSession`.
            Not needed with `withdraw_path`.
        target: Names the resource for `deadlocks.waiting`. Without it, the wait is not checked for deadlocks.
        withdraw_path: The operation that undoes the request, given its idempotency key.
        explain: Maps the details of the last `busy_code` error, which may be empty, to the cause of a timeout.
        is_blocked_by_overdue: Fetches whether the resource will be free once its overdue leases have expired. While
            that is so, a wait with a `DefaultTimeout` continues.
    """

    label: str
    path: str
    body: Mapping[str, Any]
    busy_code: str
    locate: Callable[[Mapping[str, Any]], tuple[str, Identity]]
    list_holders: Callable[[], Awaitable[list[tuple[Identity, Mapping[str, Any]]]]] | None = None
    target: Mapping[str, Any] | None = None
    withdraw_path: str | None = None
    explain: Callable[[Mapping[str, Any]], str] | None = None
    is_blocked_by_overdue: Callable[[], Awaitable[bool]] | None = None


@dataclass(frozen=True)
class Acquisition:
    """An acquired resource.

    Attributes:
        space: The pinned space.
        lease: The lease on the resource.
        path: The path under which `/renew` and `/release` are found.
        response: The body of the acquire response, including the token.
    """

    space: Space
    lease: Lease
    path: str
    response: Mapping[str, Any]


async def acquire(
    space: Space, request: AcquireRequest, *, lease_seconds: int | None, wait: bool, timeout_ms: float
) -> Acquisition:
    """Acquire a resource and start renewing its lease.

    Raises:
        ConflictError: `wait` is false and the resource is in use. The code is `request.busy_code`.
        TimeoutError: `wait` is true and the resource was not granted within `timeout_ms`.
        DeadlockError: `wait` is true and the resource is held by work that waits for the caller.
    """
    session = space.session
    space = space.pin()
    time = asyncio.get_running_loop().time
    body = {
        **request.body,
        "holder": session.holder,
        "holderSession": session.id,
        **drop_none(leaseSeconds=lease_seconds),
    }
    cleanups: list[asyncio.Task[None]] = []
    if not wait:
        return await _acquire_once(space, request, body, cleanups)
    deadline = time() + timeout_ms / 1000
    try:
        watched = (
            nullcontext() if request.target is None else deadlocks.waiting(space, request.target, timeout_ms / 1000)
        )
        with until_attempt_ends(), watched:
            return await _wait_and_acquire(space, request, body, cleanups, timeout_ms)
    except DeadlockError:
        if cleanups:  # leave the wait queue first, or what the caller releases next would go to its own waiter
            await asyncio.wait(cleanups, timeout=min(deadline - time(), LEAVE_SECONDS))
        raise


async def _wait_and_acquire(
    space: Space,
    request: AcquireRequest,
    body: Mapping[str, Any],
    cleanups: list[asyncio.Task[None]],
    timeout_ms: float,
) -> Acquisition:
    time = asyncio.get_running_loop().time
    deadline = time() + timeout_ms / 1000
    shortage: Mapping[str, Any] = {}
    while True:
        seconds = min(max(deadline - time(), 0.0), WAITER_TTL_SECONDS_MAX)
        until = time() + seconds
        open_seconds = min(seconds, WAIT_SECONDS_MAX)
        stays = {} if seconds == open_seconds else {"ttlSeconds": math.ceil(seconds)}
        try:
            fields = {**body, **stays, "waitMs": int(open_seconds * 1000)}
            attempt = _acquire_once(
                space, request, fields, cleanups, long_poll_seconds=open_seconds, busy_until=deadline
            )
            return await asyncio.wait_for(attempt, deadline - time() + OVERTIME_SECONDS)
        except builtins.TimeoutError:
            raise _timeout(request, timeout_ms, shortage) from None
        except (ConflictError, RateLimitError) as error:
            if error.code not in (request.busy_code, "CONCURRENCY_LIMITED"):
                raise
            if error.code == request.busy_code:
                shortage = error.details or shortage
            if time() >= deadline:
                if error.code != request.busy_code or not await _waits_on(request, timeout_ms):
                    raise _timeout(request, timeout_ms, shortage) from error
                deadline = time() + EXTENSION_MS / 1000
            await asyncio.sleep(_pause(error, until - time()))


async def _waits_on(request: AcquireRequest, timeout_ms: float) -> bool:
    """Return whether a wait continues after its timeout. It does not if the holders cannot be read promptly."""
    if request.is_blocked_by_overdue is not None and isinstance(timeout_ms, DefaultTimeout):
        with suppress(asyncio.TimeoutError, RunstateError):
            return await asyncio.wait_for(request.is_blocked_by_overdue(), OVERTIME_SECONDS)
    return False


def is_overdue(holder: Mapping[str, Any], now: float) -> bool:
    """Return whether a claim or grant has a stretched lease that has missed its renewal."""
    if holder.get("leaseSeconds") != STRETCHED_SECONDS:
        return False
    left_seconds = datetime.fromisoformat(holder["leaseExpiresAt"]).timestamp() - now
    return left_seconds < STRETCHED_SECONDS * (1 - RENEW_SHARE) - SLOW_SECONDS


def _pause(error: RunstateError, early_seconds: float) -> float:
    """Return the delay before a retry. `early_seconds` is how much of the long poll remained when it returned."""
    if error.code == "CONCURRENCY_LIMITED":
        return (error.retry_after or BUSY_SECONDS) * random.uniform(0.75, 1.25)
    return random.uniform(0.05, 0.2) if early_seconds > EARLY_SECONDS else 0.0


def _timeout(request: AcquireRequest, timeout_ms: float, shortage: Mapping[str, Any]) -> TimeoutError:
    cause, details = ("", None) if request.explain is None else (f": {request.explain(shortage)}", shortage)
    return TimeoutError(
        f"failed to acquire {request.label} within {timeout_ms:g} ms{cause}; retry, or allow a longer timeout",
        code="WAIT_TIMEOUT",
        details=details,
    )


async def _acquire_once(
    space: Space,
    request: AcquireRequest,
    body: Mapping[str, Any],
    cleanups: list[asyncio.Task[None]],
    **options: float,
) -> Acquisition:
    """Send one acquire request, or another if its lease expires in transit.

    If the caller does not get the grant, add the task that cleans up after the request to `cleanups`.
    """
    while True:
        idempotency_key = space.new_key()
        acquisition = None
        try:
            acquisition = await _request_grant(space, request, body, idempotency_key, **options)
            await space.outlast_outage(partial(space.leases.begin_after_wait, acquisition.lease))
        except (asyncio.CancelledError, RunstateError) as error:
            may_hold = body.get("waitMs") or space.is_in_doubt(idempotency_key)
            if acquisition is None and not (may_hold and _needs_cleanup(request, error)):
                raise
            cleanup = asyncio.create_task(_clean_up(space, request, body, idempotency_key, acquisition))
            cleanups.append(cleanup)
            private_loop().spawn(asyncio.wait_for(cleanup, None))  # logs a failure, and delays shutdown
            if acquisition is None or not isinstance(error, LeaseLostError):
                raise
            await asyncio.wait([cleanup])  # an expired hold counts against its budgets until it is withdrawn
        else:
            space.acknowledge(idempotency_key)
            return acquisition


async def _request_grant(
    space: Space, request: AcquireRequest, body: Mapping[str, Any], idempotency_key: str, **options: Any
) -> Acquisition:
    send = partial(space.request, "POST", request.path, body, idempotency_key=idempotency_key, **options)
    reply = await send(may_share="ttlSeconds" in body and request.withdraw_path is not None)
    sent_at = reply.sent_at
    waiter_expires_at = reply.sent_at + body.get("ttlSeconds", 0)
    while reply.status == STILL_WAITING:
        if clock.now() >= waiter_expires_at:  # another request would create a new waiter
            expired = f"{request.label}: the position in the wait queue expired"
            raise ConflictError(expired, code=request.busy_code, details=reply.body.get("shortage"))
        if clock.now() - reply.sent_at < options.get("long_poll_seconds", 0.0) - EARLY_SECONDS:
            await asyncio.sleep(random.uniform(0.05, 0.2))
        # An attempt without a response may have got the grant, which the next request would only replay.
        if not reply.in_doubt:
            sent_at = clock.now()  # not the reply's, because the waiter can be served while this request is being shed
        reply = await send()
    seconds = body.get("leaseSeconds")
    return record_grant(space, request.label, request.locate(reply.body), seconds, reply.body, sent_at)


def record_grant(
    space: Space,
    label: str,
    location: tuple[str, Identity],
    seconds: int | None,
    response: Mapping[str, Any],
    sent_at: float,
) -> Acquisition:
    """Return the acquisition for an acquire response. Its lease is not renewed yet. See `AcquireRequest.locate`."""
    path, identity = location
    token, expires_at = {"token": response["token"]}, response["leaseExpiresAt"]
    lease = Lease(label, space.id, f"{path}/renew", token, seconds, sent_at, expires_at, identity)
    lease.grant_ids = [grant["grantId"] for grant in response.get("grants", ())]
    if (job := JOB.get()) is not None:
        job.resources.add(lease)
    return Acquisition(space, lease, path, response)


def _needs_cleanup(request: AcquireRequest, error: BaseException) -> bool:
    """Return whether a request that ended with this error may have left a grant or a waiter."""
    if not isinstance(error, RunstateError):
        return True
    if request.withdraw_path is None:
        return isinstance(error, UnavailableError) and error.outcome_unknown
    # Any other error can follow a long poll that kept its position. Withdrawing is always safe.
    return not (isinstance(error, AuthError) or (error.status and error.code in (request.busy_code, *REJECTIONS)))


async def _clean_up(
    space: Space, request: AcquireRequest, body: Mapping[str, Any], idempotency_key: str, granted: Acquisition | None
) -> None:
    if (path := request.withdraw_path) is not None:
        await send_with_retries(
            lambda: space.request("POST", path, {"idempotencyKey": idempotency_key}),
            f"failed to withdraw the request for {request.label}, so anything that it acquired will expire",
        )
    elif granted is not None:
        await send_with_retries(
            lambda: _send_release(granted, None), f"failed to release {request.label}, so its lease will expire"
        )
    else:
        await _release_orphan(space, request, body, idempotency_key)


async def _release_orphan(space: Space, request: AcquireRequest, body: Mapping[str, Any], idempotency_key: str) -> None:
    """Release whatever was granted to a request whose response the caller never saw."""
    assert request.list_holders is not None
    leases = space.leases
    if "ttlSeconds" in body:
        # The waiter can persist between long polls. Resume the poll and disconnect, which removes the waiter.
        with suppress(asyncio.TimeoutError, RunstateError):
            again = _send_acquire(space, request, body, idempotency_key, long_poll_seconds=WAIT_SECONDS_MAX)
            await release_quietly(await asyncio.wait_for(again, REJOIN_SECONDS))
            return
    for seconds in ORPHAN_CHECK_SECONDS:
        await asyncio.sleep(seconds)
        for identity, row in await request.list_holders():
            ours = (row["holder"], row["holderSession"]) == (body["holder"], body["holderSession"])
            if not ours or leases.has(identity):
                continue
            await asyncio.sleep(ARRIVAL_SECONDS)  # it may be in flight to another task of this client
            if not leases.has(identity):
                # If the grant belongs to this request, resending it replays the response with the token. If it belongs
                # to another abandoned request, the resent one joins the wait queue. It must then wait for its grant,
                # which would otherwise become another orphan.
                waits = body.get("waitMs", 0) / 1000
                resent = _send_acquire(
                    space, request, body, idempotency_key, within_seconds=RETRY_TIMEOUT_SECONDS, long_poll_seconds=waits
                )
                await release_quietly(await resent)
                return


async def _send_acquire(
    space: Space, request: AcquireRequest, body: Mapping[str, Any], idempotency_key: str, **options: Any
) -> Acquisition:
    acquisition = await _request_grant(space, request, body, idempotency_key, **options)
    await space.leases.begin_after_wait(acquisition.lease)
    return acquisition


async def release(acquisition: Acquisition, observation: Any = None) -> None:
    """Release a resource. If the cluster is unavailable, raise UnavailableError and retry in the background."""
    try:
        await _release(acquisition, observation)
    except UnavailableError:
        private_loop().spawn(release_quietly(acquisition, observation))
        raise


async def release_quietly(acquisition: Acquisition, observation: Any = None) -> None:
    """Release a resource after its work is done. Failures are retried in the background or logged, not raised."""
    failure = f"failed to release {acquisition.lease.label}, so its lease will expire"
    await end_in_time(partial(send_with_retries, partial(_release, acquisition, observation), failure))


def release_in_background(acquisition: Acquisition) -> None:
    """Release a resource whose caller has gone. Call this on the private loop."""
    private_loop().spawn(release_quietly(acquisition))


async def _release(acquisition: Acquisition, observation: Any) -> None:
    """Release at most once. A lost lease is released in the background, in case the cluster still counts it as held."""
    lease, leases = acquisition.lease, acquisition.space.leases
    if lease.ended:
        return
    if lease.is_lost:
        leases.end(lease)
        private_loop().spawn(_send_release(acquisition, observation))
        return
    leases.untrack(lease)
    lease.finishing = True
    try:
        await _send_release(acquisition, observation)
    except RunstateError:
        leases.let_expire(lease)  # the release can be retried
        raise
    finally:
        lease.finishing = False
    leases.end(lease)


async def _send_release(acquisition: Acquisition, observation: Any) -> None:
    body = {"token": acquisition.response["token"]} | ({} if observation is None else {"observation": observation})
    space, path = acquisition.space, f"{acquisition.path}/release"
    try:
        if "grantId" in acquisition.response:
            await send_end(space, "releaseGrant", path, body, grantId=acquisition.response["grantId"])
        else:
            await space.request("POST", path, body)
    except LeaseLostError:
        logger.debug("%s was lost before it was released", acquisition.lease.label)


async def _abandon(acquisition: Acquisition) -> None:
    if not acquisition.lease.ended:
        acquisition.space.leases.let_expire(acquisition.lease)


class LeaseView(LeaseState):
    """The state of a lease on a claim or on pool slots. It can be read from any thread.

    Attributes:
        generation: A number for fencing, which increases with each new owner.
    """

    def __init__(self, acquisition: Acquisition) -> None:
        super().__init__(acquisition.lease)
        self._acquisition = acquisition
        self._hold = FrameLease(acquisition.lease)
        self.generation: int = acquisition.response["generation"]

    def token(self) -> str:
        """Return the secret token that proves ownership of the lease.

        An external system can ask the cluster whether the token is still valid.
        """
        return str(self._acquisition.response["token"])

    def __repr__(self) -> str:
        state = "lost" if self.is_lost else "released" if self._lease.ended else "held"
        return f"<{type(self).__name__} {self._lease.label} generation {self.generation} {state}>"


class AsyncLease(LeaseView):
    """A lease that the client renews in the background until it is released.

    Use it in an `async with` block to release it at the end. If the lease is lost, the task is cancelled and the block
    raises `LeaseLostError`.
    """

    def __init__(self, acquisition: Acquisition) -> None:
        super().__init__(acquisition)
        self._guard: LeaseGuard | None = None

    async def renew(self, lease_seconds: int | None = None) -> None:
        """Renew the lease now.

        Args:
            lease_seconds: The duration of this renewal and all later ones, in seconds. Defaults to the current
                duration.

        Raises:
            LeaseLostError: The lease is lost.
            UnavailableError: No node served the request in time.
        """
        await run_async(self._acquisition.space.leases.renew(self._lease, lease_seconds))

    async def release(self, observation: Any = None) -> None:
        """Release the lease, so that the next waiter can acquire the resource.

        It is safe to release a lease twice, or one that is lost.

        Args:
            observation: A JSON value of up to 64 KiB to record with the release. Later owners of a claim can read it.

        Raises:
            UnavailableError: No node served the request in time. The client keeps retrying in the background, and you
                can also call `release` again.
        """
        await run_async(release(self._acquisition, observation), shield=True)

    async def aclose(self) -> None:
        """Stop renewing the lease and let it expire, without releasing it."""
        await run_async(_abandon(self._acquisition))

    async def __aenter__(self) -> Self:
        self._guard = LeaseGuard(self._lease)
        self._hold.__enter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        assert self._guard is not None
        self._hold.__exit__()
        loss = self._lease.lost_error() if self._guard.leave(kind) else None
        await run_async(release_quietly(self._acquisition), shield=True)
        if loss is not None:
            raise loss from loss.__cause__


class BlockingLease(LeaseView):
    """A lease that the client renews in the background until it is released.

    Use it in a `with` block to release it at the end. Synchronous code cannot be cancelled, so check `signal` during
    long work. If the lease was lost, the block raises `LeaseLostError` at its end.
    """

    def renew(self, lease_seconds: int | None = None) -> None:
        """Renew the lease now. See `AsyncLease.renew`."""
        run_sync(self._acquisition.space.leases.renew(self._lease, lease_seconds))

    def release(self, observation: Any = None) -> None:
        """Release the lease. See `AsyncLease.release`."""
        run_sync(release(self._acquisition, observation), shield=True)

    def close(self) -> None:
        """Stop renewing the lease and let it expire, without releasing it."""
        run_sync(_abandon(self._acquisition))

    def __enter__(self) -> Self:
        self._hold.__enter__()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._hold.__exit__()
        loss = self._lease.lost_error() if kind is None and self._lease.is_lost else None
        run_sync(release_quietly(self._acquisition), shield=True)
        if loss is not None:
            raise loss from loss.__cause__
