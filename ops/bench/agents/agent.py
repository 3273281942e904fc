"""A simulated agent: the requests of an SDK process that holds a claim, serves an empty queue and makes calls.

The call is that of a function under `@once`, `@limit` and `@budget`, once the SDK has looked up their names.
tests/bench/test_agents.py compares the requests with those of the real SDK.
"""

import asyncio
import random
import secrets
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

from chaos.harness.http import call
from ops.bench.agents.transport import RequestFailed, Tally, Transport
from runstate._operations.acquire import LEASE_SECONDS
from runstate._operations.consuming.intake import POLL_SHARE
from runstate._session.lease import VALID_SHARE
from runstate._session.lease_renewer import RENEW_SHARE
from runstate.config import DEFAULT_TIMEOUT_SECONDS
from runstate.verbs.queues.worker import WAIT_MS

RESULT = "x" * 98  # 100 characters of JSON
_FINGERPRINT = "py1:5f5b93223bdd3753:23f88f28f8179684:3bd03db7,c067772e,7572767d,8fc73514:ab8d1b05:5a65169d:bb66e8e2"
_PAUSE_SECONDS = 1.0  # after an error


@dataclass(frozen=True)
class Timing:
    """The length of the claim's lease and of the longest poll. The defaults are the SDK's."""

    lease_seconds: int = LEASE_SECONDS
    poll_seconds: float = WAIT_MS / 1000


@dataclass(frozen=True)
class Shared:
    """The space of the agents, with the IDs of the run, queue, quota and budget that they all use."""

    urls: list[str]
    space_path: str
    api_key: str
    run: str
    queue: str
    quota: str
    budget: str

    @classmethod
    def create(cls, urls: list[str], space_path: str, api_key: str) -> "Shared":
        def put(path: str, **body: object) -> str:
            return str(call(urls[0], "PUT", space_path + path, body, key=api_key).body["id"])

        run, queue = put("/runs/bench"), put("/mailboxes/by-name/bench")
        quota = put("/allowances/by-name/bench", unitsLimit=1_000_000, windowSeconds=60)
        budget = put("/budgets/by-name/bench", currency="USD", scale=2, limitMinor="100000000")
        return cls(urls, space_path, api_key, run, queue, quota, budget)


class Agent:
    """One agent. It records its errors and lost leases in `tally`, and carries on."""

    def __init__(self, name: str, shared: Shared, timing: Timing, tally: Tally) -> None:
        self.transport = Transport(shared.urls, shared.space_path, shared.api_key, tally)
        self.holds_claim = asyncio.Event()
        self._name = name
        self._shared = shared
        self._timing = timing
        self._tally = tally
        self._holder = {"scopeId": shared.run, "holder": name, "holderSession": secrets.token_hex(8)}
        self._acknowledging: asyncio.Task[None] | None = None

    async def hold_claim(self) -> None:
        """Hold a claim until cancelled. After losing it, take another."""
        time, seconds = asyncio.get_running_loop().time, self._timing.lease_seconds
        while True:
            key, sent_at = f"{self._name}-{secrets.token_hex(4)}", time()
            try:
                claim = await self._post("/claims", {"key": key, **self._holder, "leaseSeconds": seconds})
            except RequestFailed as error:
                await self._back_off(error)
                continue
            self.holds_claim.set()
            await self._renew_until_lost(f"/claims/{key}/renew", claim["token"], sent_at)
            self._tally.lost_leases += 1

    async def wait_for_work(self) -> None:
        """Long-poll the empty queue until cancelled."""
        admit = {
            **self._holder,
            "leaseSeconds": LEASE_SECONDS,
            "includeDescendants": True,
            "maxTasks": 1,
            "mailboxId": self._shared.queue,
        }
        while True:
            seconds = self._timing.poll_seconds * random.uniform(*POLL_SHARE)
            body, key = {**admit, "waitMs": round(1000 * seconds)}, self.transport.keys.new()
            try:
                await self.transport.post("/tasks/admit-many", body, key, long_poll_seconds=seconds)
            except RequestFailed as error:
                await self._back_off(error)

    async def call(self) -> bool:
        """Make one decorated call with a new argument, and return whether it succeeded."""
        try:
            await self._call(f"call:{secrets.token_hex(16)}")
        except RequestFailed as error:
            self._tally.errors[str(error)] += 1
            return False
        return True

    async def _call(self, key: str) -> None:
        shared, settle_by = self._shared, (datetime.now(UTC) + timedelta(hours=1)).isoformat()
        begin = [
            {"once": {"key": key, "leaseSeconds": LEASE_SECONDS, "fingerprint": _FINGERPRINT}},
            {"quota": {"allowanceId": shared.quota, "units": 1}},
            {"budget": {"budgetId": shared.budget, "amount": "0.02", "settleBy": settle_by}},
        ]
        once, _, budget = _results(await self._post("/calls/begin", {**self._holder, "steps": begin}), begin)
        reservation = budget["reservationId"]
        settle = {"reservationId": reservation, "workKey": f"settle:{reservation}", "final": True, "amountMinor": "1"}
        end = [
            {"settleReservation": {**settle, "transient": True, "budgetId": shared.budget}},
            {"completeOnce": {"scopeId": shared.run, "key": key, "token": once["token"], "result": RESULT}},
        ]
        _results(await self._post("/calls/end", {"steps": end}), end)

    async def _renew_until_lost(self, path: str, token: str, renewed_at: float) -> None:
        """Return when the cluster rejects a renewal, or when the SDK would stop trusting the lease."""
        time, seconds = asyncio.get_running_loop().time, self._timing.lease_seconds
        while True:
            await asyncio.sleep(renewed_at + seconds * RENEW_SHARE * random.uniform(0.8, 1.0) - time())
            sent_at = time()
            if (left := renewed_at + seconds * VALID_SHARE - sent_at) <= 0:
                return
            try:
                await self._post(path, {"token": token, "leaseSeconds": seconds}, left)
                renewed_at = sent_at
            except RequestFailed as error:
                if 400 <= error.status < 500 and error.status != 429:
                    return
                await self._back_off(error)

    async def _post(self, path: str, body: object, within_seconds: float = DEFAULT_TIMEOUT_SECONDS) -> Any:
        key = self.transport.keys.new()
        response = await self.transport.post(path, body, key, within_seconds)
        if finished := self.transport.keys.finish(key):
            self._acknowledging = asyncio.create_task(self._acknowledge(finished))
        return response

    async def _acknowledge(self, keys: list[str]) -> None:
        with suppress(RequestFailed):  # as in the SDK
            await self.transport.post("/idempotency/acknowledge", {"keys": keys}, self.transport.keys.new())

    async def _back_off(self, error: RequestFailed) -> None:
        self._tally.errors[str(error)] += 1
        await asyncio.sleep(_PAUSE_SECONDS)


def _results(response: Any, steps: list[Any]) -> list[Any]:
    """Return the result of each step. Raises RequestFailed if the cluster did not perform all of them."""
    performed = [name for result in response["steps"] for name in result]
    if performed != [name for step in steps for name in step]:
        raise RequestFailed(f"a step of a call failed; the results are {performed}")
    return [value for result in response["steps"] for value in result.values()]
