"""`Runstate`, the client that provides the decorators and the synchronous handles.

Decorators accept both sync and async functions. Their blocking companion methods have async versions with the prefix
`a`, such as `astop`.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import AbstractContextManager
from datetime import datetime
from decimal import Decimal
from typing import TYPE_CHECKING, Any, TypedDict, Unpack, overload

from runstate._core.identity.keys import check_name
from runstate._core.resources.lookup import Key
from runstate._core.runtime.loop import run_async, run_sync
from runstate._core.session.session import Space
from runstate._core.work import context as contexts
from runstate._core.work.context import RunContext
from runstate.config import Options
from runstate.config.units import Duration
from runstate.errors import ConfigError
from runstate.handles.clients import BlockingHandles
from runstate.handles.scopes import key_and_tags
from runstate.limits.budget import BudgetVerbs
from runstate.limits.limit import LimitVerbs
from runstate.limits.once.decorator import OnceFunction, once
from runstate.limits.setup import SetupVerbs
from runstate.limits.slots import SlotsVerbs
from runstate.queues.decorators import QueueVerbs
from runstate.runs.blocks import UseBlock
from runstate.runs.events import WatchVerbs
from runstate.runs.implicit_steps import current_facts
from runstate.runs.run import GENERATED_KEY, Run
from runstate.runs.timing import TimingVerbs
from runstate.steps.asking import QuestionVerbs

if TYPE_CHECKING:

    class _OnceOptions(TypedDict, total=False):
        name: str | None
        key: Callable[..., str] | None
        attempts: int | None
        lease: Duration | None
        ignore: str | Collection[str]
        ttl: Duration | None


class Runstate(
    WatchVerbs, QuestionVerbs, QueueVerbs, LimitVerbs, SlotsVerbs, BudgetVerbs, TimingVerbs, SetupVerbs, BlockingHandles
):
    """A client with the decorators and the synchronous handles.

    Creating it sends no request. Settings are read and validated on first use, which raises `ConfigError` if one is
    missing or invalid. The arguments and their environment variables are described in `runstate.config.Options`.

    Example:
        rs = Runstate(run="nightly", worker="crawler-1")

        @rs.once
        def research(company: str) -> dict: ...
    """

    def __init__(
        self,
        *,
        api_key: str | None = None,
        space_id: str | None = None,
        base_url: str | None = None,
        run: str | None = None,
        worker: str | None = None,
        timeout: Duration | None = None,
        retries: int | None = None,
        request_timeout_ms: int | None = None,
        holder: str | None = None,
        endpoints: str | Iterable[str] | None = None,
        ca_file: str | None = None,
        payload_store: str | os.PathLike[str] | None = None,
        proxy: str | None = None,
        discover_nodes: bool | None = None,
        outage_grace: Duration | None = None,
        build: str | None = None,
        leftovers: bool | None = None,
    ) -> None:
        super().__init__(
            Options.given(
                api_key=api_key,
                space_id=space_id,
                base_url=base_url,
                run=run,
                worker=worker,
                timeout=timeout,
                retries=retries,
                request_timeout_ms=request_timeout_ms,
                holder=holder,
                endpoints=endpoints,
                ca_file=ca_file,
                payload_store=payload_store,
                proxy=proxy,
                discover_nodes=discover_nodes,
                outage_grace=outage_grace,
                build=build,
                leftovers=leftovers,
            )
        )

    def _bind(self, space: Space, *, owner: bool) -> None:
        super()._bind(space, owner=owner)
        self._run = Run(space, follows_use=True)

    @classmethod
    def _in(cls, run: Run) -> Runstate:
        """Return a client for `run` that shares its connections and does not close them."""
        view = cls.__new__(cls)
        view._bind(run.space, owner=False)
        view._run = run
        return view

    def __reduce__(self) -> tuple[Any, ...]:
        return self._in, (self._run,)

    # ------------------------------------------------------------------ runs

    def run(
        self, name: str | None = None, *, id: str | None = None, deadline: Duration | datetime | None = None
    ) -> Runstate:
        """Return a client for the run with this name or ID. It stays in that run under `use`.

        A named run is joined, or created, on first use. The new client shares this client's connections.

        Args:
            name: The name of the run, 1 to 256 characters.
            id: The ID of an existing run, instead of `name`. The run may have ended.
            deadline: When the run ends: a duration from its creation such as `"2h"`, or a `datetime` or timestamp with
                a time zone. It has no effect if the run already exists. By default, there is no deadline.

        Raises:
            ConfigError: An argument is invalid, or not exactly one of `name` and `id` is given.
            NotFoundError: On first use, no run has this `id`.
        """
        if (name is None) == (id is None):
            raise ConfigError("run: pass exactly one of a name and id=")
        if id is not None and deadline is not None:
            raise ConfigError("run: id= opens an existing run, whose deadline cannot change; remove deadline=")
        return self._in(Run(self._space, name, deadline, id=None if id is None else check_name(id, "id")))

    def child(
        self,
        name: str | None = None,
        *,
        key: Key | None = None,
        tags: Mapping[str, str] | None = None,
        deadline: Duration | datetime | None = None,
    ) -> Runstate:
        """Return a client for a child of the current run. It stays in that child under `use`.

        The child is created on first use, and ends when its parent ends. If a job creates it, it shares that job's
        total in a budget with `per="run"`, unless this client comes from `run(name)`.

        Args:
            name: A label for display. Other processes cannot join the child by this name.
            key: A string, integer or UUID, such as a request's ID. The same parent and key give the same child in any
                process, even after it has ended. By default, the child is new, except in the replay of a durable job.
            tags: Up to 8 names and values that filter runs and group spending. They cannot change, and descendants
                inherit them.
            deadline: When the child ends, in the same forms as for `run`. By default, it has no deadline of its own.

        Raises:
            ConfigError: An argument is invalid.
            ConflictError: On first use, the child with this key lacks one of the `tags`.
        """
        parent = self._run.current()
        fields = key_and_tags(key, tags)
        if key is None and (facts := current_facts()) is not None:
            generated = GENERATED_KEY + facts.child_key(parent.path, name, fields)
            fields = {**fields, "key": generated, "sharesCap": True}
        return self._in(Run(self._space, name, deadline, parent, key_and_tags=fields))

    def run_id(self) -> str:
        """Return the ID of the run, joining it first if necessary.

        Raises:
            StoppedError: This client has seen the run end, and did not open it by its key or ID.
        """
        return run_sync(self._run.current().id())

    async def arun_id(self) -> str:
        """Async version of `run_id`."""
        return await run_async(self._run.current().id())

    def spent(self, budget: str) -> Decimal:
        """Return what the run and its descendants have been charged to a budget, in all periods.

        The total includes descendants that have been deleted, and no reservations. It can be read until the run itself
        is deleted, by default 7 days after its end. Its key then gives a new run, which has spent nothing. To read an
        ended run from another process, open it by its key or ID.

        Args:
            budget: The budget's name. If a meter or a `budget` verb of this process declares it, and no call has
                created it yet, the total is zero.

        Raises:
            NotFoundError: The budget neither exists nor is declared, or the run has been deleted.
            ValidationError: The run is a child without a name, a key or tags, so its charges count for its parent.

        Example:
            cost = runstate.child("chat", key=chat_id).spent("openai")
        """
        return run_sync(self._run.current().spent(budget))

    async def aspent(self, budget: str) -> Decimal:
        """Async version of `spent`."""
        return await run_async(self._run.current().spent(budget))

    def stop(self) -> None:
        """Cancel the run, so that no new work starts in it or in its descendants.

        Running work is not cancelled, but its `context().signal` is set. Stopping a run again has no effect.

        Raises:
            NonRetryableError: A handler would end its worker's run while a child with a key has an unfinished job.
        """
        run_sync(self._run.current().end("cancel"))

    async def astop(self) -> None:
        """Async version of `stop`."""
        await run_async(self._run.current().end("cancel"))

    def finish(self) -> None:
        """End the run as `stop` does, but record it as completed instead of cancelled.

        If a queue handler finishes the run of its own job, the cluster ends the run when the attempt ends, so that the
        job keeps its result.
        """
        run_sync(self._run.current().end("complete"))

    async def afinish(self) -> None:
        """Async version of `finish`."""
        await run_async(self._run.current().end("complete"))

    def purge(self, *, erase: bool = False) -> None:
        """Permanently delete the ended run with its descendants and results, and return once the storage is free.

        Call it after `finish` or `stop`, when no client needs the results. Budgets keep their spending.

        Args:
            erase: Also remove the run's text from events, stored responses and the audit log. The call then waits for
                up to a minute for workers to release their leases.

        Raises:
            NotFoundError: With `erase`, the run was deleted earlier, and the cluster can no longer find its text.
            ConflictError: The run is active, a client still holds a lease or a reservation in it, or this client has
                not used it.
        """
        run_sync(self._run.current().purge(erase))

    async def apurge(self, *, erase: bool = False) -> None:
        """Async version of `purge`."""
        await run_async(self._run.current().purge(erase))

    def context(self) -> RunContext | None:
        """Return the run, signal, attempt and key of the calling work, or None outside any such work."""
        return contexts.context()

    # ------------------------------------------------------------------ once

    @overload
    def once[**P, R](self, fn: Callable[P, R], **options: Unpack[_OnceOptions]) -> OnceFunction[P, R]: ...

    @overload
    def once[**P, R](
        self, fn: None = None, **options: Unpack[_OnceOptions]
    ) -> Callable[[Callable[P, R]], OnceFunction[P, R]]: ...

    def once(
        self,
        fn: Callable[..., Any] | None = None,
        *,
        name: str | None = None,
        key: Callable[..., str] | None = None,
        attempts: int | None = None,
        lease: Duration | None = None,
        ignore: str | Collection[str] = (),
        ttl: Duration | None = None,
    ) -> Any:
        """Run a function once per run for the same arguments, and share its result with callers in all processes.

        Concurrent callers wait for the one that runs the function. If that process dies, another caller runs the
        function again, so make its side effects idempotent.

        Results are stored as JSON and restored from the return annotation. Without a payload store, a result is limited
        to 64 KiB. A result that is too large or cannot be encoded fails the call permanently, and so does
        `NonRetryableError`. `fn.forget(...)` deletes a result or failure.

        Args:
            fn: A sync or async function. Omit it to get a decorator.
            name: The name of the work. Defaults to the function's name. Different functions share results only under an
                explicit name. Without one, the plain values that the function has captured are part of the key.
            key: A function that takes the same arguments and returns a string of 1 to 255 characters. The string
                identifies the call in place of the arguments.
            attempts: The number of failures after which the call fails permanently, 1 to 100. Defaults to 3, except
                in a job, whose own attempts are the limit. A call that an inner `budget`, `limit` or `slots` decorator
                rejects uses no attempt, and neither does one that reaches the cap of its run or customer.
            lease: How soon another process takes over if this one dies, in seconds or as a string such as `"2m"`.
                It is clamped to between 5 seconds and 10 minutes. By default, it is 30 seconds, or two minutes while
                the cluster is slow.
            ignore: The names of parameters that do not identify the call, such as a database connection. An agent
                framework's context counts by its plain data, such as pydantic-ai's `deps`.
            ttl: How long a result or final failure is kept, from when it was recorded, such as `"1d"`. The next call
                then runs the function again. With 0, only concurrent calls share a result. At most 365 days.

        Returns:
            The wrapped function, which also has `forget` and `aforget`, or a decorator if `fn` is omitted.

        Raises:
            ConfigError: An option is invalid, or a call's argument or result has an unsupported type.
            OnceFailedError: All attempts have failed. Earlier failures raise the function's own exception.
            ResultTooLargeError: The result exceeds 64 KiB, and no payload store is configured.
            LeaseLostError: The lease was lost while the function ran.
            StoppedError: The run has ended.

        Example:
            @runstate.once
            def research(company: str) -> dict: ...
        """
        if fn is None:
            return lambda function: once(self._run, function, name, key, attempts, lease, ignore, ttl)
        return once(self._run, fn, name, key, attempts, lease, ignore, ttl)


def use(run: Runstate) -> AbstractContextManager[Runstate]:
    """Make a client's run the current run for a `with` block, also in async code. Blocks can nest.

    Decorators, queues, meters and functions of the module or of a `Runstate(...)` then work in that run. Those of a
    client from `run()` or `child()` stay in their own. The handler of a job that is sent in the block runs under the
    same `use`.

    The current run is a context variable. New tasks and the work of a `ThreadPoolExecutor` inherit it, but a plain
    thread does not. An async function or a generator takes the run that is current when it starts to execute. A
    block in a generator keeps its run after a `yield`, whoever resumes it.

    Args:
        run: A client, usually from `child()` or `run()`. The block yields it.

    Raises:
        ConfigError: `run` is not a `Runstate`, or a synchronous FastAPI dependency would yield in the block.
            Also raised by a call in the block if its client has another space, or no endpoint in common with `run`.

    Example:
        with runstate.use(runstate.child("research", key=request_id, tags={"customer": "acme"})):
            job = research.send(question)
    """
    if not isinstance(run, Runstate):
        raise ConfigError(f"use: expected a client from child(), run(name) or run(id=...), not {run!r:.80}")
    return UseBlock(run._run, run)
