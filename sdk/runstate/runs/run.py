"""The run in which a client's verbs operate. The client joins or creates it on first use.

Once a client has seen its run end, later calls raise StoppedError. Otherwise a stopped worker would silently continue
in the next run of the same name. While calls are in progress, the client polls the run and sets its signal when it
ends.

`use` and workers set the current run in a context variable. Each call resolves it once, with `Run.current`.
"""

from __future__ import annotations

import asyncio
import logging
import re
import secrets
from collections import Counter
from collections.abc import Awaitable, Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from datetime import datetime
from decimal import Decimal
from typing import Any

from runstate._core.identity.keys import check_name, hash_args
from runstate._core.runtime import native
from runstate._core.runtime.checking import is_checking
from runstate._core.runtime.loop import PrivateLoop, private_loop, run_sync
from runstate._core.runtime.reporting import report_once
from runstate._core.runtime.signals import AnyOf, Flag, Signal, call_in
from runstate._core.runtime.single_flight import SingleFlightCache
from runstate._core.session.cancellations import CancellationPoller, WatchedRun
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none, quote_segment
from runstate._core.work.call_tracking import call_variable
from runstate._core.work.context import RunContext, RunInfo, context
from runstate._core.work.job_context import JOB, POOL_JOB, JobContext, is_settled, job_in
from runstate.config.units import Duration, parse_deadline
from runstate.durable.history.facts import FORK_MARK
from runstate.durable.state.routines import ROUTINE, failing_job
from runstate.errors import ConfigError, ConflictError, NonRetryableError, NotFoundError, RunstateError, StoppedError
from runstate.runs.purges import is_missing_run, purge_run
from runstate.runs.spending import read_run_total

POLL_INTERVAL_SECONDS = 5.0
WATCH_AFTER_SHARE = 0.2  # of that interval; the run is joined by then, and most calls have ended
GENERATED_KEY = "runstate:"  # begins the key that a durable job gives to a child without one

_ID_SHAPE = re.compile(r"scp_[0-9a-f]{20}")

USE: ContextVar[Use[Any] | None] = call_variable("runstate_use", None)
WORKER_RUN: ContextVar[Run | None] = ContextVar("runstate_worker_run", default=None)  # served by the job's worker
POOL_USE: ContextVar[Use[Any] | None] = ContextVar("runstate_pool_use", default=None)  # of the pool work's submitter

logger = logging.getLogger("runstate")


class Verbs:
    """Base class of the mixins that add verbs to `Runstate`."""

    _run: Run


