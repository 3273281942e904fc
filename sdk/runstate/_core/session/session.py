"""The state that one client's handles and decorators share: settings, identity, transport and leases.

A pickled client carries only its options and space ID. The receiving process creates one session for each distinct set
of options. A forked process keeps its clients, but each gets new connections, a new session ID and no leases.
"""

from __future__ import annotations

import os
import secrets
import weakref
from collections.abc import Awaitable, Callable, Coroutine, Hashable, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from datetime import timedelta
from functools import partial
from typing import Any

from runstate._core.runtime import loop, native, tracing
from runstate._core.runtime.checking import refuse_in_check
from runstate._core.runtime.single_flight import SingleFlightCache
from runstate._core.session.lease import grace_left_seconds
from runstate._core.session.lease_renewer import LeaseRenewer
from runstate._core.session.retry import BUSY_CODES, retry, retry_busy
from runstate._core.transport.retrying import Body, OutageClock, Reply, Transport
from runstate.config import Config, Options, process_holder, resolve
from runstate.errors import RunstateError, TimeoutError, UnavailableError

CLOSE_SECONDS = 3.0  # how long closing a client waits for background releases
PATIENCE_SECONDS_MAX = 720.0  # retries must end while the cluster remembers their idempotency keys
OUTAGE_PAUSES = (0.25, 1.0)

# In an offline replay, every client uses the settings and the transport of this session, so none can reach a cluster.
STAND_IN: ContextVar[Session | None] = ContextVar("runstate_stand_in", default=None)


class Session:
    """The internal state of one client. Settings are resolved and validated on first use.

    The session is thread-safe. Its `transport` and `leases` may be used only on the private loop.

    Attributes:
        id: A random ID, sent as `holderSession`, that distinguishes clients with the same worker name.
        cache: Facts about the cluster that never change, such as the ID that belongs to a name.
        outages: The time for which the cluster was unreachable. It outlasts `configure`, so that it never decreases.
        served: The queues that have a handler in this program, by run and name.
    """

    def __init__(self, options: Options, default_holder: Callable[[], str] = process_holder) -> None:
        """`default_holder` generates the worker name if the options have none."""
        self._options = options
        self._default_holder = default_holder
        self.served: dict[Any, Any] = {}
        # These include instances from before a `configure` call, which may still have leases.
        self._transports: list[Transport] = []
        self._all_leases: list[LeaseRenewer] = []
        self._reset()
        _sessions.add(self)
        self.has_requests = False  # whether one of its runs has been under `use`
        # When the client is garbage collected, stop its renewals and close its connections on the private loop.
        weakref.finalize(self, _on_collected, self._transports, self._all_leases).atexit = False

    def _reset(self) -> None:
        self._lock = native.Lock()
        self._config: Config | None = None
        self._transport: Transport | None = None
        self._leases: LeaseRenewer | None = None
        self._transports.clear()
        self._all_leases.clear()
        self.id = secrets.token_hex(8)
        self.outages = OutageClock()
        self.cache = SingleFlightCache()

    @property
    def options(self) -> Options:
        """The options that were set in code."""
        return self._options

    def configure(self, **values: Any) -> None:
        """Replace the options that are not None. Existing leases keep the settings with which they were acquired.

        Raises ConfigError for an unknown option.
        """
        self.restore(self._options.changed(**values))

    def restore(self, options: Options) -> None:
        """Like `configure`, but replace all options."""
        with self._lock:
            self._options = options
            self._config = self._transport = self._leases = None
            self.cache = SingleFlightCache()

    @property
    def config(self) -> Config:
        """The resolved settings. Raises ConfigError if one is missing or invalid."""
        if (session := STAND_IN.get() or self) is not self:
            return session.config
        if (config := self._config) is not None:
            return config
        with self._lock:
            if self._config is None:
                config = resolve(self._options)
                if config.default_holder:
                    config = resolve(self._options.changed(holder=self._default_holder()))
                self._config = config
            return self._config

    @property
    def holder(self) -> str:
        """The name of this worker."""
        return self.config.holder

    @property
    def transport(self) -> Transport:
        if (session := STAND_IN.get() or self) is not self:
            return session.transport
        with self._lock:
            if self._transport is None:
                self._transport = Transport(self.config, self.outages)
                self._transports.append(self._transport)
            return self._transport

    @property
    def leases(self) -> LeaseRenewer:
        if (session := STAND_IN.get() or self) is not self:
            return session.leases
        with self._lock:
            if self._leases is None:
                self._leases = LeaseRenewer(self.transport)
                self._all_leases.append(self._leases)
            return self._leases

    async def resync(self) -> None:
        """After the server's clock has jumped, discard the cached time and detect expired leases. Private loop only."""
        for transport in self._transports:
            transport.reset_time()
        for leases in self._all_leases:
            await leases.renew_all()

    async def close(self) -> None:
        """Wait for background releases, mark the remaining leases as lost and close connections. Private loop only."""
        await loop.private_loop().drain(CLOSE_SECONDS)
        await _end(self._transports, self._all_leases, "the client was closed")

    def drop_in_child(self) -> None:
        """After a fork, discard the parent's leases and connections."""
        for leases in self._all_leases:
            leases.drop_in_child()
        _inherited.extend((transport.drop_in_child(), transport) for transport in self._transports)
        self._reset()


