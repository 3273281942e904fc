"""What the handler of a durable job calls: `step`, `receive`, `receive_any`, `job_version` and `job_started_at`."""

from __future__ import annotations

import dataclasses
import functools
import inspect
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext, suppress
from datetime import UTC, datetime
from itertools import islice
from typing import Any, TypeVar, overload
from uuid import UUID

from runstate._core.identity.definitions import attributes
from runstate._core.identity.fingerprints import captured
from runstate._core.identity.keys import check_name, hash_args
from runstate._core.resources.declarations import check_attempts
from runstate._core.runtime.reporting import report_once
from runstate._core.runtime.threads import is_async
from runstate._core.values.codec import result_codec
from runstate._core.work import call_tracking
from runstate._core.work.context import context, use_context
from runstate._core.work.verdicts import parse_delay
from runstate.config.units import Duration
from runstate.durable.engine.calls import DurableCall, run_blocking
from runstate.durable.engine.failures import try_other_version
from runstate.durable.fake_routine import KEY_CHARACTERS, FakeRoutine, fake_routine
from runstate.durable.history.rules import Traits
from runstate.durable.state import builds
from runstate.durable.state.changed_arguments import ChangedArguments, Part
from runstate.durable.state.routines import ROUTINE, Routine
from runstate.durable.step import Step, run_step
from runstate.durable.waits import run_wait
from runstate.durable.warnings import declare_tool
from runstate.errors import ConfigError, DivergedError, NonRetryableError, ValidationError
from runstate.limits.calls.wrapper import check_function
from runstate.limits.once import frameworks
from runstate.limits.once.call_keys import KeyMaker
from runstate.queues.options import DEFAULT_BACKOFF, Backoff, parse_backoff
from runstate.runs.owners import check_job, refuse_wait, require_job, warn_if_unrecorded
from runstate.runs.senders import count_call
from runstate.streams.choices import UNSTREAMED

F = TypeVar("F", bound=Callable[..., Any])

TOPICS_MAX = 64  # the cluster's limit

TRAITS_MAX = 32  # of one object, nearest first
MEMBERS_MAX = 64
DEPTH_MAX = 2

_known: weakref.WeakKeyDictionary[Routine, dict[int, tuple[weakref.ref[Any], Traits]]] = weakref.WeakKeyDictionary()


@overload
def step(
    function: F,
    *,
    name: str | None = ...,
    key: Callable[..., str] | None = ...,
    ignore: str | Collection[str] = ...,
    attempts: int = ...,
    backoff: Backoff | Duration | None = ...,
    stream: bool = ...,
) -> F: ...


@overload
def step(
    function: None = None,
    *,
    name: str | None = ...,
    key: Callable[..., str] | None = ...,
    ignore: str | Collection[str] = ...,
    attempts: int = ...,
    backoff: Backoff | Duration | None = ...,
    stream: bool = ...,
) -> Callable[[F], F]: ...


def step(
    function: Callable[..., Any] | None = None,
    *,
    name: str | None = None,
    key: Callable[..., str] | None = None,
    ignore: str | Collection[str] = (),
    attempts: int = 1,
    backoff: Backoff | Duration | None = None,
    stream: bool = True,
) -> Any:
    """Record the outcome of each call in the history of a durable job, so that a restart does not repeat it.

    Unlike `once`, a step is no cache: two equal calls run twice. Outside a durable job, it is a plain call.

    The result is stored as JSON. Built-in types are restored from the record, and your own classes from the return
    annotation. An exception is recorded with its class and those arguments and attributes that are JSON. The caller
    gets the restored form the first time too.

    A replay also restores what the step has changed in the arguments that identify it, and in the data of an agent
    framework's context. A change that it cannot restore fails the job.

    A call that is interrupted runs again with the same `context().key`. Pass that to other systems as an idempotency
    key. It has at most 39 characters. In a plain job or a `once` function, each call has its own key too, and the next
    attempt gives an equal call the same one.

    Args:
        function: A synchronous or async function.
        name: The name in the history. Defaults to the function's.
        key: Computes a string that identifies a call, from its arguments. By default, all arguments do, except for
            `self` and an agent framework's context.
        ignore: The names of parameters that do not identify a call, such as `["db"]`.
        attempts: How often to try a call before its error is recorded, from 1 to 100.
        backoff: The delay between those tries, as a `Backoff` or as the first delay. Defaults to 1 second.
        stream: Pass `False` to keep its model calls, its `part` blocks and the jobs that it sends out of every stream,
            at any depth. Their questions remain.

    Raises:
        ConfigError: An argument is invalid, or `function` is a generator function.

    Example:
        @runstate.step
        def refund(order: str) -> str:
            return payments.refund(order, idempotency_key=runstate.context().key)
    """
    if function is None:
        return functools.partial(
            step, name=name, key=key, ignore=ignore, attempts=attempts, backoff=backoff, stream=stream
        )
    check_function(function, "step")
    delays = parse_backoff(backoff) or DEFAULT_BACKOFF
    if not isinstance(stream, bool):
        raise ConfigError(f"stream: must be True or False for a step, not {stream!r:.80}")
    keys = KeyMaker(function, name, key, ignore, verb="step")
    steps = _Steps(function, keys, check_attempts(attempts), delays, streams=stream)

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        if (routine := steps.routine()) is None:
            with steps.own_key(args, kwargs), call_tracking.calling(function) as returned:
                return returned(await function(*args, **kwargs))
        return await steps.call(routine, args, kwargs)

    def call(*args: Any, **kwargs: Any) -> Any:
        if (routine := steps.routine()) is None:
            with steps.own_key(args, kwargs), call_tracking.calling(function) as returned:
                return returned(function(*args, **kwargs))
        return run_blocking(steps.call(routine, args, kwargs))

    return call_tracking.mark_wrapper(functools.wraps(function)(call if steps.blocking else call_async))


