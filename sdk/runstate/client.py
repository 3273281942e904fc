"""`Runstate`, the client for blocking code: the handles, and the verbs that wrap the functions of an agent.

Verbs work on functions of both colours. What waits by itself has an asynchronous form too, with an `a` before its name.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, TypeVar, overload

from runstate._runtime.loop import run_async, run_sync
from runstate._session.session import Space
from runstate.config import Options
from runstate.handles.clients import BlockingHandles
from runstate.units import Duration
from runstate.verbs import context as contexts
from runstate.verbs.budget import BudgetVerbs
from runstate.verbs.capacity import CapacityVerbs
from runstate.verbs.context import RunContext
from runstate.verbs.once import once
from runstate.verbs.queue_decorators import WorkVerbs
from runstate.verbs.runs import Run
from runstate.verbs.setup import SetupVerbs
from runstate.verbs.timing import TimingVerbs
from runstate.verbs.watching import WatchVerbs

F = TypeVar("F", bound=Callable[..., Any])


class Runstate(WatchVerbs, WorkVerbs, CapacityVerbs, BudgetVerbs, TimingVerbs, SetupVerbs, BlockingHandles):
    """A client for blocking code. Making it sends and checks nothing; its settings are read at the first call.

    What is not passed comes from the environment, see `runstate.config`; the options are those of its `Options`.
    Calls raise ConfigError when there is no key or no space, or an option does not fit.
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
            )
        )

    def _bind(self, space: Space, *, owner: bool) -> None:
        super()._bind(space, owner=owner)
        self._run = Run(space)

    @classmethod
    def _in(cls, run: Run) -> Runstate:
        """A client in that run, through connections that others close."""
        view = cls.__new__(cls)
        view._bind(run.space, owner=False)
        view._run = run
        return view

    def __reduce__(self) -> tuple[Any, ...]:
        return self._in, (self._run,)

    # ------------------------------------------------------------------ runs

    def run(self, name: str, *, deadline: Duration | None = None) -> Runstate:
        """This client in another run: the one of that name, joined or made at the first use.

        deadline: after which a run that this makes ends by itself. The first one stands.
        """
        return self._in(Run(self._space, name, deadline))

    def child(self, name: str | None = None, *, deadline: Duration | None = None) -> Runstate:
        """This client in a new run below its run, which ends with it. name: a label, by which nothing is found."""
        return self._in(Run(self._space, name, deadline, parent=self._run))

    def run_id(self) -> str:
        """The id of the run, joined now if it was not yet."""
        return run_sync(self._run.join()).id

    async def arun_id(self) -> str:
        """As `run_id`."""
        return (await run_async(self._run.join())).id

    def stop(self) -> None:
        """Let nothing new start in the run and below it. Work that is under way sees its signal set."""
        run_sync(self._run.end("cancel"))

    async def astop(self) -> None:
        """As `stop`."""
        await run_async(self._run.end("cancel"))

    def finish(self) -> None:
        """As `stop`, and say that the run is done."""
        run_sync(self._run.end("complete"))

    async def afinish(self) -> None:
        """As `finish`."""
        await run_async(self._run.end("complete"))

    def context(self) -> RunContext | None:
        """What the work that calls this runs under: its run, signal, attempt and key. None outside of any."""
        return contexts.context()

    # ------------------------------------------------------------------ once

    @overload
    def once(
        self,
        fn: F,
        *,
        name: str | None = ...,
        key: Callable[..., str] | None = ...,
        attempts: int | None = ...,
        lease: Duration | None = ...,
    ) -> F: ...

    @overload
    def once(
        self,
        fn: None = None,
        *,
        name: str | None = ...,
        key: Callable[..., str] | None = ...,
        attempts: int | None = ...,
        lease: Duration | None = ...,
    ) -> Callable[[F], F]: ...

    def once(
        self,
        fn: Callable[..., Any] | None = None,
        *,
        name: str | None = None,
        key: Callable[..., str] | None = None,
        attempts: int | None = None,
        lease: Duration | None = None,
    ) -> Any:
        """Run a function once a run for the same arguments; everybody who calls it, in any process, gets the result.

            @runstate.once
            def research(company: str) -> dict: ...

        Arguments and result must be JSON; a result has at most 64 KiB.
        name: of the work, by default the function's. Different functions share results only under an explicit name.
        key: gives what tells two calls apart, instead of the arguments.
        attempts: after this many failures, every caller gets OnceFailedError; 3 by default. A call that an inner
        `budget`, `limit` or `slots` decorator refuses uses no attempt.
        lease: after which another process takes over when this one dies; 30 s by default.
        """
        if fn is None:
            return lambda function: once(self._run, function, name, key, attempts, lease)
        return once(self._run, fn, name, key, attempts, lease)