async def _end(transports: Sequence[Transport], all_leases: Sequence[LeaseRenewer], why: str) -> None:
    for leases in all_leases:
        leases.close(why)
    for transport in transports:
        await transport.close()


def _on_collected(transports: Sequence[Transport], all_leases: Sequence[LeaseRenewer]) -> None:
    """Clean up after a garbage-collected session. This can run in any thread."""
    if transports:
        loop.spawn_threadsafe(_end(transports, all_leases, "the client was garbage collected"))


_sessions: weakref.WeakSet[Session] = weakref.WeakSet()
_restored: dict[Options, Session] = {}
_inherited: list[Any] = []


class Space:
    """A session bound to one space. Every handle is built on one. It can be pickled."""

    def __init__(self, session: Session, space_id: str | None = None, leases: LeaseRenewer | None = None) -> None:
        """`space_id` defaults to the configured space. `leases` is set by `pin`."""
        self.session = session
        self._space_id = space_id
        self._leases = leases

    @property
    def id(self) -> str:
        """The space ID. Raises ConfigError if the settings are invalid."""
        return self._space_id or self.session.config.space_id

    @property
    def leases(self) -> LeaseRenewer:
        """The renewer for leases in this space."""
        return self.session.leases if self._leases is None else self._leases

    def pin(self) -> Space:
        """Return a copy that ignores later `configure` calls, so that a lease is released where it was acquired."""
        return Space(self.session, self.id, self.leases)

    async def request(self, method: str, path: str, body: Body | None = None, **options: Any) -> Reply:
        """Call `Transport.request` with a path relative to the space.

        For work that has `outage_grace`, the default timeout lasts as long as that work, which the error would fail.
        """
        key = None
        if (seconds := grace_left_seconds()) and self.session.options.timeout is None:
            options.setdefault("within_seconds", max(min(seconds, PATIENCE_SECONDS_MAX), self.session.config.timeout))
        if method != "GET" and not options.get("read_only"):
            refuse_in_check(f"sends {method} {path}")
        if method != "GET" and options.get("idempotency_key") is None:
            key = options["idempotency_key"] = self.new_key()
        with tracing.call_span(method, path):
            reply = await self._transport.request(method, f"/v1/spaces/{self.id}{path}", body, **options)
        if key is not None:
            self.acknowledge(key)
        return reply

    async def request_with_backoff(self, method: str, path: str, body: Mapping[str, Any] | None = None) -> Reply:
        """Like `request`, but retry while the cluster is busy. Raises TimeoutError after the client's `timeout`."""
        space, timeout = self.pin(), self.session.config.timeout
        key = space.new_key()
        try:
            reply = await retry_busy(
                lambda until: space.request(method, path, body, idempotency_key=key, busy_until=until), timeout
            )
        except RunstateError as error:
            if error.code not in BUSY_CODES:
                raise
            message = f"the cluster is still too busy after {timeout:g} s: {error.message}"
            raise TimeoutError(f"{message}; retry later or increase the client's timeout") from error
        space.acknowledge(key)
        return reply

    async def outlast_outage[T](self, send: Callable[[], Awaitable[T]]) -> T:
        """Repeat a request through an outage for as long as the calling work has grace.

        This is for requests whose timeout `request` cannot extend: a renewal, or a fetch that another caller began.
        """

        def is_worth_repeating(error: RunstateError) -> bool:
            is_outage = isinstance(error, UnavailableError) and error.status > 0
            is_patient = self.session.options.timeout is None and self.session.config.retries is None
            return is_outage and is_patient and grace_left_seconds() > 0

        return await retry(send, is_worth_repeating, OUTAGE_PAUSES)

    async def cached[T](self, key: tuple[Hashable, ...], fetch: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Return a cached fact about this space. Concurrent callers share one fetch."""
        return await self.outlast_outage(partial(self.session.cache.get, (self.id, *key), fetch))

    def is_same(self, other: Space) -> bool:
        """Return whether both are one space of one cluster. IDs repeat across clusters, so they must share a node."""
        return self.id == other.id and not set(self.session.config.endpoints).isdisjoint(other.session.config.endpoints)

    def new_key(self) -> str:
        """Return an idempotency key for a caller that may resend its request. That caller also acknowledges it."""
        return self._transport.keys.new()

    def is_in_doubt(self, key: str) -> bool:
        """Return whether an attempt with this key got no response, and may have been applied or still arrive."""
        return self._transport.keys.attempt(key) > 1

    def acknowledge(self, key: str) -> None:
        """Let the cluster delete the stored response of a request that will be neither retried nor withdrawn."""
        if keys := self._transport.keys.finish(key):
            loop.private_loop().spawn_daemon(_acknowledge(self._transport, self.id, keys))

    @property
    def _transport(self) -> Transport:
        return self.session.transport if self._leases is None else self._leases.transport

    def unreachable_seconds(self) -> float:
        """Return for how long the cluster has been unreachable in all. Any thread can call this. See `OutageClock`."""
        return self.session.outages.seconds()

    async def cluster_time(self) -> float:
        """Return the cluster's time in seconds since the epoch. See `Transport.now`."""
        return (await self.outlast_outage(self._transport.now)).timestamp()

    async def timestamp_after(self, seconds: float) -> str:
        """Return the RFC 3339 timestamp `seconds` from now, by the cluster's clock."""
        return (await self.outlast_outage(self._transport.now) + timedelta(seconds=seconds)).isoformat()

    def __reduce__(self) -> tuple[Any, ...]:
        return _space, (self.session.options, self._space_id)


async def _acknowledge(transport: Transport, space_id: str, keys: list[str]) -> None:
    with suppress(RunstateError):  # the responses then expire by themselves
        await transport.request("POST", f"/v1/spaces/{space_id}/idempotency/acknowledge", {"keys": keys})


def _space(options: Options, space_id: str | None) -> Space:
    """Unpickle a `Space`, using this process's session for the options."""
    session = _restored.get(options) or _restored.setdefault(options, Session(options))
    return Space(session, space_id)


def all_sessions() -> list[Session]:
    """Return the sessions of all clients in this process."""
    return list(_sessions)


async def _close_all() -> None:
    for session in all_sessions():
        await session.close()


def _reset_after_fork() -> None:
    for session in list(_sessions):
        session.drop_in_child()


loop.at_exit(_close_all)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_reset_after_fork)
