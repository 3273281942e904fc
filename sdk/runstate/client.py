"""`Runstate`, the client that provides the decorators and the synchronous handles.

Decorators accept both sync and async functions. Their blocking companion methods have async versions with the prefix
`a`, such as `astop`.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterable
from datetime import datetime
from typing import TYPE_CHECKING, Any, ParamSpec, TypedDict, TypeVar, overload

from runstate._runtime.loop import run_async, run_sync
from runstate._session.session import Space
from runstate.config import Options
from runstate.handles.clients import BlockingHandles
from runstate.units import Duration
from runstate.verbs import context as contexts
from runstate.verbs.budget import BudgetVerbs
from runstate.verbs.capacity import CapacityVerbs
from runstate.verbs.context import RunContext
from runstate.verbs.once.decorator import OnceFunction, once
from runstate.verbs.queues.decorators import QueueVerbs
from runstate.verbs.runs import Run
from runstate.verbs.setup import SetupVerbs
from runstate.verbs.timing import TimingVerbs
from runstate.verbs.watching import WatchVerbs

P = ParamSpec("P")
R = TypeVar("R")

if TYPE_CHECKING:
    from typing_extensions import Unpack

    class _OnceOptions(TypedDict, total=False):
        name: str | None
        key: Callable[..., str] | None
        attempts: int | None
        lease: Duration | None
        ignore: str | Collection[str]


class Runstate(WatchVerbs, QueueVerbs, CapacityVerbs, BudgetVerbs, TimingVerbs, SetupVerbs, BlockingHandles):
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
            )
        )

    def _bind(self, space: Space, *, owner: bool) -> None:
        super()._bind(space, owner=owner)
        self._run = Run(space)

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

    def run(self, name: str, *, deadline: Duration | datetime | None = None) -> Runstate:
        """Return a client for the run with this name.

        The run is joined, or created, on first use. The new client shares this client's connections.

        Args:
            name: The name of the run, 1 to 256 characters.
            deadline: When the run ends: a duration from its creation such as `"2h"`, or a `datetime` or timestamp with
                a time zone. It has no effect if the run already exists. By default, there is no deadline.

        Raises:
            ConfigError: The name or deadline is invalid.
        """
        return self._in(Run(self._space, name, deadline))

    def child(self, name: str | None = None, *, deadline: Duration | datetime | None = None) -> Runstate:
        """Return a client for a new child of this client's run.

        The child is created on first use, and ends when its parent ends.

        Args:
            name: A label for display. Other processes cannot join the child by this name.
            deadline: When the child ends, in the same forms as for `run`. By default, it has no deadline of its own.

        Raises:
            ConfigError: The name or deadline is invalid.
        """
        return self._in(Run(self._space, name, deadline, parent=self._run))

    def run_id(self) -> str:
        """Return the ID of the run, joining it first if necessary.

        Raises:
            StoppedError: This client has seen the run end.
        """
        return run_sync(self._run.join()).id

    async def arun_id(self) -> str:
        """Async version of `run_id`."""
        return (await run_async(self._run.join())).id

    def stop(self) -> None:
        """Cancel the run, so that no new work starts in it or in its descendants.

        Running work is not interrupted, but its `context().signal` is set. Stopping a run again has no effect.
        """
        run_sync(self._run.end("cancel"))

    async def astop(self) -> None:
        """Async version of `stop`."""
        await run_async(self._run.end("cancel"))

    def finish(self) -> None:
        """End the run as `stop` does, but record it as completed instead of cancelled."""
        run_sync(self._run.end("complete"))

    async def afinish(self) -> None:
        """Async version of `finish`."""
        await run_async(self._run.end("complete"))

    def purge(self) -> None:
        """Permanently delete the ended run with its descendants and results, and return once the storage is free.

        Call it after `finish` or `stop`, when no client needs the results. Budgets keep their spending. It requires
        feature level 2.

        Raises:
            ConflictError: The run is active, a client still holds a lease or a reservation in it, or this client has
                not used it.
        """
        run_sync(self._run.purge())

    async def apurge(self) -> None:
        """Async version of `purge`."""
        await run_async(self._run.purge())

    def context(self) -> RunContext | None:
        """Return the run, signal, attempt and key of the calling work, or None outside any such work."""
        return contexts.context()

    # ------------------------------------------------------------------ once

    @overload
    def once(self, fn: Callable[P, R], **options: Unpack[_OnceOptions]) -> OnceFunction[P, R]: ...

    @overload
    def once(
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
                explicit name.
            key: A function that takes the same arguments and returns a string of 1 to 255 characters. The string
                identifies the call in place of the arguments.
            attempts: The number of failures after which the call fails permanently, 1 to 100. Defaults to 3. A call
                that an inner `budget`, `limit` or `slots` decorator rejects uses no attempt.
            lease: How soon another process takes over if this one dies, in seconds or as a string such as `"2m"`.
                Defaults to 30 seconds, and is clamped to between 5 seconds and 10 minutes.
            ignore: The names of parameters that do not identify the call, such as a database connection. The context
                that the OpenAI Agents SDK, pydantic-ai or LangGraph passes to a tool is left out by default. If the
                result depends on that context, such as on its user, pass `key` instead.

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
            return lambda function: once(self._run, function, name, key, attempts, lease, ignore)
        return once(self._run, fn, name, key, attempts, lease, ignore)
