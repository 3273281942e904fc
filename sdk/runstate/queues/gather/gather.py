"""The implementation of `Queue.gather`: send many jobs, and collect as many results as the caller needs.

A `Group` sends the jobs and follows them. `GatherCall` evaluates each that ends, and a `Tally` counts the outcomes.
The last two run on the caller's loop, because `accept`, `progress` and the validators of typed results are user code.
In a durable job, `GatherStep` records the call.
"""

from __future__ import annotations

import asyncio
import builtins
import inspect
import math
import sys
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import accumulate
from typing import Any, Literal

from runstate._core.identity.keys import hash_args
from runstate._core.resources.lookup import OMITTED, Omitted
from runstate._core.runtime.loop import run_async, running_loop
from runstate._core.runtime.signals import Signal
from runstate._core.session.retry import retry_transient
from runstate._core.session.session import Space
from runstate._core.values import payloads
from runstate._core.work.charges import note_refusal
from runstate._core.work.job_context import JOB, job_in, until_attempt_ends
from runstate.durable.engine import stored_values
from runstate.durable.engine.calls import DurableCall
from runstate.durable.history import exceptions
from runstate.durable.history.rules import STARTS
from runstate.durable.other_jobs import job_waits
from runstate.durable.state.routines import ROUTINE, JobWait, Routine, failing_job
from runstate.durable.step import Step, has_step, run_step
from runstate.errors import ConfigError, DivergedError, NonRetryableError, NotFoundError, TaskFailedError, TimeoutError
from runstate.queues.gather.gather_group import PAGE_SIZE, DeadlinePassedError, Group
from runstate.queues.jobs.job import Job, JobCodecs, ajob_error, job_result
from runstate.queues.jobs.job_status import Task
from runstate.runs.implicit_steps import Placement, place
from runstate.runs.run import Run

Need = int | Literal["all"]
Progress = Callable[[int, int], object] | bool | None
Items = list[dict[str, Any]]  # of a recorded outcome

_BAR_WIDTH = 30  # characters


def list_inputs[I](inputs: Iterable[I]) -> list[I]:
    """Return the inputs as a list. Raises ConfigError for a value whose items the caller cannot have meant."""
    kind = type(inputs)
    if isinstance(inputs, (str, bytes, bytearray)):
        parts = "characters. Pass `[text]` for one job, or `text.splitlines()` for one per line"
    elif isinstance(inputs, Mapping):
        parts = "keys. Pass `[mapping]` for one job, or its `keys()`, `values()` or `items()`"
    elif hasattr(kind, "columns") and hasattr(kind, "shape"):
        parts = 'columns. Pass its rows, such as `frame.to_dict("records")`'
    else:
        return list(inputs)
    raise failing_job(f"gather: got one {kind.__name__}, and would send a job for each of its {parts}.")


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
        return self._outcome()

    def _outcome(self) -> list[Any]:
        if (caller := JOB.get()) is None:
            return self.tally.outcome(fails_at_cap=False)
        fails_at_cap = caller.inherits_refusals if self.tally.aligned else caller.fails_at_cap
        try:
            return self.tally.outcome(fails_at_cap=fails_at_cap)
        except TaskFailedError as error:
            if error.details and caller.inherits_refusals:
                note_refusal(error, is_cap=True)
            raise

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
                self.tally.add("accepted", indexes, result)
            else:
                rejected = TaskFailedError("accept= rejected the result", job_id=job["id"], reason="not_accepted")
                rejected.job = Job(space, job["id"], job["mailboxId"], self._codecs)
                rejected.input = input
                if self.tally.would_miss(indexes):
                    await self._follow_retried()
                self.tally.add("rejected", indexes, rejected)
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
            self.tally.add("failed", indexes, error)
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