class _Steps:
    """Makes the recorded calls of one function."""

    def __init__(
        self, function: Callable[..., Any], keys: KeyMaker, attempts: int, backoff: Backoff, *, streams: bool
    ) -> None:
        self.blocking = not is_async(function)
        self._function = function
        self._keys = keys
        self._codec = result_codec(function, is_step=True)
        self._attempts = attempts
        self._backoff = backoff
        self._streams = streams
        self._captured_traits = frozenset[str]().union(*map(_traits_of, captured(function).values()))
        declare_tool(keys.name, getattr(function, "__name__", ""))
        builds.define_step(keys.name)

    def routine(self) -> Routine | FakeRoutine | None:
        """Return the routine that records a call. Refuse a call that belongs in another history."""
        require_job(f"step {self._keys.name!r}")
        return ROUTINE.get() or fake_routine()

    def own_key(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> AbstractContextManager[None]:
        """Return the block of a plain call. With its caller's key, another system would drop a second effect."""
        if (outer := context()) is None or outer.key is None:
            return nullcontext()
        identity = self._keys.name
        with suppress(Exception):  # a plain call accepts any arguments
            identity, _ = self._keys.identity(args, kwargs)
        call = hash_args([outer.key, identity])
        key = hash_args([call, count_call(call)])[:KEY_CHARACTERS]
        return use_context(dataclasses.replace(outer, key=key), None)

    async def call(self, routine: Routine | FakeRoutine, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        outer = context()
        tracker = call_tracking.CallTracker()  # so that an outer budget charges no replay
        assert outer is not None

        async def work(key: str) -> Any:
            with (
                use_context(dataclasses.replace(outer, key=key), self._keys.name),
                tracker.watching(outer.signal),
                nullcontext() if self._streams else call_tracking.setting(UNSTREAMED, True),
                call_tracking.RUNNING,
                call_tracking.calling(self._function) as returned,
            ):
                value = self._function(*args, **kwargs)
                return returned(value if self.blocking else await value)

        try:
            self._codec.check()
            identity, given = self._keys.identity(args, kwargs)
        except ConfigError as error:
            await self._refuse(routine, error)
        name = self._keys.name
        one = Step(
            name,
            identity,
            work,
            self._encode,
            self._retry_delay,
            arguments=given,
            key=identity.removeprefix(f"{name}:") if self._keys.is_custom else None,
            changes=self._changes(routine, (*args, *kwargs.values()), given),
            short_identity=self._keys.short_identity(given),
            traits=self._traits(routine, (*args, *kwargs.values()), given.values()),
            is_pause=frameworks.is_pause,
        )
        if isinstance(routine, FakeRoutine):
            data = await routine.run_step(one)
        else:
            data = await run_step(routine, one, blocking=self.blocking)
        try:
            return self._codec.decode(data)
        except ValidationError as error:
            await self._refuse(routine, error)

    def _changes(
        self, routine: Routine | FakeRoutine, arguments: Iterable[object], given: dict[str, Any]
    ) -> ChangedArguments | None:
        if isinstance(routine, FakeRoutine):
            return None
        roots = {name: Part(each) for name, each in given.items() if not frameworks.writable(each)}
        for argument in arguments:
            for data in frameworks.writable(argument):
                with suppress(AttributeError):  # it has no session, or a store that is not in memory
                    roots[f"context.{data.path}".rstrip(".")] = _context_part(argument, data)
        return ChangedArguments(self._keys.name, roots, routine.changes)

    def _traits(self, routine: Routine | FakeRoutine, arguments: Iterable[object], given: Iterable[object]) -> Traits:
        if self._keys.is_custom or isinstance(routine, FakeRoutine):
            return frozenset()
        identifying = set(map(id, given))
        return self._captured_traits | _traits_in(routine, (each for each in arguments if id(each) not in identifying))

    async def _refuse(self, routine: Routine | FakeRoutine, error: Exception) -> Any:
        """End the attempt, because a framework would pass the error of a tool only to the model."""
        kind = DivergedError if isinstance(error, ValidationError) else NonRetryableError  # other code may read it
        refusal = kind(f"step {self._keys.name!r}: {error}")
        if isinstance(routine, FakeRoutine):
            raise refusal from error
        call = DurableCall(routine, blocking=self.blocking)

        async def interrupt() -> None:
            if isinstance(error, ValidationError):  # the code of another version may have recorded the result
                await try_other_version(call)
            raise call.interrupt(refusal)

        await call.guard(interrupt())

    def _encode(self, value: Any) -> Any:
        if inspect.isawaitable(value):
            raise ConfigError("it returned an awaitable; define it with `async def`")
        return self._codec.encode(value)

    def _retry_delay(self, error: Exception, tries: int) -> float | None:
        return None if tries >= self._attempts or frameworks.is_control_flow(error) else self._backoff.delay(tries)


def _context_part(context: object, data: frameworks.Data) -> Part:
    found = data.find(context)
    data.view(found)
    value = getattr(found, data.shared) if data.shared else found
    put = None if data.put is None else functools.partial(data.put, found)
    return Part(value, in_context=True, view=functools.partial(data.view, found), put=put)


# ------------------------------------------------------------------ traits
#
# The traits of a call are hashes of the strings in the objects that its identity omits.


def _traits_in(routine: Routine, arguments: Iterable[object]) -> Traits:
    """An object keeps the traits of its first call in a routine, because a replay skips the steps that change it."""
    found = set[str]()
    for argument in arguments:
        value = frameworks.data_of(argument) if frameworks.is_context(argument) else argument
        known = _known.setdefault(routine, {})
        reference, traits = known.get(id(value), (None, frozenset()))
        if reference is None or reference() is not value:
            traits = _traits_of(value)
            with suppress(TypeError):  # plain data has no weak references
                known[id(value)] = weakref.ref(value), traits
        found |= traits
    return frozenset(found)


def _traits_of(value: object) -> Traits:
    return frozenset(hash_args(each)[:8] for each in islice(_strings(value), TRAITS_MAX))


def _strings(root: object) -> Iterator[tuple[str, str]]:
    """Yield each string with its path. Numbers are left out, because many are counters."""
    pending: list[tuple[str, Any, int]] = [("", root, 0)]
    for path, value, depth in pending:
        kind = type(value)
        if issubclass(kind, (str, UUID)):
            yield path, str(value)
        elif depth < DEPTH_MAX and not (issubclass(kind, type) or kind.__module__.startswith("runstate.")):
            members = list(islice((value if issubclass(kind, dict) else attributes(value)).items(), MEMBERS_MAX))
            pending += [(f"{path}.{name}", each, depth + 1) for name, each in members if isinstance(name, str)]


# ------------------------------------------------------------------ the job and its messages


def job_version() -> int:
    """Return the `version` that its queue had when this durable job began. Branch on it to keep old code for old jobs.

    It records nothing, so any branch or step can call it. Do not cache it, because jobs of several versions share a
    worker.

    Raises:
        ConfigError: The caller is not in the handler of a durable job.

    Example:
        prompt = f"Ticket: {ticket}" if runstate.job_version() >= 2 else f"Ticket {ticket}"
    """
    if (routine := ROUTINE.get()) is None:
        if (fake := fake_routine()) is not None:
            return fake.execution.version
        raise ConfigError(
            "job_version: only a durable job has a version. Call it while a worker runs the handler of a queue with "
            "durable=True, and not in a `once` function or in a thread that lacks the handler's context. In a test, "
            "use `runstate.testing.job()`, or send the job to `runstate.testing.server()`."
        )
    routine.execution.has_read_version = True
    return routine.execution.store.version


def job_started_at() -> datetime:
    """Return when this durable job began, in UTC. Use it for the date in a prompt, because no replay changes it.

    It never waits, so any branch, step or synchronous helper can call it. Outside a durable job, and in a `once`
    function, it returns the current time.

    Example:
        prompt = f"Today is {runstate.job_started_at():%B %d, %Y}. Research {topic}."
    """
    if (routine := ROUTINE.get()) is None:
        if (fake := fake_routine()) is not None:
            return fake.execution.started_at
        warn_if_unrecorded("job_started_at()")
        return datetime.now(UTC)
    with routine.execution.store.lock:
        return datetime.fromtimestamp(routine.execution.store.started_at_ms() / 1000, UTC)


def receive(topic: str, *, timeout: Duration | None = None, close: bool = False) -> Any:
    """Return the next message that `Job.send` has sent to this durable job on a topic, or None after the timeout.

    If there is none yet, the job pauses and frees its worker, once its parallel branches are idle. It resumes from its
    history when a message arrives. One that was sent after the timeout does not count.

    Args:
        topic: The name of the topic. Its messages are received in the order in which they were sent.
        timeout: The maximum wait, in seconds or as a string such as `"3d"`, up to 365 days. Use 0 to poll. By default,
            there is no limit.
        close: Close the topic if the wait ends without a message, so that a later `Job.send` raises `ConflictError`
            instead of staying unread. The wait also takes a message that was sent after its timeout.

    Raises:
        ConfigError: An argument is invalid, or the caller is not in the handler of a durable job.

    Example:
        if decision := runstate.receive("approval", timeout="3d"):
            publish(draft)
    """
    message = run_blocking(_receive("receive", [topic], timeout, close=close, blocking=True))
    return None if message is None else message[1]


async def areceive(topic: str, *, timeout: Duration | None = None, close: bool = False) -> Any:
    """Async version of `receive`."""
    message = await _receive("receive", [topic], timeout, close=close, blocking=False)
    return None if message is None else message[1]


def receive_any(topics: Collection[str], *, timeout: Duration | None = None) -> tuple[str, Any] | None:
    """Return the topic and data of the earliest message on any of the topics, or None after the timeout.

    It is one wait, and pauses like `receive`. Other messages stay pending.

    Args:
        topics: The names of 1 to 64 topics, in any order.
        timeout: The maximum wait, as for `receive`.

    Raises:
        ConfigError: An argument is invalid, or the caller is not in the handler of a durable job.

    Example:
        topic, data = runstate.receive_any(["confirmed", "cancelled"], timeout="1d") or ("expired", None)
    """
    return run_blocking(_receive("receive_any", topics, timeout, blocking=True))


async def areceive_any(topics: Collection[str], *, timeout: Duration | None = None) -> tuple[str, Any] | None:
    """Async version of `receive_any`."""
    return await _receive("receive_any", topics, timeout, blocking=False)


async def _receive(
    verb: str, topics: Collection[str], timeout: Duration | None, *, blocking: bool, close: bool = False
) -> tuple[str, Any] | None:
    check_job(verb)
    if (routine := ROUTINE.get() or fake_routine()) is None:
        raise refuse_wait(
            verb,
            f"{verb}: only the handler of a durable job can wait for a message. Pass durable=True to its queue or use "
            "`runstate.agent`. Do not call this in a `once` function, or in a thread or task that lacks the handler's "
            "context.",
        )
    if isinstance(topics, str) or not isinstance(topics, Collection) or not 1 <= len(topics) <= TOPICS_MAX:
        raise ConfigError(f"topics: must be a list of 1 to {TOPICS_MAX} names, not {topics!r:.80}")
    seconds = None if timeout is None else parse_delay(timeout, "timeout")
    names = [check_name(topic, "topic") for topic in topics]
    if close and seconds is None:
        report_once("receive: close=True has no effect, because the wait has no timeout. To poll, pass timeout=0.")
    if isinstance(routine, FakeRoutine):
        return routine.receive(verb, names, seconds)
    return await run_wait(routine, names, seconds, blocking=blocking, closes=names[0] if close else None)