class Run:
    """A client's reference to a run. Its coroutines run on the private loop; other methods are thread-safe.

    Attributes:
        transient_id: Identifies a run that the same code would create anew, without creating it: a child without a key,
            or a descendant of one. None for any other run.
    """

    def __init__(
        self,
        space: Space,
        name: str | None = None,
        deadline: Duration | datetime | None = None,
        parent: Run | None = None,
        existing: RunInfo | None = None,
        id: str | None = None,
        follows_use: bool = False,
        key_and_tags: Mapping[str, Any] | None = None,
    ) -> None:
        """Validate the arguments without sending a request. Raises ConfigError.

        Args:
            space: The client's space.
            name: The name of the run to join, or None for the configured one. With `parent`, only a label.
            deadline: The run's lifetime or end time, if this object creates it.
            parent: Create a new child of this run instead of joining by name.
            existing: A child run that another process created. Used for unpickling and for jobs.
            id: Open the run with this ID instead of joining by name.
            follows_use: Whether `use` replaces this run, as it does for a constructed client.
            key_and_tags: Further request fields of a new child.
        """
        self.space = space
        self.name = None if name is None else check_name(name, "run")
        self.deadline = None if deadline is None else parse_deadline(deadline, "deadline")
        self.parent = parent
        self.follows_use = follows_use
        self._id = id
        self._key_and_tags = key_and_tags or {}
        # A job can start a request with a cap of its own only through `run(name)`, which ignores the job's run.
        if parent is None:
            self._is_from_name: bool = name is not None and existing is None
        else:
            self._is_from_name = parent._is_from_name and not parent.is_used
            if "key" in self._key_and_tags and not self._is_from_name and job_in(space) is not None:
                self._key_and_tags = {**self._key_and_tags, "sharesCap": True}
        self.transient_id = None if parent is None else _transient_id(parent, self._key_and_tags.get("key"))
        self._existing = existing
        self._cache: dict[Hashable, _CachedRun] = {}
        self._lock = native.Lock()
        self._active_calls = Counter[PrivateLoop]()  # per loop, so a fork ignores its parent's calls
        self._polling_loop: PrivateLoop | None = None

    @classmethod
    def entered(cls, space: Space, info: RunInfo) -> Run:
        """Return a run that is known to exist, such as that of a job. Using it needs no request."""
        run = cls(space, existing=info, id=info.id)
        run._cached().info = info
        return run

    def current(self) -> Run:
        """Return the run for a call that begins now. Raises ConfigError under a `use` of another space or cluster."""
        used = used_run() if self.follows_use else None
        if used is None:
            return self
        if used.space is self.space:
            return used
        if not self.space.is_same(used.space):
            own, other = self.space.session.config, used.space.session.config
            raise ConfigError(
                f"the current run is in space {used.space.id} at {other.base_url}, but this client uses space "
                f"{self.space.id} at {own.base_url}. Give both clients the same space and endpoints, or make this call "
                "through `client.run(name)`, which ignores `use`."
            )
        return _Borrowed(used, self.space)

    @property
    def is_replaced(self) -> bool:
        """Whether a `use` decides the run of a call that begins now."""
        return self.follows_use and used_run() is not None

    @property
    def is_used(self) -> bool:
        """Whether this is the run of the innermost `use`."""
        used = used_run()
        return used is not None and used._cache is self._cache

    @property
    def known_id(self) -> str | None:
        """The ID, if the run has been joined."""
        info = self._cached().info
        return None if info is None else info.id

    @property
    def path(self) -> list[str | None]:
        """What identifies it in a history, without a request. Unlike its ID, that survives an import."""
        if self.parent is not None:
            key = self._key_and_tags.get("key", self.transient_id)
            return [*self.parent.path, key.removesuffix(self._fork_mark)]
        if self._existing is not None:
            return [self._existing.name, self._existing.key]
        return [self._id or self.name or self.space.session.config.run, None]

    @property
    def kind(self) -> list[Any]:
        """Its `path`, with a name and tags in place of each generated key. A replay can swap the runs of one kind."""
        if self.parent is None:
            return self.path
        is_generated = self._key_and_tags.get("key", "").startswith(GENERATED_KEY)
        return [*self.parent.kind, [self.name, self._key_and_tags.get("tags")] if is_generated else self.path[-1]]

    def at(self, path: Sequence[str | None]) -> Run:
        """Return the run of the same `kind` that has a path."""
        if self.parent is None or self.path == path:
            return self
        fields = {**self._key_and_tags, "key": f"{path[-1]}{self._fork_mark}"}
        run = Run(self.space, self.name, parent=self.parent.at(path[:-1]), key_and_tags=fields)
        run.deadline = self.deadline
        return run

    @property
    def _fork_mark(self) -> str:
        """What a fork has added to a generated key. The path omits it, so that the original's facts still apply."""
        key: str = self._key_and_tags.get("key", "")
        return "".join(key.partition(FORK_MARK)[1:]) if key.startswith(GENERATED_KEY) else ""

    @property
    def _reopens(self) -> bool:
        """Whether the client can open this run after it has ended."""
        return self._id is not None or "key" in self._key_and_tags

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
        cached = self._cached()
        if (reason := cached.flag.reason) is None:
            return
        if self._reopens and (info := cached.info) is not None:
            which = info.id if info.key is None else f"{info.id} (key {info.key!r})"
            raise StoppedError(
                f"run {which} has ended: {reason}; it returns only its existing jobs. For new work, use another key"
            ) from reason
        raise StoppedError(f"the run has ended: {reason}; use runstate.run(name) to start or join another") from reason

    def mark_stopped(self, reason: StoppedError) -> None:
        """Record that the cluster reported the end of the run."""
        self._cached().flag.set(reason)

    async def join(self) -> RunInfo:
        """Join or create the run on first use, and return its identity. Raises StoppedError if it has ended."""
        info = self._cached().info or await self.info()
        self.raise_if_stopped()
        return info

    async def info(self) -> RunInfo:
        """Like `join`, but also return the identity of a joined run that has ended."""
        cached = self._cached()
        if cached.info is None:
            self.raise_if_stopped()
            cached.info = await self.space.outlast_outage(lambda: cached.joined.get("which", self._join))
        return cached.info

    async def id(self) -> str:
        """Return the run's ID. Raises StoppedError if it has ended, unless it was opened by its key or ID."""
        return (await (self.info() if self._reopens else self.join())).id

    async def spent(self, budget: str) -> Decimal:
        """Return what the run and its descendants were charged to a budget, also after the run has ended."""
        check_name(budget, "budget")
        return await read_run_total(self.space, budget, (await self.info()).id)

    async def has_id(self, id: str, read: Callable[[str], Awaitable[Mapping[str, Any]]]) -> bool:
        """Return whether this is the run with that ID, without creating it. `read` fetches a run by its ID."""
        info = self._cached().info or self._existing
        if (own_id := self._id if info is None else info.id) is not None:
            return id == own_id
        found = await read(id)
        if self.parent is None:
            is_active_root = found["parentId"] is None and found["effective"] == "ACTIVE"
            has_name = found["name"] == (self.name or self.space.session.config.run)
            # Only joining tells the run of this name from one of `scopes.create` that has it as a label.
            return is_active_root and has_name and (await self.info()).id == id
        has_key = "key" in found and found["key"] == self._key_and_tags.get("key")
        has_tags = self._key_and_tags.get("tags", {}).items() <= found.get("tags", {}).items()
        return has_key and has_tags and await self.parent.has_id(found["parentId"], read)

    async def _join(self) -> RunInfo:
        if self._existing is not None:
            return self._existing
        found = await (self._create() if self._id is None else self._open(self._id))
        info = run_info(found)
        if self._reopens:
            self._cached().info = info  # before the signal, so that no caller sees an ended run without its identity
            self._cached().note_state(found["effective"])
        return info

    async def _open(self, id: str) -> Mapping[str, Any]:
        try:
            return (await self.space.request("GET", f"/scopes/{quote_segment(id)}")).body
        except NotFoundError as error:
            raise NotFoundError(
                f"run {id} does not exist in space {self.space.id}, or has been purged. Check the ID and the space. "
                "To create a run, call run(name) or child().",
                status=error.status,
                request_id=error.request_id,
                details=error.details,
            ) from error

    async def _create(self) -> Mapping[str, Any]:
        if isinstance(self.deadline, datetime):
            deadline: str | None = self.deadline.isoformat()
        else:
            deadline = None if self.deadline is None else await self.space.timestamp_after(self.deadline)
        if self.parent is None:
            return await join_run(self.space, self.name or self.space.session.config.run, deadline)
        parent = await (self.parent.info() if self._reopens else self.parent.join())
        body = drop_none(name=self.name, parentId=parent.id, deadline=deadline, **self._key_and_tags)
        return (await self.space.request("POST", "/scopes", body)).body

    async def end(self, action: str) -> None:
        """End the run, unless the client has already seen it end. `action` is "cancel" or "complete"."""
        cached = self._cached()
        if not (cached.flag.is_set() or is_checking()):
            job = job_in(self.space)
            try:
                run_id = (await self.info()).id
                if job is not None:
                    await refuse_to_end_others(job, run_id, "finish" if action == "complete" else "stop")
                cached.end_requested = True
                if action == "complete" and job is not None and run_id in job.own_runs and not job.has_ended:
                    job.finished_runs.append(run_id)  # now it would cost the job its lease, and so its result
                else:
                    await self.space.request("POST", f"/scopes/{run_id}/{action}")
            except NotFoundError as error:
                if not self.note_if_purged(error):
                    raise
            else:
                cached.flag.set(StoppedError("this client stopped or finished it"))

    @property
    def end_requested(self) -> bool:
        """Whether `end` was called. A long poll can see the end of the run before that returns."""
        return self._cached().end_requested

    async def purge(self, erase: bool) -> None:
        """Purge the ended run that this client has joined. Raises ConflictError."""
        info = self._cached().info or self._existing
        run_id = self._id if info is None else info.id
        if run_id is None:  # joining now would create a run
            raise ConflictError(
                "failed to purge the run: this client has not used it; purge it by ID with `scope(id).purge()`, or "
                "purge all ended runs with `scopes.purge()`"
            )
        await purge_run(self.space, run_id, erase)
        self.mark_stopped(StoppedError("this client purged it"))

    def note_if_purged(self, error: Exception) -> bool:
        """Return whether the error says that the joined run no longer exists. If so, record that it has ended."""
        info = self._cached().info
        if info is None or not is_missing_run(error, info.id):
            return False
        self._cached().note_state(None)
        return True

    async def context(self) -> RunContext:
        """Return the context for a call that holds no lease: the enclosing context, or else a new one."""
        outer = context()
        if outer is None:
            return RunContext(await self.join(), self.signal)
        if self.is_used and (info := await self.join()).id != outer.run.id:
            return RunContext(info, AnyOf([outer.signal, self.signal]), outer.attempt, outer.key, outer.job_id)
        return outer

    def __reduce__(self) -> tuple[Any, ...]:
        """Create a child run before pickling it, so that all processes share the same child."""
        existing = self._existing if self.parent is None else run_sync(self.info())
        return Run, (
            self.space,
            self.name,
            self.deadline,
            None,
            existing,
            self._id,
            self.follows_use,
            self._key_and_tags,
        )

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
        """Watch the run until it ends or no call is in progress. Read its state while no long poll covers it."""
        while True:
            await asyncio.sleep(POLL_INTERVAL_SECONDS * WATCH_AFTER_SHARE)
            poller = self._watch()
            await asyncio.sleep(POLL_INTERVAL_SECONDS * (1 - WATCH_AFTER_SHARE))
            # An idle client may have no settings left, which `_cached` needs.
            ended = self._active_calls[private_loop()] and self._cached().flag.is_set()
            with self._lock:
                if ended or not self._active_calls[private_loop()]:
                    self._polling_loop = None
                    return
            if poller is None or not poller.covers_run(self._cached()):
                await self._refresh()

    def _watch(self) -> CancellationPoller | None:
        """If a call is in progress, add the run to the client's poller and return the poller."""
        home = private_loop()
        calls = self._active_calls
        if not calls[home]:
            return None
        cached = self._cached()
        if cached.info is None:
            return None
        watched = WatchedRun(cached.info.id, lambda: calls[home] > 0 and not cached.flag.is_set(), cached.note_state)
        poller = self.space.leases.cancellations(self.space.id)
        poller.add_run(cached, watched)
        return poller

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
            cached.note_state(found["effective"])


