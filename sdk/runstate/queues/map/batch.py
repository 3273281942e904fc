"""The loop over a batch: read rows while the window has room, yield those that end, and decide when to stop.

It runs in the caller, because it calls the program's iterator, codecs and key functions. A synchronous loop drives the
same coroutines as an async one, with waits that block.
"""

from __future__ import annotations

import shlex
from collections.abc import AsyncGenerator, AsyncIterable, Awaitable, Callable, Coroutine, Generator, Sized
from dataclasses import dataclass
from functools import partial
from typing import Any

from runstate._core.identity.keys import check_name, hash_args
from runstate._core.runtime import clock
from runstate._core.runtime.loop import run_async, run_sync
from runstate._core.runtime.reporting import report
from runstate._core.session.retry import retry_transient
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none
from runstate._core.values import payloads
from runstate._core.work.job_context import job_in
from runstate.config.units import check_count
from runstate.durable.engine.calls import run_blocking
from runstate.durable.state.routines import ROUTINE, failing_job
from runstate.errors import (
    BudgetExceededError,
    ConfigError,
    DeadlineExceededError,
    ScopeCancelledError,
    StoppedError,
    TaskFailedError,
)
from runstate.queues.jobs.job import Job, JobCodecs, ajob_error, job_error, job_result
from runstate.queues.jobs.job_status import Task
from runstate.queues.map.inputs import check_inputs, read_inputs
from runstate.queues.map.progress import Bar, BatchProgress, Tracker
from runstate.queues.map.window import Ended, Window
from runstate.queues.sending import Address
from runstate.runs.run import Run, run_info

FILL_SECONDS = 0.5  # after which the rows of a slow source are sent, although the window has more room
CHECK_SECONDS = 1.0
PUBLISH_SECONDS = 5.0


@dataclass(frozen=True)
class Row[I, R]:
    """One input of `Queue.map`, and how it has ended.

    Attributes:
        index: The input's position, from 0.
        input: The input.
        result: The handler's result, or `None` if there is an `error`.
        error: A `TaskFailedError`, or what kept the input from being sent or the result from being read, or `None`.
        job: The job, or `None` if the input could not be sent.
        reused: Whether the job had ended before this row was sent.
    """

    _identified_by = ("input", "job")

    index: int
    input: I
    result: R | None = None
    error: Exception | None = None
    job: Job[R] | None = None
    reused: bool = False


@dataclass(frozen=True)
class BatchQueue:
    """What a batch needs from its queue. `task` and `atask` return the request fields of an input."""

    name: str
    codecs: JobCodecs
    address_in: Callable[[Run], Coroutine[Any, Any, Address]]
    task: Callable[[Any], dict[str, Any]]
    atask: Callable[[Any], Awaitable[dict[str, Any]]]


@dataclass(frozen=True)
class BatchOptions:
    """The options of `Queue.map`."""

    name: str
    window: int
    ordered: bool
    retry_failed: bool
    max_failures: int | None
    total: int | None
    progress: bool

    def __post_init__(self) -> None:
        check_name(self.name, "name")
        check_count(self.window, "window")
        if self.max_failures is not None:
            check_count(self.max_failures, "max_failures")
        if self.total is not None:
            check_count(self.total, "total", 0)


class Batch[I, R]:
    """The rows of `Queue.map`. A `for` or `async for` loop over it sends their jobs.

    Attributes:
        progress: The `BatchProgress` of the latest loop.
    """

    def __init__(self, queue: BatchQueue, parent: Run, inputs: Any, options: BatchOptions) -> None:
        if ROUTINE.get() is not None:
            raise failing_job("map: a durable job cannot replay the order in which rows end. Use `gather` instead.")
        check_inputs(inputs)
        queue.codecs.check()
        identity = [queue.name, options.name]
        if (caller := job_in(parent.space)) is not None and "originId" in caller.delivery.message:
            identity += [caller.delivery.message["taskKey"], caller.delivery.message["originId"]]
        self._parent = parent
        self._fields = {"name": options.name, "batch": hash_args(identity)}
        self._queue = queue
        self._inputs = inputs
        self._options = options
        size = len(inputs) if isinstance(inputs, Sized) else None
        self.progress = BatchProgress(size if options.total is None else options.total)

    def __iter__(self) -> Generator[Row[I, R]]:
        if isinstance(self._inputs, AsyncIterable):
            raise ConfigError("map: the inputs are asynchronous, so loop over the rows with `async for`")
        rows = self._begin(blocking=True)
        try:
            while (row := run_blocking(_next(rows))) is not None:
                yield row
        finally:
            run_blocking(rows.aclose())

    def __aiter__(self) -> AsyncGenerator[Row[I, R]]:
        return self._begin(blocking=False)

    def _begin(self, *, blocking: bool) -> AsyncGenerator[Row[I, R]]:
        self.progress = BatchProgress(self.progress.total)
        loop = _Loop[I, R](self._queue, self._parent.space, self._inputs, self._options, self.progress, blocking)
        return loop.rows(self._open)

    async def _open(self) -> Address:
        """Find the batch's run, even if it has ended, or create it. Runs on the private loop."""
        space = self._parent.space
        body = {**self._fields, "parentId": (await self._parent.info()).id}
        found = await retry_transient(partial(space.request, "POST", "/scopes", body))
        return await self._queue.address_in(Run.entered(space, run_info(found.body)))


