"""The `limit` and `take` verbs, and the quota requests that they share with the handles.

Units are taken immediately, through the quota's FIFO wait queue, or as an estimate that is corrected later.
`runstate._core.work.charges` decides the corrected amount.

Except for an estimate, granted units are spent, even if the caller was cancelled in the meantime. A waiter keeps its
position across requests. The client cancels it when its caller stops waiting, even if the response that created it was
lost. Only the waiter of a dead process stays until its TTL ends.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal, TypedDict, Unpack, cast, get_args, overload

from runstate._core.identity.keys import check_name
from runstate._core.resources.declarations import Declaration
from runstate._core.resources.lookup import OMITTED, Key, ResourceRef, parse_key, put_by_name
from runstate._core.runtime.checking import is_checking
from runstate._core.runtime.loop import private_loop, run_async, run_sync
from runstate._core.runtime.threads import is_async
from runstate._core.session.background_retry import create_or_undo, send_with_retries
from runstate._core.session.lease import Lease
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none
from runstate._core.waits.long_poll import poll_while
from runstate._core.work.call_tracking import CallTracker
from runstate._core.work.charges import Bill, UnitsBill
from runstate._core.work.context import RunContext
from runstate._core.work.job_context import waiter_fields
from runstate.config.units import Duration, Per, check_count, parse_per
from runstate.durable.state.routines import keeping_busy
from runstate.errors import ConfigError, TimeoutError, ValidationError
from runstate.limits.calls.blocks import BlockVerb, CallKey, PerCall, Units, timeout_ms
from runstate.limits.calls.hooks import BillingHooks, CallHooks, StackableHooks
from runstate.limits.calls.stacks import Layer
from runstate.limits.calls.wrapper import F, wrap_function
from runstate.limits.holds import Hold, acquire_hold, hold_stage, record_hold
from runstate.runs.run import Run, Verbs

UNITS_MAX = 2**53 - 1  # in one request
WAITER_TTL_SECONDS = (5, 3600)  # minimum and maximum
TTL_MARGIN_SECONDS = 2  # the waiter outlives the caller's timeout, so that the client cancels it first

Mode = Literal["FIXED", "SLIDING", "TOKEN_BUCKET"]
Cost = Callable[[Any], int] | Literal["reported"]
Waiter = Mapping[str, Any]  # the server's JSON

if TYPE_CHECKING:

    class _LimitOptions(TypedDict, total=False):
        max: int | None
        per: Per | None
        mode: Mode | None
        units: Units | None
        cost: Cost | None
        key: CallKey
        timeout: Duration | None


@dataclass(frozen=True)
class LimitContext(RunContext):
    """The `RunContext` that `with runstate.limit(...)` yields. It has a method to report the units used."""

    _bill: Bill | None = field(kw_only=True, repr=False, compare=False)

    def report_units(self, units: int) -> None:
        """Report units that the block has used, to this block's limit only. Any thread or task can call it.

        Args:
            units: The number of units, 0 or more. Reports add up.

        Raises:
            ConfigError: The number is invalid, the block has ended, or its limit lacks `cost="reported"`.
        """
        if self._bill is None:
            raise ConfigError('report_units: the units of this block are final; pass cost="reported" to `limit`')
        self._bill.report(units)


class LimitVerbs(Verbs):
    """Mixin that adds `limit` and `take` to `Runstate`."""

    @overload
    def limit(self, name: str, fn: F, **options: Unpack[_LimitOptions]) -> F: ...

    @overload
    def limit(self, name: str, fn: None = None, **options: Unpack[_LimitOptions]) -> Limit: ...

    def limit(
        self,
        name: str,
        fn: Callable[..., Any] | None = None,
        *,
        max: int | None = None,
        per: Per | None = None,
        mode: Mode | None = None,
        units: Units | None = None,
        cost: Cost | None = None,
        key: CallKey = OMITTED,
        timeout: Duration | None = None,
    ) -> Any:
        """Rate-limit work across all workers, by taking units from a shared quota before each call or block.

        When the quota is exhausted, calls wait in a FIFO queue. As a context manager (`with` or `async with`), it
        yields a `LimitContext`.

        Without `cost`, units are never refunded. With it, `units` is an estimate that is corrected when the call or its
        stream ends: unused units are refunded, and overuse delays later calls. A call that is cancelled while running
        is charged its estimate. So is one that raises, unless it has called `report_units`.

        Args:
            name: The quota's name. All runs in the space share the quota.
            fn: The function to wrap, synchronous or async. Omit it to get a decorator or context manager.
            max: The number of units per window. With `per`, creates the quota if it does not exist. If both are
                omitted, the quota must exist.
            per: The window: `"second"`, `"minute"`, `"hour"`, `"day"`, or a duration in whole seconds of up to a day,
                such as `"10s"`.
            mode: `"FIXED"`, `"SLIDING"` or `"TOKEN_BUCKET"`, in any letter case. Requires `max` and `per`. If omitted,
                a new quota is `FIXED` and an existing one may have any mode.
            units: The number of units that each call takes, or a function that computes it from the call's
                arguments. Defaults to 1. With `cost`, it can be 0, and is capped at the quota's `max`.
            cost: Computes the units that a call used from its result, or from the list of a stream's items. With
                `"reported"`, a call or block uses what it passes to `report_units`, or else `units`.
            key: Gives each tenant, host or model its own `max` units: a string, integer or UUID, or a function that
                computes one from the call's arguments. It cannot be `None`.
            timeout: The maximum wait for each call, in seconds or as a string such as `"5m"`. Defaults to 60 seconds.

        Raises:
            ConfigError: An argument is invalid, or only one of `max` and `per` is given. Also raised by a call if
                `cost` fails.
            TimeoutError: At call time, the units were not granted within `timeout`. The function does not run.
            ConflictError: At call time, the quota exists and never had these settings. See `setup` to change it.
            NotFoundError: At call time, the quota does not exist and was not declared.

        Example:
            @runstate.limit("search", max=60, per="minute")
            def search(query: str) -> list: ...

            @runstate.limit("tokens", max=90_000, per="minute", units=4000, cost=lambda response: response.tokens)
            def ask(question: str) -> Response: ...

            with runstate.limit("search", units=2):
                ...
        """
        limit = Limit(self._run, name, quota_settings(max, per, mode), units, cost, key, timeout)
        return limit if fn is None else limit(fn)

    def take(self, name: str, *, units: int | None = None, key: Key = OMITTED, timeout: Duration | None = None) -> None:
        """Take units from an existing quota, waiting in its FIFO queue if necessary.

        Args:
            name: The quota's name.
            units: The number of units. Defaults to 1.
            key: The tenant, host or model whose units to take, as in `limit`.
            timeout: The maximum wait, in seconds or as a string such as `"5m"`. Defaults to 60 seconds.

        Raises:
            TimeoutError: The units were not granted within `timeout`.
            NotFoundError: The quota does not exist. Declare it with `setup` or `limit`.
        """
        count = check_count(1 if units is None else units, "units")
        text = parse_key(key)
        limit = Limit(self._run, name, {}, timeout=timeout)
        with (run := self._run.current()).monitor(), keeping_busy(limit.wait_name):
            run_sync(limit.take(run, count, text))

    async def atake(
        self, name: str, *, units: int | None = None, key: Key = OMITTED, timeout: Duration | None = None
    ) -> None:
        """Async version of `take`."""
        count = check_count(1 if units is None else units, "units")
        text = parse_key(key)
        limit = Limit(self._run, name, {}, timeout=timeout)
        with (run := self._run.current()).monitor(), keeping_busy(limit.wait_name):
            await run_async(limit.take(run, count, text))


def quota_settings(max: int | None = None, per: Per | None = None, mode: Mode | None = None) -> dict[str, Any]:
    """Return the request fields that declare a quota, or {} to look one up. Raises ConfigError."""
    if max is None and per is None and mode is None:
        return {}
    if max is None or per is None:
        raise ConfigError('declaring a limit requires both max and per, such as max=60, per="minute"')
    settings = {"unitsLimit": check_count(max, "max"), "windowSeconds": parse_per(per)}
    if mode is None:
        return settings
    if not isinstance(mode, str) or mode.upper() not in get_args(Mode):
        raise ConfigError(f"mode: must be one of {', '.join(get_args(Mode))}, not {mode!r:.80}")
    return {**settings, "mode": mode.upper()}


class Limit(BlockVerb[LimitContext]):
    """A decorator and context manager that takes units from a quota. Returned by `Runstate.limit`."""

    def __init__(
        self,
        run: Run,
        name: str,
        settings: Mapping[str, Any],
        units: Units | None = None,
        cost: Cost | None = None,
        key: CallKey = OMITTED,
        timeout: Duration | None = None,
    ) -> None:
        """Validate the arguments of `limit` or `take`. Raises ConfigError."""
        super().__init__(run)
        if cost not in (None, "reported") and not callable(cost):
            raise ConfigError(
                f'cost: must be a function that takes the result, or "reported", not {cost!r:.80}; '
                "for a constant number of units, use units="
            )
        if callable(cost) and is_async(cost):
            raise ConfigError("cost: must be a plain function, not an async one; remove `async` from it")
        self._timeout_ms = timeout_ms(timeout)
        self._units = PerCall(1 if units is None else units, "units", check_count if cost is None else UnitsBill.parse)
        self._key = PerCall(key, "key", parse_key)
        self.name = check_name(name, "limit")
        self.wait_name = f"the wait for limit {self.name!r}"
        self.declaration = Declaration("allowances", self.name, settings)
        self.declaration.check_at_serve(run.space)
        self._cost = cost if callable(cost) else None
        self._hooks = _TakeHooks if cost is None else _HoldHooks

    async def take(self, run: Run, units: int, key: str | None) -> None:
        """Wait for the units and take them. Runs on the private loop."""
        if is_checking():
            return
        space = run.space
        run_id = (await run.join()).id

        async def take(found: Mapping[str, Any]) -> None:
            quota = ResourceRef("allowances", self.name, found["id"], key)
            await wait_and_take(space, run_id, quota, units, self._timeout_ms, noun="limit")

        await self.declaration.use(space, take)

    async def open_bill(self, run: Run, estimate: int, key: str | None, tracker: CallTracker) -> Bill:
        """Wait for the estimated units and hold them for one call. Runs on the private loop."""
        space = run.space
        run_id = (await run.join()).id
        quota = ResourceRef("allowances", self.name, key=key)
        held = await self.declaration.use(
            space, lambda _: _hold_units(space, run_id, quota, estimate, self._timeout_ms)
        )
        return self.bill(held, tracker)

    def bill(self, held: _HeldUnits, tracker: CallTracker) -> Bill:
        """Return the bill for one call's units. Runs on the private loop."""
        return UnitsBill(held, held.estimate, self._cost, tracker)

    def __call__(self, function: F) -> F:
        """Wrap a function so that each call first takes the units."""
        if not callable(function):
            raise ConfigError(f"limit: expected a function, not {function!r:.80}; to take units directly, call take()")

        def make(run: Run, args: tuple[Any, ...], kwargs: dict[str, Any]) -> StackableHooks:
            return self._hooks(run, self, self._units.for_call(args, kwargs), self._key.for_call(args, kwargs))

        has_callbacks = self._units.is_callback or self._key.is_callback
        return wrap_function(self._run, function, Layer(make, has_callbacks, only_before=self._hooks is _TakeHooks))

    def _block_hooks(self, run: Run) -> CallHooks:
        if self._cost is not None:
            raise ConfigError(
                'cost: a `with` block has no result to count; pass cost="reported" and call report_units() in the block'
            )
        return self._hooks(run, self, self._units.for_block(), self._key.for_block(), block=True)


