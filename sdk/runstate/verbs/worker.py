"""The worker behind `serve`: admit jobs, run their handlers and record the outcomes.

A worker polls a queue only while it can start a job immediately. Async handlers run on the worker's event loop, and
each synchronous handler runs in its own thread. A graceful shutdown waits for handlers that still hold their lease. A
forced shutdown cancels them and returns their jobs to the queue.

If a handler raises, its job is retried. If its result cannot be stored, the job fails permanently. The budget is
charged whether or not the result is recorded.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Coroutine, Mapping, Sequence
from typing import Any

from runstate._operations import call_tracking
from runstate._operations.budgets import SETTLE_SECONDS, Charge, reserve
from runstate._operations.charges import Bill
from runstate._operations.deliveries import LeasedMessage, format_error, receive
from runstate._operations.lease_guard import is_async
from runstate._operations.lookup import get_by_name
from runstate._operations.refusals import is_refusal
from runstate._runtime import money
from runstate._runtime.loop import run_async
from runstate._runtime.sync_bridge import resolve_awaitable
from runstate._runtime.threads import run_in_thread
from runstate.errors import (
    ConfigError,
    StoppedError,
    TaskFailedError,
    ValidationError,
)
from runstate.handles.consumer import consume
from runstate.signals import AnyOf, Flag, Signal
from runstate.verbs.context import RunContext
from runstate.verbs.once import result_json
from runstate.verbs.queues import Queue
from runstate.verbs.wrapper import CallHooks, call_with_hooks, call_with_hooks_async

WAIT_MS = 25_000  # duration of each long poll for a job

logger = logging.getLogger("runstate")


class Attempt(CallHooks):
    """One attempt at a job: renews its lease while the handler runs, then charges budgets and records the outcome."""

    def __init__(self, queue: Queue[Any, Any], received: LeasedMessage) -> None:
        self.lease = received.lease
        self._queue = queue
        self._received = received

    async def begin(self) -> None:
        run, needs, job = self._queue.run, self._queue.settings.requirements, self._received.message
        await self._received.start_renewing()
        signal = AnyOf([self._received.lease.signal, run.signal])
        self.context = RunContext(await run.info(), signal, job["attempt"], job["taskKey"])
        required = await self._budget_requirements() if job["reservations"] else []
        others = [await self._charge_other(each) for each in required if each["name"] != needs.budget]
        # Every bill must be paid, so none is opened before the last step that can fail.
        own = [] if needs.budget is None else [await self._bill_own(needs.budget, admitted=len(others) < len(required))]
        self.bills = [*(Bill(charge, amount, None, self.progress) for charge, amount in others), *own]

    async def _bill_own(self, name: str, *, admitted: bool) -> Bill:
        """Open the bill for this worker's budget. `admitted` is whether the job came with a reservation in it."""
        space, needs, run_id = self._received.space, self._queue.settings.requirements, self.context.run.id
        budget, amount = await get_by_name(space, "budgets", name), money.parse(needs.reserve, "reserve")
        held = self._received.message["reservations"] if admitted else []
        charge = Charge(space, budget, run_id, held)
        rounded_down = needs.reserve_minor(budget["scale"]) * money.minor_unit(budget["scale"]) < amount
        if not held or (rounded_down and await space.feature_level() < 2):
            # Admission reserved too little, or nothing, so an exhausted budget would not stop the queue.
            await charge.settle(0)
            own = await reserve(space, budget, run_id, amount, await space.timestamp_after(SETTLE_SECONDS))
            charge = Charge(space, budget, run_id, [own["reservationId"]])
        return Bill(charge, amount, needs.cost, self.progress)

    async def _budget_requirements(self) -> list[Mapping[str, Any]]:
        """Return the job's budget requirements, as its producer or its queue declared them."""
        space = self._received.space
        task = (await space.request("GET", f"/tasks/{self._received.message['taskId']}")).body
        if "requirements" not in task:
            task = (await space.request("GET", f"/mailboxes/{task['mailboxId']}")).body
        return list((task["requirements"] or {}).get("budgets", []))

    async def _charge_other(self, required: Mapping[str, Any]) -> tuple[Charge, int]:
        """Return the charge and reserved amount for a budget that the job requires but this worker does not name."""
        space = self._received.space
        budget = await get_by_name(space, "budgets", required["name"])
        amount = money.parse(money.with_exact(required, budget["scale"])["reserve"], "reserve")
        return Charge(space, budget, self.context.run.id, self._received.message["reservations"]), amount

    def end(self, value: Any) -> Coroutine[Any, Any, None]:
        if not self.bills:
            return self._record(value)
        return self._end(value, {bill: bill.price_logged(value) for bill in self.bills})

    async def _end(self, value: Any, prices: Mapping[Bill, int]) -> None:
        # Concurrent, so that a shutdown during the charge cannot requeue a job that has a result.
        charges = [bill.pay(amount) for bill, amount in prices.items()]
        for outcome in await asyncio.gather(*charges, self._record(value), return_exceptions=True):
            if outcome is not None:
                raise outcome

    async def _record(self, value: Any) -> None:
        try:
            result_json(value)
            await self._received.complete({"payload": value})
        except (ConfigError, ValidationError) as error:
            await self._received.finish("nack", retry=False, error=format_error(error))
            raise

    def fail(self, error: BaseException) -> Coroutine[Any, Any, None]:
        return self._fail(error, {bill: bill.price_error(error) for bill in self.bills})

    async def _fail(self, error: BaseException, prices: Mapping[Bill, int]) -> None:
        for bill, amount in prices.items():
            await bill.pay(amount)
        if is_refusal(error):
            self._received.interrupt()
        await self._received.give_up(error)
        if isinstance(error, StoppedError) and not self._received.lease.is_lost:
            # The error concerns another run that the handler used. This worker's run continues.
            raise TaskFailedError(format_error(error)) from error


