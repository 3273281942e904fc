"""Job queues. One definition serves both producers and workers.

One key in one run is one job with one result, however many producers send it. A queue derives the key from the input,
and an agent from the send. Keys, queue names and payloads use the same format as other runstate clients,
so producers and workers can use different SDKs.

Example:
    @runstate.queue("review", concurrency=4)
    def review(document: str) -> dict: ...

    review("a.txt")   # in a producer: sends a job and returns its result
    runstate.serve()  # in a worker
"""

from __future__ import annotations

import functools
import sys
from collections.abc import AsyncIterable, Callable, Coroutine, Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime, tzinfo
from typing import TYPE_CHECKING, Any, Generic, Literal, TypedDict, TypeVar, Unpack, overload

from runstate._core.identity.definitions import define
from runstate._core.identity.keys import check_name, hash_args
from runstate._core.resources.declarations import declare
from runstate._core.resources.lookup import OMITTED, Key, Omitted
from runstate._core.runtime import worker_loop
from runstate._core.runtime.loop import run_async, run_sync
from runstate._core.runtime.reporting import report_once
from runstate._core.runtime.threads import bind_to_caller, in_a_loop, is_async, run_coroutine
from runstate._core.transport.encoding import drop_none
from runstate._core.values import payloads
from runstate._core.values.codec import input_codec, result_codec
from runstate._core.work.job_context import JOB, job_in, raise_if_attempt_ended
from runstate.config.units import Duration
from runstate.durable.state.routines import ROUTINE, ExecutionSettings, JobWait, failing_job
from runstate.errors import ConfigError, RunstateError, TaskFailedError
from runstate.limits.calls.wrapper import check_function
from runstate.limits.requirements import JobRequirements
from runstate.queues import schedules
from runstate.queues.failures import HOOKS_RUN
from runstate.queues.gather.gather import GatherCall, GatherStep, Need, Progress, Tally, list_inputs
from runstate.queues.gather.gather_group import Group
from runstate.queues.jobs import listings
from runstate.queues.jobs.job import Job, JobCodecs, Question, ajob_error, asking_job, parse_timeout, question_of
from runstate.queues.jobs.job_status import JobState
from runstate.queues.jobs.listings import FoundJob, WaitingJob
from runstate.queues.jobs.question_rows import list_questions
from runstate.queues.jobs.within import Within
from runstate.queues.map.batch import Batch, BatchOptions, BatchQueue
from runstate.queues.options import JobOptions, RetryPolicy
from runstate.queues.sending import Address, Locate, Submission, named_key, number_equal_tasks, order_fields
from runstate.runs.owners import check_run
from runstate.runs.run import Run, Verbs

I = TypeVar("I")  # noqa: E741  the input of a job
R = TypeVar("R")
H = TypeVar("H", bound=Callable[..., Any])

ON_DEFINITION: set[Callable[[Queue[Any, Any]], None]] = set()  # of this process's running workers

if TYPE_CHECKING:

    class _GatherOptions(TypedDict, Generic[I, R], total=False):
        need: Need | Omitted
        accept: Callable[[R, I], object] | None
        timeout: Duration | None
        progress: Progress
        name: str | None
        priority: int


@dataclass(frozen=True)
class Settings:
    """The validated settings of a queue.

    `attempts`, `lease_seconds` and `outage_grace` are None if this definition does not declare them, and
    `durable` unless the queue is durable. `define_hook` returns the queue of a failure hook, in the same client.
    `is_agent` selects the defaults of `agent` for the keys of jobs, and for `attempts` and `outage_grace`, which only a
    worker can apply.
    """

    requirements: JobRequirements
    attempts: int | None
    lease_seconds: int | None
    concurrency: int
    retries: RetryPolicy
    options: JobOptions
    durable: ExecutionSettings | None
    fail_at_cap: bool
    outage_grace: float | None
    define_hook: Callable[[HookOf, Mapping[str, Any]], Queue[Any, Any]]
    is_agent: bool = False

    @property
    def keyed_by(self) -> str | None:
        """Where the key of a job that the caller sends now comes from, or None if an earlier rule applies to it."""
        if (job := JOB.get()) is not None and job.origin.keys_sends_by_input:
            return None
        return self.options.keyed_by(is_agent=self.is_agent)

    @property
    def shares_equal_inputs(self) -> bool:
        return self.keyed_by != "SEND"


