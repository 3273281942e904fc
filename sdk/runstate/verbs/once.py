"""`once`: a function runs once a run for the same arguments, and everybody who calls it gets the result.

Who calls it while another process runs it waits. Failed tries are repeated by the next caller; a process that dies, or
gives up, leaves the work to another one. A call whose function never started uses no attempt.
"""

from __future__ import annotations

import asyncio
import inspect
import json
import logging
import warnings
from collections.abc import Callable, Mapping
from typing import Any

from runstate._runtime.definitions import define
from runstate._runtime.fingerprints import Fingerprint, fingerprint
from runstate._runtime.loop import private_loop
from runstate._session.lease import Lease
from runstate._transport.retrying import Reply
from runstate.errors import (
    ConfigError,
    LeaseLostError,
    OnceFailedError,
    ResultTooLargeError,
    RunstateError,
    UnavailableError,
)
from runstate.keys import check_name, work_key
from runstate.signals import AnyOf
from runstate.units import Duration, check_count, parse_duration
from runstate.verbs import once_fallback
from runstate.verbs.context import RunContext
from runstate.verbs.runs import Run
from runstate.verbs.wrapper import CallHooks, F, StoredResult, check_function, wrap_function

ATTEMPTS = 3
WAIT_SECONDS = 25.0  # for which the server holds a question that has no answer yet
RESULT_BYTES = 65_536
ERROR_CHARACTERS = 2_000
LEASE_SECONDS = (5, 600)

logger = logging.getLogger("runstate")


def once(
    run: Run,
    function: F,
    name: str | None = None,
    key: Callable[..., str] | None = None,
    attempts: int | None = None,
    lease: Duration | None = None,
) -> F:
    """As `Runstate.once`."""
    check_function(function, "once")
    own = getattr(function, "__name__", "")
    if name is None and own in ("", "<lambda>"):
        raise ConfigError('once: this function has no name of its own; write once(function, name="research")')
    work = check_name(name or own, "once")
    tries = check_count(ATTEMPTS if attempts is None else attempts, "attempts", 1, 100)
    seconds = lease_seconds(lease)
    signature = _signature(function)
    definition = None if name else define(function)
    is_method = signature is not None and next(iter(signature.parameters), None) in ("self", "cls")

    def make(args: tuple[Any, ...], kwargs: dict[str, Any]) -> CallHooks:
        if key is None:
            args, kwargs = _normalize_arguments(signature, args, kwargs)
        shared_key, receiver = work_key(work, args, key, kwargs), None
        if key is not None:
            if is_method and args:
                receiver = args[0] if isinstance(args[0], type) else type(args[0])
            args, kwargs = (), {}
        return _OnceHooks(run, work, shared_key, fingerprint(work, definition, args, kwargs, receiver), tries, seconds)

    return wrap_function(run, function, make)


def lease_seconds(lease: Duration | None) -> int:
    """Of work that is renewed by itself: 30 unless told otherwise, and always within what makes sense."""
    low, high = LEASE_SECONDS
    return min(max(round(parse_duration(30 if lease is None else lease, "lease")), low), high)


def describe_error(error: BaseException) -> str:
    """What the cluster is told of an error."""
    return f"{type(error).__name__}: {error}"[:ERROR_CHARACTERS]


def _signature(function: Callable[..., Any]) -> inspect.Signature | None:
    try:
        return inspect.signature(function)
    except (TypeError, ValueError):
        return None


