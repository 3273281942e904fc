"""Acquire quota units, pool slots and money together, and settle the amounts that were used. For the private loop only.

A caller that is cancelled or times out while it waits is charged nothing, because its request is withdrawn. A hold is
settled even if its lease was lost: the cluster then corrects what it charged at the expiry.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from runstate._core.resources.lookup import get_by_name
from runstate._core.runtime import clock
from runstate._core.runtime.loop import private_loop
from runstate._core.session.background_retry import end_in_time, send_charge
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none
from runstate._core.values import money
from runstate._core.work.endings import send_end
from runstate._core.work.job_context import outage_grace, waiter_fields
from runstate.errors import LeaseLostError, NotFoundError, RunstateError
from runstate.limits.acquire import AcquireRequest, Acquisition, Identity, acquire, record_grant
from runstate.limits.reservations import Budget, Charge, transient_field

LEASE_SECONDS: int | None = None  # no option chooses one, so holds have the default and can be stretched
POSTPONE_SECONDS = 0.05  # how long a settlement waits for a request that may never come

_SHORTAGES = {  # by the kind of resource: its list in the requirements, and the cause of a timeout
    "allowance": ("quotas", "limit {!r} has too few units left or is in a cooldown"),
    "permit": ("pools", "pool {!r} has too few free slots"),
    "budget": ("budgets", "other calls have reserved the rest of budget {!r}"),
}


class Hold:
    """Resources that were acquired together. Only the first `settle`, `release` or `abandon` has an effect.

    Attributes:
        lease: The lease, which is renewed until then.
    """

    def __init__(self, acquisition: Acquisition, request: Mapping[str, Any]) -> None:
        """`request` is the body of the acquire request."""
        self.lease = acquisition.lease
        # The money must stay reserved while its work goes on.
        acquisition.space.leases.set_grace(self.lease, outage_grace(acquisition.space))
        self._acquisition = acquisition
        self._request = request
        self._acquired_at = self._ended_at = clock.now()
        self._sending: asyncio.Task[None] | None = None
        self._postponed: tuple[asyncio.Future[None], asyncio.TimerHandle] | None = None
        budgets = request["requirements"].get("budgets", ())
        self._reservations = list(zip(budgets, acquisition.response["reservations"], strict=True))

    async def settle(self, fields: Mapping[str, Any]) -> None:
        """Report what was used, as the fields of a settle request, and release the rest.

        The request continues if the caller is cancelled, and is retried in the background until it is accepted.
        Failures are logged, not raised.
        """
        if (sending := self._end("settle", fields)) is not None:
            await end_in_time(partial(asyncio.shield, sending))

    def settle_soon(self, fields: Mapping[str, Any]) -> None:
        """Like `settle`, but return at once. The request starts at `send_postponed`, or after POSTPONE_SECONDS."""
        loop = asyncio.get_running_loop()
        self._postponed = loop.create_future(), loop.call_later(POSTPONE_SECONDS, self.send_postponed)
        self._sending = self._end("settle", fields)

    def send_postponed(self) -> asyncio.Task[None] | None:
        """Let a postponed settlement join the batch of the caller's next write. Return the task that sends it."""
        if self._postponed is not None:
            (started, timer), self._postponed = self._postponed, None
            timer.cancel()
            if not started.cancelled():  # by the exit of the process
                started.set_result(None)
        return self._sending

    async def release(self) -> None:
        """Return everything, because nothing was used. See `settle` for failures."""
        if (sending := self._end("release", {})) is not None:
            await end_in_time(partial(asyncio.shield, sending))

    def abandon(self) -> None:
        """Release in the background. Suits the `undelivered` argument of `run_async` and `run_sync`."""
        self._end("release", {})

    async def label(self, label: str, note: str) -> None:
        """Let any process find the hold by `label`, and settle it. See `settle` for failures."""
        acquisition = self._acquisition
        body = {"token": acquisition.response["token"], "label": label, "note": note}

        async def send(_: bool) -> None:
            await acquisition.space.request("POST", f"{acquisition.path}/label", body)

        await end_in_time(partial(send_charge, send, f"failed to label the hold of {self.lease.label}"))

    async def let_expire(self) -> None:
        """Free the slots now, and stop renewing the lease. A later `settle` corrects what its expiry charged."""
        space = self._acquisition.space
        space.leases.untrack(self.lease)
        with suppress(RunstateError):  # the expiry frees them too
            for grant in self._acquisition.response["grants"]:
                await space.request("POST", f"/grants/{grant['grantId']}/release", {"token": grant["token"]})

    def _end(self, action: str, fields: Mapping[str, Any]) -> asyncio.Task[None] | None:
        if self.lease.ended:
            return None
        self._acquisition.space.leases.end(self.lease)
        failure, self._ended_at = f"failed to {action} {self.lease.label}", clock.now()
        if action == "settle" and self._reservations:
            costs = (f"{_cost(needed, fields)} to budget {needed['name']!r}" for needed, _ in self._reservations)
            failure += f" and charge {', '.join(costs)}"
        sending = asyncio.create_task(send_charge(lambda in_doubt: self._send(action, fields, in_doubt), failure))
        private_loop().track(sending)
        return sending

    async def _send(self, action: str, fields: Mapping[str, Any], in_doubt: bool) -> None:
        if self._postponed is not None:
            await self._postponed[0]
        space, body = self._acquisition.space, {**fields, "token": self._acquisition.response["token"]}
        body |= transient_field(self._acquired_at)
        path, hold_id = f"{self._acquisition.path}/{action}", self._acquisition.response["holdId"]
        try:
            await send_end(space, f"{action}Hold", path, body, holdId=hold_id)
        except (LeaseLostError, NotFoundError):
            if not self._reservations:
                raise
            # The hold or one of its reservations has been purged. The money is charged without the hold.
            while self._reservations:
                needed, reservation_id = self._reservations[-1]
                reserved = money.parse(needed["reserve"], "reserve")
                cost = 0 if action == "release" else money.parse(_cost(needed, fields), "amount")
                budget = await get_by_name(space, "budgets", needed["name"])
                charge = Charge(space, budget, self._request["scopeId"], [], self._acquired_at)
                charged = reserved if "onExpiry" in self._request else 0
                await charge.settle_expired(reservation_id, cost, charged, in_doubt, self._ended_at)
                self._reservations.pop()  # so that a retry does not charge it again


