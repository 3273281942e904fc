"""What the handles and verbs of one client share: settings, identity, transport, leases. And a space of it.

A client that is handed to another process (pickled) takes its options along; the process makes one client of its own
for the same options. A forked process keeps its clients, each with fresh connections, a fresh session and nothing held.
"""

from __future__ import annotations

import os
import secrets
import threading
import weakref
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any

from runstate._runtime import loop, tracing
from runstate._runtime.single_flight import SingleFlightCache
from runstate._session.lease_renewer import LeaseRenewer
from runstate._transport.retrying import Reply, Transport
from runstate.config import Config, Options, process_holder, resolve
from runstate.errors import ConfigError, RunstateError

CLOSE_SECONDS = 3.0  # for what is still handed back when a client is closed


class Session:
    """One client's inside. Its settings are read and checked at the first use. To be used from any thread; what it
    gives (transport, leases), from the private loop.

    session: tells this client apart from all others that ever were, also of the same worker; new in a forked process.
    known: what of the cluster never changes, such as which id a name has.
    served: the queues that this program has handlers for, each by its run and name.
    """

    def __init__(self, options: Options, default_holder: Callable[[], str] = process_holder) -> None:
        """default_holder: names a worker that was given no name."""
        self._options = options
        self._default_holder = default_holder
        self.served: dict[Any, Any] = {}
        # Also those from before `configure`, under which something may be held still.
        self._transports: list[Transport] = []
        self._all_leases: list[LeaseRenewer] = []
        self._reset()
        _sessions.add(self)
        # A client that everybody has forgotten renews nothing any more, and closes its connections where they live.
        weakref.finalize(self, _on_collected, self._transports, self._all_leases).atexit = False

    def _reset(self) -> None:
        self._lock = threading.RLock()
        self._config: Config | None = None
        self._transport: Transport | None = None
        self._leases: LeaseRenewer | None = None
        self._transports.clear()
        self._all_leases.clear()
        self.id = secrets.token_hex(8)
        self.cache = SingleFlightCache()

    @property
    def options(self) -> Options:
        """What was set in code."""
        return self._options

    def configure(self, **values: Any) -> None:
        """Replace options; those that are None stay. What is held goes on under the settings with which it began.

        Raises ConfigError for a name that is none.
        """
        self.restore(self._options.changed(**values))

    def restore(self, options: Options) -> None:
        """As `configure`, with these and no others."""
        with self._lock:
            self._options = options
            self._config = self._transport = self._leases = None
            self.cache = SingleFlightCache()

    @property
    def config(self) -> Config:
        """Complete and checked. Raises ConfigError."""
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
        with self._lock:
            if self._transport is None:
                self._transport = Transport(self.config)
                self._transports.append(self._transport)
            return self._transport

    @property
    def leases(self) -> LeaseRenewer:
        with self._lock:
            if self._leases is None:
                self._leases = LeaseRenewer(self.transport)
                self._all_leases.append(self._leases)
            return self._leases

    async def resync(self) -> None:
        """On the private loop, when time has passed at once: find out what is still held, and later what time it is."""
        for transport in self._transports:
            transport.reset_time()
        for leases in self._all_leases:
            await leases.renew_all()

    async def close(self) -> None:
        """On the private loop: wait for what is being handed back, tell the holders of the rest, close connections."""
        await loop.private_loop().drain(CLOSE_SECONDS)
        await _end(self._transports, self._all_leases, "the client was closed")

    def drop_in_child(self) -> None:
        """In a forked process: begin afresh."""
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
    """In whatever thread collects garbage."""
    if transports:
        loop.spawn_threadsafe(_end(transports, all_leases, "the client was forgotten"))


_sessions: weakref.WeakSet[Session] = weakref.WeakSet()
_restored: dict[Options, Session] = {}
_inherited: list[Any] = []