class _CachedRun:
    """The identity of a joined run, and the flag that is set when it ends."""

    def __init__(self) -> None:
        self.joined = SingleFlightCache()
        self.info: RunInfo | None = None
        self.flag = Flag()
        self.end_requested = False

    def note_state(self, effective: str | None) -> None:
        """Set the flag unless the run is active. None means that the run has been purged."""
        if effective != "ACTIVE":
            self.flag.set(StoppedError("it has been purged" if effective is None else f"it is {effective.lower()}"))


class _Borrowed(Run):
    """The run of another client of the same space. Calls share its state, but use their own client's settings."""

    def __init__(self, run: Run, space: Space) -> None:
        vars(self).update(vars(run))
        self.space, self._origin = space, run

    def _cached(self) -> _CachedRun:
        return self._origin._cached()

    async def _join(self) -> RunInfo:
        return await self._origin._join()

    async def has_id(self, id: str, read: Callable[[str], Awaitable[Mapping[str, Any]]]) -> bool:
        return await self._origin.has_id(id, read)

    def monitor(self) -> AbstractContextManager[None]:  # type: ignore[override]
        return self._origin.monitor()


def _transient_id(parent: Run, key: str | None) -> str | None:
    if key is None:
        return secrets.token_hex(16)
    return None if parent.transient_id is None else hash_args([parent.transient_id, key])