class Tally:
    """The outcomes so far, by the index of their input.

    Attributes:
        need: The number of accepted results to return, or None to wait for all jobs.
        aligned: The caller's `return_exceptions`.
    """

    def __init__(self, total: int, need: Need | Omitted, progress: Progress, *, aligned: bool) -> None:
        """Validate the arguments of `gather`. Raises ConfigError."""
        self._may_omit = need is not OMITTED
        need = "all" if need is OMITTED else need
        whole = isinstance(need, int) and not isinstance(need, bool)
        if need != "all" and not (whole and 1 <= need <= total):
            raise ConfigError(f"need: must be 'all' or an integer from 1 to {total}, not {need!r:.80}")
        if aligned and need != "all":
            raise ConfigError("gather: return_exceptions=True waits for every job, so omit need=")
        self.need = None if need == "all" else need
        self.aligned = aligned
        self._total = total
        self._progress = _draw_progress_bar if progress is True else progress or None
        self._unreported: deque[int] = deque()  # the values of `done` that `progress` has yet to get
        self._ended: set[int] = set()  # also those that were retried afterwards
        self._results: dict[int, Any] = {}  # in order of acceptance
        self._errors: dict[int, TaskFailedError] = {}  # in order of arrival
        self._rejections: dict[int, TaskFailedError] = {}

    def add(self, kind: Literal["accepted", "rejected", "failed"], indexes: Sequence[int], outcome: Any) -> None:
        """Count the result or the error of the job that these inputs share."""
        outcomes = {"accepted": self._results, "rejected": self._rejections, "failed": self._errors}[kind]
        outcomes.update(dict.fromkeys(indexes, outcome))
        if not self._ended.issuperset(indexes):
            self._ended.update(indexes)
            self._unreported.append(len(self._ended))

    def reopen(self, indexes: Sequence[int]) -> None:
        """Forget the failure of a job that has been retried."""
        for index in indexes:
            del self._errors[index]

    async def report_progress(self) -> None:
        """Call `progress` for each job that has ended, one call at a time."""
        while self._progress is not None and self._unreported:
            if inspect.isawaitable(reporting := self._progress(self._unreported.popleft(), self._total)):
                await reporting

    @property
    def _open(self) -> int:
        return self._total - len(self._results) - len(self._errors) - len(self._rejections)

    @property
    def is_missed(self) -> bool:
        """Whether a numeric `need` can no longer be reached."""
        return self.need is not None and len(self._results) + self._open < self.need

    def would_miss(self, indexes: Sequence[int]) -> bool:
        """Return whether a numeric `need` would be missed without these inputs."""
        return self.need is not None and len(self._results) + self._open - len(indexes) < self.need

    @property
    def is_decided(self) -> bool:
        """Whether further outcomes cannot change what the call returns or raises."""
        return not self._open if self.need is None else self.is_missed or len(self._results) >= self.need

    def outcome(self, *, fails_at_cap: bool) -> list[Any]:
        """Return the value of a decided call.

        Raises TaskFailedError if it has missed `need`, or would omit a job that it must not.
        """
        errors = list(self._errors.values())
        first = next((error for error in errors if error.details), errors[0] if errors else None)
        if self.is_missed:
            why = first or TaskFailedError("too many results were not accepted")
            text = f"gather: failed to reach need={self.need} (accepted so far: {len(self._results)}): {why}"
            raise TaskFailedError(text, reason=why.reason, details=why.details) from first
        refused = [error for error in errors if error.details]
        if refused and fails_at_cap and self.need is None:
            # A durable job would record the incomplete list, and replay it after a top-up.
            why = max(refused, key=lambda error: bool(error.details.get("exhausted")))
            text = (
                f"gather: a budget refused {len(refused)} of {self._total} inputs, which fails the calling job. "
                f"After a top-up, retry that job. The first error: {why}"
            )
            raise TaskFailedError(text, reason=why.reason, details=why.details) from why
        if self.aligned:
            outcomes = self._results | self._errors | self._rejections
            return [outcomes[index] for index in range(self._total)]
        if first is not None and not self._may_omit:
            text = (
                f"gather: {len(errors)} of {self._total} inputs failed. To go on without them, pass need='all' or "
                f"return_exceptions=True. The first error: {first}"
            )
            raise TaskFailedError(text, reason=first.reason, details=first.details) from first
        return [self._results[index] for index in self.positions]

    @property
    def positions(self) -> list[int]:
        """The index of the input of each item of the outcome."""
        return list(range(self._total)) if self.aligned else sorted(list(self._results)[: self.need])


