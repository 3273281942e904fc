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

from runstate._operations.background_retry import tell
from runstate._operations.lease_guard import Block
from runstate._runtime import clock
from runstate._runtime.loop import awaited, private_loop, waited
from runstate._session.lease import Hold, HoldView
from runstate._session.session import Space
from runstate._transport.retrying import given
from runstate.errors import ConflictError, LeaseLostError, RateLimitError, RunstateError, TimeoutError, UnavailableError

LEASE_SECONDS = 30

WAIT_SECONDS_MAX = 30.0  # for which the server keeps a request open
PLACE_SECONDS_MAX = 86_400  # for which a place in line may stay over several requests
IN_LINE = 202  # the answer to a request whose time is up while its place stays
BUSY_SECONDS = 1.0  # until a plan's number of agents at once is asked for again
EARLY_SECONDS = 0.5  # a wait that ends sooner than asked for, by more than this, was cut short by its node
OVERTIME_SECONDS = 2.0  # by which a wait may be late, in case a repeat through another node is under way
ARRIVAL_SECONDS = 0.1
REPEAT_SECONDS = 2.0
KNOCK_SECONDS = 0.5
LOOK_AFTER_SECONDS = (0.1, 1.5)  # when the fate of an acquire is looked up; a place in line outlives its client by 1 s

Identity = tuple[str, int]
A = TypeVar("A", bound="AsyncLease")
B = TypeVar("B", bound="BlockingLease")

logger = logging.getLogger("runstate")


@dataclass(frozen=True)
class Wanted:
    """Something to acquire, once.

    what: for people, such as `claim 'file:a'`. path, body: of the request that acquires it, below the space; the
    client's identity and the wait are added. busy: the code that says that others have it.
    place: of the answer, where what was acquired is renewed and released (`PLACE/renew`), and which it is.
    listed: what the cluster says is held of it, each with its identity, `holder` and `holderSession`.
    """

    what: str
    path: str
    body: Mapping[str, Any]
    busy: str
    place: Callable[[Mapping[str, Any]], tuple[str, Identity]]
    listed: Callable[[], Awaitable[list[tuple[Identity, Mapping[str, Any]]]]]


@dataclass(frozen=True)
class Held:
    """Something that was acquired. space: settled. answer: to the request that did, with what only the owner knows."""

    space: Space
    hold: Hold
    place: str
    answer: Mapping[str, Any]


async def acquire(space: Space, wanted: Wanted, *, lease_seconds: int, wait: bool, timeout_ms: float) -> Held:
    """Hold it, renewed from now on. wait: in its line, for at most timeout_ms.

    Raises ConflictError (code `wanted.busy`) when others have it, TimeoutError when the wait runs out.
    """
    space, core, time = space.settled(), space.core, asyncio.get_running_loop().time
    body = {**wanted.body, "holder": core.holder, "holderSession": core.session, **given(leaseSeconds=lease_seconds)}
    if not wait:
        return await _ask(space, wanted, body)
    deadline = time() + timeout_ms / 1000
    while True:
        seconds = min(max(deadline - time(), 0.0), PLACE_SECONDS_MAX)
        until, open_seconds = time() + seconds, min(seconds, WAIT_SECONDS_MAX)
        stays = {} if seconds == open_seconds else {"ttlSeconds": math.ceil(seconds)}
        try:
            asking = _ask(space, wanted, {**body, **stays, "waitMs": int(open_seconds * 1000)}, open_seconds)
            return await asyncio.wait_for(asking, deadline - time() + OVERTIME_SECONDS)
        except asyncio.TimeoutError:
            raise _timeout(wanted, timeout_ms) from None
        except (ConflictError, RateLimitError) as error:
            if error.code not in (wanted.busy, "CONCURRENCY_LIMITED"):
                raise
            if time() >= deadline:
                raise _timeout(wanted, timeout_ms) from error
            await asyncio.sleep(_pause(error, until - time()))


