"""The run in which a client's verbs operate. The client joins or creates it on first use.

Once a client has seen its run end, later calls raise StoppedError. Otherwise a stopped worker would silently continue
in the next run of the same name. While calls are in progress, the client polls the run and sets its signal when it
ends.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from datetime import datetime
from typing import Any

from runstate import _native
from runstate._operations.purges import is_missing_run, purge_run
from runstate._runtime.loop import PrivateLoop, private_loop, run_sync
from runstate._runtime.single_flight import SingleFlightCache
from runstate._runtime.timestamps import parse_deadline
from runstate._session.session import Space
from runstate._transport.retrying import drop_none, quote_segment
from runstate.errors import ConflictError, NotFoundError, RunstateError, StoppedError
from runstate.keys import check_name
from runstate.signals import Flag, Signal, call_in
from runstate.units import Duration
from runstate.verbs.context import RunContext, RunInfo, context

POLL_INTERVAL_SECONDS = 5.0

logger = logging.getLogger("runstate")


class _CachedRun:
    """The identity of a joined run, and the flag that is set when it ends."""

    def __init__(self) -> None:
        self.joined = SingleFlightCache()
        self.info: RunInfo | None = None
        self.flag = Flag()


class Run:
    """A client's reference to a run. Its coroutines run on the private loop; other methods are thread-safe."""

    def __init__(
        self,
        space: Space,
        name: str | None = None,
        deadline: Duration | datetime | None = None,
        parent: Run | None = None,
        existing: RunInfo | None = None,
    ) -> None:
        """Validate the arguments without sending a request. Raises ConfigError.

        Args:
            space: The client's space.
            name: The name of the run to join, or None for the configured one. With `parent`, only a label.
            deadline: The run's lifetime or end time, if this object creates it.
            parent: Create a new child of this run instead of joining by name.
            existing: A child run that another process created. Used for unpickling.
        """
        self.space = space
        self.name = None if name is None else check_name(name, "run")
        self.deadline = None if deadline is None else parse_deadline(deadline, "deadline")
        self.parent = parent
        self.end_requested = False  # a long poll can see the end of the run before `end` returns
        self._existing = existing
        self._cache: dict[Hashable, _CachedRun] = {}
        self._lock = _native.Lock()
        self._active_calls = Counter[PrivateLoop]()  # per loop, so a fork ignores its parent's calls
        self._polling_loop: PrivateLoop | None = None

    def _cached(self) -> _CachedRun:
        """Return the cache entry for the current settings. `configure` can change the cluster, space and run name."""
        config = self.space.session.config
        key = config.endpoints, self.space.id, config.run
        return self._cache.get(key) or self._cache.setdefault(key, _CachedRun())

    @property
    def signal(self) -> Signal:
        """A signal that is set when the client sees the run end."""
        return self._cached().flag

    def raise_if_stopped(self) -> None:
        """Raise StoppedError if the client has seen the run end."""
        reason = self._cached().flag.reason
        if reason is not None:
            raise StoppedError(
                f"the run has ended: {reason}; use runstate.run(name) to start or join another"
            ) from reason

    def mark_stopped(self, reason: StoppedError) -> None:
        """Record that the cluster reported the end of the run."""
        self._cached().flag.set(reason)

    async def join(self) -> RunInfo:
        """Join or create the run on first use, and return its identity. Raises StoppedError if it has ended."""
        self.raise_if_stopped()
        cached = self._cached()
        cached.info = await cached.joined.get("which", self._join)
        return cached.info

    async def info(self) -> RunInfo:
        """Like `join`, but also return the identity of a joined run that has ended."""
        return self._cached().info or await self.join()

    async def _join(self) -> RunInfo:
        if self._existing is not None:
            return self._existing
        if isinstance(self.deadline, datetime):
            deadline: str | None = self.deadline.isoformat()
        else:
            deadline = None if self.deadline is None else await self.space.timestamp_after(self.deadline)
        if self.parent is None:
            name = self.name or self.space.session.config.run
            reply = await self.space.request("PUT", f"/runs/{quote_segment(name)}", drop_none(deadline=deadline))
        else:
            parent = (await self.parent.join()).id
            reply = await self.space.request(
                "POST", "/scopes", drop_none(name=self.name, parentId=parent, deadline=deadline)
            )
        return RunInfo(reply.body["id"], reply.body["name"] or "")

    async def end(self, action: str) -> None:
        """End the run, unless the client has already seen it end. `action` is "cancel" or "complete"."""
        cached = self._cached()
        if not cached.flag.is_set():
            self.end_requested = True
            try:
                await self.space.request("POST", f"/scopes/{(await self.join()).id}/{action}")
            except NotFoundError as error:
                if not self.note_if_purged(error):
                    raise
            else:
                cached.flag.set(StoppedError("this client stopped or finished it"))

    async def purge(self) -> None:
        """Purge the ended run that this client has joined. Raises ConflictError."""
        info = self._cached().info or self._existing
        if info is None:  # joining now would create a run
            raise ConflictError(
                "failed to purge the run: this client has not used it; purge it by ID with `scope(id).purge()`, or "
                "purge all ended runs with `scopes.purge()`"
            )
        await purge_run(self.space, info.id)
        self.mark_stopped(StoppedError("this client purged it"))

    def note_if_purged(self, error: Exception) -> bool:
        """Return whether the error says that the joined run no longer exists. If so, record that it has ended."""
        info = self._cached().info
        if info is None or not is_missing_run(error, info.id):
            return False
        self.mark_stopped(StoppedError("it has been purged"))
        return True

    async def context(self) -> RunContext:
        """Return the context for a call that holds no lease: the enclosing context, or else a new one."""
        return context() or RunContext(await self.join(), self.signal)

    def __reduce__(self) -> tuple[Any, ...]:
        """Create a child run before pickling it, so that all processes share the same child."""
        existing = self._existing if self.parent is None else run_sync(self.info())
        return Run, (self.space, self.name, self.deadline, None, existing)

    @contextmanager
    def monitor(self) -> Iterator[None]:
        """Poll for the end of the run while the block executes. Thread-safe."""
        home = private_loop()
        with self._lock:
            self._active_calls[home] += 1
        if self._polling_loop is not home:
            self._polling_loop = home
            call_in(home.loop, lambda: home.spawn_daemon(self._poll()))
        try:
            yield
        except StoppedError:  # may concern another run that the work used, so check with the cluster
            call_in(home.loop, lambda: home.spawn_daemon(self._refresh()))
            raise
        except NotFoundError as error:
            if self.note_if_purged(error):
                self.raise_if_stopped()
            raise
        finally:
            with self._lock:
                self._active_calls[home] -= 1

    async def _poll(self) -> None:
        """Refresh the run's state periodically, until it ends or no call is in progress."""
        while True:
            await asyncio.sleep(POLL_INTERVAL_SECONDS)
            cached = self._cached()
            with self._lock:
                if not self._active_calls[private_loop()] or cached.flag.is_set():
                    self._polling_loop = None
                    return
            await self._refresh()

    async def _refresh(self) -> None:
        """Read the run's state, and set the signal if it has ended."""
        cached = self._cached()
        if cached.info is None or cached.flag.is_set():
            return
        try:
            found = (await self.space.request("GET", f"/scopes/{cached.info.id}")).body
        except RunstateError as error:
            if not self.note_if_purged(error):
                logger.debug("failed to read the run's state: %s", error)
        else:
            if found["effective"] != "ACTIVE":
                self.mark_stopped(StoppedError(f"it is {found['effective'].lower()}"))


class Verbs:
    """Base class of the mixins that add verbs to `Runstate`."""

    _run: Run
