"""The decorators `queue` and `agent`, which define a job queue, and `serve` and `check_replay`, which run it."""

from __future__ import annotations

import difflib
import inspect
import math
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from typing import Any, Generic, TypedDict, TypeVar, Unpack, cast, overload

from runstate._core.identity.definitions import define
from runstate._core.resources.declarations import check_attempts, lease_seconds, parse_ttl_ms
from runstate._core.resources.lookup import Key
from runstate._core.runtime.shutdown import Event, handle_shutdown_signals
from runstate._core.runtime.threads import run_coroutine
from runstate._core.runtime.worker_loop import share_loop
from runstate._core.work.verdicts import parse_delay
from runstate.config import parse_outage_grace
from runstate.config.units import Duration, check_count, parse_duration
from runstate.durable.state.routines import ExecutionSettings
from runstate.errors import ConfigError
from runstate.limits.calls.wrapper import check_function
from runstate.limits.requirements import JobRequirements, Resource
from runstate.queues.failures import hook_handler
from runstate.queues.options import Backoff, ErrorTypes, JobOptions, RetryPolicy
from runstate.queues.queue import AsyncQueue, BlockingQueue, HookOf, OpenQueue, Queue, Settings, with_handler
from runstate.queues.worker.replay_check import DeployCheck, ReplayReport
from runstate.queues.worker.worker import Worker, choose_queues, install_executor
from runstate.runs import patches
from runstate.runs.run import Verbs
from runstate.streams.choices import StreamContent, parse_choice

I = TypeVar("I")  # noqa: E741
R = TypeVar("R")

REPLAY_SECONDS = 30
AGENT_CONCURRENCY = 10
KEPT_AFTER_TTL_MS = 15 * 60_000  # for which the cluster keeps a job whose TTL has passed
HOOK_SUFFIX = ".on_failure"  # the cluster derives the same name
# The cluster sends a hook's jobs, deletes them soon after their success, and no caller has their IDs.
NOT_FOR_HOOKS = ("key", "label", "ttl", "partition", "per_partition", "keep_history", "stream")


class _AgentOptions(TypedDict, Generic[I], total=False):
    """The options that `queue` and `agent` share. The docstring of `queue` describes them."""

    slots: Resource | None
    limit: Resource | None
    budget: Mapping[str, Any] | None
    attempts: int | None
    lease: Duration | None
    concurrency: int | None
    key: Callable[[I], str] | None
    label: Callable[[I], str] | None
    backoff: Backoff | Duration | None
    timeout: Duration | None
    non_retryable: ErrorTypes | None
    ttl: Duration | None
    partition: Callable[[I], Key] | None
    per_partition: int | None
    fail_at_cap: bool | None
    replay_timeout: Duration | None
    pause_after: Duration | None
    version: int
    keep_history: Duration | None
    repeatable_tools: Collection[str]
    outage_grace: Duration | None
    stream: bool | StreamContent
    thread_pools: bool | None


class _Options(_AgentOptions[I], total=False):
    durable: bool


_DEFAULTS = dict.fromkeys(_Options.__annotations__) | _Options[Any](
    version=1, repeatable_tools=(), stream=False, durable=False
)


def _list_options[F: Callable[..., Any]](function: F) -> F:
    """Replace `**options` in a function's signature with the options, for `help`, notebooks and the reference."""
    signature = inspect.signature(function)
    *leading, _ = signature.parameters.values()
    options = [
        inspect.Parameter(
            name, inspect.Parameter.KEYWORD_ONLY, default=_DEFAULTS[name], annotation=kind.__forward_arg__
        )
        for name, kind in _Options.__annotations__.items()
    ]
    vars(function)["__signature__"] = signature.replace(parameters=[*leading, *options])
    return function