class Space:
    """A space, seen through one client: what every handle is made with. Can be pickled."""

    def __init__(self, core: Session, space_id: str | None = None, leases: LeaseRenewer | None = None) -> None:
        """space_id: None is the one of the client's settings. leases: of the settings that it stays with, if any."""
        self.session = core
        self._space_id = space_id
        self._leases = leases

    @property
    def id(self) -> str:
        """Its id. Raises ConfigError."""
        return self._space_id or self.session.config.space_id

    @property
    def leases(self) -> LeaseRenewer:
        """For what is held in it."""
        return self.session.leases if self._leases is None else self._leases

    def pin(self) -> Space:
        """The same, through the settings of now, whatever `configure` says later: for what is held and handed back."""
        return Space(self.session, self.id, self.leases)

    async def request(self, method: str, path: str, body: Mapping[str, Any] | None = None, **options: Any) -> Reply:
        """`Transport.request` with a path below the space."""
        return await self._send(self._transport.request, method, path, body, **options)

    async def request_with_backoff(self, method: str, path: str, body: Mapping[str, Any] | None = None) -> Reply:
        """As `request`, but a cluster that is too busy is asked again, for as long as a call may take."""
        patience = self.session.config.timeout
        return await self._send(self._transport.request_with_backoff, method, path, body, patience_seconds=patience)

    async def _send(
        self,
        send: Callable[..., Awaitable[Reply]],
        method: str,
        path: str,
        body: Mapping[str, Any] | None,
        **options: Any,
    ) -> Reply:
        key = None
        if method != "GET" and options.get("idempotency_key") is None:
            key = options["idempotency_key"] = self.new_key()
        with tracing.call_span(method, path):
            reply = await send(method, f"/v1/spaces/{self.id}{path}", body, **options)
        if key is not None:
            self.acknowledge(key)
        return reply

    def new_key(self) -> str:
        """Return an idempotency key for a caller that may repeat its request. That caller also acknowledges it."""
        return self._transport.keys.new()

    def acknowledge(self, key: str) -> None:
        """Let the cluster delete the stored response of a request that will be neither repeated nor withdrawn."""
        if keys := self._transport.keys.finish(key):
            loop.private_loop().spawn_daemon(_acknowledge(self._transport, self.id, keys))

    @property
    def _transport(self) -> Transport:
        return self.session.transport if self._leases is None else self._leases.transport

    async def timestamp_after(self, seconds: float) -> str:
        """So long from now, for the cluster: RFC 3339, by its clock."""
        return (await self._transport.now() + timedelta(seconds=seconds)).isoformat()

    async def feature_level(self) -> int:
        """Return the cluster's feature level, which decides the fields and operations that it accepts."""
        return await self._transport.feature_level()

    async def require_feature_level(self, level: int, action: str) -> None:
        """Raise ConfigError if the cluster is below the level. action: the subject of the message."""
        if await self.feature_level() < level and await self._transport.feature_level(refresh=True) < level:
            raise ConfigError(
                f"{action} needs feature level {level}, which this cluster has not enabled. "
                f"Upgrade all nodes, then run `runstate cluster feature-level {level}`."
            )

    def __reduce__(self) -> tuple[Any, ...]:
        return _space, (self.session.options, self._space_id)


async def _acknowledge(transport: Transport, space_id: str, keys: list[str]) -> None:
    with suppress(RunstateError):  # the responses then expire by themselves
        if await transport.feature_level() >= 2:
            await transport.request("POST", f"/v1/spaces/{space_id}/idempotency/acknowledge", {"keys": keys})


def _space(options: Options, space_id: str | None) -> Space:
    """An unpickled one: through the client that this process has for these options."""
    core = _restored.get(options) or _restored.setdefault(options, Session(options))
    return Space(core, space_id)


def all_sessions() -> list[Session]:
    """Of all clients of this process."""
    return list(_sessions)


async def _close_all() -> None:
    for core in all_sessions():
        await core.close()


def _reset_after_fork() -> None:
    for core in list(_sessions):
        core.drop_in_child()


loop.at_exit(_close_all)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_reset_after_fork)
