"""The run that a client's verbs belong to: joined, or made, at the first use.

Once it has been seen to have ended it stays ended for that client: later calls raise StoppedError, and do not quietly
begin in the next run of the same name. While work is under way the run is looked at, so that its signal is set.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections import Counter
from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from typing import Any

from runstate._runtime.loop import PrivateLoop, private_loop, run_sync
from runstate._runtime.single_flight import SingleFlightCache
from runstate._session.session import Space
from runstate._transport.retrying import drop_none, quote_segment
from runstate.errors import RunstateError, StoppedError
from runstate.keys import check_name
from runstate.signals import Flag, Signal, call_in
from runstate.units import Duration, parse_duration
from runstate.verbs.context import RunContext, RunInfo, context

POLL_INTERVAL_SECONDS = 5.0

logger = logging.getLogger("runstate")


class _CachedRun:
    """What one client knows of a run."""

    def __init__(self) -> None:
        self.joined = SingleFlightCache()
        self.info: RunInfo | None = None
        self.flag = Flag()


class Run:
    """One client's run. Coroutines are for the private loop; the rest may be used from any thread."""

    def __init__(
        self,
        space: Space,
        name: str | None = None,
        deadline: Duration | None = None,
        parent: Run | None = None,
        made: RunInfo | None = None,
    ) -> None:
        """name: of a run that processes join; None is the one of the settings. deadline: of a run that this makes.

        parent: makes a new run below that one, and the name is a label. made: one that was made so, elsewhere.
        Raises ConfigError.
        """
        self.space = space
        self.name = None if name is None else check_name(name, "run")
        self.deadline = None if deadline is None else parse_duration(deadline, "deadline")
        self.parent = parent
        self._existing = made
        self._cache: dict[Hashable, _CachedRun] = {}
        self._lock = threading.Lock()
        self._active_calls = Counter[PrivateLoop]()  # by process: a forked one has no part in its parent's work
        self._polling_loop: PrivateLoop | None = None

    def _cached(self) -> _CachedRun:
        """What is known of the run that the settings name now: `configure` may name another one, elsewhere."""
        config = self.space.session.config
        return self._cache.setdefault((config.endpoints, self.space.id, config.run), _CachedRun())

    @property
    def signal(self) -> Signal:
        """Set when the run is seen to have ended."""
        return self._cached().flag

    def raise_if_stopped(self) -> None:
        """Raises StoppedError when the run is known to have ended."""
        reason = self._cached().flag.reason
        if reason is not None:
            raise StoppedError(f"the run has ended: {reason}") from reason

    def mark_stopped(self, reason: StoppedError) -> None:
        """It has ended, as the cluster says."""
        self._cached().flag.set(reason)

    async def join(self) -> RunInfo:
        """Which run it is. Raises StoppedError when it has ended."""
        self.raise_if_stopped()
        here = self._cached()
        here.info = await here.joined.get("which", self._join)
        return here.info

    async def info(self) -> RunInfo:
        """As `join`, but also of one that has ended."""
        return self._cached().info or await self.join()

    async def _join(self) -> RunInfo:
        if self._existing is not None:
            return self._existing
        deadline = None if self.deadline is None else await self.space.timestamp_after(self.deadline)
        if self.parent is None:
            name = self.name or self.space.session.config.run
            made = await self.space.request("PUT", f"/runs/{quote_segment(name)}", drop_none(deadline=deadline))
        else:
            parent = (await self.parent.join()).id
            made = await self.space.request(
                "POST", "/scopes", drop_none(name=self.name, parentId=parent, deadline=deadline)
            )
        return RunInfo(made.body["id"], made.body["name"] or "")

    async def end(self, how: str) -> None:
        """Let nothing new start in it. how: `cancel` or `complete`. Of one that has ended: nothing."""
        here = self._cached()
        if not here.flag.is_set():
            await self.space.request("POST", f"/scopes/{(await self.join()).id}/{how}")
            here.flag.set(StoppedError("this client has ended it"))

    async def context(self) -> RunContext:
        """For work that holds nothing of its own: that of the work around it, or a fresh one."""
        return context() or RunContext(await self.join(), self.signal)

    def __reduce__(self) -> tuple[Any, ...]:
        """One below another is made by then, so that it is the same one in each process."""
        made = self._existing if self.parent is None else run_sync(self.info())
        return Run, (self.space, self.name, self.deadline, None, made)

    # ------------------------------------------------------------------ while work is under way

    @contextmanager
    def monitor(self) -> Iterator[None]:
        """The block belongs to the run, whose end is noticed meanwhile. From any thread."""
        home = private_loop()
        with self._lock:
            self._active_calls[home] += 1
        if self._polling_loop is not home:
            self._polling_loop = home
            call_in(home.loop, lambda: home.spawn_daemon(self._poll()))
        try:
            yield
        except StoppedError:  # of this run, or of another one that the work had to do with: the cluster knows
            call_in(home.loop, lambda: home.spawn_daemon(self._refresh()))
            raise
        finally:
            with self._lock:
                self._active_calls[home] -= 1

    async def _poll(self) -> None:
        """Until nobody works: ask now and then how the run is."""
        while True:
            await asyncio.sleep(POLL_INTERVAL_SECONDS)
            here = self._cached()
            with self._lock:
                if not self._active_calls[private_loop()] or here.flag.is_set():
                    self._polling_loop = None
                    return
            await self._refresh()

    async def _refresh(self) -> None:
        """How the run is."""
        here = self._cached()
        if here.info is None or here.flag.is_set():
            return
        try:
            found = (await self.space.request("GET", f"/scopes/{here.info.id}")).body
        except RunstateError as error:
            logger.debug("the run cannot be looked at: %s", error)
        else:
            if found["effective"] != "ACTIVE":
                self.mark_stopped(StoppedError(f"it is {found['effective'].lower()}"))


class Verbs:
    """What a group of verbs needs of the client that it is a part of."""

    _run: Run
