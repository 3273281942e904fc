"""One attempt at a job: its handler runs while the job is held, and what came of it is recorded once.

A handler that raises leaves the job to another attempt. A result that nobody could record fails it for good. What a job
costs is charged whether or not its result is recorded.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Mapping
from typing import Any

from runstate import money
from runstate.errors import (
    ConfigError,
    StoppedError,
    TaskFailedError,
    ValidationError,
)
from runstate.handles.bills import Bill
from runstate.handles.named import named
from runstate.handles.receiving import Received, told
from runstate.handles.refusals import is_refusal
from runstate.handles.reserving import SETTLE_SECONDS, Charge, reserve
from runstate.signals import AnyOf
from runstate.verbs.context import RunContext
from runstate.verbs.once import result_json
from runstate.verbs.queues import Queue
from runstate.verbs.turns import Turn


class Attempt(Turn):
    """At a job that this worker was given."""

    def __init__(self, queue: Queue[Any, Any], received: Received) -> None:
        self.hold = received.hold
        self._queue = queue
        self._received = received

    async def begin(self) -> None:
        run, needs, job = self._queue.run, self._queue.settings.needs, self._received.message
        await self._received.keep()
        signal = AnyOf([self._received.hold.signal, run.signal])
        self.context = RunContext(await run.known(), signal, job["attempt"], job["taskKey"])
        bills = []
        if len(job["reservations"]) > (0 if needs.budget is None else 1):
            bills = [await self._bill_other(each) for each in await self._required() if each["name"] != needs.budget]
        self.bills = bills if needs.budget is None else [*bills, await self._bill_own(needs.budget)]

    async def _bill_own(self, name: str) -> Bill:
        """Open the bill for the budget in this worker's definition of the queue."""
        space, needs, run_id = self._received.space, self._queue.settings.needs, self.context.run.id
        budget, amount = await named(space, "budgets", name), money.parse(needs.reserve, "reserve")
        held = self._received.message["reservations"]
        charge = Charge(space, budget, run_id, held)
        rounded_down = needs.reserve_minor(budget["scale"]) * money.minor_unit(budget["scale"]) < amount
        if not held or (rounded_down and await space.feature_level() < 2):
            # Admission reserved too little, or nothing, so an exhausted budget would not stop the queue.
            await charge.settle(0)
            own = await reserve(space, budget, run_id, amount, await space.moment(SETTLE_SECONDS))
            charge = Charge(space, budget, run_id, [own["reservationId"]])
        return Bill(charge, amount, needs.cost, self.progress)

    async def _required(self) -> list[Mapping[str, Any]]:
        """Return the job's budget requirements, as its producer or its queue declared them."""
        space = self._received.space
        task = (await space.request("GET", f"/tasks/{self._received.message['taskId']}")).body
        if "requirements" not in task:
            task = (await space.request("GET", f"/mailboxes/{task['mailboxId']}")).body
        return list((task["requirements"] or {}).get("budgets", []))

    async def _bill_other(self, required: Mapping[str, Any]) -> Bill:
        space = self._received.space
        budget = await named(space, "budgets", required["name"])
        amount = money.parse(money.with_exact(required, budget["scale"])["reserve"], "reserve")
        charge = Charge(space, budget, self.context.run.id, self._received.message["reservations"])
        return Bill(charge, amount, None, self.progress)

    def end(self, value: Any) -> Coroutine[Any, Any, None]:
        if not self.bills:
            return self._record(value)
        return self._end(value, {bill: bill.price_logged(value) for bill in self.bills})

    async def _end(self, value: Any, prices: Mapping[Bill, int]) -> None:
        # Concurrent, so that a shutdown during the charge cannot take back a job that has a result.
        charges = [bill.pay(amount) for bill, amount in prices.items()]
        for outcome in await asyncio.gather(*charges, self._record(value), return_exceptions=True):
            if outcome is not None:
                raise outcome

    async def _record(self, value: Any) -> None:
        try:
            result_json(value)
            await self._received.complete({"payload": value})
        except (ConfigError, ValidationError) as error:
            await self._received.hand_back("nack", retry=False, error=told(error))
            raise

    def fail(self, error: BaseException) -> Coroutine[Any, Any, None]:
        return self._fail(error, {bill: bill.price_error(error) for bill in self.bills})

    async def _fail(self, error: BaseException, prices: Mapping[Bill, int]) -> None:
        for bill, amount in prices.items():
            await bill.pay(amount)
        if is_refusal(error):
            self._received.interrupt()
        await self._received.give_up(error)
        if isinstance(error, StoppedError) and not self._received.hold.is_lost:
            # Of another run, with which the handler had to do: the one of this worker goes on.
            raise TaskFailedError(told(error)) from error
