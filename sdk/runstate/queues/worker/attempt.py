"""The life of a job: one attempt, from its admission to its outcome.

`Attempt.run` passes itself to `call_with_hooks`, which calls its methods in the order of this file:

1. `begin` opens the bills and the history, and starts the timer.
2. `_call` reads the input and runs the handler.
3. If the handler returns, `prepare_result` encodes its result, and `end` charges the budgets and records it.
4. If it raises, `fail` charges them, and `_give_up` returns the job to its queue or fails it.
5. Meanwhile, the timer or `_watch` can end the attempt without waiting for the handler.

If the handler raises, exceeds its time limit or cannot read its input, the job is retried after a delay. It fails
without a retry if the error is final, or if its result can never be stored: repeating finished work would only pay for
it again. The budget is charged whether or not the result is recorded.

RetryLater is no failure: it postpones the job.
"""

from __future__ import annotations

import asyncio
import copy
import logging
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

from runstate._core.identity.keys import canonical_json
from runstate._core.resources.lookup import get_by_name, is_split, with_named
from runstate._core.runtime import clock, tracing
from runstate._core.runtime.loop import private_loop, run_async
from runstate._core.runtime.reporting import report
from runstate._core.runtime.signals import AnyOf, Signal, call_in
from runstate._core.runtime.threads import ReusedThreads, is_async, resolve_awaitable, start_in_thread
from runstate._core.session.background_retry import send_with_retries
from runstate._core.session.lease import Lease
from runstate._core.session.session import Space
from runstate._core.values import money, payloads
from runstate._core.work import call_tracking
from runstate._core.work.charges import Bill, refusals_under
from runstate._core.work.context import RunContext
from runstate._core.work.deliveries import HookHold, LeasedMessage, format_error
from runstate._core.work.job_context import JobContext, confirm_attempt
from runstate._core.work.verdicts import RetryLater, Verdict, classify, follows_failed_job
from runstate.durable.attempt import HoldUpWatch, end_without, run_handler
from runstate.durable.engine import stored_values
from runstate.durable.engine.calls import run_blocking
from runstate.durable.history.store import Store
from runstate.durable.other_jobs.job_waits import Pauser
from runstate.durable.state import builds
from runstate.durable.state.identity import open_history
from runstate.durable.state.routines import Execution
from runstate.errors import (
    DivergedError,
    NotFoundError,
    StoppedError,
    TaskFailedError,
    TimeoutError,
    ValidationError,
    causes_of,
)
from runstate.limits.calls.hooks import CallHooks, call_with_hooks, call_with_hooks_async
from runstate.limits.requirements import JobRequirements
from runstate.limits.reservations import Budget, Charge, expiry_fields, reserve
from runstate.queues.options import DEFAULT_BACKOFF, delay_fields
from runstate.queues.queue import Queue
from runstate.queues.sending import Address
from runstate.queues.worker.handlers import await_handler, call_and_close, call_handler
from runstate.queues.worker.replay_check import check_result
from runstate.runs.run import WORKER_RUN, Run, refuse_to_end_others

WATCH_SECONDS = 0.5  # between the checks of a durable attempt

logger = logging.getLogger("runstate")


