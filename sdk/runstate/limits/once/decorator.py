"""The `once` decorator: run a function once per run for the same arguments, and share the result.

A caller waits while another process runs the function. After a failed attempt, the next caller runs it again. If the
running process dies or is cancelled, another caller takes over. A call whose function never started uses no attempt.
In a job, only explicit `attempts` limit the failures, because the job has its own.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Concatenate, NoReturn, Protocol, overload

from runstate._core.resources.declarations import check_attempts, lease_seconds, parse_ttl_ms
from runstate._core.runtime.checking import is_checking, refuse_in_check
from runstate._core.runtime.loop import private_loop
from runstate._core.runtime.reporting import report_once
from runstate._core.runtime.signals import AnyOf
from runstate._core.session.lease import Lease
from runstate._core.session.retry import retry_transient
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none
from runstate._core.values import payloads
from runstate._core.values.codec import Codec, result_codec
from runstate._core.work.charges import quotes_refused_key, refusals_under
from runstate._core.work.context import RunContext, context
from runstate._core.work.job_context import JOB, once_owner
from runstate._core.work.verdicts import classify
from runstate.config.units import Duration
from runstate.durable.engine.calls import run_blocking
from runstate.durable.state.routines import ROUTINE, failing_job
from runstate.durable.warnings import declare_tool
from runstate.errors import (
    ConfigError,
    OnceFailedError,
    RecordedFailure,
    ResultTooLargeError,
    RunstateError,
)
from runstate.limits.calls.hooks import StackableHooks, StoredResult
from runstate.limits.calls.stacks import Layer
from runstate.limits.calls.wrapper import check_function, wrap_function
from runstate.limits.once import frameworks
from runstate.limits.once.call_keys import CallKey, KeyMaker
from runstate.limits.once.held_keys import ATTEMPTS_MAX, HeldKey, acquire, parse_last_error, wait_while_held
from runstate.runs.implicit_steps import current_facts, home_of, unless_recorded
from runstate.runs.owners import require_run
from runstate.runs.run import Run, used_run

ATTEMPTS = 3
ERROR_CHARACTERS = 2_000

logger = logging.getLogger("runstate")


class OnceFunction[**P, R](Protocol):
    """A function that `once` has wrapped."""

    __name__: str

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Return the stored result for these arguments, or run the function."""

    def forget(self, *args: Any, **kwargs: Any) -> bool:
        """Delete the result or failure for these arguments, so that the next call runs the function again.

        If such a call is running, wait for it to end first. For a method, pass the object as the first argument.
        Ignored arguments and an agent framework's context can be left out, if later arguments are passed by name.

        Returns:
            Whether there was anything to delete.

        Raises:
            ConfigError: The function cannot be called with these arguments.
            StoppedError: The run has ended.
        """

    async def aforget(self, *args: Any, **kwargs: Any) -> bool:
        """Async version of `forget`."""

    @overload
    def __get__(self, instance: None, owner: type, /) -> OnceFunction[P, R]: ...

    @overload
    def __get__[**Q](
        self: OnceFunction[Concatenate[Any, Q], R], instance: object, owner: type | None = None, /
    ) -> OnceFunction[Q, R]: ...


@dataclass(frozen=True)
class _Settings:
    name: str
    attempts: int | None
    lease_seconds: int | None
    codec: Codec
    ttl_ms: int | None


def once(
    run: Run,
    function: Callable[..., Any],
    name: str | None = None,
    key: Callable[..., str] | None = None,
    attempts: int | None = None,
    lease: Duration | None = None,
    ignore: str | Collection[str] = (),
    ttl: Duration | None = None,
) -> Any:
    """Wrap a function as described in `Runstate.once`."""
    check_function(function, "once")
    keys = KeyMaker(function, name, key, ignore)
    tries = None if attempts is None else check_attempts(attempts)
    settings = _Settings(keys.name, tries, lease_seconds(lease), result_codec(function), parse_ttl_ms(ttl))

    declare_tool(keys.name, getattr(function, "__name__", ""))

    async def forgetting(args: tuple[Any, ...], kwargs: dict[str, Any], *, blocking: bool) -> bool:
        call = keys.key_to_forget(args, kwargs)
        current = home_of(run.current(), "once", call.identity)
        return await unless_recorded(current, ["forget", call.text], lambda: _forget(current, call), blocking=blocking)

    def forget(*args: Any, **kwargs: Any) -> bool:
        return run_blocking(forgetting(args, kwargs, blocking=True))

    async def aforget(*args: Any, **kwargs: Any) -> bool:
        return await forgetting(args, kwargs, blocking=False)

    def make(current: Run, args: tuple[Any, ...], kwargs: dict[str, Any]) -> StackableHooks:
        if (routine := ROUTINE.get()) is not None:
            routine.note_work(keys.name)
        return _OnceHooks(require_run(current, f"once {keys.name!r}"), settings, keys.key(args, kwargs))

    wrapper = wrap_function(run, function, Layer(make, has_callbacks=key is not None, stores_result=True))
    vars(wrapper).update(forget=forget, aforget=aforget)
    return wrapper


