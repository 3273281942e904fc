"""The implementation of `Queue.gather`: send many jobs, and collect as many results as the caller needs.

Each call uses one task group, whose requests are in `gather_group`. `GatherCall` evaluates results on the caller's
loop, because `accept`, `progress` and the validators of typed results are user code.
"""

from __future__ import annotations

import asyncio
import inspect
import math
import sys
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import accumulate
from typing import Any, Literal, Union

from runstate._runtime.loop import run_async, running_loop
from runstate._runtime.reporting import report
from runstate._values import payloads
from runstate.errors import ConfigError, TaskFailedError, TimeoutError
from runstate.signals import Signal
from runstate.units import Duration
from runstate.verbs.jobs import Job, JobCodecs, ajob_error, job_result, parse_timeout
from runstate.verbs.queues.gather_group import Group

Need = Union[int, Literal["all"]]  # noqa: UP007  evaluated on Python 3.10 by tools that read annotations
Progress = Union[Callable[[int, int], object], bool, None]  # noqa: UP007

_BAR_WIDTH = 30  # characters


class GatherCall:
    """The state of one `gather` call. It runs on the caller's event loop."""

    def __init__(
        self,
        group: Group,
        codecs: JobCodecs,
        inputs: Sequence[Any],
        tasks: Sequence[Mapping[str, Any]],
        need: Need,
        accept: Callable[[Any, Any], object] | None,
        progress: Progress,
        *,
        aligned: bool,
        run_ended: Signal,
    ) -> None:
        """Validate `need`. Raises ConfigError.

        `tasks` holds the request fields of each input. Tasks with the same key become one job. `aligned` is the
        caller's `return_exceptions`.
        """
        whole = isinstance(need, int) and not isinstance(need, bool)
        if need != "all" and not (whole and 1 <= need <= max(len(tasks), 1)):
            raise ConfigError(f"need: must be 'all' or an integer from 1 to {len(tasks)}, not {need!r:.80}")
        if aligned and need != "all":
            raise ConfigError("gather: return_exceptions=True waits for every job, so omit need=")
        self._group = group
        self._codecs = codecs
        self._inputs = inputs
        self._aligned = aligned
        self._run_ended = run_ended
        self._tasks = tasks
        self._need = None if need == "all" else need
        self._in_order = group.name is not None and need != "all"  # so that all its callers choose the same results
        self._accept = accept
        self._progress = _draw_progress_bar if progress is True else progress or None
        self._unreported: deque[int] = deque()  # the values of `done` that `progress` has yet to get
        self._input_indexes: dict[str, list[int]] = {}  # by task key, which a retry keeps
        self._results: dict[int, Any] = {}  # accepted results by input index, in order of acceptance
        self._verdicts: dict[str, bool] = {}
        self._finished_count = 0  # inputs whose job has ended
        self._min_ended = 0  # the fewest jobs that must end before the call can return
        self._errors: dict[int, TaskFailedError] = {}  # failures by input index, in order of arrival
        self._rejections: dict[int, TaskFailedError] = {}  # only for an aligned call

    async def results_within(self, timeout: Duration | None) -> list[Any]:
        """Return the value of `Queue.gather`."""
        seconds = parse_timeout(timeout)
        until = running_loop().time() + seconds
        try:
            await asyncio.wait_for(self._collect(until), None if math.isinf(seconds) else seconds)
        except asyncio.TimeoutError as error:
            if asyncio.get_running_loop().time() < until:
                raise  # raised by user code or a request, not by this timeout
            outcome = "so the remaining jobs were cancelled"
            if self._group.name is not None:
                outcome = f"but its jobs continue, and a call with name={self._group.name!r} rejoins them"
            raise TimeoutError(
                f"gather: not enough results within {seconds:g} s, {outcome}. "
                "Check that a worker serves the queue, or raise timeout=."
            ) from error
        if self._aligned:
            outcomes = self._results | self._errors | self._rejections
            return [outcomes[index] for index in range(len(self._inputs))]
        if self._errors and self._need is None:
            report(
                f"gather: {len(self._errors)} of {len(self._inputs)} inputs failed and have no item in the result. "
                f"Pass return_exceptions=True to get one item for each input. The first error: {self._first_error}"
            )
        return [result for _, result in sorted(list(self._results.items())[: self._need])]

    @property
    def _first_error(self) -> TaskFailedError | None:
        return next(iter(self._errors.values()), None)

    async def _collect(self, until: float) -> None:
        """Send the jobs and evaluate their outcomes until there are enough. Then close the group."""
        polling: set[asyncio.Task[list[dict[str, Any]]]] = set()
        evaluating: set[asyncio.Task[None]] = set()
        evaluated: list[asyncio.Task[None]] = []
        loop = asyncio.get_running_loop()
        any_evaluated: asyncio.Future[None] = loop.create_future()

        def on_evaluated(task: asyncio.Task[None]) -> None:
            evaluated.append(task)
            if not any_evaluated.done():
                any_evaluated.set_result(None)

        try:
            await self._send()
            while self._needs_more():
                if not polling and self._group.pending:
                    polling = {asyncio.ensure_future(self._wait_finished(until))}
                # Waiting for every evaluation would take quadratic time. A lone one is visible to deadlock detection.
                waits: list[asyncio.Future[Any]] = [*polling, *([any_evaluated] if len(evaluating) > 1 else evaluating)]
                await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
                for row in polling.pop().result() if polling and waits[0].done() else ():
                    if self._in_order and self._is_decided:
                        break
                    if self._in_order or self._evaluates_at_once(row):
                        await self._evaluate(row)
                    else:
                        evaluation = asyncio.ensure_future(self._evaluate(row))
                        evaluation.add_done_callback(on_evaluated)
                        evaluating.add(evaluation)
                any_evaluated = loop.create_future()
                while evaluated:
                    evaluating.discard(evaluated[-1])
                    evaluated.pop().result()
                await self._report_progress()
        finally:
            for task in (*polling, *evaluating):
                task.cancel()
            await asyncio.gather(*polling, *evaluating, return_exceptions=True)
            if self._group.name is None or self._is_decided:
                await run_async(self._group.close(self._verdicts), shield=True)

    async def _wait_finished(self, until: float) -> list[dict[str, Any]]:
        return await run_async(self._group.wait_finished(self._min_ended, until - asyncio.get_running_loop().time()))

    async def _send(self) -> None:
        by_key = self._input_indexes
        for index, task in enumerate(self._tasks):
            by_key.setdefault(task["taskKey"], []).append(index)
        jobs = [self._tasks[indexes[0]] for indexes in by_key.values()]
        need = None if self._need is None else _fewest_jobs(by_key.values(), self._need)
        self._min_ended = need or len(jobs)
        await run_async(self._group.submit(jobs, need))

    @property
    def _is_decided(self) -> bool:
        """Whether a numeric `need` has been reached, or can no longer be."""
        count, unfinished = len(self._results), len(self._tasks) - self._finished_count
        return self._need is not None and not count < self._need <= count + unfinished

    def _needs_more(self) -> bool:
        """Return whether to keep waiting. Raises TaskFailedError if `need` can no longer be reached."""
        total, count = len(self._tasks), len(self._results)
        if self._need is None:
            return self._finished_count < total
        if count < self._need and self._is_decided:
            why = self._first_error or TaskFailedError("too many results were not accepted")
            text = f"gather: failed to reach need={self._need} (accepted so far: {count}): {why}"
            raise TaskFailedError(text, reason=why.reason) from self._first_error
        return count < self._need

    def _evaluates_at_once(self, job: Mapping[str, Any]) -> bool:
        """Return whether `_evaluate` will not wait, so that it needs no task."""
        return self._accept is None and job["state"] == "SUCCEEDED" and not payloads.is_reference(job["outcome"])

    async def _evaluate(self, job: Mapping[str, Any]) -> None:
        """Record the result or failure of a job that has ended."""
        space, indexes = self._group.space, self._input_indexes[job["taskKey"]]
        input = self._inputs[indexes[0]]
        if job["state"] == "SUCCEEDED":
            result = await job_result(space, self._codecs, job, self._run_ended)
            good = True if self._accept is None else self._accept(result, input)
            good = bool(await good if inspect.isawaitable(good) else good)
            if good:
                self._results.update(dict.fromkeys(indexes, result))
            elif self._aligned:
                rejected = TaskFailedError("accept= rejected the result", job_id=job["id"], reason="not_accepted")
                rejected.job, rejected.input = Job(space, job["id"], job["mailboxId"], self._codecs), input
                self._rejections.update(dict.fromkeys(indexes, rejected))
            if self._need is not None:  # otherwise the group is finalized without verdicts
                self._verdicts[job["id"]] = good
        else:
            if self._aligned:
                job = await run_async(self._group.with_details(job))
            error = await ajob_error(space, self._codecs, job)
            if not isinstance(error, TaskFailedError):
                raise error  # the run has ended
            error.input = input
            self._errors.update(dict.fromkeys(indexes, error))
        if self._need is not None and indexes[0] not in self._results:
            self._min_ended = min(self._min_ended + 1, len(self._input_indexes))
        self._finished_count += len(indexes)
        self._unreported.append(self._finished_count)

    async def _report_progress(self) -> None:
        """Call `progress` for each job that has ended, one call at a time."""
        while self._progress is not None and self._unreported:
            if inspect.isawaitable(reporting := self._progress(self._unreported.popleft(), len(self._tasks))):
                await reporting


def _fewest_jobs(input_indexes: Iterable[Sequence[int]], need: int) -> int:
    """Return the fewest jobs that can supply `need` results. A higher threshold could fail the group too early."""
    totals = accumulate(sorted(map(len, input_indexes), reverse=True))
    return 1 + sum(total < need for total in totals)


def _draw_progress_bar(done: int, total: int) -> None:
    if sys.stderr.isatty():
        full = _BAR_WIDTH * done // total
        end = "\n" if done == total else ""
        sys.stderr.write(f"\r[{'#' * full}{'.' * (_BAR_WIDTH - full)}] {done}/{total}{end}")
        sys.stderr.flush()