class _TakeHooks(StackableHooks):
    """Takes quota units before one call or block."""

    has_ending = False

    def __init__(self, run: Run, limit: Limit, units: int, key: str | None, *, block: bool = False) -> None:
        self._run = run
        self._limit = limit
        self.timeout_ms = limit._timeout_ms
        self._units = units
        self._key = key
        self._block = block
        self.busy_begin = limit.wait_name

    async def begin(self) -> None:
        outer = self.context = await self._run.context()
        bill = await self._acquire()
        if self._block:
            self.context = LimitContext(outer.run, outer.signal, outer.attempt, outer.key, outer.job_id, _bill=bill)

    async def _acquire(self) -> Bill | None:
        await self._limit.take(self._run, self._units, self._key)
        return None

    async def stage(self, space: Space, run_id: str) -> dict[str, Any] | None:
        quota = self._limit.declaration.cached(space)
        return (
            None if quota is None else {"quota": drop_none(allowanceId=quota["id"], units=self._units, key=self._key)}
        )


class _HoldHooks(BillingHooks, _TakeHooks):
    """Holds the estimated units during one call, stream or block, and then settles the units that it used."""

    async def _acquire(self) -> Bill:
        self.bills = [await self._limit.open_bill(self._run, self._units, self._key, self.tracker)]
        return self.bills[0]

    async def stage(self, space: Space, run_id: str) -> dict[str, Any] | None:
        if self._limit.declaration.cached(space) is None:
            return None
        self._run_id = run_id
        self._quota = ResourceRef("allowances", self._limit.name, key=self._key)
        self._stage = hold_stage(_estimate_requirements(self._quota, self._units))
        return {"hold": self._stage}

    def adopt(self, space: Space, granted: Mapping[str, Any], sent_at: float) -> Lease:
        hold = record_hold(space, self._run_id, self._stage, f"limit {self._quota}", granted["hold"], sent_at)
        self.bills = [self._limit.bill(_HeldUnits(self._limit.name, self._units, hold), self.tracker)]
        return hold.lease