async def _next[T](rows: AsyncGenerator[T]) -> T | None:
    return await anext(rows, None)


class _Loop[I, R]:
    """One pass over the inputs."""

    _window: Window

    def __init__(
        self,
        queue: BatchQueue,
        space: Space,
        inputs: Any,
        options: BatchOptions,
        progress: BatchProgress,
        blocking: bool,
    ) -> None:
        self._queue = queue
        self._space = space
        self._options = options
        self._progress = progress
        self._blocking = blocking
        self._tracker = Tracker(progress)
        self._source = read_inputs(inputs)
        self._has_inputs = True
        self._taken = 0
        self._open: dict[int, I] = {}  # the inputs of the rows that have not been yielded, in input order
        self._ready: dict[int, Row[I, R]] = {}  # those of the rows that have ended
        self._failures = 0  # of jobs, since the last success
        self._last_failure: Exception | None = None
        self._has_worked = False  # whether any job has succeeded during the loop
        self._has_succeeded = False  # since the last check
        self._has_woken = False  # since the last success
        self._check_at = 0.0
        self._publish_at = 0.0

    async def rows(self, locate: Callable[[], Coroutine[Any, Any, Address]]) -> AsyncGenerator[Row[I, R]]:
        self._window = Window(self._space, await self._call(locate()), retry_failed=self._options.retry_failed)
        self._tracker.per_row = await self._call(self._window.last_per_row())
        self._tracker.estimate(await self._call(self._window.spending()))
        await self._call(self._window.wake_retrying())
        bar = Bar(self._progress, is_wanted=self._options.progress)
        try:
            while self._has_rows:
                bar.draw()
                tasks = await self._take_inputs()
                wait = not (self._has_room or self._is_due)
                for ended in await self._call(self._window.exchange(tasks, wait=wait)):
                    await self._note(ended)
                if self._is_due:
                    bar.clear()
                while self._is_due:
                    index = next(iter(self._open if self._options.ordered else self._ready))
                    del self._open[index]
                    yield self._ready.pop(index)
                if self._is_failing and not self._open:
                    raise self._failed() from self._last_failure
                if self._has_rows and clock.monotonic() >= self._check_at:
                    await self._check()
            self._progress.waits = []
            self._tracker.estimate(await self._call(self._window.spending()), is_final=True)
        except (ScopeCancelledError, DeadlineExceededError) as error:
            raise self._stopped() from error
        finally:
            bar.draw()
            bar.close()
            await self._call(self._close(), shield=True)

    async def _call[T](self, call: Coroutine[Any, Any, T], *, shield: bool = False) -> T:
        return run_sync(call, shield=shield) if self._blocking else await run_async(call, shield=shield)

    @property
    def _has_rows(self) -> bool:
        return self._has_inputs or bool(self._open)

    @property
    def _retrying(self) -> int:
        """The number of unfinished jobs that count as failed. After a success, an outage is likelier than a bug."""
        return 0 if self._has_worked else len(self._window.retrying)

    @property
    def _is_failing(self) -> bool:
        limit = self._options.max_failures
        can_stop = self._has_inputs or self._retrying > 0
        return can_stop and limit is not None and self._failures + self._retrying >= limit

    @property
    def _is_dry_run(self) -> bool:
        return not self._has_inputs and self._taken < (self._progress.total or 0)

    @property
    def _has_room(self) -> bool:
        return self._has_inputs and len(self._open) < self._options.window and not self._is_failing

    @property
    def _is_due(self) -> bool:
        """Whether a row can be yielded."""
        return next(iter(self._open), None) in self._ready if self._options.ordered else bool(self._ready)

    async def _take_inputs(self) -> dict[int, dict[str, Any]]:
        """Return the request fields of the next rows, by their index. A row that cannot be sent ends here."""
        tasks = {}
        until = clock.monotonic() + FILL_SECONDS
        while self._has_room and clock.monotonic() < until:
            try:
                input = await anext(self._source)
            except StopAsyncIteration:
                self._has_inputs = False
                break
            index = self._taken
            self._taken += 1
            self._open[index] = input
            try:
                task = self._queue.task(input) if self._blocking else await self._queue.atask(input)
            except Exception as error:
                self._add(Row(index, input, error=error))
            else:
                # With the prefix, a job that a handler sends to this queue is never a row that may be withdrawn.
                tasks[index] = task | {"taskKey": f"row:{task['taskKey']}", "isRow": True, "useRun": True}
        return tasks

    async def _note(self, ended: Ended) -> None:
        indexes, task, is_old = ended
        for index in indexes:
            if isinstance(task, Exception):
                self._add(Row(index, self._open[index], error=task))
            else:
                job = Job[R](self._space, task["id"], task["mailboxId"], self._queue.codecs)
                self._add(Row(index, self._open[index], *await self._outcome(task, is_old), job, is_old))
        if isinstance(task, Exception):
            return
        if task["state"] == "SUCCEEDED" and "build" in task:
            self._progress.builds.add(task["build"])
        if is_old or task["state"] == "PENDING":
            return
        self._tracker.count(len(indexes))
        if task["state"] == "SUCCEEDED":
            self._failures = 0
            self._has_worked = True
            self._has_succeeded = True
            self._has_woken = False
        else:
            self._failures += 1
            self._last_failure = self._ready[indexes[0]].error

    async def _outcome(self, task: Task, is_old: bool) -> tuple[R | None, Exception | None]:
        space = self._space
        codecs = self._queue.codecs
        if task["state"] != "SUCCEEDED":
            if self._blocking:
                failure = job_error(space, codecs, task, is_old=is_old)
            else:
                failure = await ajob_error(space, codecs, task, is_old=is_old)
            if isinstance(failure, StoppedError):
                raise self._stopped()
            return None, failure
        try:
            if self._blocking:
                return codecs.result.decode(payloads.unpack(space.session.config.payload_store, task["outcome"])), None
            return await job_result(space, codecs, task), None
        except Exception as error:
            return None, error

    def _add(self, row: Row[I, R]) -> None:
        self._ready[row.index] = row
        self._progress.done += 1
        self._progress.failed += row.error is not None
        self._progress.reused += row.reused

    async def _check(self) -> None:
        """Update the progress. Raise if the batch has no worker, or is failing or at a cap and can do no more."""
        activity = await self._call(self._window.activity(is_dry_run=self._is_dry_run))
        if self._queue.name in activity["unserved"]:
            raise ConfigError(
                f"map: no worker has ever served queue {self._queue.name!r}. Check the name, or start a worker."
            )
        if activity["retrying"] and not self._has_worked:
            self._last_failure = TaskFailedError("job {taskId} failed: {error}".format(**activity["retrying"][0]))
        self._progress.waits = activity["waits"]
        self._tracker.estimate(await self._call(self._window.spending()))
        if clock.monotonic() >= self._publish_at:
            self._publish_at = clock.monotonic() + PUBLISH_SECONDS
            await self._call(self._window.publish(self._event(is_running=True)))
        is_idle = not (self._has_succeeded or activity["busy"])
        if self._is_failing and (is_idle or self._retrying == len(self._window)):
            raise self._failed() from self._last_failure
        if is_idle and (refusal := activity["refusal"]) is not None:
            if self._has_woken:
                raise self._at_cap(refusal)
            # The limit may have been raised since, or the money was only reserved by jobs that have now ended.
            await self._call(self._window.wake(activity["refused"]))
            self._has_woken = True
        self._has_succeeded = False
        self._check_at = clock.monotonic() + CHECK_SECONDS

    async def _close(self) -> None:
        """Runs on the private loop."""
        await self._window.withdraw()
        if len(builds := self._progress.builds) > 1:
            report(
                f"batch {self._options.name!r} has results of several builds: {', '.join(sorted(builds))}. To run "
                "all rows with the present code, give the batch a new name."
            )
        await self._window.publish(self._event(is_running=False))

    def _event(self, *, is_running: bool) -> dict[str, Any]:
        progress = self._progress
        counts = {"done": progress.done, "total": progress.total}
        texts = {"summary": str(progress), "waits": progress.waits}
        return {**counts, **texts, "perRow": self._tracker.per_row, "running": is_running}

    def _at_cap(self, refusal: dict[str, str]) -> BudgetExceededError:
        key = refusal.get("key")
        selection = shlex.join([refusal["budget"], *(["--key", key] if key else [])])
        return BudgetExceededError(
            f"batch {self._options.name!r} has stopped after {self._progress.done} rows, because budget "
            f"{refusal['budget']!r} is spent. Raise it with `runstate limits set {selection} --limit AMOUNT`, and run "
            f"the batch again to continue. The refusal: {refusal['message']}",
            details=drop_none(name=refusal["budget"], key=key),
        )

    def _failed(self) -> TaskFailedError:
        return TaskFailedError(
            f"batch {self._options.name!r} has stopped, because {self._failures + self._retrying} jobs in a row have "
            "failed. Fix the cause and run it again with retry_failed=True, or raise max_failures=. "
            f"The last error: {self._last_failure}"
        )

    def _stopped(self) -> StoppedError:
        return StoppedError(
            f"batch {self._options.name!r} cannot continue, because its run has ended, as after `runstate.finish()`. "
            "It only returns its finished rows. To run others, give the batch a new name, and leave its run active."
        )