async def serve(queues: Sequence[tuple[Queue[Any, Any], int]], stop: Flag) -> None:
    """Serve queues until all their runs have ended or `stop` is set.

    The first cancellation acts like `stop`. Cancellation after that returns the running jobs immediately. An error that
    keeps one queue from being served stops all of them and is raised.

    Args:
        queues: Each queue with its concurrency.
        stop: Requests a graceful shutdown.
    """
    serving = [asyncio.ensure_future(_serve(queue, concurrency, stop)) for queue, concurrency in queues]
    try:
        await asyncio.wait(serving, return_when=asyncio.FIRST_EXCEPTION)
        stop.set()
        await asyncio.wait(serving)
    except asyncio.CancelledError:
        if not stop.is_set():
            stop.set()
            await asyncio.wait(serving)
        raise
    finally:
        for task in serving:
            task.cancel()
        await asyncio.wait(serving)
    for task in serving:
        task.result()


async def _serve(queue: Queue[Any, Any], concurrency: int, stop: Signal) -> None:
    run = queue.run

    async def next_job() -> LeasedMessage | None:
        try:
            address = await queue.address()
            return await receive(
                run.space,
                address.scope_id,
                address.mailbox_id,
                admission=True,
                lease_seconds=queue.settings.lease_seconds,
                wait_ms=WAIT_MS,
                descendants=True,
            )
        except StoppedError as error:
            run.mark_stopped(error)
            raise

    async def do(received: LeasedMessage) -> None:
        await _run_job(queue, received, AnyOf([stop, run.signal]))

    await consume(next_job, do, concurrency=concurrency, shutdown_timeout=math.inf, stop_event=stop)


async def _run_job(queue: Queue[Any, Any], received: LeasedMessage, ending: Signal) -> None:
    """Run one job. A handler error is logged, and a refusal is raised to the consumer."""
    run, handler, input = queue.run, queue.handler, received.message["payload"]
    assert handler is not None
    attempt, loop = Attempt(queue, received), asyncio.get_running_loop()

    def plain() -> Any:
        with call_tracking.calling(handler) as returned:
            return returned(resolve_awaitable(handler(input), loop))

    async def coroutine() -> Any:
        with call_tracking.calling(handler) as returned:
            return returned(await handler(input))

    try:
        if is_async(handler):
            await call_with_hooks_async(run, attempt, coroutine)
        else:
            await _wait_unless_lost(run_in_thread(lambda: call_with_hooks(run, attempt, plain)), received, ending)
    except BaseException as error:
        if is_refusal(error):
            received.interrupt()
        await run_async(received.give_up(error), insist=True)  # a no-op if the attempt has already ended
        if not isinstance(error, Exception) or is_refusal(error):
            raise
        if not received.lease.is_lost:  # the lease renewer logs lost leases
            what = f"{received.lease.label} of queue {queue.name!r}, attempt {received.message['attempt']}"
            logger.warning("%s: %s: %s", what, type(error).__name__, error, exc_info=True)


async def _wait_unless_lost(thread: Awaitable[None], received: LeasedMessage, ending: Signal) -> None:
    """Wait for a handler's thread, unless the worker is stopping and the job's lease is lost.

    A thread cannot be cancelled, so a handler that has lost its job must not block the shutdown.
    """

    async def stopping_and_lost() -> None:
        await ending.wait()
        await received.lease.signal.wait()

    working, lost = asyncio.ensure_future(thread), asyncio.ensure_future(stopping_and_lost())
    try:
        await asyncio.wait([working, lost], return_when=asyncio.FIRST_COMPLETED)
        if working.done():
            working.result()
    finally:
        working.cancel()
        lost.cancel()