class Consumption(TypedDict):
    """Units taken from a quota.

    Attributes:
        consumptionId: The ID of this consumption.
        units: The number of units taken.
        windowStart: The start of the quota's window, in RFC 3339 format.
        remaining: The units left in the window afterwards.
    """

    consumptionId: str
    units: int
    windowStart: str
    remaining: int


async def take_now(
    space: Space, run_id: str, quota: ResourceRef, units: int, busy_until: float = math.inf
) -> Consumption:
    """Take units without waiting. Raises RateLimitError if too few are left or other clients are waiting."""
    body = drop_none(scopeId=run_id, holder=space.session.holder, units=units, key=quota.key)
    reply = await space.request("POST", f"{await quota.path(space)}/consume", body, busy_until=busy_until)
    return cast(Consumption, reply.body)


async def wait_and_take(space: Space, run_id: str, quota: ResourceRef, units: int, timeout_ms: float, noun: str) -> str:
    """Wait in FIFO order until the units are granted, and return the consumption ID.

    Raises TimeoutError after `timeout_ms`. `noun` is what messages call the quota.
    """
    path, label, time = f"{await quota.path(space)}/wait", f"{noun} {quota}", asyncio.get_running_loop().time
    body = drop_none(scopeId=run_id, holder=space.session.holder, units=units, key=quota.key)
    body |= waiter_fields(space)
    until = time() + timeout_ms / 1000
    # If a client or the server cancels the waiter, joining again shows whether the run has ended or the request exceeds
    # the quota's limit.
    while (waiter := await _wait(space, path, body, label, until))["state"] != "GRANTED":
        if time() >= until:
            text = f"{label}: failed to take {units} {'unit' if units == 1 else 'units'} within {timeout_ms:g} ms"
            raise TimeoutError(f"{text}; retry, or allow a longer timeout", code="WAIT_TIMEOUT")
    return str(waiter["consumptionId"])