class QueueVerbs(Verbs):
    """Mixin that adds `queue`, `agent`, `serve` and `check_replay` to `Runstate`."""

    @overload
    def queue(  # type: ignore[overload-overlap]
        self, name: str, handler: Callable[[I], Coroutine[Any, Any, R]], **options: Unpack[_Options[I]]
    ) -> AsyncQueue[I, R]: ...

    @overload
    def queue(self, name: str, handler: Callable[[I], R], **options: Unpack[_Options[I]]) -> BlockingQueue[I, R]: ...

    @overload
    def queue(self, name: str, handler: None = None, **options: Unpack[_Options[Any]]) -> OpenQueue: ...

    @_list_options
    def queue(self, name: str, handler: Callable[[I], Any] | None = None, **options: Unpack[_Options[I]]) -> Any:
        """Define a job queue. Workers run its handler with `serve`, and producers call the returned `Queue`.

        Delivery is at-least-once, so make the handler idempotent. The same input in the same run is one job with one
        result. Inputs and results are stored as JSON, and restored from the handler's type annotations. Without a
        payload store, each is limited to 64 KiB.

        Args:
            name: The queue's name.
            handler: A synchronous or async function that takes one argument, the job's input. Omit it to get a queue
                that works as a decorator, or that only sends jobs.
            slots: The pool slots that each job holds: the name of an existing pool, or `{"name": ..., "units": ...}`.
            limit: The quota units that each job takes: the name of an existing quota, or `{"name": ..., "units": ...}`.
            budget: The existing budget that each job is charged to, as `{"name": ..., "reserve": ..., "cost": ...}`.
                The keys work as in `budget`, and `cost` is optional. Under `per="run"` or `by`, the job's run selects
                the total. The job fails without an attempt if that run lacks the tag or has spent its own total.
            attempts: The number of failed attempts after which a job fails, from 1 to 100. A new queue has 5.
            lease: How long a job stays with a worker that has died, clamped to between 5 and 600 seconds. By default,
                it is 30 seconds, or two minutes while the cluster is slow.
            concurrency: The number of jobs that each worker process runs at once. Defaults to 1.
            key: Computes a job's deduplication key from its input. By default, the whole input is the key.
                Producers must declare it.
            label: Computes the text that names a job in logs, events, the CLI and the console. By default, that is a
                preview of the input, so pass this if inputs contain secrets.
            backoff: The delay between attempts, as a `Backoff` or as the first delay, which then doubles. Defaults to
                the queue's `retry_delay_seconds` if it has one, and otherwise to 1 second. Use 0 to retry immediately.
            timeout: The time limit of each attempt. When it passes, the attempt fails, an async handler is cancelled
                and a synchronous one gets its `context().signal` set. By default, there is no limit.
            non_retryable: The exception classes that fail a job without a retry, like `NonRetryableError`.
            ttl: How long an input refers to its job after that has ended, such as `"1h"`. Sending it later runs it
                again. With 0, only unfinished jobs are deduplicated. At most 365 days.
            partition: Computes a job's partition from its input, such as a customer's name or number. Within a
                priority, partitions take turns, and each is FIFO. Producers must declare it.
            per_partition: The number of jobs of one partition that run at once, on all workers together. With 1, their
                order holds through retries and `RetryLater`. By default, there is no limit.
            fail_at_cap: Whether an attempt fails if its handler returns after it has caught the refusal of a spent
                budget. By default, it does. The recorded calls of a durable job end the attempt regardless.
            durable: Whether each job keeps a history of its model responses, steps and messages, from which it resumes
                after any restart. The cluster then stores that content. Only workers need to declare it.
            replay_timeout: How long a durable job may wait for its handler to repeat the next call of its history,
                and how long its other branches may continue after a wait. Defaults to 30 seconds.
            pause_after: How long a durable job may only wait for other jobs, such as `"10s"`, before it frees its
                worker. When they end, its handler and its unfinished steps start again. By default, it keeps its
                worker.
            version: The version of a durable queue's code. Raise it with a change that the jobs in progress cannot
                replay, and branch on `job_version()`. A worker leaves the jobs of later versions to others.
            keep_history: How long a durable job keeps its history's content after it has succeeded, such as `"7d"`, but
                no longer than the job itself is kept. Steps then also record a preview of their arguments. By default,
                success deletes the content.
            repeatable_tools: The names of the tools that need not be steps, because they may run again at each replay.
                Any other fails a job that would wait after it. In a name, `*` matches any text.
            outage_grace: How long a running job continues after its lease should have been renewed, while the cluster
                does not respond. If only this worker is cut off, another one can run the job meanwhile. At most 10
                minutes. Defaults to the client's `outage_grace`, but to 0 with `per_partition`. A job with `slots` has
                none.
            stream: Whether a durable job passes the text that its model calls stream, a response that becomes its
                result, its `part` blocks and its open questions to the readers of `Job.stream`. Only workers need to
                declare it. Pass `StreamContent` to add reasoning and tools, or to leave out the text of models.
            thread_pools: Whether a durable job records the steps and model calls of the work that it submits to a
                `ThreadPoolExecutor`. By default, it does. With `False`, that work stays in the job's run, but every
                replay repeats it.

        Raises:
            ConfigError: An argument is invalid, `handler` is a generator function or cannot be called with one
                argument, or the queue already has another handler.
            ConflictError: On first use, the queue exists with different settings.

        Example:
            @runstate.queue("review", slots="gpu", concurrency=4)
            def review(document: str) -> dict: ...
        """
        options = _with_defaults(options)
        fail_at_cap = options["fail_at_cap"]
        if not (fail_at_cap is None or isinstance(fail_at_cap, bool)):
            raise ConfigError(f"fail_at_cap: must be True or False, not {fail_at_cap!r:.80}")
        grace_seconds = parse_outage_grace(options["outage_grace"])
        if grace_seconds and options["slots"] is not None:
            raise ConfigError(
                "outage_grace: a job must stop before another worker can get its slots; omit outage_grace= or slots="
            )
        retries = RetryPolicy.from_arguments(options["backoff"], options["timeout"], options["non_retryable"])
        settings = Settings(
            JobRequirements.from_arguments(options["slots"], options["limit"], options["budget"]),
            None if options["attempts"] is None else check_attempts(options["attempts"]),
            lease_seconds(options["lease"]),
            check_count(1 if options["concurrency"] is None else options["concurrency"], "concurrency"),
            retries,
            JobOptions(
                options["key"],
                options["label"],
                parse_ttl_ms(options["ttl"]),
                options["partition"],
                options["per_partition"],
            ),
            _durable_settings(options, retries),
            fail_at_cap is not False,
            grace_seconds,
            partial(_define_hook, self.agent),
        )
        patches.install()
        queue = OpenQueue(self._run, name, settings)
        _check_ttl_keeps_history(queue)
        return queue if handler is None else with_handler(queue, handler)

    @overload
    def agent(  # type: ignore[overload-overlap]
        self, name: str, handler: Callable[[I], Coroutine[Any, Any, R]], **options: Unpack[_AgentOptions[I]]
    ) -> AsyncQueue[I, R]: ...

    @overload
    def agent(
        self, name: str, handler: Callable[[I], R], **options: Unpack[_AgentOptions[I]]
    ) -> BlockingQueue[I, R]: ...

    @overload
    def agent(self, name: str, handler: None = None, **options: Unpack[_AgentOptions[Any]]) -> OpenQueue: ...

    def agent(
        self,
        name: str,
        handler: Callable[[Any], Any] | None = None,
        *,
        concurrency: int | None = None,
        pause_after: Duration | None = "10s",
        **options: Any,
    ) -> Any:
        """Define a durable queue with the defaults that an agent needs.

        It differs from `queue(durable=True)` only in its defaults. Above all, each send is a new job, unless it has a
        key or the agent has `key=` or `ttl=`. Producers apply that rule, so they too must define it with `agent`.

        Args:
            name: The queue's name.
            handler: As for `queue`.
            concurrency: As for `queue`. Defaults to 10.
            pause_after: As for `queue`. With None, a job keeps its worker while it waits for other jobs.
            **options: The other options of `queue`, except `durable`. Without `attempts`, a worker declares 10, unless
                the cluster already has a number for the queue. `outage_grace` defaults to the client's, and then to 5
                minutes, also with `per_partition`.

        Raises:
            ConfigError: As for `queue`.

        Example:
            @runstate.agent("researchers")
            async def research(topic: str) -> str: ...
        """
        if "durable" in options:
            raise ConfigError("durable: an agent is always durable; omit this option, or use `runstate.queue`")
        settings = self.queue(
            name,
            concurrency=AGENT_CONCURRENCY if concurrency is None else concurrency,
            pause_after=pause_after,
            durable=True,
            **options,
        ).settings
        queue = OpenQueue(self._run, name, replace(settings, is_agent=True))
        return queue if handler is None else with_handler(queue, handler)

    def serve(
        self,
        *,
        concurrency: int | None = None,
        queues: Iterable[Queue[Any, Any]] | None = None,
        signal: Event | None = None,
        shutdown_timeout: Duration | None = None,
        handle_signals: bool = True,
        reuse_threads: bool = False,
        check_replay: bool = False,
    ) -> None:
        """Run a worker until the run ends, `signal` is set, or the process receives SIGTERM or Ctrl-C.

        It serves the current run and its descendants. A job that was sent under `use` is handled in that run.

        The worker finishes its current jobs before it returns, but a durable job only its current calls. A second
        Ctrl-C returns them to the queue immediately.

        If a handler raises, the job is retried. The worker reports the error to the `runstate` logger, or to stderr if
        logging is not configured. A job uses no attempt if a `budget`, `limit` or `slots` decorator on the handler
        keeps it from starting. The worker then backs off and retries, or raises if the decorator is misconfigured.
        A job that fails because the space is full uses no attempt either. A `budget` decorator with `per="run"` or `by`
        is the exception: its rejection uses an attempt, or fails the job if its total is spent, so others continue.

        Args:
            concurrency: The number of jobs to run at once for each queue. Overrides the queues' own settings.
            queues: The queues to serve, together with their failure hooks. Defaults to all that were defined with a
                handler through this client. The worker then also adopts a handler that replaces one of theirs, as in a
                notebook.
            signal: An `asyncio.Event` or `threading.Event` that stops the worker.
            shutdown_timeout: How long to wait for running jobs when stopping. They then return to the queue without
                using an attempt. By default, there is no limit.
            handle_signals: Whether SIGTERM and Ctrl-C stop the worker. Only the main thread can handle signals.
            reuse_threads: Whether a synchronous handler may run in the thread of an earlier job of its queue. That is
                faster for very short jobs, but thread-local state then reaches the next job.
            check_replay: Whether to replay each durable job once before it succeeds, for tests and staging. The job
                fails with `DivergedError` if that replay diverges or returns another result. It calls no model and no
                step, but the handler's own code runs twice, including tools that are not steps.

        Raises:
            ConfigError: There is no queue to serve, or one of `queues` has no handler.
            RunstateError: A queue cannot be served, for example because of an `AuthError` or a `ConflictError`.
        """
        worker = Worker(self._run.space, concurrency, shutdown_timeout, reuse_threads, check_replay)
        with handle_shutdown_signals(worker.stop, replace=True) if handle_signals else nullcontext():
            run_coroutine(worker.serve(queues, signal, own_loop=True))

    async def aserve(
        self,
        *,
        concurrency: int | None = None,
        queues: Iterable[Queue[Any, Any]] | None = None,
        signal: Event | None = None,
        shutdown_timeout: Duration | None = None,
        handle_signals: bool = True,
        reuse_threads: bool = False,
        check_replay: bool = False,
    ) -> None:
        """Async version of `serve`. It handles SIGTERM only if the program, or a server such as uvicorn, does not.

        Cancel it once to finish the current jobs and stop, as Ctrl-C does under `asyncio.run`. Cancel it again to
        return them to the queue immediately.
        """
        worker = Worker(self._run.space, concurrency, shutdown_timeout, reuse_threads, check_replay)
        with handle_shutdown_signals(worker.stop, replace=False) if handle_signals else nullcontext(), share_loop():
            await worker.serve(queues, signal, own_loop=False)

    def check_replay(
        self, *, queues: Iterable[Queue[Any, Any]] | None = None, concurrency: int = 20, progress: bool = True
    ) -> ReplayReport:
        """Replay the unfinished jobs of durable queues with this program's code, to learn whether they would resume.

        Call it before a deploy. It needs the permissions `read` and `content`, takes no lease and changes nothing in
        the cluster. It calls no model, and runs no step that has ended or that is new.

        **The handler's own code runs,** as it does at each wake. That includes tools that are not steps, and the code
        of an unfinished step up to its last recorded call.

        Args:
            queues: The queues whose jobs to check, in all runs. Defaults to all durable ones that were defined with a
                handler through this client.
            concurrency: The number of jobs to replay at once. One that diverges can take its `replay_timeout`.
            progress: Whether to print the progress, each problem and the totals to stderr.

        Raises:
            ConfigError: There is no durable queue to check.
            AuthError: The API key lacks a permission.

        Example:
            sys.exit(0 if runstate.check_replay().ok else 1)
        """
        return run_coroutine(self._check_replay(queues, concurrency, progress=progress, own_loop=True))

    async def acheck_replay(
        self, *, queues: Iterable[Queue[Any, Any]] | None = None, concurrency: int = 20, progress: bool = True
    ) -> ReplayReport:
        """Async version of `check_replay`."""
        return await self._check_replay(queues, concurrency, progress=progress, own_loop=False)

    async def _check_replay(
        self, queues: Iterable[Queue[Any, Any]] | None, concurrency: int, *, progress: bool, own_loop: bool
    ) -> ReplayReport:
        check_count(concurrency, "concurrency")
        candidates = await choose_queues(self._run.space, "check_replay", queues)
        chosen = [queue for queue in candidates if queue.settings.durable is not None]
        if not chosen:
            raise ConfigError("check_replay: no queue has durable=True or is an agent; import the handler's module")
        if own_loop:
            install_executor(chosen, concurrency)
        return await DeployCheck(chosen, progress=progress).run(concurrency)


