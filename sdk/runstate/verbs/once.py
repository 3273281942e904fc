"""The `once` decorator: run a function once per run for the same arguments, and share the result.

A caller waits while another process runs the function. After a failed attempt, the next caller runs it again. If the
running process dies or is cancelled, another caller takes over. A call whose function never started uses no attempt.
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
WAIT_SECONDS = 25.0  # duration of each long poll for the result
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
    """Wrap a function as described in `Runstate.once`."""
    check_function(function, "once")
    own = getattr(function, "__name__", "")
    if name is None and own in ("", "<lambda>"):
        raise ConfigError('once: the function has no name to build a key from; pass one, such as name="research"')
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
    """Convert a verb's `lease` argument to whole seconds: 30 by default, clamped to `LEASE_SECONDS`."""
    low, high = LEASE_SECONDS
    return min(max(round(parse_duration(30 if lease is None else lease, "lease")), low), high)


def describe_error(error: BaseException) -> str:
    """Format an exception for storage as a key's last error."""
    return f"{type(error).__name__}: {error}"[:ERROR_CHARACTERS]


def _signature(function: Callable[..., Any]) -> inspect.Signature | None:
    try:
        return inspect.signature(function)
    except (TypeError, ValueError):
        return None


def _normalize_arguments(
    signature: inspect.Signature | None, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Bind keyword arguments to their positions, so that f("a") and f(name="a") get the same key."""
    if signature is None or not kwargs:
        return args, kwargs
    try:
        bound = signature.bind(*args, **kwargs)
    except TypeError:
        return args, kwargs  # calling the function raises a clearer TypeError
    return bound.args, bound.kwargs


class _OnceHooks(CallHooks):
    """Acquires the key or fetches its stored result before one call, and records the outcome after it."""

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
        while (response := await self._acquire({"scopeId": run.id, "key": self._key}))["state"] != "ACQUIRED":
            if response["state"] == "MISMATCH":
                self._resolve(response["fingerprint"])
                continue
            stored = _stored_result(response)
            if stored is None:
                query = {"scopeId": run.id, "key": self._key, "waitMs": round(WAIT_SECONDS * 1000)}
                stored = _stored_result(
                    (await self._space.request("GET", "/once", query=query, hold_seconds=WAIT_SECONDS)).body
                )
            if stored is not None:
                return stored
        signal = AnyOf([self.lease.signal, self._run.signal])
        self.context = RunContext(run, signal, response["attempts"] - self._unstarted + 1, self._key)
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

    async def _acquire(self, target: dict[str, Any]) -> dict[str, Any]:
        """Try to acquire the key, and return the response.

        If the caller is cancelled or the outcome is unknown, the key is released in the background, so that it does not
        block other callers.
        """
        session, key = self._space.session, self._space.new_key()
        body = {**target, "holder": session.holder, "holderSession": session.id, "leaseSeconds": self._seconds}
        if self._level >= 2:
            body["fingerprint"] = self._fingerprint
        try:
            reply = await self._space.request("POST", "/once/acquire", body, idempotency_key=key)
            if reply.body["state"] == "ACQUIRED":
                await self._count_unstarted(target, reply)
                self.lease = await self._space.leases.begin_after_wait(self._build_lease(target, reply))
        except LeaseLostError:  # the lease expired in transit, and another caller may hold the key
            return await self._acquire(target)
        except (asyncio.CancelledError, UnavailableError) as error:
            if not isinstance(error, UnavailableError) or error.outcome_unknown:
                private_loop().spawn(self._release_orphan(body, key))
            raise
        self._space.acknowledge(key)
        return reply.body

    async def _count_unstarted(self, target: dict[str, Any], acquired: Reply) -> None:
        """Read the count from the key's last error, at any level: the key may date from level 1."""
        if acquired.body["attempts"]:
            _, self._unstarted = once_fallback.last_error(
                (await self._space.request("GET", "/once", query=target)).body
            )

    def _build_lease(self, target: dict[str, Any], reply: Reply) -> Lease:
        return Lease(
            f"once {self._key!r}",
            self._space.id,
            "/once/renew",
            {**target, "token": reply.body["token"]},
            self._seconds,
            reply.sent_at,
            reply.body["leaseExpiresAt"],
            (self._key, reply.body["generation"]),
        )

    async def _release_orphan(self, body: dict[str, Any], key: str) -> None:
        """Repeat an acquire whose response was lost, to get its token, and release the key with it."""
        reply = await self._space.request("POST", "/once/acquire", body, idempotency_key=key)
        if reply.body["state"] == "ACQUIRED":
            target = {"scopeId": body["scopeId"], "key": body["key"]}
            await self._count_unstarted(target, reply)
            await self._release({**target, "token": reply.body["token"]}, asyncio.CancelledError())

    async def end(self, value: Any) -> Any:
        """Store the result and return it after a JSON round trip, so that all callers get the same value."""
        try:
            result = json.loads(result_json(value))
        except RunstateError as problem:
            await self.fail(problem)
            raise
        await self._finish("/once/complete", {"result": result})
        return result

    async def fail(self, error: BaseException) -> None:
        if self.lease.is_lost:
            return  # this caller no longer holds the key
        if not isinstance(error, Exception):
            self._space.leases.end(self.lease)
            await self._shorten_lease(self.lease.body)
            return
        fields = once_fallback.failure(describe_error(error), self._attempts, self._unstarted)
        try:
            failed = await self._finish("/once/fail", fields)
        except RunstateError as failure:
            logger.warning("once: failed to record the failure of %s, so its lease will expire: %s", self._key, failure)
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
        """Stop renewing the lease, and send the request that completes or fails the key."""
        self._space.leases.end(self.lease)
        return (await self._space.request("POST", path, {**self.lease.body, **more})).body

    async def _shorten_lease(self, owned: Mapping[str, Any]) -> None:
        """Let the lease expire in a second, so that a waiter takes over. Cancellation must not use an attempt."""
        try:
            await self._space.request("POST", "/once/renew", {**owned, "leaseSeconds": 1})
        except RunstateError as failure:
            logger.debug(
                "failed to shorten the lease of %s, so it will expire at its normal time: %s", self._key, failure
            )


def _stored_result(response: dict[str, Any]) -> StoredResult | None:
    """Return the result in a response, or None if the key has none yet. Raises OnceFailedError if it has failed."""
    if response["state"] == "FAILED":
        error, unstarted = once_fallback.last_error(response)
        raise OnceFailedError(error, response["attempts"] - unstarted)
    return StoredResult(response["result"]) if response["state"] == "DONE" else None


def result_json(value: Any) -> bytes:
    """Serialize a result. Raises ConfigError if it is not JSON, and ResultTooLargeError above 64 KiB."""
    try:
        text = json.dumps(value, separators=(",", ":"), ensure_ascii=False, allow_nan=False).encode()
    except (TypeError, ValueError, RecursionError) as error:
        raise ConfigError(
            f"failed to store the result, which is not JSON-serializable: {error}. "
            "Return only dicts, lists, strings, finite numbers, booleans and None."
        ) from None
    if len(text) > RESULT_BYTES:
        raise ResultTooLargeError(
            f"failed to store the result: its size of {len(text)} bytes exceeds {RESULT_BYTES} bytes. "
            "Store it elsewhere and return a reference."
        )
    return text