def _draw_progress_bar(done: int, total: int) -> None:
    if sys.stderr.isatty():
        full = _BAR_WIDTH * done // total
        end = "\n" if done == total else ""
        sys.stderr.write(f"\r[{'#' * full}{'.' * (_BAR_WIDTH - full)}] {done}/{total}{end}")
        sys.stderr.flush()


def _items_of(recorded: Any) -> Items:
    """Return the items of a step's outcome, which is either those or a reference."""
    items: Items = recorded if isinstance(recorded, list) else recorded["items"]
    return items


@dataclass
class GatherStep:
    """One `gather` call of a durable job. It is a step, so a replay sends no job again.

    Its outcome has the results. If they do not fit in the history, it has a reference to their group instead.

    Attributes:
        current: The caller's current run.
        tasks: The request fields of each input.
        seconds: The timeout.
        has_callbacks: Whether the call runs `accept` or `progress`.
        prepare: Returns the call, given its run, the default name of its group and its wait.
        job: Returns the handle for a job ID.
    """

    current: Run
    queue: str
    inputs: Sequence[Any]
    tasks: Sequence[Mapping[str, Any]]
    codecs: JobCodecs
    seconds: float
    has_callbacks: bool
    prepare: Callable[[Run, str, JobWait | None], GatherCall]
    job: Callable[[str], Job[Any]]

    @property
    def space(self) -> Space:
        return self.current.space

    async def run(self, routine: Routine, need: Need, name: str | None, *, aligned: bool) -> list[Any]:
        """Return the recorded results, after collecting them if there are none. `aligned` is `return_exceptions`."""
        digest = self._identity(routine, need, name, aligned=aligned)
        placement = place(routine, self.current, digest)
        step = Step(
            f"gather:{self.queue}",
            digest,
            lambda name: placement.send(partial(self._collect, name), blocking=False),
            lambda collected: list(map(self._encode, collected[1])),
            after_import=self._after_import,
            refer=lambda collected: self._refer(*collected),
        )
        recorded = await run_step(routine, step, blocking=False)
        call = DurableCall(routine, blocking=False)
        return await call.guard(self._restore(call, placement, recorded, aligned=aligned))

    async def _restore(self, call: DurableCall, placement: Placement, recorded: Any, *, aligned: bool) -> list[Any]:
        self._check_form(call, _items_of(recorded), aligned=aligned)
        if isinstance(recorded, list):
            return [self._decode(*each) for each in enumerate(recorded)]
        return await self._resolve(call, placement, recorded)

    def _identity(self, routine: Routine, need: Need, name: str | None, *, aligned: bool) -> str:
        """It ignores `return_exceptions`, so that a deploy can add that option for a job whose gather has failed."""
        keys = [task["taskKey"] for task in self.tasks]
        if aligned and routine.execution.store.origin.keys_gathers_by_return_exceptions:
            with_option = hash_args(["gather", [keys, need, True, name]])
            if has_step(routine, with_option):
                return with_option
        return hash_args(["gather", [keys, need, False, name]])

    def _check_form(self, call: DurableCall, items: Items, *, aligned: bool) -> None:
        """End the attempt if a change of `return_exceptions` would have given the caller another list."""
        if aligned and len(items) < len(self.inputs):
            change = "has omitted some inputs, but the call now has return_exceptions=True"
        elif not aligned and any("error" in item for item in items):
            change = "has returned errors, but the call no longer has return_exceptions=True"
        else:
            return
        problem = f"the recorded gather of queue {self.queue!r} {change}. Keep the old call for this job."
        raise call.interrupt(DivergedError(problem))

    async def _collect(self, name: str, run: Run) -> tuple[GatherCall, list[Any]]:
        routine = ROUTINE.get()
        assert routine is not None
        call = DurableCall(routine, blocking=False)
        for task in self.tasks:
            await stored_values.write_prepared(task["input"])
        async with job_waits.open_wait(
            call, self.space, "gather", self.seconds, can_yield=not self.has_callbacks, has_callbacks=self.has_callbacks
        ) as wait:
            gather = self.prepare(run, name, wait)
            return gather, await gather.results_within(self.tasks, self.seconds)

    def _encode(self, item: Any) -> dict[str, Any]:
        is_error = isinstance(item, TaskFailedError)
        return {"error": exceptions.describe(item)} if is_error else {"result": self.codecs.result.encode(item)}

    def _decode(self, index: int, item: Mapping[str, Any]) -> Any:
        if "result" in item:
            return self.codecs.result.decode(item["result"])
        error: Any = exceptions.rebuild(item["error"])
        error.job = error.job_id and self.job(error.job_id)
        error.input = self.inputs[index]  # such a list has every input
        return error

    async def _after_import(self, recorded: Any) -> Any:
        """Drop the IDs, which an import has changed."""
        for item in (each for each in _items_of(recorded) if "error" in each):
            if "properties" in item["error"]:  # as the TypeScript SDK describes an error
                item["error"]["properties"].pop("jobId", None)
            else:
                item["error"]["attributes"]["job_id"] = None
        return recorded if isinstance(recorded, list) else {**recorded, "groupId": None}

    # ------------------------------------------------------------------ by reference

    def _refer(self, gather: GatherCall, results: list[Any]) -> dict[str, Any]:
        items = [
            self._encode(item) if isinstance(item, TaskFailedError) else {"input": index}
            for index, item in zip(gather.tally.positions, results, strict=True)
        ]
        return {"name": gather.group.name, "groupId": gather.group.id, "items": items}

    async def _resolve(self, call: DurableCall, placement: Placement, reference: Mapping[str, Any]) -> list[Any]:
        if (group_id := reference["groupId"]) is None:
            run = await call.run(placement.find())
            group_id = await self.prepare(run, reference["name"], None).rejoin(self.tasks)
        call.execution.end.keep_group(group_id)
        keys = {self.tasks[item["input"]]["taskKey"] for item in reference["items"] if "input" in item}
        jobs = await call.request(self._read_results(group_id, keys))
        results = []
        for index, item in enumerate(reference["items"]):
            if "input" in item:
                results.append(await job_result(self.space, self.codecs, jobs[self.tasks[item["input"]]["taskKey"]]))
            else:
                results.append(self._decode(index, item))
        return results

    async def _read_results(self, group_id: str, keys: set[str]) -> dict[str, Task]:
        """Return the generation that has succeeded of each member with one of the keys."""
        jobs = {}
        with suppress(NotFoundError), until_attempt_ends():
            query = {"scopeId": (await self._read(f"/task-groups/{group_id}"))["scopeId"], "limit": PAGE_SIZE}
            while query.get("cursor", "") is not None:
                page = await self._read("/tasks", query)
                query["cursor"] = page["nextCursor"]
                for job in (each for each in page["tasks"] if each["taskKey"] in keys):
                    while "retriedAs" in job:
                        job = await self._read(f"/tasks/{job['retriedAs']}")
                    if job["state"] == "SUCCEEDED":
                        jobs[job["taskKey"]] = job
        if len(jobs) < len(keys):
            raise NonRetryableError(
                f"failed to replay the gather of queue {self.queue!r}: its results were too large for the job's "
                "history, and have been purged since. To run its jobs again, retry this job with --from-step."
            )
        return jobs

    async def _read(self, path: str, query: Mapping[str, Any] | None = None) -> dict[str, Any]:
        return (await retry_transient(partial(self.space.request, "GET", path, query=query))).body