def _with_defaults(given: _Options[Any]) -> _Options[Any]:
    """Return all options. An unknown one raises the TypeError that Python raises for a function's own parameters."""
    for name in given:
        if name not in _DEFAULTS:
            similar = difflib.get_close_matches(name, _DEFAULTS, n=1)
            hint = f". Did you mean {similar[0]!r}?" if similar else ""
            raise TypeError(f"QueueVerbs.queue() got an unexpected keyword argument {name!r}{hint}")
    return cast("_Options[Any]", _DEFAULTS | given)


def _check_ttl_keeps_history(queue: Queue[Any, Any]) -> None:
    durable = queue.settings.durable
    ttl_ms = queue.settings.options.ttl
    if durable is not None and ttl_ms is not None and ttl_ms + KEPT_AFTER_TTL_MS < (durable.keep_ms or 0):
        raise ConfigError(
            f"queue {queue.name!r}: ttl= would delete each job with its history before keep_history= has passed. Omit "
            "ttl= or make it at least as long."
        )


def _durable_settings(options: _Options[Any], retries: RetryPolicy) -> ExecutionSettings | None:
    durable = options["durable"]
    timeout = options["replay_timeout"]
    pause_after = options["pause_after"]
    keep = options["keep_history"]
    tools = options["repeatable_tools"]
    thread_pools = options["thread_pools"]
    choice = parse_choice(options["stream"])
    if not isinstance(durable, bool):
        raise ConfigError(f"durable: must be True or False, not {durable!r:.80}")
    if not (thread_pools is None or isinstance(thread_pools, bool)):
        raise ConfigError(f"thread_pools: must be True or False, not {thread_pools!r:.80}")
    if isinstance(tools, str) or not isinstance(tools, Collection) or not all(isinstance(one, str) for one in tools):
        raise ConfigError(f'repeatable_tools: must be a list of names, such as ["search"], not {tools!r:.80}')
    given = {
        "replay_timeout": timeout is not None,
        "pause_after": pause_after is not None,
        "version": check_count(options["version"], "version") != 1,
        "keep_history": keep is not None,
        "repeatable_tools": bool(tools),
        "stream": choice is not None,
        "thread_pools": bool(thread_pools),
    }
    if not durable:
        if name := next(filter(given.get, given), None):
            raise ConfigError(f"{name}: has no effect without durable=True; pass both, or neither")
        return None
    if (seconds := parse_duration(REPLAY_SECONDS if timeout is None else timeout, "replay_timeout")) == 0:
        raise ConfigError("replay_timeout: must be more than 0")
    keep_ms = None if keep is None else math.ceil(1000 * parse_delay(keep, "keep_history"))
    pause_seconds = None if pause_after is None else parse_duration(pause_after, "pause_after")
    return ExecutionSettings(
        seconds,
        options["version"],
        keep_ms or None,
        retries.non_retryable,
        tuple(tools),
        pause_seconds,
        stream=choice,
        thread_pools=thread_pools,
    )