def run_info(fields: Mapping[str, Any]) -> RunInfo:
    """Return the identity of a run in a response."""
    return RunInfo(fields["id"], fields["name"] or "", fields.get("key"), fields.get("tags", {}))


async def join_run(space: Space, name: str, deadline: str | None) -> Mapping[str, Any]:
    """Join or create the run with this name. Raises ConfigError if a new run's name is the ID of another."""
    if _ID_SHAPE.fullmatch(name) and await _exists(space, name) and not await _is_name_in_use(space, name):
        raise failing_job(f"run: {name!r} is the ID of a run, not a name. To open that run, call run(id={name!r}).")
    return (await space.request("PUT", f"/runs/{quote_segment(name)}", drop_none(deadline=deadline))).body


async def _exists(space: Space, run_id: str) -> bool:
    try:
        await space.request("GET", f"/scopes/{run_id}")
    except NotFoundError:
        return False
    return True


async def _is_name_in_use(space: Space, name: str) -> bool:
    query = {"name": name, "effective": "ACTIVE"}
    while True:
        page = (await space.request("GET", "/scopes", query=query)).body
        if any(run["parentId"] is None for run in page["scopes"]):
            return True
        if page["nextCursor"] is None:
            return False
        query["cursor"] = page["nextCursor"]


async def refuse_to_end_others(job: JobContext, run_id: str, verb: str) -> None:
    """Raise NonRetryableError if this is the run of the job's worker, and its end would cancel other requests."""
    if (served := WORKER_RUN.get()) is None or run_id != served.known_id:
        return
    query = {"exceptTaskId": job.delivery.message["taskId"]}
    if (await job.delivery.space.request("GET", f"/scopes/{run_id}/keyed-tasks", query=query)).body["hasUnfinished"]:
        raise NonRetryableError(
            f"failed to {verb} run {run_id}: the worker serves that run, and its child runs have unfinished jobs, "
            "which may be other customers'. To end only this job's request, send the job under `use`. To end them "
            "all, do so outside a handler."
        )