class Attempt(CallHooks):
    """Runs a queue's handler on one delivery, then charges its budgets and records the outcome."""

    lease: Lease
    _loop: asyncio.AbstractEventLoop  # the worker's, if the handler is synchronous
    span_name = None  # `run` traces the whole attempt

    def __init__(
        self,
        queue: Queue[Any, Any],
        received: LeasedMessage,
        job: JobContext,
        address: Address,
        run: Run,
        worker_ended: Signal,
        stopping: Signal,
        *,
        check_replay: bool,
    ) -> None:
        """The handler works in `run`, which `address` names too.

        `worker_ended` is the signal of the worker's run, and `stopping` that of its shutdown.
        """
        assert queue.handler is not None
        self.lease = received.lease
        self._queue = queue
        self._run = run
        WORKER_RUN.set(queue.run.current())  # the job's own `use` has not begun
        self._handler: Callable[[Any], Any] = queue.handler
        self._received = received
        self._job = job
        job.fails_at_cap = bool(queue.settings.fail_at_cap)
        self._policy = queue.settings.retries
        self._address = address
        self._store = received.space.session.config.payload_store
        self._result: Any = None  # the handler's return value, before it is encoded
        self._unstorable = False
        self._timer: asyncio.TimerHandle | None = None
        self._timing_out: asyncio.Task[None] | None = None
        # A handler that has finished its own run must still store its result.
        task = received.message
        signal = AnyOf([job.signal, worker_ended])
        self._stop_storing = signal
        if "run" in task:
            signal = AnyOf([signal, run.signal])
        self.context = RunContext(address.run, signal, task["attempt"], task["taskKey"], task["taskId"])
        self.tracker = call_tracking.CallTracker()
        self._durable: Execution | None = None
        if (durable := queue.settings.durable) is not None:
            build = received.space.session.config.build
            store = Store(job, durable.version, durable.keep_ms, build=build)
            seconds = (self._policy.backoff or DEFAULT_BACKOFF).delay(task["attempt"])
            if queue.hook_of is not None:
                durable = replace(durable, is_hook=True)
            elif queue.hook is not None and queue.hook.hook_of is not None:
                durable = replace(durable, has_undo=bool(queue.hook.hook_of.undo))
            self._durable = Execution(job, store, durable, stopping, backoff_seconds=seconds)
        self._is_in_handler = False
        self._hook_hold = HookHold(received, self._is_running) if "hasHook" in task else None
        self._checks_replay = check_replay and durable is not None
        # The consumer renews the lease. Only a history, budgets, a timer and a lost lease need the private loop.
        has_budget = task["reservations"] or queue.settings.requirements.budget is not None
        self.begun = not (self._durable or has_budget or self._policy.timeout_seconds or received.lease.is_lost)

    async def run(self, ending: Signal, threads: ReusedThreads | None) -> None:
        """Run the attempt from the worker's loop. A failure is reported, and a refusal is raised to the consumer."""
        with tracing.process_span(self._queue.name, self._received.message, self._address.run.id) as span:
            try:
                if is_async(self._handler):
                    await call_with_hooks_async(self._run, self, self._call_async)
                else:
                    await self._run_in_thread(ending, threads)
            except BaseException as error:
                await run_async(self._give_up(error), shield=True)
                if not isinstance(error, Exception):
                    raise
                verdict = self._classify(error)
                if verdict.is_failure and not self._was_cancelled():
                    tracing.record_failure(span, error)
                # The renewer logs lost leases, and `_time_out` a timeout.
                if verdict.is_failure and not self.lease.is_lost:
                    self._report(error)
                _drop_tracebacks(error)
                if verdict.job == "return":
                    raise verdict.blamed from verdict.blamed.__cause__

    async def _run_in_thread(self, ending: Signal, threads: ReusedThreads | None) -> None:
        """Wait for the handler's thread, unless the worker is `ending` and the lease is lost. It may never return."""
        loop = self._loop = asyncio.get_running_loop()
        call = partial(call_with_hooks, self._run, self, partial(self._call, loop))
        outcome = start_in_thread(partial(call_and_close, call), threads)

        def stop_waiting() -> None:
            if not outcome.done():
                outcome.set_result((None, None))

        def on_lost() -> None:
            remove = ending.add_callback(lambda: call_in(loop, stop_waiting))
            outcome.add_done_callback(lambda _: remove())

        remove_on_lost = self.lease.signal.add_callback(lambda: call_in(loop, on_lost))
        try:
            _, error = await outcome
        finally:
            remove_on_lost()
        if error is not None:
            raise error

    # ------------------------------------------------------------------ 1. begin

    async def begin(self) -> None:
        try:
            await self._begin()
        except NotFoundError:  # which stops the worker, unless the job itself was purged during an outage
            await confirm_attempt(is_in_doubt=True)
            raise

    async def _begin(self) -> None:
        self.lease.raise_if_lost()
        needs = self._queue.settings.requirements
        self.bills = await _open_bills(self._received.space, self._received.message, needs, self._address, self.tracker)
        if self._durable is not None:
            try:
                await open_history(self._durable)  # before the input is decoded, which a later version may have changed
            except BaseException:
                for bill in self.bills:  # an unsettled reservation would be held for an hour
                    await bill.pay(0)
                raise
            if self._durable.store.stream is not None:
                self._received.before_outcome = self._durable.store.send_pieces
            self.context = replace(self.context, job_id=self._durable.store.job_id)
            private_loop().spawn_daemon(self._watch(self._durable))
        if self._policy.timeout_seconds is not None:
            self._start_timer(self._policy.timeout_seconds, clock.monotonic())

    # ------------------------------------------------------------------ 2. the handler

    def _call(self, loop: asyncio.AbstractEventLoop) -> Any:
        if self._durable is not None:
            run_blocking(stored_values.load_recorded(self._durable, blocking=True))
        data = payloads.unpack(self._store, self._received.message["payload"], self.context.signal)
        input = self._decode_input(data)
        with self._in_handler(), call_tracking.calling(self._handler) as returned:
            if self._durable is None:
                return returned(call_handler(loop, self._handler, input))

            async def handler() -> Any:
                return call_handler(loop, self._handler, input)

            return returned(run_blocking(run_handler(self._durable, handler, blocking=True)))

    async def _call_async(self) -> Any:
        if self._durable is not None:
            await stored_values.load_recorded(self._durable, blocking=False)
        data = await payloads.aunpack(self._store, self._received.message["payload"], self.context.signal)
        input = self._decode_input(data)
        with self._in_handler(), call_tracking.calling(self._handler) as returned:
            if self._durable is None:
                return returned(await await_handler(self._handler(input)))
            return returned(
                await run_handler(self._durable, lambda: await_handler(self._handler(input)), blocking=False)
            )

    def _decode_input(self, data: Any) -> Any:
        has_begun = False
        if self._durable is not None:
            self._durable.dates.note_source(data)
            has_begun = self._durable.store.history.newest_call() is not None
        try:
            return self._queue.codecs.input.decode(data, strict=not has_begun)
        except ValidationError as error:
            raise builds.written_by(error, ()) from error.__cause__  # the build of a producer is not known

    @contextmanager
    def _in_handler(self) -> Iterator[None]:
        self._is_in_handler = True
        try:
            yield
        finally:
            self._is_in_handler = False

    def _is_running(self) -> bool:
        """Return whether the handler or a step is running. A step in a thread can outlast its handler."""
        return self._is_in_handler or bool(self._durable and self._durable.routines)

    # ------------------------------------------------------------------ 3. its result

    def prepare_result(self, value: Any) -> Any:
        self._check_cap()
        if self._checks_replay:
            resolve_awaitable(self._check_replay(value), self._loop)
        with self._storing(value) as data:
            return payloads.pack(self._store, data, "the result", self._stop_storing)

    async def aprepare_result(self, value: Any) -> Any:
        self._check_cap()
        if self._checks_replay:
            await self._check_replay(value)
        with self._storing(value) as data:
            return await payloads.apack(self._store, data, "the result", self._stop_storing)

    def _check_cap(self) -> None:
        """Fail if the handler has returned although a spent budget refused one of its calls."""
        if self._job.fails_at_cap and (cap := refusals_under(self.lease).cap) is not None:
            raise copy.copy(cap)  # the traceback of the original would keep the lease alive

    async def _check_replay(self, value: Any) -> None:
        if self._durable is not None and (refusal := self._durable.refuse_tools()) is not None:
            raise refusal
        with self._storing(value) as data:
            expected = canonical_json(data)  # now, because the replay may change an object that it has
        await check_result(self._queue, self._received, self.context.run, expected)

    @contextmanager
    def _storing(self, value: Any) -> Iterator[Any]:
        self._result = value
        try:
            yield self._queue.codecs.result.encode(value)
        except Exception:
            self._unstorable = not self._stop_storing.is_set()
            raise

    def end(self, value: Any) -> Coroutine[Any, Any, None]:
        # Neither this nor `fail` is a coroutine function, so that the user's `cost` does not run on the private loop.
        if not self.bills:  # otherwise the next job must not be admitted before this one is charged
            self._job.note_returned()
            return self._record(value)
        return self._charge_and_record(value, {bill: bill.price_logged(self._result) for bill in self.bills})

    async def _charge_and_record(self, value: Any, prices: Mapping[Bill, int]) -> None:
        # Concurrent, so that a shutdown during the charge cannot requeue a job that has a result.
        charges = [bill.pay(amount) for bill, amount in prices.items()]
        for outcome in await asyncio.gather(*charges, self._record(value), return_exceptions=True):
            if outcome is not None:
                raise outcome

    async def _record(self, value: Any) -> None:
        self._cancel_timer()
        finished = self._job.finished_runs
        run_id = finished[0] if finished else None
        try:
            await self._received.complete({"payload": value}, finishScopeId=run_id)
        except ValidationError as error:
            await self._received.finish("nack", retry=False, error=format_error(error))
            raise
        await self._finish_runs()

    async def _finish_runs(self) -> None:
        """End the runs that the handler has finished. From now on, `finish` does that itself."""

        async def finish(run_id: str) -> None:
            await refuse_to_end_others(self._job, run_id, "finish")  # a request may have come since the handler's call
            await self._received.space.request("POST", f"/scopes/{run_id}/complete")

        self._job.own_runs = frozenset()
        while self._job.finished_runs:
            await send_with_retries(partial(finish, self._job.finished_runs.pop()), "failed to finish the run")

    # ------------------------------------------------------------------ 4. its error

    def fail(self, error: BaseException) -> Coroutine[Any, Any, None]:
        return self._charge_and_give_up(error, {bill: bill.price_error(error) for bill in self.bills})

    async def _charge_and_give_up(self, error: BaseException, prices: Mapping[Bill, int]) -> None:
        self._cancel_timer()
        if self._timing_out is not None:
            await self._timing_out
        for bill, amount in prices.items():
            await bill.pay(amount)
        await self._give_up(error)
        if isinstance(error, StoppedError) and not self.lease.is_lost:
            # The error concerns another run that the handler used. This worker's run continues.
            raise TaskFailedError(format_error(error)) from error

    async def _give_up(self, error: BaseException) -> None:
        """Return the job to its queue, or fail it. Does nothing if the attempt has already ended."""
        fields: dict[str, Any] = {}
        if isinstance(error, Exception) and not self._job.was_replaced:  # otherwise the next attempt finishes them
            await self._finish_runs()
        if self._durable is not None and self._durable.job_waits and self._has_reached_max_hold():
            error = RetryLater(0)  # its jobs may wait for a person, which is no fault of this attempt
        verdict = self._classify(error)
        if verdict.job == "return":
            self._job.preempt()
        elif verdict.job == "postpone":
            if self._durable is not None:
                fields = {"waits": self._durable.end.targets}
        elif verdict.job == "fail":
            fields = {"retry": False}
        elif isinstance(error, Exception):
            seconds = self._policy.delay_seconds(self.context.attempt, queue_has_delay=self._address.has_retry_delay)
            fields = {} if seconds is None else delay_fields(seconds)
        source = self._source_of(error) if verdict.is_failure else None
        if source is not None:
            fields["errorSource"] = source
        if self._durable is not None:
            if verdict.is_failure:
                fields["decline"] = await builds.decline_after(self._durable, verdict)
            with self._durable.store.lock:
                fields["written"] = self._durable.store.flush()
        if self._hook_hold is not None:
            await self._hook_hold.precede_outcome()
        await self._received.give_up(error, remedy=self._job.remedy, verdict=verdict, **fields)

    def _classify(self, error: BaseException) -> Verdict:
        return classify(
            error,
            non_retryable=self._policy.non_retryable,
            unstorable=self._unstorable,
            retried=self.context.attempt > 1,
            durable=self._durable is not None,
        )

    def _source_of(self, error: BaseException) -> str | None:
        """Return what a page may learn about the cause of an error. The cluster knows a budget's refusal anyway."""
        if follows_failed_job(error):
            return "child"
        if isinstance(error, DivergedError):
            return "replay"
        return "provider" if self._durable is not None and self._durable.has_model_failed else None

    def _has_reached_max_hold(self) -> bool:
        return getattr(self.lease.signal.reason, "code", None) == "LEASE_RENEWALS_EXHAUSTED"

    def _was_cancelled(self) -> bool:
        lost_to_cancellation = self.lease.is_lost and self._timing_out is None and not self._job.was_replaced
        return lost_to_cancellation or self._received.task_state == "CANCELLED"

    def _report(self, error: BaseException) -> None:
        """Report the failure of this attempt. Only the last is an error, and prints its traceback to stderr."""
        job = self._received.message
        state = self._received.task_state
        if "run" in job and state == "CANCELLED":
            logger.info("job %s of queue %r was cancelled with its run", job["taskId"], self._queue.name)
            return
        label = self._queue.settings.options.name_in_log(job)
        text = format_error(self._classify(error).blamed)
        if self._received.is_declined:
            report(
                f"job {job['taskId']} ({label}) of queue {self._queue.name!r} waits for another build, because this "
                f"one cannot replay it. `runstate explain {job['taskId']}` says which to start. {text}"
            )
            return
        outcome = {"PENDING": " and will be retried", "FAILED": " and will not be retried"}
        report(
            f"job {job['taskId']} ({label}) of queue {self._queue.name!r} failed on "
            f"attempt {self.context.attempt}{outcome.get(state or '', '')}: {text}",
            error,
            brief=state == "PENDING",
            level=logging.ERROR if state in ("FAILED", None) else logging.WARNING,  # an unknown outcome may be final
            fields={
                "runstate_job_id": job["taskId"],
                "runstate_queue": self._queue.name,
                "runstate_run_id": self.context.run.id,
                "runstate_tags": dict(self.context.run.tags),
                "runstate_attempt": self.context.attempt,
            },
        )

    # ------------------------------------------------------------------ 5. an end without the handler

    async def _watch(self, execution: Execution) -> None:
        """Pause a durable attempt that only waits for other jobs, and end one whose code holds up an interrupt."""
        pauser = Pauser(execution, self._queue.name)
        hold_up = HoldUpWatch(execution)
        await asyncio.sleep(WATCH_SECONDS)
        while not (self.lease.ended or self.lease.is_lost):
            if (handler := hold_up.check()) is not None:
                error = await end_without(handler)
                if handler in execution.routines or handler.running:
                    self._abandon(error, TimeoutError("the handler did not end after an interrupt"))
                return
            await pauser.check()
            await asyncio.sleep(WATCH_SECONDS)

    def _start_timer(self, limit_seconds: float, since: float) -> None:
        remaining = since + limit_seconds - clock.monotonic()
        self._timer = asyncio.get_running_loop().call_later(remaining, self._on_timeout, limit_seconds, since)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _on_timeout(self, limit_seconds: float, since: float) -> None:
        """End the attempt without waiting for the handler, which may be a thread that never returns."""
        if self.tracker.result or self.lease.is_lost or self.lease.ended:
            return  # a handler that has returned keeps its result, however long storing it takes
        # Time spent waiting in a decorator below the queue, such as `limit`, does not count.
        started_at = self.tracker.started_at if self.tracker.ran else clock.monotonic()
        if started_at is not None and started_at > since:
            self._start_timer(limit_seconds, started_at)
            return
        error = TimeoutError(f"the attempt exceeded timeout={limit_seconds:g} s")
        self._abandon(error, error)

    def _abandon(self, error: BaseException, loss: TimeoutError) -> None:
        """End the attempt with `error`. The handler, which is still running, loses its lease with `loss`."""
        self._timing_out = asyncio.ensure_future(self._time_out(error))
        private_loop().track(self._timing_out)
        self._job.time_out(loss)

    async def _time_out(self, error: BaseException) -> None:
        is_failure = self._classify(error).is_failure
        for bill in self.bills:
            await bill.pay(bill.price_unknown() if isinstance(error, TimeoutError) else bill.price_error(error))
        await self._give_up(error)
        self._job.release_slot()
        if is_failure:
            self._report(error)


