"""A simulated agent: the requests of a worker process that runs one long job, and makes calls from its handler.

The call is that of a function under `@once`, `@limit` and `@budget`, once the SDK has looked up their names.
tests/bench/test_agent_requests.py compares the requests with those of both real SDKs.
"""

import asyncio
import math
import random
import secrets
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

from chaos.harness.http import call
from ops.bench.agents.transport import RequestFailed, Tally, Transport
from runstate._core.runtime import clock
from runstate._core.session import cancellations
from runstate._core.session.lease import Lease, Renewal
from runstate._core.session.lease_renewer import BATCH_WINDOW_SHARE, RENEW_SHARE, SLOW_SECONDS, STRAINED_SECONDS
from runstate._core.transport.encoding import drop_none

RESULT = "x" * 98  # 100 characters of JSON
_FINGERPRINT = "py1:5f5b93223bdd3753:23f88f28f8179684:3bd03db7,c067772e,7572767d,8fc73514:ab8d1b05:5a65169d:bb66e8e2"
_PAUSE_SECONDS = 1.0  # after an error


@dataclass(frozen=True)
class Timing:
    """The length of the job's lease, and the range of the lengths of long polls. The defaults are the SDK's.

    As in the SDK, only a lease without a chosen length is stretched.
    """

    lease_seconds: int | None = None
    poll_seconds: tuple[float, float] = cancellations.POLL_SECONDS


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
    def create(cls, urls: list[str], space_path: str, api_key: str) -> Shared:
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
        self.has_job = asyncio.Event()
        self._name = name
        self._shared = shared
        self._timing = timing
        self._tally = tally
        self._holder = {"scopeId": shared.run, "holder": name, "holderSession": secrets.token_hex(8)}
        self._acknowledging: asyncio.Task[None] | None = None
        self._message_id = ""
        self._strained_until = -math.inf

    async def work(self) -> None:
        """Run a job until cancelled. After losing its lease, take another."""
        while True:
            sent_at = clock.now()
            try:
                job = await self._take_job()
            except RequestFailed as error:
                await self._back_off(error)
                continue
            self._message_id = job["messageId"]
            self.has_job.set()
            async with asyncio.TaskGroup() as group:
                watching = group.create_task(self._watch())
                await self._renew_until_lost(self._lease(job, sent_at))
                watching.cancel()
            self._tally.lost_leases += 1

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
            {"once": {"key": key, "fingerprint": _FINGERPRINT}},
            {"quota": {"allowanceId": shared.quota, "units": 1}},
            {
                "budget": {
                    "budgetId": shared.budget,
                    "amount": "0.02",
                    "settleBy": settle_by,
                    "onExpiry": "CHARGE",
                    "messageId": self._message_id,
                }
            },
        ]
        once, _, budget = _results(await self._post("/calls/begin", {**self._holder, "steps": begin}), begin)
        reservation = budget["reservationId"]
        settle = {"reservationId": reservation, "workKey": f"settle:{reservation}", "final": True, "amount": "0.01"}
        end = [
            {"settleReservation": {**settle, "transient": True, "budgetId": shared.budget}},
            {"completeOnce": {"scopeId": shared.run, "key": key, "token": once["token"], "result": RESULT}},
        ]
        _results(await self._post("/calls/end", {"steps": end}), end)

    async def _take_job(self) -> Any:
        """Send a job to the shared queue, and return the delivery of the first job there."""
        shared = self._shared
        await self._post(
            "/tasks",
            {"scopeId": shared.run, "mailboxId": shared.queue, "taskKey": secrets.token_hex(16), "input": RESULT},
        )
        admit = {
            **self._holder,
            "mailboxId": shared.queue,
            "includeDescendants": True,
            **drop_none(leaseSeconds=self._timing.lease_seconds),
        }
        if (job := await self._post("/tasks/admit", admit)) is None:
            raise RequestFailed("the queue had no job")
        return job

    async def _watch(self) -> None:
        """Keep a long poll open for the end of the job or the run.

        A failure counts as an error, because the SDKs would then send the periodic reads, which this agent does not.
        """
        while True:
            await asyncio.sleep(cancellations.INTERVAL_SECONDS * random.random())
            seconds = random.uniform(*self._timing.poll_seconds)
            body = {"messageIds": [self._message_id], "scopeIds": [self._shared.run], "waitMs": round(1000 * seconds)}
            try:
                await self.transport.post("/work/watch", body, None, cancellations.TIMEOUT_SECONDS, seconds)
            except RequestFailed as error:
                await self._back_off(error)

    def _lease(self, job: Any, sent_at: float) -> Lease:
        return Lease(
            label=self._name,
            space_id=self._shared.space_path.rpartition("/")[2],
            path=f"/messages/{job['messageId']}/renew",
            body={"token": job["token"]},
            seconds=self._timing.lease_seconds,
            sent_at=sent_at,
            expires_at=job["leaseExpiresAt"],
            identity=(job["token"], 0),
        )

    async def _renew_until_lost(self, lease: Lease) -> None:
        """Return when the cluster rejects a renewal, or when the SDK would stop trusting the lease."""
        while True:
            share = RENEW_SHARE * random.uniform(0.8, 1.0) - BATCH_WINDOW_SHARE * random.random()
            await asyncio.sleep(lease.sent_at + lease.guaranteed_seconds * share - clock.now())
            if lease.is_lost:
                return
            try:
                await self._renew(lease)
            except RequestFailed as error:
                if 400 <= error.status < 500 and error.status != 429:
                    return
                await self._back_off(error)

    async def _renew(self, lease: Lease) -> None:
        """Renew the lease once. After a slow, retried or failed renewal, the next ones stretch it."""
        seconds = lease.seconds_to_request(stretch=clock.now() < self._strained_until)
        body = {**lease.body, **drop_none(leaseSeconds=seconds)}
        lease.note_sent(seconds)
        try:
            reply = await self.transport.renew(lease.path, body, lease.deadline - clock.now())
        except RequestFailed:
            lease.note_failed(seconds)
            self._strained_until = clock.now() + STRAINED_SECONDS
            raise
        lease.note_renewed(Renewal(seconds, reply.sent_at, reply.body["leaseExpiresAt"], reply.in_doubt))
        if reply.in_doubt or clock.now() - reply.sent_at > SLOW_SECONDS:
            self._strained_until = clock.now() + STRAINED_SECONDS

    async def _post(self, path: str, body: object) -> Any:
        key = self.transport.keys.new()
        response = await self.transport.post(path, body, key)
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