@dataclass(frozen=True)
class HookOf:
    """What a queue is the failure hook of. `function` is the program's."""

    queue: Queue[Any, Any]
    function: Callable[..., Any]
    undo: bool | None


class Queue(Generic[I, R]):
    """A job queue, returned by `runstate.queue` and `runstate.agent`.

    Calling the queue with an input sends a job and waits for its result. The call blocks if the handler is synchronous,
    and returns an awaitable if the handler is async. Without a handler, it returns an awaitable only inside a running
    event loop.

    Attributes:
        name: The queue's name.
        handler: The undecorated function, or `None` for a queue that only sends jobs.
        hook: The queue of its `on_failure` hook, or `None`. Its `failed` and `retry_failed` cover the hook's jobs.
    """

    _identified_by = ("name",)

    def __init__(self, run: Run, name: str, settings: Settings, handler: Callable[[I], Any] | None = None) -> None:
        """Raise ConfigError if the name or the handler's signature is invalid."""
        self.name = check_name(name, "queue")
        self.run = run
        self.settings = settings
        self.handler = handler
        self.hook: Queue[Any, Any] | None = None
        self.hook_of: HookOf | None = None
        self.origin: _HandlerOrigin | None = None  # until a worker that serves it has stopped
        self.codecs = JobCodecs() if handler is None else JobCodecs(input_codec(handler), result_codec(handler))
        if handler is not None:
            functools.update_wrapper(self, handler, updated=())

    def __call__(self, input: I) -> Any:
        """Send a job and wait for its result. Inside a running event loop, this returns an awaitable."""
        return self.acall(input) if in_a_loop() else self._call(input)

    def _call(self, input: I) -> R:
        raise_if_attempt_ended()
        return self.send(input).result()

    async def acall(self, input: I) -> R:
        """Send a job, and return its result. The errors are those of `send` and `Job.result`.

        Cancelling the call does not cancel the job, because other producers may be waiting for it.
        """
        raise_if_attempt_ended()
        return await (await self.asend(input)).aresult()

    def send(self, input: I, *, key: Key | None = None, priority: int = 0, delay: Duration | None = None) -> Job[R]:
        """Send a job, and return its handle without waiting for the result.

        A queue has one job for equal inputs in a run. Each send to an agent is a new job, unless the agent has `key=`
        or `ttl=`, or the run has a key and an unfinished or failed job for that input. A job, a step or a `once`
        function that runs again finds the job that it has sent. For an existing job, `priority` and `delay` are
        ignored.

        If the queue has reached its backlog limit, the call retries for up to the client's `timeout`.

        Under `use`, the job and its handler belong to the current run. A run with a key still returns its jobs after it
        has ended.

        Args:
            input: The handler's argument.
            key: Names the request, such as by the ID of an order or a message. In one run, one key is one job. Pass it
                if the request can repeat.
            priority: From -1,000,000 to 1,000,000. Jobs with a higher priority start first.
            delay: How long to wait before the job can start, in seconds or as a string such as `"5m"`.

        Raises:
            ConfigError: An argument is invalid, or the input has no JSON form.
            ConflictError: The job with this `key` has another input. Or `key` is omitted in an active run that has a
                key, where the agent's job for an equal input has succeeded or was cancelled. Or this definition has no
                handler, and lacks the verb, the `key` or the `partition` of the queue's workers.
            ResultTooLargeError: The input exceeds 64 KiB, and there is no payload store.
            TimeoutError: The queue stayed full.
            StoppedError: The run has ended.
        """
        order = order_fields(priority, delay)
        task = self._durable_task(input, key) or self.task(input, key)
        with (run := self._sender()).monitor():
            submission = self._submission(run, task, order)
            job_id, queue_id, *_ = submission.as_step().send()
        return Job(run.space, job_id, queue_id, self.codecs, had_failed=job_id in submission.failed)

    async def asend(
        self, input: I, *, key: Key | None = None, priority: int = 0, delay: Duration | None = None
    ) -> Job[R]:
        """Async version of `send`."""
        order = order_fields(priority, delay)
        task = self._durable_task(input, key) or await self._atask(input, key)
        with (run := self._sender()).monitor():
            submission = self._submission(run, task, order)
            job_id, queue_id, *_ = await submission.as_step().asend()
        return Job(run.space, job_id, queue_id, self.codecs, had_failed=job_id in submission.failed)

    @overload
    def on_failure(self, hook: H, *, undo: bool | None = None, **options: Any) -> H: ...

    @overload
    def on_failure(self, hook: None = None, *, undo: bool | None = None, **options: Any) -> Callable[[H], H]: ...

    def on_failure(self, hook: Any = None, *, undo: bool | None = None, **options: Any) -> Any:
        """Decorate the function that gets a `Failure` for each job that fails for good, is cancelled or expires.

        The hook is an agent on the queue `<name>.on_failure`, which `serve` runs together with this one. It works in
        the worker's run, because that of the job may have ended. The cluster remembers that this queue has a hook,
        until `setup` removes it.

        Args:
            hook: A synchronous or async function that takes the `Failure`. It is returned unchanged.
            undo: Whether the hook undoes the job's steps. A durable queue requires it. With `True`, the hook gets those
                steps. A retry of the job is refused until the hook has succeeded, and then starts from the first step,
                with new keys and without the job's `once` results and named gathers.
            **options: Those of `agent`, except `key`, `label`, `ttl`, `partition`, `per_partition`, `keep_history` and
                `stream`.

        Raises:
            ConfigError: An argument is invalid or `undo` is missing, this queue has no handler or already has another
                hook, or it has no steps to undo because it is not durable.
            ConflictError: On first use, the queue has another value of `undo`, or `setup` has declared it without a
                hook.

        Example:
            @book.on_failure(undo=True)
            def apologize(failure: runstate.Failure[Order]) -> None: ...
        """
        if hook is None:
            return functools.partial(self.on_failure, undo=undo, **options)
        self.hook = self.settings.define_hook(HookOf(self, hook, undo), options)
        return hook

    def job(self, id: str, *, within: Verbs | Omitted = OMITTED) -> Job[R]:
        """Return a handle for the job with this ID, without sending a request.

        The handle's methods raise `NotFoundError` if this queue has no such job.

        Args:
            id: The value of `Job.id` or `context().job_id`.
            within: A `Runstate` from `child()` or `run()`. A job outside its run and that run's descendants then counts
                as missing. Outside a handler, it defaults to the run of `use`. Otherwise the job can be in any run.

        Raises:
            ConfigError: `within` is None, or anything else but a client of this queue's space.

        Example:
            job = answer.job(job_id, within=runstate.child("customer", key=customer))
        """
        space = self.run.space
        limit = None
        if within is not OMITTED:
            limit = Within.of_client(space, within)
        elif self.run.is_replaced and JOB.get() is None:
            limit = Within(self.run.current())
        return Job(space, check_name(id, "job"), codecs=self.codecs, queue_name=self.name, within=limit)

    def schedule(
        self,
        name: str,
        *,
        cron: str | None = None,
        every: Duration | None = None,
        time_zone: str | tzinfo | None = None,
        input: I | Omitted = OMITTED,
    ) -> None:
        """Make the cluster send a job at recurring times, until the run ends.

        Declaring the same name again updates the schedule, so every process can call this at its start. A firing is
        skipped while the previous job is unfinished. Each firing is a new job, even with the same input.

        Args:
            name: The schedule's name, unique for this queue in the run.
            cron: A five-field cron expression, such as `"0 3 * * *"`, or an alias such as `"@daily"`.
            every: An interval in whole seconds, such as `"10m"`, instead of `cron`. The first job follows one interval.
            time_zone: The time zone for `cron`, as a name such as `"Europe/Berlin"` or a `ZoneInfo`. Defaults to UTC.
            input: The handler's argument. By default, it is the scheduled time: an RFC 3339 string, or a `datetime` if
                the handler is annotated with that. A queue with partitions then uses `name` as the partition.

        Raises:
            ConfigError: An argument is invalid, or not exactly one of `cron` and `every` is given.
            ValidationError: The cluster rejected the cron expression, the interval or the time zone.
            StoppedError: The run has ended.
        """
        fields = schedules.parse(name, cron, every, time_zone)
        task = None if isinstance(input, Omitted) else self.task(input)
        with (run := self.run.current()).monitor():
            run_sync(self._schedule(run, fields, task))

    async def aschedule(
        self,
        name: str,
        *,
        cron: str | None = None,
        every: Duration | None = None,
        time_zone: str | tzinfo | None = None,
        input: I | Omitted = OMITTED,
    ) -> None:
        """Async version of `schedule`."""
        fields = schedules.parse(name, cron, every, time_zone)
        task = None if isinstance(input, Omitted) else await self._atask(input)
        with (run := self.run.current()).monitor():
            await run_async(self._schedule(run, fields, task))

    def unschedule(self, name: str) -> bool:
        """End a schedule, and return whether it existed. A job that it has already sent continues."""
        return run_sync(schedules.cancel(self.run.space, self._locator(), name))

    async def aunschedule(self, name: str) -> bool:
        """Async version of `unschedule`."""
        return await run_async(schedules.cancel(self.run.space, self._locator(), name))

    def jobs(
        self,
        *,
        state: JobState | None = None,
        since: Duration | datetime | None = None,
        until: Duration | datetime | None = None,
        search: str | None = None,
        build: str | None = None,
        limit: int | None = None,
    ) -> list[FoundJob[R]]:
        """Find this queue's jobs in the run and its child runs, including those that have ended, newest job first.

        Args:
            state: Selects the jobs in this state.
            since: Selects those that were sent or last retried at this time or later. A duration counts back from now.
            until: Selects those from before this time.
            search: Selects those whose label or key contains this text, in any case.
            build: Selects those whose last attempt ran on this build.
            limit: The maximum number of jobs. By default, all are returned.

        Example:
            for found in answer.jobs(search="acme", since="2h"):
                print(found.job.id, found.label, found.build)
        """
        wanted = listings.Search(state, since, until, search, build, limit)
        return run_sync(listings.find_jobs(self.run.space, self._locator(), self.codecs, wanted))

    async def ajobs(
        self,
        *,
        state: JobState | None = None,
        since: Duration | datetime | None = None,
        until: Duration | datetime | None = None,
        search: str | None = None,
        build: str | None = None,
        limit: int | None = None,
    ) -> list[FoundJob[R]]:
        """Async version of `jobs`."""
        wanted = listings.Search(state, since, until, search, build, limit)
        return await run_async(listings.find_jobs(self.run.space, self._locator(), self.codecs, wanted))

    def waiting(self, *, limit: int | None = None) -> list[WaitingJob[R]]:
        """Return this queue's jobs in the run and its child runs that wait for a message, oldest job first.

        Args:
            limit: The maximum number of jobs. By default, all are returned.
        """
        return run_sync(listings.list_waiting(self.run.space, self._locator(), self.codecs, limit))

    async def awaiting(self, *, limit: int | None = None) -> list[WaitingJob[R]]:
        """Async version of `waiting`."""
        return await run_async(listings.list_waiting(self.run.space, self._locator(), self.codecs, limit))

    def questions(self, *, limit: int | None = None) -> list[Question]:
        """Return the open questions of this queue's jobs in the run and its child runs, oldest job first.

        Args:
            limit: The maximum number of questions. By default, all are returned.

        Raises:
            AuthError: The API key lacks the permission `read`.
        """
        return run_sync(self._questions(self._locator(), limit))

    async def aquestions(self, *, limit: int | None = None) -> list[Question]:
        """Async version of `questions`."""
        return await run_async(self._questions(self._locator(), limit))

    def failed(self, *, tag: str | None = None) -> list[TaskFailedError]:
        """Return an error for each failed job of this queue in the run and its child runs, unless it was retried.

        Each error has the `job`, its `input`, the `traceback` and the number of `attempts`.

        Args:
            tag: Only jobs whose run has or inherits this tag, such as `"customer=acme"`.
        """
        return run_coroutine(self.afailed(tag=tag))

    async def afailed(self, *, tag: str | None = None) -> list[TaskFailedError]:
        """Async version of `failed`."""
        tasks = await run_async(listings.list_failed(self.run.space, self._locator(), tag))
        errors = [await ajob_error(self.run.space, self.codecs, task) for task in tasks]
        return [error for error in errors if isinstance(error, TaskFailedError)]

    def retry_failed(self, *, tag: str | None = None, skip_sub_agents: bool | None = None) -> int:
        """Retry the jobs that `failed` lists, and return how many were retried.

        It skips the jobs of ended runs, and leaves out those whose failure a lead has received. That lead may have
        replaced them, and its own retry reopens those that it needs. It logs both numbers at the level INFO.

        Args:
            tag: As for `failed`.
            skip_sub_agents: `False` retries those jobs too. `True` leaves out every job that another job has sent.
        """
        return run_sync(listings.retry_failed(self.run.space, self._locator(), tag, skip_sub_agents))

    async def aretry_failed(self, *, tag: str | None = None, skip_sub_agents: bool | None = None) -> int:
        """Async version of `retry_failed`."""
        return await run_async(listings.retry_failed(self.run.space, self._locator(), tag, skip_sub_agents))

    @overload
    def gather(
        self, inputs: Iterable[I], *, return_exceptions: Literal[False] = ..., **options: Unpack[_GatherOptions[I, R]]
    ) -> list[R]: ...

    @overload
    def gather(
        self, inputs: Iterable[I], *, return_exceptions: bool, **options: Unpack[_GatherOptions[I, R]]
    ) -> list[R | TaskFailedError]: ...

    def gather(
        self,
        inputs: Iterable[I],
        *,
        need: Need | Omitted = OMITTED,
        accept: Callable[[R, I], object] | None = None,
        timeout: Duration | None = None,
        progress: Progress = None,
        return_exceptions: bool = False,
        name: str | None = None,
        priority: int = 0,
    ) -> list[Any]:
        """Send one job for each input, wait for enough results, and cancel the remaining jobs.

        Without `name`, each call uses its own child run, and reuses no earlier results. Equal inputs within a call
        share one job, whose result appears once for each of them, unless this is an agent without `key=` and `ttl=`. In
        a durable job, the call is a step, and has a name by default.

        Args:
            inputs: The inputs of the jobs.
            need: The number of accepted results to return. By default, the call waits until all jobs have ended, and
                raises if one has failed. With `"all"`, it omits those instead.
            accept: Called as `accept(result, input)` to decide whether a result counts. May be async. By default, every
                result counts.
            timeout: The maximum wait, in seconds or as a string such as `"5m"`. By default, there is no limit.
            progress: Called as `progress(done, total)` after each job ends. May be async. Pass `True` to show a
                progress bar if stderr is a terminal.
            return_exceptions: Return one item for each input, with a `TaskFailedError` in place of each failed job or
                rejected result. Requires `need="all"`.
            name: Lets a later call continue this one, for example after a crash, without repeating a job. In a handler,
                the name belongs to its job, and otherwise to the run. The jobs then outlast a timeout or a cancelled
                caller, and only a numeric `need` cancels the rest. With such a `need`, `accept` sees one result at a
                time. In a job that was retried, the call also reopens the jobs that had failed or that it had
                cancelled.
            priority: The priority of the jobs, as for `send`.

        Returns:
            The accepted results in input order. With `need` or `accept`, the list can be shorter than `inputs`.

        Raises:
            TaskFailedError: A job has failed and `need` is omitted, or too many failed or were rejected to reach it.
                In a job, also if a budget has refused one, unless a numeric `need` is met or `fail_at_cap` is False.
            TimeoutError: There were not enough results within `timeout`.
            StoppedError: The run ended first.
            ConfigError: `inputs` is a string, a mapping or a data frame, an input has no JSON form, or `need` is
                neither `"all"` nor an integer from 1 to the number of inputs.
            ConflictError: The run has used `name` with other inputs, another `need` or another queue.
        """
        worker_loop.warn_if_blocking("`gather`", "`await queue.agather(inputs)`")
        call = self.agather(
            list_inputs(inputs),
            need=need,
            accept=bind_to_caller(accept),
            timeout=timeout,
            progress=bind_to_caller(progress),
            return_exceptions=return_exceptions,
            name=name,
            priority=priority,
        )
        return run_coroutine(call)

    @overload
    async def agather(
        self, inputs: Iterable[I], *, return_exceptions: Literal[False] = ..., **options: Unpack[_GatherOptions[I, R]]
    ) -> list[R]: ...

    @overload
    async def agather(
        self, inputs: Iterable[I], *, return_exceptions: bool, **options: Unpack[_GatherOptions[I, R]]
    ) -> list[R | TaskFailedError]: ...

    async def agather(
        self,
        inputs: Iterable[I],
        *,
        need: Need | Omitted = OMITTED,
        accept: Callable[[R, I], object] | None = None,
        timeout: Duration | None = None,
        progress: Progress = None,
        return_exceptions: bool = False,
        name: str | None = None,
        priority: int = 0,
    ) -> list[Any]:
        """Async version of `gather`."""
        given = list_inputs(inputs)
        if not given:
            return []
        order = order_fields(priority, None)
        seconds = parse_timeout(timeout)
        tasks = [await self._member(index, input) | order for index, input in enumerate(given)]
        if not self.settings.shares_equal_inputs:
            tasks = number_equal_tasks(tasks)
        has_callbacks = accept is not None or bool(progress)
        tally = Tally(len(given), need, progress, aligned=return_exceptions)
        need = "all" if need is OMITTED else need
        run = self._sender()
        name = None if name is None else check_name(name, "name")

        def prepare(run: Run, default_name: str | None, wait: JobWait | None) -> GatherCall:
            locate = functools.partial(self.address, run)
            incremental = need != "all" or has_callbacks
            group = Group(
                run.space,
                locate,
                self.name,
                name or default_name,
                self.settings.options.ttl,
                incremental=incremental,
                wait=wait,
                is_private=name is None and default_name is not None,
            )
            return GatherCall(group, tally, self.codecs, given, accept, run.signal)

        with run.monitor():
            if (routine := ROUTINE.get()) is None:
                if name is None and (job := job_in(run.space)) is not None and job.is_restart:
                    report_once(
                        f"the handler of {job.delivery.lease.label} has started again, and calls gather of queue "
                        f"{self.name!r} without name=. Each start that reaches this call runs and pays for all its "
                        "jobs. Pass name=, or make the handler's queue durable.",
                        ("unnamed gather", job.delivery.queue_id, self.name),
                    )
                return await prepare(run, None, None).results_within(tasks, seconds)
            step = GatherStep(run, self.name, given, tasks, self.codecs, seconds, has_callbacks, prepare, self.job)
            return await step.run(routine, need, name, aligned=return_exceptions)

    def map(
        self,
        inputs: Iterable[I] | AsyncIterable[I],
        *,
        name: str,
        window: int = 256,
        ordered: bool = False,
        retry_failed: bool = False,
        max_failures: int | None = 20,
        total: int | None = None,
        progress: bool = True,
    ) -> Batch[I, R]:
        """Return a batch. A `for` or `async for` loop over it runs a job for each input, and gets its `Row`.

        In one run, the name and an input identify a row, so running the program again pays for no finished row. Equal
        inputs share a job. Leaving the loop withdraws the jobs that have not started. A bad row fails alone.

        The loop raises `BudgetExceededError` at a spent cap, and continues there after a top-up. It raises
        `TaskFailedError` after `max_failures`, `StoppedError` for an unfinished row of a run that has ended, and
        `ConfigError` if no worker has ever served the queue.

        Args:
            inputs: Any iterable, or a data frame of pandas or Polars. It is read only while the window has room.
            name: The name of the batch. Choose a new one to run the same inputs again, as after a change of the prompt.
            window: The most rows that are unfinished at once. Make it more than the concurrency of all workers.
            ordered: Whether to yield the rows in input order. Those that wait for their turn count towards `window`.
            retry_failed: Whether to retry the jobs that had failed or were cancelled before their row was sent.
            max_failures: The number of jobs that must fail in a row to stop the sending, or `None` for no limit.
            total: The number of rows for which the time and the spending are estimated. Defaults to `len(inputs)`.
                If there are fewer inputs, the loop is a dry run, which waits for only two attempts of a row.
            progress: Whether to show the progress on a terminal and in a notebook.

        Raises:
            ConfigError: An argument is invalid, or the caller is a durable job, which must use `gather`.

        Example:
            for row in grade.map(reviews, name="reviews-v1"):
                print(row.index, row.error or row.result)
        """
        address_in = functools.partial(self.address, may_have_ended=True)
        queue = BatchQueue(self.name, self.codecs, address_in, self.task, self._atask)
        options = BatchOptions(name, window, ordered, retry_failed, max_failures, total, progress)
        return Batch(queue, self._sender(), inputs, options)

    # ------------------------------------------------------------------ internal to the SDK

    @property
    def _store(self) -> str | None:
        return self.run.space.session.config.payload_store

    def task(self, input: I, key: Key | None = None) -> dict[str, Any]:
        """Return a job's key and input as request fields. A large input is written to the payload store."""
        identity, data = self._encode(input, key)
        return identity | self._fields(input, data, payloads.pack(self._store, data, "the input"))

    async def _atask(self, input: I, key: Key | None = None) -> dict[str, Any]:
        identity, data = self._encode(input, key)
        return identity | self._fields(input, data, await payloads.apack(self._store, data, "the input"))

    def _durable_task(self, input: I, key: Key | None = None) -> dict[str, Any] | None:
        """Like `task`, if a durable job sends it. Its step writes a large input, so that a replay does not."""
        if ROUTINE.get() is None:
            return None
        identity, data = self._encode(input, key)
        return identity | self._fields(input, data, payloads.prepare(self._store, data, "the input"))

    async def _member(self, index: int, input: I) -> dict[str, Any]:
        """Like `task`, for one input of a `gather`. An error names that input."""
        try:
            return self._durable_task(input) or await self._atask(input)
        except RunstateError as error:
            error.message = f"gather: the input at index {index}: {error.message}"
            error.args = (error.message,)
            raise
        except Exception as error:  # of the program's `key`, `label` or `partition`
            error.add_note(f"gather: raised for the input at index {index}")
            raise

    def _encode(self, input: I, key: Key | None) -> tuple[dict[str, str], Any]:
        """Return the request fields that identify a job, and its input as JSON. Raises ConfigError."""
        if self.hook_of is not None:
            raise ConfigError(f"queue {self.name!r} gets its jobs from the cluster; to test it, use `testing.failure`")
        self.codecs.check()
        accepts_losses = (job := JOB.get()) is not None and job.origin.may_send_lossy_inputs
        data, whole = self.codecs.input.forms(input, accepts_losses=accepts_losses)
        if key is not None:
            identity = {"taskKey": named_key(self.name, key), "inputHash": hash_args([data])}
        else:
            identity = {"taskKey": self.settings.options.key_of(self.name, input, whole)}
        return identity | self._keyed_by(is_named=key is not None), data

    def _keyed_by(self, *, is_named: bool) -> dict[str, str]:
        """Return the request field that applies the workers' options. A definition with a handler has its own."""
        if self.handler is not None or (keyed_by := self.settings.keyed_by) is None:
            return {}
        return {"keyedBy": "CALLER" if is_named else keyed_by}

    def _fields(self, input: I, data: Any, packed: Any) -> dict[str, Any]:
        return {"input": packed, **self.settings.options.fields_of(input, data, packed)}

    def _sender(self) -> Run:
        """Return the run of the jobs that the caller sends now."""
        return check_run(self.run.current(), f"queue {self.name!r}")

    def _submission(self, run: Run, task: Mapping[str, Any], order: Mapping[str, int]) -> Submission:
        address_in = functools.partial(self.address, may_have_ended=True)
        ttl_ms = self.settings.options.ttl
        shares = self.settings.shares_equal_inputs
        return Submission(self.name, address_in, run, task, order, ttl_ms, shares_equal_inputs=shares)

    async def address(self, run: Run | None = None, *, may_have_ended: bool = False) -> Address:
        """Join the run and declare the queue. Runs on the private loop. `may_have_ended` applies to a run with a key.

        Only a definition with a handler declares the queue's default requirements. Every producer sends its own with
        each job, unless an update has replaced them.
        """
        run = run or self.run.current()
        info = await run.info()
        space = run.space
        if not may_have_ended or info.key is None:
            run.raise_if_stopped()
        needs = drop_none(requirements=await self.settings.requirements.to_wire(space))
        declared = drop_none(maxAttempts=self.settings.attempts, **(needs if self.handler is not None else {}))
        if self.hook is not None and self.hook.hook_of is not None:
            declared["onFailure"] = "UNDO" if self.hook.hook_of.undo else "NOTIFY"
        queue = await declare(space, "mailboxes", self.name, declared)
        replaced = "requirements" in queue.get("replaced", ())
        has_delay = bool(queue.get("retryDelaySeconds"))
        return Address(info, queue["id"], {} if replaced else needs, has_delay, replaced, self.run.is_replaced)

    def _locator(self) -> Locate:
        run = self.run.current() if self.hook_of is None else Run(self.run.space, HOOKS_RUN)
        return functools.partial(self.address, run, may_have_ended=True)

    async def _questions(self, locate: Locate, limit: int | None) -> list[Question]:
        address = await locate()
        space = self.run.space
        rows = await list_questions(space, limit, scopeId=address.run.id, mailboxId=address.mailbox_id)
        return [question_of(row, asking_job(space, row, self.codecs)) for row in rows]

    async def _schedule(self, run: Run, fields: dict[str, Any], task: dict[str, Any] | None) -> None:
        if task is not None:
            fields |= task
            del fields["taskKey"]  # each firing gets its own
        elif self.settings.options.partition is not None:
            fields |= self.settings.options.partition_fields(fields["name"])
        fields |= drop_none(ttlMs=self.settings.options.ttl) | self._keyed_by(is_named=True)
        await schedules.declare(run.space, functools.partial(self.address, run), fields)

    def __reduce__(self) -> str | tuple[Any, ...]:
        """Pickle by reference, like a function, if the queue replaces its handler as a module attribute."""
        name = getattr(self, "__name__", "")
        if getattr(sys.modules.get(self.__module__), name, None) is self:
            return str(name)
        return type(self), (self.run, self.name, self.settings, self.handler)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r}>"


