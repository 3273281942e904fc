"""One attempt at a job: the hooks around a queue's handler.

If the handler raises or exceeds its time limit, the job is retried after a delay. It fails without a retry if the error
is final, if its input does not match the handler's annotation, or if its result cannot be stored: repeating finished
work would only pay for it again. The budget is charged whether or not the result is recorded.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Coroutine, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from runstate._operations.billing.budgets import SETTLE_SECONDS, Charge, reserve
from runstate._operations.billing.charges import Bill
from runstate._operations.call_tracking import Progress
from runstate._operations.consuming.deliveries import LeasedMessage, format_error
from runstate._operations.consuming.refusals import is_refusal
from runstate._operations.lookup import get_by_name, with_named
from runstate._runtime import money
from runstate._runtime.loop import private_loop
from runstate._runtime.reporting import report
from runstate._session.lease import Lease
from runstate._values import payloads
from runstate.errors import StoppedError, TaskFailedError, TimeoutError, ValidationError
from runstate.signals import AnyOf
from runstate.verbs.calls.hooks import CallHooks
from runstate.verbs.context import RunContext
from runstate.verbs.jobs import Address
from runstate.verbs.queues.queue import Queue
from runstate.verbs.queues.retries import delay_fields


class Attempt(CallHooks):
    """One attempt at a job: renews its lease while the handler runs, then charges budgets and records the outcome."""

    def __init__(self, queue: Queue[Any, Any], received: LeasedMessage, address: Address) -> None:
        self.lease = received.lease
        self._queue = queue
        self._received = received
        self._policy = queue.settings.retries
        self._address = address
        self._store = received.space.session.config.payload_store
        self._result: Any = None  # the handler's return value, before it is encoded
        self._final = self._reported = False
        self._timer: asyncio.TimerHandle | None = None
        self._timing_out: asyncio.Task[None] | None = None
        self.blocking_leases: set[Lease] | None = None if self._policy.timeout_seconds is None else set()
        job, signal = received.message, AnyOf([received.lease.signal, queue.run.signal])
        self.context = RunContext(address.run, signal, job["attempt"], job["taskKey"])
        self.progress = Progress()
        # The consumer renews the lease. Only budgets, a timer and reporting a lost lease need the private loop.
        has_budget = job["reservations"] or queue.settings.requirements.budget is not None
        self.begun = not (has_budget or self._policy.timeout_seconds is not None or received.lease.is_lost)

    async def begin(self) -> None:
        needs, job = self._queue.settings.requirements, self._received.message
        self._received.lease.raise_if_lost()
        required = await self._budget_requirements() if job["reservations"] else []
        budget = None if self._address.requirements_replaced else needs.budget
        others = [await self._charge_other(each) for each in required if each["name"] != budget]
        # Every bill must be paid, so none is opened before the last step that can fail.
        own = [] if budget is None else [await self._bill_own(budget, admitted=len(others) < len(required))]
        self.bills = [
            Bill(charge, amount, needs.cost if charge.budget["name"] == needs.budget else None, self.progress)
            for charge, amount in others
        ] + own
        if self._policy.timeout_seconds is not None:
            self._start_timer(self._policy.timeout_seconds, time.monotonic())

    async def _bill_own(self, name: str, *, admitted: bool) -> Bill:
        """Open the bill for this worker's budget. `admitted` is whether the job came with a reservation in it."""
        space, needs, run_id = self._received.space, self._queue.settings.requirements, self.context.run.id
        budget, amount = await get_by_name(space, "budgets", name), money.parse(needs.reserve, "reserve")
        held = self._received.message["reservations"] if admitted else []
        charge = Charge(space, budget, run_id, held)
        rounded_down = needs.reserve_minor(budget["scale"]) * money.minor_unit(budget["scale"]) < amount

        async def reserve_own(current: Mapping[str, Any]) -> Charge:
            own = await reserve(space, current, run_id, amount, await space.timestamp_after(SETTLE_SECONDS))
            return Charge(space, current, run_id, [own["reservationId"]])

        if not held or (rounded_down and await space.feature_level() < 2):
            # Admission reserved too little, or nothing, so an exhausted budget would not stop the queue.
            await charge.settle(0)
            charge = await with_named(space, "budgets", name, reserve_own)
        return Bill(charge, amount, needs.cost, self.progress)

    async def _budget_requirements(self) -> list[Mapping[str, Any]]:
        """Return the job's budget requirements, as its producer or its queue declared them."""
        space, task = self._received.space, self._received.message
        if "requirements" not in task:  # feature level 1
            task = (await space.request("GET", f"/tasks/{task['taskId']}")).body
        if "requirements" not in task:
            task = (await space.request("GET", f"/mailboxes/{task['mailboxId']}")).body
        return list((task["requirements"] or {}).get("budgets", []))

    async def _charge_other(self, required: Mapping[str, Any]) -> tuple[Charge, int]:
        """Return the charge and reserved amount for a budget that the job requires but this worker does not declare."""
        space = self._received.space
        budget = await get_by_name(space, "budgets", required["name"])
        amount = money.parse(money.with_exact(required, budget["scale"])["reserve"], "reserve")
        return Charge(space, budget, self.context.run.id, self._received.message["reservations"]), amount

    def decode_input(self, data: Any) -> Any:
        """Restore the handler's argument from its JSON form. Raises ValidationError, which is final."""
        with self._final_on_error():
            return self._queue.codecs.input.decode(data)

    def prepare_result(self, value: Any) -> Any:
        self._result = value
        with self._final_on_error():
            return payloads.pack(self._store, self._queue.codecs.result.encode(value), "the result")

    async def aprepare_result(self, value: Any) -> Any:
        self._result = value
        with self._final_on_error():
            return await payloads.apack(self._store, self._queue.codecs.result.encode(value), "the result")

    @contextmanager
    def _final_on_error(self) -> Iterator[None]:
        try:
            yield
        except Exception:
            self._final = True
            raise

    def end(self, value: Any) -> Coroutine[Any, Any, None]:
        if not self.bills:  # otherwise the next job must not be admitted before this one is charged
            self._received.work_done = True
            return self._record(value)
        return self._end(value, {bill: bill.price_logged(self._result) for bill in self.bills})

    async def _end(self, value: Any, prices: Mapping[Bill, int]) -> None:
        # Concurrent, so that a shutdown during the charge cannot requeue a job that has a result.
        charges = [bill.pay(amount) for bill, amount in prices.items()]
        for outcome in await asyncio.gather(*charges, self._record(value), return_exceptions=True):
            if outcome is not None:
                raise outcome

    async def _record(self, value: Any) -> None:
        self._cancel_timer()
        try:
            await self._received.complete({"payload": value})
        except ValidationError as error:
            await self._received.finish("nack", retry=False, error=format_error(error))
            raise

    def fail(self, error: BaseException) -> Coroutine[Any, Any, None]:
        return self._fail(error, {bill: bill.price_error(error) for bill in self.bills})

    async def _fail(self, error: BaseException, prices: Mapping[Bill, int]) -> None:
        self._cancel_timer()
        if self._timing_out is not None:
            await self._timing_out
        for bill, amount in prices.items():
            await bill.pay(amount)
        await self.give_up(error)
        if isinstance(error, StoppedError) and not self._received.lease.is_lost:
            # The error concerns another run that the handler used. This worker's run continues.
            raise TaskFailedError(format_error(error)) from error

    async def give_up(self, error: BaseException) -> None:
        """Return the job to its queue, or fail it. Does nothing if the attempt has already ended."""
        fields: dict[str, Any] = {}
        if is_refusal(error):
            self._received.interrupt()
        elif isinstance(error, Exception) and (self._final or self._policy.is_final(error)):
            fields = {"retry": False}
        elif isinstance(error, Exception):
            seconds = self._policy.delay_seconds(self._attempt, queue_has_delay=self._address.has_retry_delay)
            fields = {} if seconds is None else await delay_fields(self._received.space, seconds)
        await self._received.give_up(error, **fields)

    def report(self, error: BaseException) -> None:
        """Report the failure of this attempt, once. Only the last attempt prints its traceback to stderr."""
        if self._reported:
            return
        self._reported, job = True, self._received.message
        outcome = {"PENDING": " and will be retried", "FAILED": " and will not be retried"}
        report(
            f"job {job['taskId']} ({job.get('label') or job['taskKey']}) of queue {self._queue.name!r} failed on "
            f"attempt {self._attempt}{outcome.get(self._received.state or '', '')}: {format_error(error)}",
            error,
            brief=self._received.state == "PENDING",
        )

    @property
    def _attempt(self) -> int:
        return int(self._received.message["attempt"])

    def _start_timer(self, limit_seconds: float, since: float) -> None:
        remaining = since + limit_seconds - time.monotonic()
        self._timer = asyncio.get_running_loop().call_later(remaining, self._on_timeout, limit_seconds, since)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _on_timeout(self, limit_seconds: float, since: float) -> None:
        """End the attempt without waiting for the handler, which may be a thread that never returns."""
        if self.progress.result or self._received.lease.is_lost or self._received.lease.ended:
            return  # a handler that has returned keeps its result, however long storing it takes
        # Time spent waiting in a decorator below the queue, such as `limit`, does not count.
        started_at = self.progress.started_at if self.progress.ran else time.monotonic()
        if started_at is not None and started_at > since:
            self._start_timer(limit_seconds, started_at)
            return
        error = TimeoutError(f"the attempt exceeded timeout={limit_seconds:g} s")
        self._timing_out = asyncio.ensure_future(self._time_out(error))
        private_loop().track(self._timing_out)
        for lease in (self._received.lease, *list(self.blocking_leases or ())):
            lease.lose(error)  # cancels an async handler, and sets the signal of a synchronous one

    async def _time_out(self, error: TimeoutError) -> None:
        for bill in self.bills:
            await bill.pay(bill.price_unknown())
        await self.give_up(error)
        self._received.vacate_slot(self)
        self.report(error)
