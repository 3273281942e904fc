"""The implementation of `Queue.gather`: send many jobs, and collect as many results as the caller needs.

A `Group` sends the jobs and follows them. `GatherCall` evaluates each that ends, and a `Tally` counts the outcomes.
The last two run on the caller's loop, because `accept`, `progress` and the validators of typed results are user code.
"""

from __future__ import annotations

import asyncio
import builtins
import inspect
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import accumulate
from typing import Any

from runstate._core.runtime.loop import run_async, running_loop
from runstate._core.runtime.signals import Signal
from runstate._core.values import payloads
from runstate._core.work.job_context import JOB, job_in
from runstate.durable.history.rules import STARTS
from runstate.durable.other_jobs import job_waits
from runstate.durable.state.routines import JobWait
from runstate.errors import TaskFailedError, TimeoutError
from runstate.queues.gather.gather_group import DeadlinePassedError, Group
from runstate.queues.gather.tally import Tally
from runstate.queues.jobs.job import Job, JobCodecs, Task, ajob_error, job_result


class GatherCall:
    """The state of one `gather` call. It runs on the caller's event loop."""

    def __init__(
        self,
        group: Group,
        tally: Tally,
        codecs: JobCodecs,
        inputs: Sequence[Any],
        accept: Callable[[Any, Any], object] | None,
        run_ended: Signal,
    ) -> None:
        self.group = group
        self.tally = tally
        self._codecs = codecs
        self._inputs = inputs
        self._accept = accept
        self._run_ended = run_ended
        # All callers of a named group must choose the same results.
        self._in_order = group.name is not None and tally.need is not None
        self._input_indexes: dict[str, list[int]] = {}  # by task key, which a retry keeps
        self._verdicts: dict[str, bool] = {}
        self._failed: dict[str, str] = {}  # the task keys of the jobs that ended without a result, by ID
        self._min_ended = 0  # the fewest jobs that must end before the call can return

    async def results_within(self, tasks: Sequence[Mapping[str, Any]], seconds: float) -> list[Any]:
        """Return the value of `Queue.gather`. `tasks` holds the request fields of each input."""
        wait = self.group.wait
        is_resumed = wait is not None and wait.is_resumed
        until = running_loop().time() + (seconds if wait is None else job_waits.seconds_left(wait))
        # After a pause, only the long polls have a deadline, because the jobs may have ended in time.
        limit = None if math.isinf(seconds) or is_resumed else seconds
        try:
            await asyncio.wait_for(self._collect(tasks, until), limit)
        except builtins.TimeoutError as error:
            if asyncio.get_running_loop().time() < until and not isinstance(error, DeadlinePassedError):
                raise  # raised by user code or a request, not by this timeout
            outcome = "so the remaining jobs were cancelled"
            if self.group.is_private:
                outcome = "but its jobs continue, and the next attempt of this job rejoins them"
            elif self.group.name is not None:
                outcome = f"but its jobs continue, and a call with name={self.group.name!r} rejoins them"
            raise TimeoutError(
                f"gather: not enough results within {seconds:g} s, {outcome}. "
                "Check that a worker serves the queue, or raise timeout=."
            ) from error
        caller = JOB.get()
        return self.tally.outcome(fails_at_cap=caller is not None and caller.fails_at_cap)

    async def _collect(self, tasks: Sequence[Mapping[str, Any]], until: float) -> None:
        """Send the jobs, and evaluate them until the call is decided. Then close the group."""
        tally = self.tally
        try:
            with job_waits.evaluating(self.group.wait):
                await run_async(self.group.submit(*self._plan(tasks)))
            while not tally.is_decided:
                await self._evaluate_all(until)
                if tally.need is None:
                    await self._follow_retried()
        finally:
            if self.group.name is None or (tally.is_decided and tally.need is not None):
                await run_async(self.group.close(self._verdicts, missed=tally.is_missed), shield=True)
            elif self.group.is_private and (caller := job_in(self.group.space)) and caller.was_cancelled:
                await run_async(self.group.cancel_pending(), shield=True)

    async def rejoin(self, tasks: Sequence[Mapping[str, Any]]) -> str:
        """Return the ID of the named group, without sending a job."""
        await run_async(self.group.join(*self._plan(tasks)))
        return self.group.id

    def _plan(self, tasks: Sequence[Mapping[str, Any]]) -> tuple[list[Mapping[str, Any]], int | None]:
        """Return the group's jobs and its threshold. Tasks with the same key become one job."""
        by_key, need = self._input_indexes, self.tally.need
        for index, task in enumerate(tasks):
            by_key.setdefault(task["taskKey"], []).append(index)
        threshold = None if need is None else _fewest_jobs(by_key.values(), need)
        self._min_ended = threshold or len(by_key)
        return [tasks[indexes[0]] for indexes in by_key.values()], threshold

    async def _next_ended(self, until: float) -> list[Task]:
        min_ended = min(self._min_ended, len(self._input_indexes))
        ended = await run_async(self.group.next_ended(min_ended, until - asyncio.get_running_loop().time()))
        self._forget_retried()
        return ended

    async def _follow_retried(self) -> None:
        """Look for retries of the failed jobs, before their failures decide the call."""
        if self._failed:
            await run_async(self.group.follow_retried(list(self._failed)))
            self._forget_retried()

    def _forget_retried(self) -> None:
        """Take the failures of the jobs that have been retried out of the tally."""
        for job_id in self.group.retried.intersection(self._failed):
            self.tally.reopen(self._input_indexes[self._failed.pop(job_id)])
            self._min_ended -= 1

    async def _evaluate_all(self, until: float) -> None:
        reading: set[asyncio.Future[list[Task]]] = set()
        evaluating: set[asyncio.Task[None]] = set()
        evaluated: list[asyncio.Task[None]] = []
        loop = asyncio.get_running_loop()
        any_evaluated: asyncio.Future[None] = loop.create_future()

        def on_evaluated(task: asyncio.Task[None]) -> None:
            evaluated.append(task)
            if not any_evaluated.done():
                any_evaluated.set_result(None)

        try:
            while not self.tally.is_decided:
                if not reading and self.group.pending:
                    reading = {asyncio.ensure_future(self._next_ended(until))}
                # Waiting for every evaluation would take quadratic time. A lone one is visible to deadlock detection.
                waits: list[asyncio.Future[Any]] = [*reading, *([any_evaluated] if len(evaluating) > 1 else evaluating)]
                await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
                for job in reading.pop().result() if reading and waits[0].done() else ():
                    if self._in_order and self.tally.is_decided:
                        break
                    if job_waits.is_late(self.group.wait, job):
                        raise DeadlinePassedError
                    if self._in_order or self._evaluates_at_once(job):
                        await self._evaluate(job)
                    else:
                        evaluating.add(evaluation := asyncio.ensure_future(self._evaluate(job)))
                        evaluation.add_done_callback(on_evaluated)
                any_evaluated = loop.create_future()
                while evaluated:
                    evaluating.discard(evaluated[-1])
                    evaluated.pop().result()
                with job_waits.evaluating(self.group.wait):
                    await self.tally.report_progress()
        except DeadlinePassedError:
            # An error before the last recorded call of `accept` would restart the job, with a new timeout.
            while (running := [task for task in evaluating if not task.done()]) and _is_replaying(self.group.wait):
                await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
            raise
        finally:
            unfinished: list[asyncio.Future[Any]] = [*reading, *evaluating]
            for task in unfinished:
                task.cancel()
            await asyncio.gather(*unfinished, return_exceptions=True)

    def _evaluates_at_once(self, job: Task) -> bool:
        """Return whether `_evaluate` will not wait, so that it needs no task."""
        return self._accept is None and job["state"] == "SUCCEEDED" and not payloads.is_reference(job["outcome"])

    async def _evaluate(self, job: Task) -> None:
        with job_waits.evaluating(self.group.wait):
            await self._count(job)

    async def _count(self, job: Task) -> None:
        """Add the result or failure of a job that has ended to the tally."""
        space, indexes = self.group.space, self._input_indexes[job["taskKey"]]
        input, good = self._inputs[indexes[0]], False
        if job["state"] == "SUCCEEDED":
            result = await job_result(space, self._codecs, job, self._run_ended)
            verdict = True if self._accept is None else self._accept(result, input)
            if good := bool(await verdict if inspect.isawaitable(verdict) else verdict):
                self.tally.accept(indexes, result)
            else:
                rejected = TaskFailedError("accept= rejected the result", job_id=job["id"], reason="not_accepted")
                rejected.job = Job(space, job["id"], job["mailboxId"], self._codecs)
                rejected.input = input
                if self.tally.would_miss(indexes):
                    await self._follow_retried()
                self.tally.reject(indexes, rejected)
            if self.tally.need is not None:  # otherwise the group is finalized without verdicts
                self._verdicts[job["id"]] = good
        else:
            if self.tally.aligned:
                job = await run_async(self.group.with_details(job))
            error = await ajob_error(space, self._codecs, job)
            if not isinstance(error, TaskFailedError):
                raise error  # the run has ended
            error.input = input
            if self.tally.would_miss(indexes):
                await self._follow_retried()
            if job["id"] in self.group.retried:  # during this evaluation
                return
            self.tally.fail(indexes, error)
            self._failed[job["id"]] = job["taskKey"]
        if not good:
            self._min_ended += 1


def _is_replaying(wait: JobWait | None) -> bool:
    """Return whether the callbacks have recorded calls left to repeat, of which none can still wait for something."""
    assert wait is not None
    routine = wait.routine
    store = routine.execution.store
    with store.lock:
        starts = [each for each in store.history.records_in(routine.number) if each.kind in STARTS]
        return routine.replay.awaited is not None and all(map(store.history.outcome_of, starts))


def _fewest_jobs(input_indexes: Iterable[Sequence[int]], need: int) -> int:
    """Return the fewest jobs that can supply `need` results. A higher threshold could fail the group too early."""
    totals = accumulate(sorted(map(len, input_indexes), reverse=True))
    return 1 + sum(total < need for total in totals)
