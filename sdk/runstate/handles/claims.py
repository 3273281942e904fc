"""A claim is a distributed lock: exclusive ownership of a key within a run, under a lease that the client renews.

A lease's `generation` is a number that increases by one with each new owner of the key. To protect an external
system from an owner that has lost its lease, send the generation with each write, and reject any that is lower than the
highest seen.

Example:
    async with run.claim("file:report.md") as lease:
        write_report(fence=lease.generation)
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from types import TracebackType
from typing import Any, Literal, TypedDict, cast, overload

from runstate._core.runtime.blocking import Blocking, blocking, run_call
from runstate._core.runtime.threads import invoke, is_async, resolve_awaitable, run_coroutine
from runstate._core.session.session import Space
from runstate._core.transport.encoding import quote_segment
from runstate._core.work.lease_guard import ContextStack
from runstate.errors import ConflictError
from runstate.limits.acquire import (
    AcquireRequest,
    Acquisition,
    AsyncLease,
    BlockingLease,
    DefaultTimeout,
    Identity,
    acquire,
    is_overdue,
    release_in_background,
)

TIMEOUT_MS = DefaultTimeout(30_000)


class Busy(TypedDict):
    """The result of `ClaimRef.try_acquire` when the key already has an owner."""

    kind: Literal["busy"]


class Acquired(TypedDict):
    """The result of `ClaimRef.try_acquire` when the claim was acquired."""

    kind: Literal["acquired"]
    lease: ClaimLease


class BlockingAcquired(TypedDict):
    """Blocking version of `Acquired`."""

    kind: Literal["acquired"]
    lease: BlockingClaimLease


class ClaimRef:
    """A handle for one key in a run. Returned by `run.claim(key)`.

    As an async context manager, it acquires the claim without waiting and releases it at the end of the block.
    """

    _identified_by = ("scope_id", "key")

    def __init__(self, space: Space, scope_id: str, key: str) -> None:
        self._space = space
        self._entered = ContextStack[ClaimLease]()
        self.scope_id = scope_id
        self.key = key

    async def acquire(
        self, *, lease_seconds: int | None = None, wait: bool = False, timeout_ms: float = TIMEOUT_MS
    ) -> ClaimLease:
        """Acquire the claim. The client renews the lease in the background until it is released.

        Args:
            lease_seconds: The lease duration, from 1 to 3600. If this process dies, the key becomes free when the lease
                expires. By default, it is 30 seconds, or two minutes while the cluster is slow.
            wait: Whether to join the key's FIFO wait queue if it has an owner.
            timeout_ms: The maximum time to wait, in milliseconds. Used only with `wait=True`.

        Raises:
            ConflictError: The key has an owner and `wait` is false (code `CLAIM_HELD`).
            TimeoutError: The key did not become free within `timeout_ms`.
            DeadlockError: The key's owner waits for this call, for example in an enclosing `with` block.
            StoppedError: The run has ended.
        """
        request = claim_target(self._space, self.scope_id, self.key)
        call = acquire(self._space, request, lease_seconds=lease_seconds, wait=wait, timeout_ms=timeout_ms)
        return ClaimLease(await run_call(call, release_in_background))

    async def try_acquire(
        self, *, lease_seconds: int | None = None, wait: bool = False, timeout_ms: float = TIMEOUT_MS
    ) -> Acquired | Busy:
        """Acquire the claim like `acquire`, but return a result instead of raising `ConflictError` if it is held.

        Returns:
            `{"kind": "acquired", "lease": lease}` or `{"kind": "busy"}`.

        Raises:
            TimeoutError: `wait` is true and the key did not become free within `timeout_ms`.
        """
        try:
            lease = await self.acquire(lease_seconds=lease_seconds, wait=wait, timeout_ms=timeout_ms)
        except ConflictError as error:
            if error.code != "CLAIM_HELD":
                raise
            return {"kind": "busy"}
        return {"kind": "acquired", "lease": lease}

    @overload
    async def run[T](
        self,
        fn: Callable[[ClaimLease], Awaitable[T]],
        *,
        lease_seconds: int | None = ...,
        wait: bool = ...,
        timeout_ms: float = ...,
    ) -> T: ...

    @overload
    async def run[T](
        self,
        fn: Callable[[ClaimLease], T],
        *,
        lease_seconds: int | None = ...,
        wait: bool = ...,
        timeout_ms: float = ...,
    ) -> T: ...

    async def run(
        self,
        fn: Callable[[ClaimLease], Any],
        *,
        lease_seconds: int | None = None,
        wait: bool = False,
        timeout_ms: float = TIMEOUT_MS,
    ) -> Any:
        """Call `fn(lease)` while holding the claim, and return its result.

        A synchronous function runs in a thread. The other arguments and errors are those of `acquire`. Exceptions from
        `fn` propagate.

        Raises:
            LeaseLostError: The lease was lost during the call. An async function is cancelled. A synchronous one must
                check `lease.signal`.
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