class BlockingQueue(Queue[I, R]):
    """A queue with a synchronous handler. Calling it blocks."""

    def __call__(self, input: I) -> R:
        """Send a job and wait for its result."""
        return self._call(input)


class AsyncQueue(Queue[I, R]):
    """A queue with an async handler. Calling it returns a coroutine."""

    async def __call__(self, input: I) -> R:
        """Send a job and wait for its result."""
        return await self.acall(input)


class OpenQueue(Queue[Any, Any]):
    """A queue without a handler. It can send jobs, or decorate a function that becomes its handler."""

    @overload
    def __call__(self, input: Callable[[I], Coroutine[Any, Any, R]]) -> AsyncQueue[I, R]: ...  # type: ignore[overload-overlap]

    @overload
    def __call__(self, input: Callable[[I], R]) -> BlockingQueue[I, R]: ...

    @overload
    def __call__(self, input: Any) -> Any: ...

    def __call__(self, input: Any) -> Any:
        """Given a function, return the queue with that handler. Given anything else, send it as a job and wait."""
        return with_handler(self, input) if callable(input) else super().__call__(input)


def with_handler(queue: Queue[Any, Any], handler: Callable[[Any], Any]) -> Queue[Any, Any]:
    """Return a copy of the queue with a handler, and register it for `serve`."""
    check_function(handler, "queue")
    if queue.settings.durable is not None and hasattr(handler, "aforget"):
        feature = "agent" if queue.settings.is_agent else "durable=True"
        raise ConfigError(
            f"queue {queue.name!r}: {feature} has no effect on a handler under `once`, whose work is not recorded; "
            "remove `once`. To share the result of an input, give the queue key="
        )
    kind: type[Queue[Any, Any]] = AsyncQueue if is_async(handler) else BlockingQueue
    created = kind(queue.run, queue.name, queue.settings, handler)
    created.hook_of = queue.hook_of
    served = queue.run.space.session.served
    if queue.hook_of is None:  # `define_hook` refuses a second hook
        created.origin = _HandlerOrigin.of(handler)
        if (earlier := served.get((queue.run, queue.name))) is not None and earlier.origin is not None:
            earlier.origin.check_replacement(queue.name, created.origin)
    served[queue.run, queue.name] = created
    for notify in list(ON_DEFINITION):
        notify(created)
    return created


@dataclass(frozen=True)
class _HandlerOrigin:
    """Tells a handler that is defined again, as at a reload, from a second handler under the same queue's name.

    `spec` is that of the handler's module at its definition. A reload gives the module a new spec.
    """

    handler: Callable[[Any], Any]
    spec: object

    @classmethod
    def of(cls, handler: Callable[[Any], Any]) -> _HandlerOrigin:
        module = sys.modules.get(getattr(handler, "__module__", ""))
        return cls(handler, getattr(module, "__spec__", None))

    def check_replacement(self, queue: str, later: _HandlerOrigin) -> None:
        """Raise ConfigError if a later handler would take the jobs that were meant for this one."""
        old = define(self.handler)
        new = define(later.handler)
        is_in_notebook = new.name.startswith("__main__.") and not new.directory
        is_edit = old.code != new.code and not new.name.endswith("<lambda>")
        is_version = old == new or is_edit or self.spec is not later.spec
        if not (is_in_notebook or (is_version and (old.name, old.directory) == (new.name, new.directory))):
            raise failing_job(
                f"queue {queue!r} already has the handler {old.name}, whose jobs {new.name} would take. Give each "
                "handler its own queue name."
            )