def _pause(error: RunstateError, early_seconds: float) -> float:
    """Until asking again. early_seconds: by which the server answered before the wait was over."""
    if error.code == "CONCURRENCY_LIMITED":
        return (error.retry_after or BUSY_SECONDS) * random.uniform(0.75, 1.25)
    return random.uniform(0.05, 0.2) if early_seconds > EARLY_SECONDS else 0.0


def _timeout(wanted: Wanted, timeout_ms: float) -> TimeoutError:
    return TimeoutError(f"{wanted.what}: not free within {timeout_ms:g} ms", code="WAIT_TIMEOUT")


async def _ask(space: Space, wanted: Wanted, body: Mapping[str, Any], hold_seconds: float = 0.0) -> Held:
    idempotency_key = space.new_key()
    try:
        held = await _take(space, wanted, body, idempotency_key, hold_seconds=hold_seconds)
    except (asyncio.CancelledError, UnavailableError) as error:
        if not isinstance(error, UnavailableError) or error.outcome_unknown:
            private_loop().background(_disown(space, wanted, body, idempotency_key))
        raise
    space.acknowledge(idempotency_key)
    return held


async def _take(space: Space, wanted: Wanted, body: Mapping[str, Any], idempotency_key: str, **options: Any) -> Held:
    reply = await space.request("POST", wanted.path, body, idempotency_key=idempotency_key, **options)
    place_ends_at = reply.sent_at + body.get("ttlSeconds", 0)
    while reply.status == IN_LINE:
        if clock.now() >= place_ends_at:  # asked for once more, it would be a new one
            raise ConflictError(f"{wanted.what}: the place in line has ended", code=wanted.busy)
        if clock.now() - reply.sent_at < options["hold_seconds"] - EARLY_SECONDS:
            await asyncio.sleep(random.uniform(0.05, 0.2))
        reply = await space.request("POST", wanted.path, body, idempotency_key=idempotency_key, **options)
    place, identity = wanted.place(reply.body)
    hold = Hold(
        wanted.what,
        space.id,
        f"{place}/renew",
        {"token": reply.body["token"]},
        body.get("leaseSeconds", LEASE_SECONDS),
        reply.sent_at,
        reply.body["leaseExpiresAt"],
        identity,
    )
    await space.leases.begin_waited(hold)
    return Held(space, hold, place, reply.body)


async def _disown(space: Space, wanted: Wanted, body: Mapping[str, Any], idempotency_key: str) -> None:
    """Hand back what the request that nobody saw the answer of was granted, if it was."""
    leases = space.leases
    if "ttlSeconds" in body:
        # Its place may stay where no request stands in it just now. So one does, and goes: then the place goes too.
        with suppress(asyncio.TimeoutError, RunstateError):
            again = _take(space, wanted, body, idempotency_key, hold_seconds=WAIT_SECONDS_MAX)
            await let_go(await asyncio.wait_for(again, KNOCK_SECONDS))
            return
    for seconds in LOOK_AFTER_SECONDS:
        await asyncio.sleep(seconds)
        for identity, row in await wanted.listed():
            ours = (row["holder"], row["holderSession"]) == (body["holder"], body["holderSession"])
            if not ours or leases.has(identity):
                continue
            await asyncio.sleep(ARRIVAL_SECONDS)  # it may be another task's of this client, and on its way
            if not leases.has(identity):
                # If it is this request's, a repeat gets its answer, and with it the token. If it is another's that was
                # left as well, the repeat stands in line, and stays until it is served: left there, it would be granted
                # what nobody knows of.
                waits = body.get("waitMs", 0) / 1000
                repeat = _take(space, wanted, body, idempotency_key, within_seconds=REPEAT_SECONDS, hold_seconds=waits)
                await let_go(await repeat)
                return


async def release(held: Held, observation: Any = None) -> None:
    """Hand it back. When no node takes that it is raised, and told again in the background."""
    try:
        await _release(held, observation)
    except UnavailableError:
        private_loop().background(let_go(held, observation))
        raise


