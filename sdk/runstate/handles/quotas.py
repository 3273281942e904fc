"""A quota (`allowance` in the API) is a rate limit shared by all workers in a space.

When the quota is exhausted, callers wait in a FIFO queue. Units that a handle takes are never refunded.

Example:
    await rs.quotas.ensure("search-api", units_per_window=100, window_seconds=60)
    await run.quota("search-api").take()
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable
from typing import Any, Literal, TypedDict, cast

from runstate._core.resources import resource_settings
from runstate._core.resources.lookup import OMITTED, Key, KeyCount, ResourceRef, parse_key, put_by_name
from runstate._core.runtime.blocking import Blocking, blocking, run_call
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none
from runstate.errors import RateLimitError, RunstateError, TimeoutError
from runstate.limits.limit import Consumption, Mode, take_now, wait_and_take

TIMEOUT_MS = 30_000

logger = logging.getLogger("runstate")


class QuotaSettings(TypedDict):
    """The settings of a quota.

    Attributes:
        unitsLimit: The number of units per window.
        windowSeconds: The length of the window.
        mode: `FIXED` (consecutive windows), `SLIDING` (a sliding window) or `TOKEN_BUCKET` (continuous refill).
    """

    id: str
    name: str
    unitsLimit: int
    windowSeconds: int
    mode: Mode


class QuotaStatus(QuotaSettings, KeyCount):
    """The settings and usage of a quota. Times are in RFC 3339 format.

    Attributes:
        windowStart: The time from which `consumed` is counted.
        consumed, remaining: The units used and left in the window. `consumed` includes any debt.
        cooldownUntil: The end of the current cooldown, or `None`.
        waiting: The number of clients in the wait queue.
        keys: The number of keys in recent use, if there are any. Only `waiting` includes them.
    """

    windowStart: str
    consumed: int
    remaining: int
    cooldownUntil: str | None
    waiting: int
    createdAt: str


class Cooldown(TypedDict):
    """The result of `AllowanceRef.cooldown`.

    Attributes:
        cooldownUntil: The end of the cooldown (RFC 3339).
    """

    cooldownUntil: str


class Consumed(TypedDict):
    """The result of `AllowanceRef.try_take` when the units were taken."""

    kind: Literal["consumed"]
    consumption: Consumption


class Exhausted(TypedDict):
    """The result of `AllowanceRef.try_take` when the quota is exhausted, has waiters or is in a cooldown."""

    kind: Literal["exhausted"]


class QuotasAPI:
    """Creates, updates and deletes the quotas of a space. Available as `rs.quotas`."""

    def __init__(self, space: Space) -> None:
        self._space = space

    async def ensure(
        self, name: str, *, units_per_window: int, window_seconds: int, mode: Mode | None = None
    ) -> QuotaSettings:
        """Create a quota if it does not exist, and return its settings. An existing quota is never changed.

        Args:
            name: The quota's name, unique in the space.
            units_per_window: The number of units per window.
            window_seconds: The length of the window, from 1 to 86,400.
            mode: `FIXED`, `SLIDING` or `TOKEN_BUCKET`. If omitted, a new quota is `FIXED` and an existing one may have
                any mode.

        Raises:
            ConflictError: The quota exists with different settings. `details["differs"]` lists them.
            AuthError: The quota does not exist, and the API key lacks the `resource_config` permission.
        """
        return await run_call(_ensure(self._space, name, units_per_window, window_seconds, mode))

    async def update(
        self,
        name: str,
        *,
        units_per_window: int | None = None,
        window_seconds: int | None = None,
        mode: Mode | None = None,
    ) -> QuotaSettings:
        """Change the given settings of a quota for all workers at once, and return its settings.

        The arguments are those of `ensure`. Units that were already taken still count.
        Requires the `resource_config` permission.

        Raises:
            NotFoundError: The quota does not exist.
        """
        return await run_call(_update(self._space, name, units_per_window, window_seconds, mode))

    async def delete(self, name: str) -> None:
        """Delete a quota. Requires the `resource_config` permission.

        Raises:
            ConflictError: A client waits for the quota, or a queue or an unfinished job requires it.
            NotFoundError: The quota does not exist.
        """
        await run_call(resource_settings.delete(self._space, "allowances", name))


async def _ensure(space: Space, name: str, units: int, seconds: int, mode: Mode | None) -> QuotaSettings:
    body = drop_none(unitsLimit=units, windowSeconds=seconds, mode=mode)
    return cast(QuotaSettings, await put_by_name(space, "allowances", name, body))


async def _update(space: Space, name: str, units: int | None, seconds: int | None, mode: Mode | None) -> QuotaSettings:
    fields = {"unitsLimit": units, "windowSeconds": seconds, "mode": mode}
    return cast(QuotaSettings, await resource_settings.update(space, "allowances", name, **fields))


class AllowanceRef:
    """A handle for using a quota from one run. Returned by `run.quota(name)`."""

    _identified_by = ("scope_id", "_quota")

    def __init__(self, space: Space, scope_id: str, quota: ResourceRef) -> None:
        self._space = space
        self._quota = quota
        self.scope_id = scope_id

    async def take(
        self, *, units: int = 1, key: Key = OMITTED, wait: bool = True, timeout_ms: float = TIMEOUT_MS
    ) -> Consumption:
        """Take units from the quota.

        Args:
            units: The number of units.
            key: Selects a separate limit with the same settings, such as for one tenant.
            wait: Whether to join the quota's FIFO wait queue if the units are not available.
            timeout_ms: The maximum time to wait, in milliseconds.

        Returns:
            A dictionary with `consumptionId`, `units`, `windowStart` and the units `remaining` in the window.

        Raises:
            TimeoutError: The units were not granted within `timeout_ms`, or are not available and `wait` is false.
            ValidationError: `units` exceeds the quota's limit.
            NotFoundError: The quota does not exist.
            StoppedError: The run has ended.
        """
        return await run_call(self._take(units, key, wait, timeout_ms))

    async def try_take(self, *, units: int = 1, key: Key = OMITTED) -> Consumed | Exhausted:
        """Take units if they are available now. The arguments are those of `take`.

        Returns:
            `{"kind": "consumed", "consumption": consumption}` or `{"kind": "exhausted"}`.
        """
        return await run_call(self._try_take(units, key))

    async def cooldown(self, seconds: int, reason: str | None = None, *, key: Key = OMITTED) -> Cooldown:
        """Stop granting units to all workers for a time, for example after the provider returns 429.

        Args:
            seconds: The duration, from 1 to 3600. A longer cooldown that is already active is not shortened.
            reason: A note for operators.
            key: The key to pause. Without it, only callers that use no key are paused.
        """
        return await run_call(self._cool_down(seconds, reason, key))

    async def status(self, *, key: Key = OMITTED) -> QuotaStatus:
        """Return the quota's settings and current usage, or the usage of one `key`."""
        return await run_call(self._status(key))

    async def _use[T](self, key: Key, call: Callable[[ResourceRef], Awaitable[T]]) -> T:
        """Call `call` with the quota that this handle refers to now."""
        return await self._quota.with_key(key).use(self._space, call)

    async def _take(self, units: int, key: Key, wait: bool, timeout_ms: float) -> Consumption:
        time = asyncio.get_running_loop().time
        until = time() + timeout_ms / 1000
        tried = await self._try_take(units, key, until if wait else math.inf)
        if tried["kind"] == "consumed":
            return tried["consumption"]
        label = f"quota {self._quota.with_key(key)}"
        if not wait:
            text = f"{label}: units={units} is not available now; retry later or pass wait=True"
            raise TimeoutError(text, code="WAIT_TIMEOUT")
        consumption_id = await self._use(
            key, lambda quota: wait_and_take(self._space, self.scope_id, quota, units, (until - time()) * 1000, "quota")
        )
        try:
            found = await self._status(key)
        except RunstateError as error:  # the units were taken, so the call must succeed
            logger.info("%s: took the units, but failed to read how many remain: %s", label, error)
            return {"consumptionId": consumption_id, "units": units, "windowStart": "", "remaining": 0}
        return {
            "consumptionId": consumption_id,
            "units": units,
            "windowStart": found["windowStart"],
            "remaining": found["remaining"],
        }

    async def _try_take(self, units: int, key: Key, busy_until: float = math.inf) -> Consumed | Exhausted:
        try:
            consumption = await self._use(
                key, lambda quota: take_now(self._space, self.scope_id, quota, units, busy_until)
            )
            return {"kind": "consumed", "consumption": consumption}
        except RateLimitError as error:
            if error.code not in ("ALLOWANCE_EXHAUSTED", "ALLOWANCE_COOLDOWN"):
                raise
            return {"kind": "exhausted"}

    async def _cool_down(self, seconds: int, reason: str | None, key: Key) -> Cooldown:
        body = drop_none(seconds=seconds, reason=reason, key=parse_key(key))

        async def send(quota: ResourceRef) -> Any:
            return (await self._space.request("POST", f"{await quota.path(self._space)}/cooldown", body)).body

        return cast(Cooldown, await self._use(key, send))

    async def _status(self, key: Key) -> QuotaStatus:
        async def read(quota: ResourceRef) -> Any:
            return (await self._space.request("GET", await quota.path(self._space), query={"key": quota.key})).body

        return cast(QuotaStatus, await self._use(key, read))

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._space, self.scope_id, self._quota)


class BlockingQuotasAPI(Blocking[QuotasAPI]):
    """Blocking version of `QuotasAPI`."""

    ensure = blocking(QuotasAPI.ensure)
    update = blocking(QuotasAPI.update)
    delete = blocking(QuotasAPI.delete)


class BlockingAllowanceRef(Blocking[AllowanceRef]):
    """Blocking version of `AllowanceRef`."""

    scope_id: str

    take = blocking(AllowanceRef.take)
    try_take = blocking(AllowanceRef.try_take)
    cooldown = blocking(AllowanceRef.cooldown)
    status = blocking(AllowanceRef.status)