def _drop_tracebacks(error: BaseException) -> None:
    """Free a failed handler's local variables now, because an open stream among them keeps its slot.

    They are part of a reference cycle, and an idle worker may not collect garbage for a long time.
    """
    for each in causes_of(error, implicit=True):
        BaseException.with_traceback(each, None)  # a frozen dataclass refuses an assignment


# ------------------------------------------------------------------ bills


async def _open_bills(
    space: Space, job: Mapping[str, Any], needs: JobRequirements, address: Address, tracker: call_tracking.CallTracker
) -> list[Bill]:
    """Return a bill for each budget that the job requires, and for the one that this worker declares in `needs`."""

    def run_of(budget: Budget) -> str:
        """Without `use`, the handler works in the worker's run, but the job's own run selects a split budget's key."""
        return str(job["scopeId"]) if is_split(budget) and "run" not in job else address.run.id

    own = None if address.requirements_replaced else needs.budget
    held = job["reservations"]
    required = await _budget_requirements(space, job) if held else []
    charges = []
    for each in required:
        if each["name"] != own:
            budget = await get_by_name(space, "budgets", each["name"])
            amount = money.required_reserve(each, budget["scale"])
            charges.append((Charge(space, budget, run_of(budget), held), amount))
    if own is not None:
        admitted = len(charges) < len(required)
        charges.append(await _charge_own(space, own, needs, run_of, held if admitted else []))
    # Every bill must be paid, so none is opened before the last request that can fail.
    return [Bill(each, amount, needs.cost if each.name == needs.budget else None, tracker) for each, amount in charges]


async def _budget_requirements(space: Space, task: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return the job's budget requirements, as its producer or its queue declared them."""
    if "requirements" not in task:  # only `admit-many` returns them
        task = (await space.request("GET", f"/tasks/{task['taskId']}")).body
    if "requirements" not in task:
        task = (await space.request("GET", f"/mailboxes/{task['mailboxId']}")).body
    return list((task["requirements"] or {}).get("budgets", []))


async def _charge_own(
    space: Space, name: str, needs: JobRequirements, run_of: Callable[[Budget], str], held: list[str]
) -> tuple[Charge, int]:
    """Return the charge and amount for this worker's budget. `held` is empty if the job has no reservation in it."""
    budget = await get_by_name(space, "budgets", name)
    amount = money.parse(needs.reserve, "reserve")
    charge = Charge(space, budget, run_of(budget), held)

    async def reserve_own(current: Mapping[str, Any]) -> Charge:
        own = await reserve(space, current, run_of(current), amount, await expiry_fields(space))
        return Charge(space, current, run_of(current), [own["reservationId"]])

    if not held:
        # Admission reserved too little, or nothing, so an exhausted budget would not stop the queue.
        await charge.settle(0)
        charge = await with_named(space, "budgets", name, reserve_own)
    return charge, amount