async def _forget(run: Run, key: CallKey) -> bool:
    space = run.space
    run_id = (await run.join()).id
    while True:
        target = {"scopeId": run_id, "key": key.text}
        response = (await space.request("POST", "/once/forget", {**target, "fingerprint": key.fingerprint})).body
        if response["state"] == "MISMATCH":
            key.resolve(response["fingerprint"])
        elif response["state"] == "HELD":
            await wait_while_held(space, target)
        else:
            return bool(response["state"] == "FORGOTTEN")


def _describe_error(error: BaseException) -> str:
    """Format an exception for storage as a key's last error."""
    return f"{type(error).__name__}: {error}"[:ERROR_CHARACTERS]


class _OnceHooks(StackableHooks):
    """Acquires the key or fetches its stored result before one call, and records the outcome after it."""

    lease: Lease
    serves_others = True
    _held: HeldKey

    def __init__(self, run: Run, settings: _Settings, key: CallKey) -> None:
        """Raise ConfigError before any work starts if its result could not be restored."""
        self._store = run.space.session.config.payload_store
        settings.codec.check()
        self._run = home_of(run, "once", key.identity)
        self._is_moved = self._run is not run
        self._settings = settings
        self._key = key
        self.busy_call = f"once {settings.name!r}"
        self._unstorable = False
        self._data: Any = None  # this call's result as JSON; restoring it gives the value that other callers get
        self._ran = False
        self._is_cut_short = False
        self._job = JOB.get()
        self._routine = ROUTINE.get()
        self._is_shared = used_run() is not None and not run.is_used  # called by a request, but in another run
        self._facts = current_facts()
        if self._facts is not None:
            self._call, text = self._facts.match(self._run.path, "once", key.identity)
            self.recorded = None if text is None else StoredResult(json.loads(text))

    async def begin(self) -> StoredResult | None:
        await payloads.acheck_store(self._store)
        await self._prepare(self._run.space.pin())
        return await self.resume(await self._acquire())

    async def _prepare(self, space: Space) -> None:
        self._info = await self._run.join()
        self._space = space
        if self._key.omission is not None and self._info.key is None:
            self._refuse_omission()

    def _refuse_omission(self) -> NoReturn:
        message = (
            f"once {self._settings.name!r} was refused, because its key cannot cover {self._key.omission}, so one "
            "customer could get another's result. Pass key= with everything that the result depends on, or name the "
            "context's parameter in ignore=. Or give each customer a run with a key."
        )
        raise failing_job(message, self._routine)

    @property
    def _target(self) -> dict[str, Any]:
        return {"scopeId": self._info.id, "key": self._key.text}

    @property
    def _label(self) -> str:
        return f"once {self._key.text!r}"

    async def _acquire(self) -> HeldKey | Mapping[str, Any]:
        if is_checking():
            stored = (await self._space.request("GET", "/once", query=self._target)).body
            if stored["state"] in ("DONE", "FAILED"):
                return stored
            refuse_in_check(f"needs a new result of once {self._settings.name!r}")
        seconds, ttl_ms = self._settings.lease_seconds, self._settings.ttl_ms
        return await acquire(self._space, self._target, self._label, seconds, self._key.fingerprint, ttl_ms)

    async def resume(self, response: HeldKey | Mapping[str, Any]) -> StoredResult | None:
        while not isinstance(response, HeldKey):
            if response["state"] == "MISMATCH":
                self._key.resolve(response["fingerprint"])
            elif not (response["state"] == "FAILED" and await self._reopen(self._target)):
                if response["state"] == "HELD":
                    response = await wait_while_held(
                        self._space, self._target, has_ttl=self._settings.ttl_ms is not None
                    )
                if response["state"] == "FAILED":
                    self._raise_failure(response)
                if response["state"] == "DONE":
                    return StoredResult(response["result"])
            response = await retry_transient(self._acquire)
        self._hold(response)
        self._set_context()
        return None

    async def stage(self, space: Space, run_id: str) -> dict[str, Any] | None:
        if self._is_moved or not payloads.is_checked(self._store):
            return None
        await self._prepare(space)
        key, seconds, ttl_ms = self._key, self._settings.lease_seconds, self._settings.ttl_ms
        step = drop_none(key=key.text, leaseSeconds=seconds, fingerprint=key.fingerprint, ttlMs=ttl_ms)
        return {"once": step | once_owner(space)}

    def adopt(self, space: Space, granted: Mapping[str, Any], sent_at: float) -> Lease:
        self._hold(HeldKey(space, self._target, self._label, self._settings.lease_seconds, granted["once"], sent_at))
        return self.lease

    def _hold(self, key: HeldKey) -> None:
        self._held = key
        self.lease = key.lease
        if self._job is not None:
            self._job.once_keys.add(key)

    async def start(self, outer: RunContext) -> None:
        await self._held.read_last_error()
        self._set_context()

    def _set_context(self) -> None:
        signal = AnyOf([self.lease.signal, self._run.signal])
        attempt = self._held.attempts - self._held.unstarted + 1
        outer = context()
        self.context = RunContext(self._info, signal, attempt, self._key.text, None if outer is None else outer.job_id)

    async def _reopen(self, target: dict[str, Any]) -> bool:
        """Forget a failed key if the caller is a retried job, and return whether to acquire it again."""
        fields = None if self._job is None else self._job.reopening_fields(target["scopeId"], target["key"])
        if fields is not None:
            await self._space.request("POST", "/once/forget", {**target, **fields})
        return fields is not None

    def _raise_failure(self, response: Mapping[str, Any]) -> NoReturn:
        error, unstarted = parse_last_error(response)
        raise OnceFailedError(error, response["attempts"] - unstarted) from RecordedFailure(
            f"{self._settings.name} has already failed for these arguments in this run. After you fix the cause, call "
            "its forget(...) method with the same arguments."
        )

    def prepare_result(self, value: Any) -> Any:
        with self._storing(value) as data:
            return payloads.pack(self._store, data, "the result", self.context.signal)

    async def aprepare_result(self, value: Any) -> Any:
        with self._storing(value) as data:
            return await payloads.apack(self._store, data, "the result", self.context.signal)

    @contextmanager
    def _storing(self, value: Any) -> Iterator[Any]:
        """Yield the result as JSON. If no retry can store it, the key fails, so that the work is not paid for again."""
        if self._job is not None and self._job.was_refused_under(self.lease):
            raise self._job.refusal()
        try:
            self._data = self._settings.codec.encode(value)
            self._ran = True
            self._is_cut_short = self._follows_a_refusal()
            yield None if self._is_cut_short else self._data
        except Exception:
            self._unstorable = not self.context.signal.is_set()
            raise

    def _follows_a_refusal(self) -> bool:
        """Return whether the result must not reach other callers, or this caller's retry after a top-up."""
        refusals = refusals_under(self.lease)
        fails_job = refusals.cap is not None and self._job is not None and self._job.fails_at_cap
        return fails_job or refusals.quoted_in(self._data) is not None or self._is_private(self._data)

    def _is_private(self, data: Any) -> bool:
        """Return whether storing a result or an error could show one customer's refusal to another."""
        refusals = refusals_under(self.lease)
        if self._is_shared and (quotes_refused_key(data) or refusals.is_split_budget_named_in(data)):
            return True
        quoted = refusals.quoted_in(data)
        return quoted is not None and quoted.key is not None

    async def end(self, value: Any) -> None:
        if self._is_cut_short:
            report_once(
                f"once {self._settings.name!r} caught a budget's refusal, so its result is not stored, and the next "
                "call runs it again. Let BudgetExceededError pass through the function."
            )
            await self._held.release()
            return
        try:
            await self._held.report("complete", result=value)
        finally:
            self._held.space.leases.end(self.lease)

    def restore_result(self, value: Any) -> Any:
        data = self._data if self._ran else payloads.unpack(self._store, value, self._run.signal)
        self._keep(value)
        return self._decode(data)

    async def arestore_result(self, value: Any) -> Any:
        data = self._data if self._ran else await payloads.aunpack(self._store, value, self._run.signal)
        self._keep(value)
        return self._decode(data)

    def _keep(self, value: Any) -> None:
        """Let a replay get the same result, although it may have expired by then."""
        if self._facts is not None and self.recorded is None and not self._is_cut_short:
            self._facts.keep(self._call, value)

    def _decode(self, data: Any) -> Any:
        if self._routine is not None:
            self._routine.execution.dates.note_source(data)
        return self._settings.codec.decode(data)

    async def fail(self, error: BaseException) -> None:
        if self.lease.is_lost:
            return  # this caller no longer holds the key
        classified = classify(error, unstorable=self._unstorable, shared=self._is_shared)
        verdict = classified.once
        text = _describe_error(classified.blamed)
        attempt_ended = self._job is not None and self._job.has_ended and verdict != "fail"
        if verdict == "release" or attempt_ended or frameworks.is_control_flow(error) or self._is_private(text):
            await self.abandon(error)
            return
        attempts = self._settings.attempts or (ATTEMPTS if self._job is None else ATTEMPTS_MAX)
        try:
            failed = await self._held.fail(text, 1 if verdict == "fail" else attempts)
        except RunstateError as failure:
            logger.warning("failed to record the failure of %s, so its lease will expire: %s", self._label, failure)
            return
        if failed["state"] == "FAILED" and not isinstance(error, (ConfigError, ResultTooLargeError)):
            raise OnceFailedError(text, failed["attempts"] - self._held.unstarted) from error

    def time_out(self, error: RunstateError) -> None:
        """Also free the key, because the job's next attempts could time out before the lease expires."""
        super().time_out(error)
        private_loop().spawn(self._held.release())

    async def abandon(self, error: BaseException) -> None:
        if not self.lease.is_lost:
            await self._held.release()
