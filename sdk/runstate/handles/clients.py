"""A client connects to one space and gives access to its resources.

`AsyncRunstate` is for async code and `Runstate` for synchronous code. A client closes its connections at the end of a
`with` block, or when it is garbage-collected.

Example:
    async with AsyncRunstate() as rs:
        run = await rs.scopes.create()

    with Runstate() as rs:
        run = rs.scopes.create()
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from types import TracebackType
from typing import Any, Self

from runstate._core.runtime.loop import run_async, run_sync
from runstate._core.session.session import Session, Space
from runstate.config import Options, random_holder
from runstate.config.units import Duration
from runstate.handles.budgets import BlockingBudgetsAPI, BudgetsAPI
from runstate.handles.mailbox_settings import BlockingMailboxesAPI, MailboxesAPI
from runstate.handles.pools import BlockingPoolsAPI, PoolsAPI
from runstate.handles.quotas import BlockingQuotasAPI, QuotasAPI
from runstate.handles.scopes import BlockingScopeHandle, BlockingScopesAPI, ScopeHandle, ScopesAPI
from runstate.handles.work_limits import BlockingWorkLimitsAPI, WorkLimitsAPI
from runstate.runs.events import EventsAPI
from runstate.runs.status import BlockingDiagnosticsAPI, DiagnosticsAPI


class AsyncRunstate:
    """A client for async code. It works on any event loop, and sends no request until it is used.

    Arguments that are omitted come from the environment or a default. See `Options` for their meaning.

    Attributes:
        space_id: The ID of the client's space.
        scopes: Creates and joins runs (`ScopesAPI`).
        quotas: Declares rate limits (`QuotasAPI`).
        pools: Declares pools (`PoolsAPI`).
        budgets: Declares budgets (`BudgetsAPI`).
        mailboxes: Declares queues (`MailboxesAPI`).
        work_limits: Declares work limits (`WorkLimitsAPI`).
        events: Reads the event log (`EventsAPI`).
        diagnostics: Lists workers and waiters (`DiagnosticsAPI`).

    Raises:
        ConfigError: The API key or the space ID is missing, or an option is invalid.
    """

    def __init__(
        self,
        *,
        api_key: str | None = None,
        space_id: str | None = None,
        base_url: str | None = None,
        request_timeout_ms: int | None = None,
        retries: int | None = None,
        holder: str | None = None,
        endpoints: str | Iterable[str] | None = None,
        ca_file: str | None = None,
        timeout: Duration | None = None,
        payload_store: str | os.PathLike[str] | None = None,
        proxy: str | None = None,
        discover_nodes: bool | None = None,
        outage_grace: Duration | None = None,
    ) -> None:
        options = Options.given(
            api_key=api_key,
            space_id=space_id,
            base_url=base_url,
            request_timeout_ms=request_timeout_ms,
            retries=retries,
            holder=holder,
            endpoints=endpoints,
            ca_file=ca_file,
            timeout=timeout,
            payload_store=payload_store,
            proxy=proxy,
            discover_nodes=discover_nodes,
            outage_grace=outage_grace,
        )
        self._bind(Space(Session(options, random_holder)), owner=True)

    def _bind(self, space: Space, *, owner: bool) -> None:
        self._space = space
        self._owner = owner
        self.space_id = space.id
        self.scopes = ScopesAPI(space)
        self.budgets = BudgetsAPI(space)
        self.diagnostics = DiagnosticsAPI(space)
        self.events = EventsAPI(space)
        self.mailboxes = MailboxesAPI(space)
        self.pools = PoolsAPI(space)
        self.quotas = QuotasAPI(space)
        self.work_limits = WorkLimitsAPI(space)

    @property
    def holder(self) -> str:
        """The name of this worker, which the cluster shows as the holder of its leases."""
        return self._space.session.holder

    def scope(self, scope_id: str) -> ScopeHandle:
        """Return a handle for the run with this ID, without sending a request."""
        return ScopeHandle(self._space, scope_id)

    def with_space(self, space_id: str) -> Self:
        """Return a client for another space that shares this client's identity and connections.

        Closing the returned client has no effect. Close the original client to close the connections.
        """
        return self._from_space(Space(self._space.session, space_id))

    @classmethod
    def _from_space(cls, space: Space) -> Self:
        """Return a client for the space that does not own its connections."""
        view = cls.__new__(cls)
        view._bind(space, owner=False)
        return view

    def __reduce__(self) -> tuple[Any, ...]:
        return self._from_space, (self._space,)

    async def aclose(self) -> None:
        """Close the connections and stop renewing leases.

        Leases that are still held are not released. The client sets their signals, and they expire on the cluster.
        """
        if self._owner:
            await run_async(self._space.session.close())

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.aclose()


class BlockingHandles:
    """The handles of a blocking client. `Runstate` extends this class with the decorators."""

    def __init__(self, options: Options) -> None:
        self._bind(Space(Session(options)), owner=True)

    def _bind(self, space: Space, *, owner: bool) -> None:
        self._space = space
        self._owner = owner
        self.scopes = BlockingScopesAPI(ScopesAPI(space))
        self.budgets = BlockingBudgetsAPI(BudgetsAPI(space))
        self.diagnostics = BlockingDiagnosticsAPI(DiagnosticsAPI(space))
        self.mailboxes = BlockingMailboxesAPI(MailboxesAPI(space))
        self.pools = BlockingPoolsAPI(PoolsAPI(space))
        self.quotas = BlockingQuotasAPI(QuotasAPI(space))
        self.work_limits = BlockingWorkLimitsAPI(WorkLimitsAPI(space))

    @property
    def space_id(self) -> str:
        """The ID of the client's space. Raises ConfigError if the settings are missing or invalid."""
        return self._space.id

    @property
    def holder(self) -> str:
        """The name of this worker. Raises ConfigError if the settings are missing or invalid."""
        return self._space.session.holder

    def scope(self, scope_id: str) -> BlockingScopeHandle:
        """Return a handle for the run with this ID, without sending a request."""
        return BlockingScopeHandle(ScopeHandle(self._space, scope_id))

    def with_space(self, space_id: str) -> Self:
        """Return a client for another space that shares this client's identity and connections.

        See `AsyncRunstate.with_space`.
        """
        view = type(self).__new__(type(self))
        view._bind(Space(self._space.session, space_id), owner=False)
        return view

    def configure(self, **options: Any) -> None:
        """Change the client's options. Leases that are already held keep their original settings.

        Args:
            **options: Fields of `Options`. An option that is omitted or `None` keeps its value.

        Raises:
            ConfigError: An option name is unknown.
        """
        self._space.session.configure(**options)

    def close(self) -> None:
        """Close the connections and stop renewing leases.

        Leases that are still held are not released. The client sets their signals, and they expire on the cluster.
        """
        if self._owner:
            run_sync(self._space.session.close())

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()