def claim_target(space: Space, scope_id: str, key: str) -> AcquireRequest:
    """Return the request that acquires a key."""

    async def list_holders() -> list[tuple[Identity, Mapping[str, Any]]]:
        rows = (await space.request("GET", "/claims", query={"scopeId": scope_id, "key": key})).body["claims"]
        return [((row["claimId"], row["generation"]), row) for row in rows if row["state"] == "HELD"]

    async def is_blocked_by_overdue() -> bool:
        holders = await list_holders()
        now = await space.cluster_time()
        return any(is_overdue(row, now) for _, row in holders)

    def locate(response: Mapping[str, Any]) -> tuple[str, Identity]:
        return f"/claims/{quote_segment(key)}", (response["claimId"], response["generation"])

    body, target = {"key": key, "scopeId": scope_id}, {"scopeId": scope_id, "claimKey": key}
    return AcquireRequest(
        f"claim {key!r}",
        "/claims",
        body,
        "CLAIM_HELD",
        locate,
        list_holders,
        target,
        is_blocked_by_overdue=is_blocked_by_overdue,
    )


class ClaimLease(AsyncLease):
    """The lease on an acquired claim.

    Attributes:
        key: The claimed key.
    """

    def __init__(self, acquisition: Acquisition) -> None:
        super().__init__(acquisition)
        self.key: str = acquisition.response["key"]


class BlockingClaimLease(BlockingLease):
    """Blocking version of `ClaimLease`."""

    def __init__(self, acquisition: Acquisition) -> None:
        super().__init__(acquisition)
        self.key: str = acquisition.response["key"]


def _blocking_lease(lease: ClaimLease) -> BlockingClaimLease:
    return BlockingClaimLease(lease._acquisition)


def _blocking_attempt(attempt: Acquired | Busy) -> BlockingAcquired | Busy:
    if attempt["kind"] != "acquired":
        return attempt
    return {"kind": "acquired", "lease": _blocking_lease(attempt["lease"])}


class BlockingClaimRef(Blocking[ClaimRef]):
    """Blocking version of `ClaimRef`. As a context manager, it acquires the claim without waiting."""

    scope_id: str
    key: str

    def __init__(self, handle: ClaimRef) -> None:
        super().__init__(handle)
        self._entered = ContextStack[BlockingClaimLease]()

    acquire = blocking(ClaimRef.acquire, _blocking_lease)
    try_acquire = blocking(ClaimRef.try_acquire, _blocking_attempt)

    def run[T](
        self,
        fn: Callable[[BlockingClaimLease], T],
        *,
        lease_seconds: int | None = None,
        wait: bool = False,
        timeout_ms: float = TIMEOUT_MS,
    ) -> T:
        """Call `fn(lease)` in this thread while holding the claim, and return its result.

        An async function runs on a new event loop, as with `ClaimRef.run`. The other arguments and errors are those of
        `acquire`. Exceptions from `fn` propagate.

        Raises:
            LeaseLostError: The lease was lost before `fn` returned.
        """
        if is_async(fn):
            function = cast(Callable[[Any], Awaitable[T]], fn)
            running = self._handle.run(function, lease_seconds=lease_seconds, wait=wait, timeout_ms=timeout_ms)
            return run_coroutine(running)
        with self.acquire(lease_seconds=lease_seconds, wait=wait, timeout_ms=timeout_ms) as lease:
            return cast(T, resolve_awaitable(fn(lease)))

    def __enter__(self) -> BlockingClaimLease:
        return self._entered.push(self.acquire()).__enter__()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._entered.pop().__exit__(kind, error, traceback)