def _normalize_arguments(
    signature: inspect.Signature | None, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """The arguments as the function declares them, so that f("a") and f(name="a") are the same work."""
    if signature is None or not kwargs:
        return args, kwargs
    try:
        bound = signature.bind(*args, **kwargs)
    except TypeError:
        return args, kwargs  # the function will say it better
    return bound.args, bound.kwargs


class _OnceHooks(CallHooks):
    lease: Lease

    def __init__(self, run: Run, name: str, key: str, call: Fingerprint, attempts: int, seconds: int) -> None:
        self._run = run
        self._name = name
        self._key = key
        self._call = call
        self._fingerprint = call.text  # to send: this call's, or a stored one that matches it
        self._attempts = attempts
        self._unstarted = 0  # attempts that the cluster counted at level 1 although the function never started
        self._seconds = seconds

    async def begin(self) -> StoredResult | None:
        run, self._space = await self._run.join(), self._run.space.pin()
        self._level = await self._space.feature_level()
        self._resolve_locally(run.id)
        while (answer := await self._acquire({"scopeId": run.id, "key": self._key}))["state"] != "ACQUIRED":
            if answer["state"] == "MISMATCH":
                self._resolve(answer["fingerprint"])
                continue
            known = _stored_result(answer)
            if known is None:
                query = {"scopeId": run.id, "key": self._key, "waitMs": round(WAIT_SECONDS * 1000)}
                known = _stored_result(
                    (await self._space.request("GET", "/once", query=query, hold_seconds=WAIT_SECONDS)).body
                )
            if known is not None:
                return known
        signal = AnyOf([self.lease.signal, self._run.signal])
        self.context = RunContext(run, signal, answer["attempts"] - self._unstarted + 1, self._key)
        return None

    def _resolve_locally(self, run_id: str) -> None:
        """Compare this call with those that this process made at level 1."""
        run = (self._space.session.config.endpoints, run_id)  # in-memory servers all issue the same IDs
        while True:
            first = once_fallback.first_fingerprint(run, self._key, self._fingerprint, remember=self._level < 2)
            if first == self._fingerprint:
                return
            self._resolve(first)

    def _resolve(self, stored: str) -> None:
        """Handle a key that has another fingerprint: accept it if the work is the same, or move to another key."""
        other = Fingerprint.parse(stored)
        if not self._call.matches(other):
            self._key, self._fingerprint = self._call.own_key(self._key), self._call.text
            if self._level < 2:
                once_fallback.report_collision(self._name)
            if self._call.is_copy(other):
                warnings.warn(
                    f"once: {self._name!r} does not share its result with a copy of the function in another module. If "
                    f"they are meant to share, pass name={self._name!r}. Otherwise give each its own name=.",
                    stacklevel=1,
                )
            return
        self._fingerprint = stored
        if doubt := self._call.describe_ambiguity(other):
            warnings.warn(
                f"once: {self._name!r} shares its result with {doubt}. If they do different work, give each its own "
                f"name=. If they are meant to share, pass name={self._name!r}.",
                stacklevel=1,  # the caller's frames are in another thread
            )

    async def _acquire(self, place: dict[str, Any]) -> dict[str, Any]:
        """Hold the work if nobody does. Whatever becomes of the caller, it is kept from others only by who does it."""
        core, key = self._space.session, self._space.new_key()
        body = {**place, "holder": core.holder, "holderSession": core.id, "leaseSeconds": self._seconds}
        if self._level >= 2:
            body["fingerprint"] = self._fingerprint
        try:
            reply = await self._space.request("POST", "/once/acquire", body, idempotency_key=key)
            if reply.body["state"] == "ACQUIRED":
                await self._count_unstarted(place, reply)
                self.lease = await self._space.leases.begin_after_wait(self._build_lease(place, reply))
        except LeaseLostError:  # it lapsed on its way here, and may be somebody else's by now
            return await self._acquire(place)
        except (asyncio.CancelledError, UnavailableError) as error:
            if not isinstance(error, UnavailableError) or error.outcome_unknown:
                private_loop().spawn(self._release_orphan(body, key))
            raise
        self._space.acknowledge(key)
        return reply.body

    async def _count_unstarted(self, place: dict[str, Any], acquired: Reply) -> None:
        """Read the count from the key's last error, at any level: the key may date from level 1."""
        if acquired.body["attempts"]:
            _, self._unstarted = once_fallback.last_error((await self._space.request("GET", "/once", query=place)).body)

    def _build_lease(self, place: dict[str, Any], reply: Reply) -> Lease:
        return Lease(
            f"once {self._key!r}",
            self._space.id,
            "/once/renew",
            {**place, "token": reply.body["token"]},
            self._seconds,
            reply.sent_at,
            reply.body["leaseExpiresAt"],
            (self._key, reply.body["generation"]),
        )

    async def _release_orphan(self, body: dict[str, Any], key: str) -> None:
        """A repeat gets the answer that nobody saw, and with it the token to give up with."""
        reply = await self._space.request("POST", "/once/acquire", body, idempotency_key=key)
        if reply.body["state"] == "ACQUIRED":
            place = {"scopeId": body["scopeId"], "key": body["key"]}
            await self._count_unstarted(place, reply)
            await self._release({**place, "token": reply.body["token"]}, asyncio.CancelledError())

    async def end(self, value: Any) -> Any:
        """Returns it as everybody else gets it, and its own caller the next time: a tuple is a list by then."""
        try:
            result = json.loads(result_json(value))
        except RunstateError as problem:
            await self.fail(problem)
            raise
        await self._finish("/once/complete", {"result": result})
        return result

    async def fail(self, error: BaseException) -> None:
        if self.lease.is_lost:
            return  # nothing is ours to hand back
        if not isinstance(error, Exception):
            self._space.leases.end(self.lease)
            await self._shorten_lease(self.lease.body)
            return
        fields = once_fallback.failure(describe_error(error), self._attempts, self._unstarted)
        try:
            failed = await self._finish("/once/fail", fields)
        except RunstateError as failure:
            logger.warning("%s failed, and the cluster could not be told: %s", self._key, failure)
            return
        if failed["state"] == "FAILED" and not isinstance(error, (ConfigError, ResultTooLargeError)):
            raise OnceFailedError(describe_error(error), failed["attempts"] - self._unstarted) from error

    async def abandon(self, error: BaseException) -> None:
        if not self.lease.is_lost:
            self._space.leases.end(self.lease)
            await self._release(self.lease.body, error)

    async def _release(self, owned: Mapping[str, Any], error: BaseException) -> None:
        """Hand the key to the next caller immediately, without using an attempt."""
        try:
            if self._level >= 2:
                await self._space.request("POST", "/once/release", owned)
            else:
                fields = once_fallback.failure(describe_error(error), once_fallback.ATTEMPTS_MAX, self._unstarted + 1)
                await self._space.request("POST", "/once/fail", {**owned, **fields})
        except RunstateError as failure:
            logger.debug("failed to release %s, so its lease will expire: %s", self._key, failure)

    async def _finish(self, path: str, more: dict[str, Any]) -> dict[str, Any]:
        self._space.leases.end(self.lease)
        return (await self._space.request("POST", path, {**self.lease.body, **more})).body

    async def _shorten_lease(self, owned: Mapping[str, Any]) -> None:
        """Cancelled work has not failed: let it lapse, and soon, so that who waits takes over."""
        try:
            await self._space.request("POST", "/once/renew", {**owned, "leaseSeconds": 1})
        except RunstateError as failure:
            logger.debug("%s lapses by itself: %s", self._key, failure)


def _stored_result(answer: dict[str, Any]) -> StoredResult | None:
    """What an answer of the cluster says of the work. Raises OnceFailedError."""
    if answer["state"] == "FAILED":
        error, unstarted = once_fallback.last_error(answer)
        raise OnceFailedError(error, answer["attempts"] - unstarted)
    return StoredResult(answer["result"]) if answer["state"] == "DONE" else None


def result_json(value: Any) -> bytes:
    """A result as all who ask for it get it. Raises what keeps the value from being one."""
    try:
        text = json.dumps(value, separators=(",", ":"), ensure_ascii=False, allow_nan=False).encode()
    except (TypeError, ValueError, RecursionError) as error:
        raise ConfigError(f"the result is no JSON, so nobody else could have it: {error}") from None
    if len(text) > RESULT_BYTES:
        raise ResultTooLargeError(
            f"the result has {len(text)} bytes and exceeds {RESULT_BYTES} bytes: store it elsewhere, return a reference"
        )
    return text