def _define_hook(agent: Callable[..., Queue[Any, Any]], hook_of: HookOf, options: Mapping[str, Any]) -> Queue[Any, Any]:
    """Return the queue that runs a function as the hook of another, and register it for `serve`. Raises ConfigError."""
    queue = hook_of.queue
    check_function(hook_of.function, "on_failure")
    if not isinstance(hook_of.undo, bool | None):
        raise ConfigError(f"undo: must be True or False, not {hook_of.undo!r:.80}")
    if refused := [name for name in NOT_FOR_HOOKS if name in options]:
        raise ConfigError(f"on_failure: {refused[0]}= does not apply to a hook; omit it")
    if (problem := _hook_obstacle(queue, hook_of.function, undo=hook_of.undo)) is not None:
        raise ConfigError(f"on_failure: queue {queue.name!r} {problem}")
    unhandled = agent(queue.name + HOOK_SUFFIX, **options)
    unhandled.hook_of = hook_of
    return with_handler(unhandled, hook_handler(hook_of.function, queue.codecs.input, undo=bool(hook_of.undo)))


def _hook_obstacle(queue: Queue[Any, Any], function: Callable[..., Any], *, undo: bool | None) -> str | None:
    if queue.hook_of is not None:
        return "is a hook itself. A hook that fails starts no other, so alert on its failed jobs instead"
    if queue.handler is None:
        return "has no handler. Define the hook on the queue that the worker defines"
    if undo and queue.settings.durable is None:
        return "has no steps to undo. Define it with `runstate.agent`, or omit undo="
    if undo is None and queue.settings.durable is not None:
        return (
            "is durable, so a retry replays the steps that the hook may have undone. Pass undo=True if the hook "
            "releases or reverses anything that the job has done, and undo=False otherwise"
        )
    earlier = None if queue.hook is None else queue.hook.hook_of
    if earlier is not None and define(earlier.function).name != define(function).name:  # a notebook repeats a cell
        return f"already has the hook {define(earlier.function).name}. A queue has one, so call both functions from it"
    return None
