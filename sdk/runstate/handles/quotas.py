"""Quotas: so many units in each window of time, for all workers of a space.

    await rs.quotas.ensure("search-api", units_per_window=100, window_seconds=60)
    await run.quota("search-api").take()

Who finds a window used up stands in the quota's line, first come, first served. What was taken is spent.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Any, Literal, TypedDict, cast

from runstate._operations.lookup import ResourceRef
from runstate._operations.quotas import Consumption, quota_wait_queue, take_now, wait_and_take
from runstate._operations.wait_queue import WaitQueue
from runstate._runtime.loop import run_async, run_sync
from runstate._session.session import Space
from runstate._transport.retrying import drop_none, quote_segment
from runstate.errors import RateLimitError, RunstateError, TimeoutError

TIMEOUT_MS = 30_000

Mode = Literal["FIXED", "SLIDING", "TOKEN_BUCKET"]

logger = logging.getLogger("runstate")


class QuotaSettings(TypedDict):
    """mode: FIXED windows one after the other, a SLIDING one, or a TOKEN_BUCKET that fills all the time."""

    id: str
    name: str
    unitsLimit: int
    windowSeconds: int
    mode: Mode


class QuotaStatus(QuotaSettings):
    """windowStart: since when `consumed` is counted. cooldownUntil: None when it does not cool down. waiting: how many
    stand in line. Times are RFC 3339."""

    windowStart: str
    consumed: int
    remaining: int
    cooldownUntil: str | None
    waiting: int
    createdAt: str


class Cooldown(TypedDict):
    """cooldownUntil: RFC 3339."""

    cooldownUntil: str


class Consumed(TypedDict):
    """The units were taken."""

    kind: Literal["consumed"]
    consumption: Consumption


class Exhausted(TypedDict):
    """The window is used up, others wait for units, or the quota cools down."""

    kind: Literal["exhausted"]


# ---------------------------------------------------------------------- on the private loop


async def _ensure(space: Space, name: str, units: int, seconds: int, mode: Mode | None) -> QuotaSettings:
    body = drop_none(unitsLimit=units, windowSeconds=seconds, mode=mode)
    return cast(QuotaSettings, (await space.request("PUT", f"/allowances/by-name/{quote_segment(name)}", body)).body)


class _Quota:
    """What both colours of a quota ask for."""

    def __init__(self, space: Space, scope_id: str, quota: ResourceRef) -> None:
        self._space = space
        self._quota = quota
        self.scope_id = scope_id

    async def _wait_queue(self) -> WaitQueue:
        path = await self._quota.path(self._space)
        return quota_wait_queue(self._space, f"quota {self._quota}", path, self.scope_id)

    async def _take(self, units: int, wait: bool, timeout_ms: float) -> Consumption:
        time = asyncio.get_running_loop().time
        until = time() + timeout_ms / 1000
        tried = await self._try_take(units)
        if tried["kind"] == "consumed":
            return tried["consumption"]
        line = await self._wait_queue()
        if not wait:
            raise TimeoutError(f"{line.label}: {units} of its units are not there now", code="WAIT_TIMEOUT")
        consumption_id = await wait_and_take(line, units, (until - time()) * 1000)
        try:
            found = await self._status()
        except RunstateError as error:  # the units are taken all the same
            logger.info("%s: what remains is not known: %s", line.label, error)
            return {"consumptionId": consumption_id, "units": units, "windowStart": "", "remaining": 0}
        return {
            "consumptionId": consumption_id,
            "units": units,
            "windowStart": found["windowStart"],
            "remaining": found["remaining"],
        }

    async def _try_take(self, units: int) -> Consumed | Exhausted:
        try:
            return {"kind": "consumed", "consumption": await take_now(await self._wait_queue(), units)}
        except RateLimitError as error:
            if error.code not in ("ALLOWANCE_EXHAUSTED", "ALLOWANCE_COOLDOWN"):
                raise
            return {"kind": "exhausted"}

    async def _cool_down(self, seconds: int, reason: str | None) -> Cooldown:
        path = await self._quota.path(self._space)
        reply = await self._space.request("POST", f"{path}/cooldown", drop_none(seconds=seconds, reason=reason))
        return cast(Cooldown, reply.body)

    async def _status(self) -> QuotaStatus:
        return cast(QuotaStatus, (await self._space.request("GET", await self._quota.path(self._space))).body)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._space, self.scope_id, self._quota)


# ---------------------------------------------------------------------- for callers


class QuotasAPI:
    """The quotas of a space, for asynchronous code."""

    def __init__(self, space: Space) -> None:
        self._space = space

    async def ensure(
        self, name: str, *, units_per_window: int, window_seconds: int, mode: Mode | None = None
    ) -> QuotaSettings:
        """Create a quota, or check that the one of that name has these settings.

        window_seconds: 1 to 86,400. mode: as of `QuotaSettings`; FIXED for a new one, and not checked, when None.
        Raises ConflictError, which says what differs. Only creating one needs a key that may configure resources.
        """
        return await run_async(_ensure(self._space, name, units_per_window, window_seconds, mode))


class AllowanceRef(_Quota):
    """A quota as one run uses it, for asynchronous code."""

    async def take(self, *, units: int = 1, wait: bool = True, timeout_ms: float = TIMEOUT_MS) -> Consumption:
        """Take units, which are spent then.

        wait: stand in the quota's line, for at most timeout_ms.
        Raises WaitTimeoutError when they do not come in time, or are not there and `wait` is False; ValidationError for
        more units than a window has, NotFoundError when there is no such quota.
        """
        return await run_async(self._take(units, wait, timeout_ms))

    async def try_take(self, *, units: int = 1) -> Consumed | Exhausted:
        """As `take` without waiting, but that units are not there is a result: `{"kind": "exhausted"}`."""
        return await run_async(self._try_take(units))

    async def cooldown(self, seconds: int, reason: str | None = None) -> Cooldown:
        """Let nobody take units for so long, 1 to 3600 seconds: for when the provider says that it is too much.

        One that lasts longer already stays. reason: for people.
        """
        return await run_async(self._cool_down(seconds, reason))

    async def status(self) -> QuotaStatus:
        """The quota as it is now."""
        return await run_async(self._status())


class BlockingQuotasAPI:
    """The quotas of a space, for blocking code."""

    def __init__(self, space: Space) -> None:
        self._space = space

    def ensure(
        self, name: str, *, units_per_window: int, window_seconds: int, mode: Mode | None = None
    ) -> QuotaSettings:
        """As `QuotasAPI.ensure`."""
        return run_sync(_ensure(self._space, name, units_per_window, window_seconds, mode))


class BlockingAllowanceRef(_Quota):
    """A quota as one run uses it, for blocking code."""

    def take(self, *, units: int = 1, wait: bool = True, timeout_ms: float = TIMEOUT_MS) -> Consumption:
        """As `AllowanceRef.take`."""
        return run_sync(self._take(units, wait, timeout_ms))

    def try_take(self, *, units: int = 1) -> Consumed | Exhausted:
        """As `AllowanceRef.try_take`."""
        return run_sync(self._try_take(units))

    def cooldown(self, seconds: int, reason: str | None = None) -> Cooldown:
        """As `AllowanceRef.cooldown`."""
        return run_sync(self._cool_down(seconds, reason))

    def status(self) -> QuotaStatus:
        """As `AllowanceRef.status`."""
        return run_sync(self._status())