class HeldCharge(Charge):
    """The charge of a call whose money is reserved by a hold."""

    def __init__(self, space: Space, budget: Budget, scope_id: str, hold: Hold) -> None:
        super().__init__(space, budget, scope_id, [])
        self._hold: Hold | None = hold

    async def settle(self, total: int) -> None:
        hold, self._hold = self._hold, None
        if hold is None:
            await super().settle(total)
        else:
            self._charged = self._chargeable(total)
            await hold.settle({"budgets": [{"name": self.name, "amount": money.text(self._charged)}]})


async def acquire_hold(
    space: Space,
    scope_id: str,
    requirements: Mapping[str, Any],
    *,
    label: str,
    timeout_ms: float | None,
    lease_seconds: int | None = LEASE_SECONDS,
    charge_on_expiry: bool = False,
    model: str | None = None,
    tentative: bool = False,
) -> Hold:
    """Wait until all requirements can be met, acquire them and start renewing the lease.

    Args:
        space: The space.
        scope_id: The ID of the run.
        requirements: The lists `quotas`, `pools` and `budgets`, as in the HTTP request.
        label: Names the hold in messages, such as `meter 'openai'`.
        timeout_ms: The maximum wait, or None to raise ConflictError instead of waiting.
        lease_seconds: How long the hold outlives this process.
        charge_on_expiry: Whether the reserved money is charged, instead of released, if the lease expires.
        model: The label under which the spending is recorded.
        tentative: The caller asks again if a key refuses, so the cluster does not record that.

    Raises:
        TimeoutError: A resource was short for `timeout_ms`. `details` has its `kind`, `name` and `key`, if known.
        BudgetExceededError: Too much of a budget is spent, so waiting cannot help.
        NotFoundError: A resource does not exist.
    """
    on_expiry = "CHARGE" if charge_on_expiry else None
    body = drop_none(
        scopeId=scope_id, requirements=requirements, onExpiry=on_expiry, model=model, tentative=tentative or None
    )
    request = AcquireRequest(
        label,
        "/holds",
        body | waiter_fields(space),
        "CAPACITY_UNAVAILABLE",
        _locate,
        withdraw_path="/holds/withdraw",
        explain=lambda shortage: _explain(requirements, shortage),
    )
    wait = timeout_ms is not None
    return Hold(await acquire(space, request, lease_seconds=lease_seconds, wait=wait, timeout_ms=timeout_ms or 0), body)


def hold_stage(requirements: Mapping[str, Any], *, charge_on_expiry: bool = False) -> dict[str, Any]:
    """Return the fields of a hold as a stage of `POST /calls/begin`."""
    on_expiry = "CHARGE" if charge_on_expiry else None
    return drop_none(requirements=requirements, leaseSeconds=LEASE_SECONDS, onExpiry=on_expiry)


def record_hold(
    space: Space, scope_id: str, stage: Mapping[str, Any], label: str, response: Mapping[str, Any], sent_at: float
) -> Hold:
    """Return the hold that a `hold_stage` was granted. Its lease is not renewed yet."""
    acquisition = record_grant(space, label, _locate(response), stage.get("leaseSeconds"), response, sent_at)
    return Hold(acquisition, {**stage, "scopeId": scope_id})


def short_name(shortage: Mapping[str, Any]) -> str:
    """Name the resource that is short as the cluster does, such as `llm` or `per-customer[acme]`."""
    return f"{shortage['name']}[{shortage['key']}]" if shortage.get("key") else str(shortage["name"])


def _cost(needed: Mapping[str, Any], fields: Mapping[str, Any]) -> str:
    """Return what a settlement charges to one of the hold's budgets."""
    costs = {each["name"]: each["amount"] for each in fields.get("budgets", ())}
    return str(costs.get(needed["name"], needed["reserve"]))


def _locate(response: Mapping[str, Any]) -> tuple[str, Identity]:
    return f"/holds/{response['holdId']}", (response["holdId"], 0)


def _explain(requirements: Mapping[str, Any], shortage: Mapping[str, Any]) -> str:
    """Return the cause of a timeout. If the cluster did not name the resource, list the candidates."""
    if "cooldownUntil" in shortage:
        until = shortage["cooldownUntil"]
        return f"limit {short_name(shortage)!r} " + (
            f"is in a cooldown until {until}" if until else "has too few units left"
        )
    if shortage.get("kind") in _SHORTAGES:
        return _SHORTAGES[shortage["kind"]][1].format(short_name(shortage))
    causes = [
        cause.format(each["name"]) for field, cause in _SHORTAGES.values() for each in requirements.get(field, ())
    ]
    return ", or ".join([*causes, "the cluster is busy or unreachable"])