class Use[T]:
    """Makes a run current for one `with` block, which yields `value`.

    It is not a decorator, because that would end before an async function starts. A block that exits in another
    `contextvars` context cannot reset the variable, so lookups skip it instead.
    """

    def __init__(self, run: Run, value: T) -> None:
        self.run = run
        self.outer: Use[Any] | None = None
        self.exited_elsewhere = self._entered = False
        self.has_exited = False
        self._value = value

    @property
    def is_of_job(self) -> bool:
        """Whether a worker has created it for a job, rather than the program."""
        return self._value is None

    def __enter__(self) -> T:
        if self._entered:
            raise ConfigError("use: its result covers one block; call use(run) again for each block")
        self._entered = True
        self.outer = innermost_use()
        self._token = USE.set(self)
        self.run.space.session.has_requests = True
        return self._value

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self.has_exited = True
        self._restore(kind)
        del self._token  # it refers to the context

    def _restore(self, kind: type[BaseException] | None) -> None:
        try:
            USE.reset(self._token)
        except ValueError:  # such as where a dropped coroutine is closed
            self.exited_elsewhere = True
            if kind is None or issubclass(kind, Exception):
                report_once(
                    "a `use` block ended in another context than it began in, so code in it may have worked in the "
                    "default run. Requests can then get each other's results and escape their budgets. Enter and exit "
                    "the block in the task or thread that does the work."
                )


def innermost_use() -> Use[Any] | None:
    """Return the innermost `use` that applies to the caller, or None."""
    use = None if outlives_job() else USE.get()
    while use is not None and use.exited_elsewhere:
        use = use.outer
    return use


def used_run() -> Run | None:
    """Return the run of the innermost `use`, or None."""
    use = innermost_use()
    return None if use is None else use.run


def outlives_job() -> bool:
    """Return whether the caller is work in a thread pool that has left its job. The job's run may end at any time."""
    job = POOL_JOB.get()
    if job is None or job is not JOB.get() or not is_settled(job) or ROUTINE.get() is not None:
        return False
    return USE.get() is POOL_USE.get()