async def let_go(held: Held, observation: Any = None) -> None:
    """Hand back what was worked with; the work is done, whether or not that can be told now."""
    await tell(lambda: _release(held, observation), f"{held.hold.what} is not released, and lapses by itself")


async def _release(held: Held, observation: Any) -> None:
    """At most once. A lost one is handed back too, in case nobody has it, but nobody waits for that."""
    hold, leases = held.hold, held.space.leases
    if hold.ended:
        return
    if hold.is_lost:
        leases.end(hold)
        private_loop().background(_tell_release(held, observation))
        return
    leases.forget(hold)
    try:
        await _tell_release(held, observation)
    except RunstateError:
        leases.let_lapse(hold)  # it can be said again
        raise
    leases.end(hold)


async def _tell_release(held: Held, observation: Any) -> None:
    body = {"token": held.answer["token"]} | ({} if observation is None else {"observation": observation})
    try:
        await held.space.request("POST", f"{held.place}/release", body)
    except LeaseLostError:
        logger.debug("%s was lost before it was released", held.hold.what)


def hand_back(held: Held) -> None:
    """On the private loop: nobody takes it."""
    private_loop().background(let_go(held))


async def _abandon(held: Held) -> None:
    if not held.hold.ended:
        held.space.leases.let_lapse(held.hold)


class LeaseView(HoldView):
    """What both colours of something that is held tell of it, from any thread. generation: rises with every owner."""

    def __init__(self, held: Held) -> None:
        super().__init__(held.hold)
        self._held = held
        self.generation: int = held.answer["generation"]

    def token(self) -> str:
        """The secret that proves ownership; a system outside can ask the cluster whether it is valid still."""
        return str(self._held.answer["token"])

    def __repr__(self) -> str:
        state = "lost" if self.is_lost else "released" if self._hold.ended else "held"
        return f"<{type(self).__name__} {self._hold.what} generation {self.generation} {state}>"


class AsyncLease(LeaseView):
    """Something that is held, for asynchronous code. Renewed until it is released; a context manager that releases it.

    In the block, the task is cancelled when the lease is lost, and the block raises LeaseLostError.
    """

    def __init__(self, held: Held) -> None:
        super().__init__(held)
        self._block: Block | None = None

    async def renew(self, lease_seconds: int | None = None) -> None:
        """Renew it now. lease_seconds: also changes how long each renewal lasts. Raises LeaseLostError."""
        await awaited(self._held.space.leases.renew(self._hold, lease_seconds))

    async def release(self, observation: Any = None) -> None:
        """Hand it to the next. observation: any JSON value for those who come after, at most 64 KiB.

        Releasing again, or what is lost, does nothing. Raises UnavailableError when no node takes it: then it is told
        again in the background, and may be tried again here.
        """
        await awaited(release(self._held, observation), insist=True)

    async def aclose(self) -> None:
        """Renew it no more, and let it lapse."""
        await awaited(_abandon(self._held))

    async def __aenter__(self: A) -> A:
        self._block = Block(self._hold)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        assert self._block is not None
        loss = self._hold.loss() if self._block.leave(kind) else None
        await awaited(let_go(self._held), insist=True)
        if loss is not None:
            raise loss from loss.__cause__


class BlockingLease(LeaseView):
    """Something that is held, for blocking code. Renewed until it is released; a context manager that releases it.

    Blocking code cannot be interrupted: look at `signal` in long work. The block raises LeaseLostError at its end.
    """

    def renew(self, lease_seconds: int | None = None) -> None:
        """As `AsyncLease.renew`."""
        waited(self._held.space.leases.renew(self._hold, lease_seconds))

    def release(self, observation: Any = None) -> None:
        """As `AsyncLease.release`."""
        waited(release(self._held, observation), insist=True)

    def close(self) -> None:
        """Renew it no more, and let it lapse."""
        waited(_abandon(self._held))

    def __enter__(self: B) -> B:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        loss = self._hold.loss() if kind is None and self._hold.is_lost else None
        waited(let_go(self._held), insist=True)
        if loss is not None:
            raise loss from loss.__cause__