async def _wait(space: Space, path: str, body: Mapping[str, Any], label: str, until: float) -> Waiter:
    """Join the wait queue once, wait until the loop time `until` at most, and return the waiter's last state."""

    async def leave(waiter: Waiter) -> Waiter:
        """Cancel a waiter, which frees any units reserved for it. The response shows whether it was granted first."""
        return (await space.request("POST", f"/allowance-waiters/{waiter['waiterId']}/cancel")).body

    async def abandon(waiter: Waiter) -> None:
        failure = f"{label}: failed to cancel waiter {waiter['waiterId']}, so it stays queued until it expires"
        await send_with_retries(lambda: leave(waiter), failure)

    shortest, longest = WAITER_TTL_SECONDS
    ttl = math.ceil(min(max(until - asyncio.get_running_loop().time() + TTL_MARGIN_SECONDS, shortest), longest))
    joined = await create_or_undo(
        space, path, {**body, "ttlSeconds": ttl}, lambda reply: abandon(reply.body), busy_until=until
    )
    waiter: Waiter = joined.body
    if not _is_waiting(waiter):
        return waiter
    try:
        waiter = await poll_while(space, f"/allowance-waiters/{waiter['waiterId']}", _is_waiting, until)
        return await leave(waiter) if _is_waiting(waiter) else waiter
    except BaseException:
        private_loop().spawn(abandon(waiter))
        raise


def _is_waiting(waiter: Waiter) -> bool:
    return bool(waiter["state"] == "WAITING")


@dataclass(frozen=True)
class _HeldUnits:
    """Units that were taken as an estimate.

    Attributes:
        name: The quota's name.
        estimate: The estimate, capped at the quota's limit.
        hold: The hold on the units.
    """

    name: str
    estimate: int
    hold: Hold

    async def settle(self, total: int) -> None:
        """Replace the estimate with the units that were used. Raises nothing."""
        await self.hold.settle({"quotas": [{"name": self.name, "units": min(total, UNITS_MAX)}]})


async def _hold_units(space: Space, scope_id: str, quota: ResourceRef, estimate: int, timeout_ms: float) -> _HeldUnits:
    """Wait for the estimated units of a named quota, and hold them. See `acquire_hold` for the errors.

    An estimate above the limit holds the limit.
    """
    assert quota.name is not None
    time = asyncio.get_running_loop().time
    until = time() + timeout_ms / 1000
    while True:
        requirements = _estimate_requirements(quota, estimate)
        try:
            hold = await acquire_hold(space, scope_id, requirements, label=f"limit {quota}", timeout_ms=timeout_ms)
        except ValidationError:
            limit = (await put_by_name(space, quota.kind, quota.name, {}))["unitsLimit"]  # the cached one may be stale
            if estimate <= limit:
                raise
            estimate, timeout_ms = limit, max(round((until - time()) * 1000), 0)
        else:
            return _HeldUnits(quota.name, estimate, hold)


def _estimate_requirements(quota: ResourceRef, estimate: int) -> dict[str, Any]:
    """Return the requirements of a hold. An estimate of 0 holds one unit, so that it waits for an exhausted quota."""
    return {"quotas": [drop_none(name=quota.name, units=max(estimate, 1), key=quota.key)]}
