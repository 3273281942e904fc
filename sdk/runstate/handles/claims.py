"""Claims: exclusive ownership of a key within a run, leased, renewed by the client, with a fencing number.

    async with run.claim("file:report.md") as lease:
        write_report(fence=lease.generation)

`generation` rises by one with every owner of the key. A system outside that remembers the highest it has seen, and
refuses lower ones, cannot be written to by an owner that was lost without knowing it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from types import TracebackType
from typing import Any, Literal, TypedDict, TypeVar, cast, overload

from runstate._operations.acquire import (
    LEASE_SECONDS,
    AcquireRequest,
    Acquisition,
    AsyncLease,
    BlockingLease,
    Identity,
    acquire,
    release_in_background,
)
from runstate._operations.lease_guard import ContextStack, invoke, is_async
from runstate._runtime.loop import run_async, run_sync
from runstate._runtime.sync_bridge import resolve_awaitable, run_coroutine
from runstate._session.session import Space
from runstate._transport.retrying import quote_segment
from runstate.errors import ConflictError

T = TypeVar("T")

TIMEOUT_MS = 30_000


def _claim_target(space: Space, scope_id: str, key: str) -> AcquireRequest:
    async def listed() -> list[tuple[Identity, Mapping[str, Any]]]:
        rows = (await space.request("GET", "/claims", query={"scopeId": scope_id, "key": key})).body["claims"]
        return [((row["claimId"], row["generation"]), row) for row in rows if row["state"] == "HELD"]

    def place(answer: Mapping[str, Any]) -> tuple[str, Identity]:
        return f"/claims/{quote_segment(key)}", (answer["claimId"], answer["generation"])

    return AcquireRequest(f"claim {key!r}", "/claims", {"key": key, "scopeId": scope_id}, "CLAIM_HELD", place, listed)


class Busy(TypedDict):
    """Somebody else owns the key."""

    kind: Literal["busy"]


class Acquired(TypedDict):
    """The key is ours."""

    kind: Literal["acquired"]
    lease: ClaimLease


class BlockingAcquired(TypedDict):
    """The key is ours."""

    kind: Literal["acquired"]
    lease: BlockingClaimLease


class ClaimLease(AsyncLease):
    """A claim that is held, for asynchronous code."""

    def __init__(self, held: Acquisition) -> None:
        super().__init__(held)
        self.key: str = held.response["key"]


class ClaimRef:
    """A key of a run that can be owned, for asynchronous code. `async with` it is `acquire()`, without waiting."""

    def __init__(self, space: Space, scope_id: str, key: str) -> None:
        self._space = space
        self._entered = ContextStack[ClaimLease]()
        self.scope_id = scope_id
        self.key = key

    async def acquire(
        self, *, lease_seconds: int = LEASE_SECONDS, wait: bool = False, timeout_ms: float = TIMEOUT_MS
    ) -> ClaimLease:
        """Own the key.

        lease_seconds: 1 to 3600, after which it is free if this process dies; it is renewed until it is released.
        wait: stand in the key's line, first come, first served, for at most timeout_ms.
        Raises ConflictError (code CLAIM_HELD) when somebody owns it, WaitTimeoutError when the wait runs out.
        """
        wanted = _claim_target(self._space, self.scope_id, self.key)
        call = acquire(self._space, wanted, lease_seconds=lease_seconds, wait=wait, timeout_ms=timeout_ms)
        return ClaimLease(await run_async(call, release_in_background))

    async def try_acquire(
        self, *, lease_seconds: int = LEASE_SECONDS, wait: bool = False, timeout_ms: float = TIMEOUT_MS
    ) -> Acquired | Busy:
        """As `acquire`, but that somebody owns the key is a result: `{"kind": "busy"}`."""
        try:
            lease = await self.acquire(lease_seconds=lease_seconds, wait=wait, timeout_ms=timeout_ms)
        except ConflictError as error:
            if error.code != "CLAIM_HELD":
                raise
            return {"kind": "busy"}
        return {"kind": "acquired", "lease": lease}

    @overload
    async def run(
        self,
        fn: Callable[[ClaimLease], Awaitable[T]],
        *,
        lease_seconds: int = ...,
        wait: bool = ...,
        timeout_ms: float = ...,
    ) -> T: ...

    @overload
    async def run(
        self, fn: Callable[[ClaimLease], T], *, lease_seconds: int = ..., wait: bool = ..., timeout_ms: float = ...
    ) -> T: ...

    async def run(
        self,
        fn: Callable[[ClaimLease], Any],
        *,
        lease_seconds: int = LEASE_SECONDS,
        wait: bool = False,
        timeout_ms: float = TIMEOUT_MS,
    ) -> Any:
        """Own the key while `fn(lease)` runs, and give what it returns. A plain function runs in a thread.

        Raises as `acquire` does, what `fn` raises, and LeaseLostError when the claim is lost: `fn` is cancelled then,
        and a plain function sees `lease.signal`.
        """
        async with await self.acquire(lease_seconds=lease_seconds, wait=wait, timeout_ms=timeout_ms) as lease:
            return await invoke(fn, lease)

    async def __aenter__(self) -> ClaimLease:
        return await self._entered.push(await self.acquire()).__aenter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self._entered.pop().__aexit__(kind, error, traceback)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._space, self.scope_id, self.key)


class BlockingClaimLease(BlockingLease):
    """A claim that is held, for blocking code."""

    def __init__(self, held: Acquisition) -> None:
        super().__init__(held)
        self.key: str = held.response["key"]


class BlockingClaimRef:
    """A key of a run that can be owned, for blocking code. `with` it is `acquire()`, without waiting."""

    def __init__(self, space: Space, scope_id: str, key: str) -> None:
        self._space = space
        self._entered = ContextStack[BlockingClaimLease]()
        self.scope_id = scope_id
        self.key = key

    def acquire(
        self, *, lease_seconds: int = LEASE_SECONDS, wait: bool = False, timeout_ms: float = TIMEOUT_MS
    ) -> BlockingClaimLease:
        """As `ClaimRef.acquire`."""
        wanted = _claim_target(self._space, self.scope_id, self.key)
        call = acquire(self._space, wanted, lease_seconds=lease_seconds, wait=wait, timeout_ms=timeout_ms)
        return BlockingClaimLease(run_sync(call, release_in_background))

    def try_acquire(
        self, *, lease_seconds: int = LEASE_SECONDS, wait: bool = False, timeout_ms: float = TIMEOUT_MS
    ) -> BlockingAcquired | Busy:
        """As `ClaimRef.try_acquire`."""
        try:
            lease = self.acquire(lease_seconds=lease_seconds, wait=wait, timeout_ms=timeout_ms)
        except ConflictError as error:
            if error.code != "CLAIM_HELD":
                raise
            return {"kind": "busy"}
        return {"kind": "acquired", "lease": lease}

    def run(
        self,
        fn: Callable[[BlockingClaimLease], T],
        *,
        lease_seconds: int = LEASE_SECONDS,
        wait: bool = False,
        timeout_ms: float = TIMEOUT_MS,
    ) -> T:
        """Own the key while `fn(lease)` runs, in this thread, and give what it returns.

        Raises as `acquire` does, what `fn` raises, and LeaseLostError when it returns after the claim was lost. An
        `async def` function runs in a loop of its own, as with `ClaimRef.run`, and its result is given.
        """
        if is_async(fn):
            ref, function = ClaimRef(self._space, self.scope_id, self.key), cast(Callable[[Any], Awaitable[T]], fn)
            return run_coroutine(ref.run(function, lease_seconds=lease_seconds, wait=wait, timeout_ms=timeout_ms))
        with self.acquire(lease_seconds=lease_seconds, wait=wait, timeout_ms=timeout_ms) as lease:
            return cast(T, resolve_awaitable(fn(lease)))

    def __enter__(self) -> BlockingClaimLease:
        return self._entered.push(self.acquire()).__enter__()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._entered.pop().__exit__(kind, error, traceback)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._space, self.scope_id, self.key)
