"""Scopes, the runs of a swarm: a tree of executions, through whose handles everything is asked for.

    run = await rs.scopes.create(name="nightly")
    part = await run.child(name="crawl")
    await run.cancel()  # from now on nothing new starts in it, nor in `part`

Processes meet in a run by its id, or by a name: `rs.scopes.join(name)`, which is what verbs do.
"""

from __future__ import annotations

from typing import Any, TypedDict, cast

from runstate._operations.lookup import ResourceRef
from runstate._runtime.loop import run_async, run_sync
from runstate._runtime.timestamps import Moment, to_rfc3339
from runstate._session.session import Space
from runstate._transport.retrying import drop_none, quote_segment
from runstate.handles.barriers import BarriersAPI, BlockingBarriersAPI
from runstate.handles.budgets import BlockingBudgetRef, BudgetRef
from runstate.handles.claims import BlockingClaimRef, ClaimRef
from runstate.handles.groups import BlockingGroupsAPI, GroupsAPI
from runstate.handles.mailboxes import BlockingMailboxRef, MailboxRef
from runstate.handles.pools import BlockingPoolRef, PoolRef
from runstate.handles.quotas import AllowanceRef, BlockingAllowanceRef
from runstate.handles.tasks import BlockingTaskTicket, TaskTicket
from runstate.handles.timers import BlockingTimersAPI, TimersAPI


class ScopeStatus(TypedDict):
    """storedState: ACTIVE, CANCELLED, COMPLETED or EXPIRED, of itself. effective: ACTIVE, or how it or the nearest
    above it ended. deadline, createdAt: RFC 3339."""

    id: str
    name: str | None
    parentId: str | None
    storedState: str
    effective: str
    deadline: str | None
    createdAt: str


async def _create(
    space: Space, name: str | None, parent_id: str | None, deadline: Moment | None, child_limit: int | None
) -> str:
    body = drop_none(name=name, parentId=parent_id, deadline=to_rfc3339(deadline, "deadline"), childLimit=child_limit)
    return str((await space.request("POST", "/scopes", body)).body["id"])


async def _join(space: Space, name: str, deadline: Moment | None) -> str:
    reply = await space.request(
        "PUT", f"/runs/{quote_segment(name)}", drop_none(deadline=to_rfc3339(deadline, "deadline"))
    )
    return str(reply.body["id"])


async def _request_status(space: Space, method: str, path: str) -> ScopeStatus:
    return cast(ScopeStatus, (await space.request(method, path)).body)


class ScopesAPI:
    """Makes and finds runs, for asynchronous code."""

    def __init__(self, space: Space) -> None:
        self._space = space

    async def create(
        self,
        *,
        name: str | None = None,
        parent_id: str | None = None,
        deadline: Moment | None = None,
        child_limit: int | None = None,
    ) -> ScopeHandle:
        """A new run.

        name: a label for people, by which nothing is found. parent_id: makes it a part of that run.
        deadline: when it ends by itself, RFC 3339 or a datetime with time zone.
        child_limit: of live runs right below it.
        """
        call = _create(self._space, name, parent_id, deadline, child_limit)
        return ScopeHandle(self._space, await run_async(call))

    async def join(self, name: str, *, deadline: Moment | None = None) -> ScopeHandle:
        """The run of that name: all processes that join it share one. One that has ended gives its name to a fresh run.

        deadline: of a run that this call creates; the first one stands.
        """
        return ScopeHandle(self._space, await run_async(_join(self._space, name, deadline)))


class ScopeHandle:
    """One run, for asynchronous code. Making it sends nothing."""

    def __init__(self, space: Space, scope_id: str) -> None:
        self._space = space
        self.id = scope_id
        self.timers = TimersAPI(space, scope_id)
        self.barriers = BarriersAPI(space, scope_id)
        self.groups = GroupsAPI(space, scope_id)

    async def status(self) -> ScopeStatus:
        """The run as it is now."""
        return await run_async(_request_status(self._space, "GET", f"/scopes/{quote_segment(self.id)}"))

    async def child(
        self, *, name: str | None = None, deadline: Moment | None = None, child_limit: int | None = None
    ) -> ScopeHandle:
        """A new run below it, which ends with it. Arguments as of `ScopesAPI.create`."""
        call = _create(self._space, name, self.id, deadline, child_limit)
        return ScopeHandle(self._space, await run_async(call))

    async def cancel(self) -> ScopeStatus:
        """Let nothing new start in it or below; what is held can be handed back. Of one that has ended: no change."""
        return await run_async(_request_status(self._space, "POST", f"/scopes/{quote_segment(self.id)}/cancel"))

    async def complete(self) -> ScopeStatus:
        """As `cancel`, and say that it is done."""
        return await run_async(_request_status(self._space, "POST", f"/scopes/{quote_segment(self.id)}/complete"))

    def claim(self, key: str) -> ClaimRef:
        """Ownership of a key in this run, to be acquired."""
        return ClaimRef(self._space, self.id, key)

    def mailbox(self, name: str) -> MailboxRef:
        """The mailbox of that name, as this run uses it."""
        return MailboxRef(self._space, self.id, name=name)

    def mailbox_by_id(self, mailbox_id: str) -> MailboxRef:
        """As `mailbox`, by its id."""
        return MailboxRef(self._space, self.id, mailbox_id=mailbox_id)

    def task(self, task_id: str) -> TaskTicket:
        """The task with that id, of whichever run. Sends nothing."""
        return TaskTicket(self._space, task_id)

    def pool(self, name: str) -> PoolRef:
        """The pool of that name, whose slots this run can hold."""
        return PoolRef(self._space, self.id, ResourceRef("permits", name=name))

    def pool_by_id(self, permit_id: str) -> PoolRef:
        """As `pool`, by its id."""
        return PoolRef(self._space, self.id, ResourceRef("permits", id=permit_id))

    def quota(self, name: str) -> AllowanceRef:
        """The quota of that name, whose units this run can take."""
        return AllowanceRef(self._space, self.id, ResourceRef("allowances", name=name))

    def quota_by_id(self, allowance_id: str) -> AllowanceRef:
        """As `quota`, by its id."""
        return AllowanceRef(self._space, self.id, ResourceRef("allowances", id=allowance_id))

    def budget(self, name: str) -> BudgetRef:
        """The budget of that name, from which work of this run can reserve."""
        return BudgetRef(self._space, self.id, name)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._space, self.id)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id}>"


class BlockingScopesAPI:
    """Makes and finds runs, for blocking code."""

    def __init__(self, space: Space) -> None:
        self._space = space

    def create(
        self,
        *,
        name: str | None = None,
        parent_id: str | None = None,
        deadline: Moment | None = None,
        child_limit: int | None = None,
    ) -> BlockingScopeHandle:
        """As `ScopesAPI.create`."""
        call = _create(self._space, name, parent_id, deadline, child_limit)
        return BlockingScopeHandle(self._space, run_sync(call))

    def join(self, name: str, *, deadline: Moment | None = None) -> BlockingScopeHandle:
        """As `ScopesAPI.join`."""
        return BlockingScopeHandle(self._space, run_sync(_join(self._space, name, deadline)))


class BlockingScopeHandle:
    """One run, for blocking code. Making it sends nothing."""

    def __init__(self, space: Space, scope_id: str) -> None:
        self._space = space
        self.id = scope_id
        self.timers = BlockingTimersAPI(space, scope_id)
        self.barriers = BlockingBarriersAPI(space, scope_id)
        self.groups = BlockingGroupsAPI(space, scope_id)

    def status(self) -> ScopeStatus:
        """As `ScopeHandle.status`."""
        return run_sync(_request_status(self._space, "GET", f"/scopes/{quote_segment(self.id)}"))

    def child(
        self, *, name: str | None = None, deadline: Moment | None = None, child_limit: int | None = None
    ) -> BlockingScopeHandle:
        """As `ScopeHandle.child`."""
        return BlockingScopeHandle(self._space, run_sync(_create(self._space, name, self.id, deadline, child_limit)))

    def cancel(self) -> ScopeStatus:
        """As `ScopeHandle.cancel`."""
        return run_sync(_request_status(self._space, "POST", f"/scopes/{quote_segment(self.id)}/cancel"))

    def complete(self) -> ScopeStatus:
        """As `ScopeHandle.complete`."""
        return run_sync(_request_status(self._space, "POST", f"/scopes/{quote_segment(self.id)}/complete"))

    def claim(self, key: str) -> BlockingClaimRef:
        """As `ScopeHandle.claim`."""
        return BlockingClaimRef(self._space, self.id, key)

    def mailbox(self, name: str) -> BlockingMailboxRef:
        """As `ScopeHandle.mailbox`."""
        return BlockingMailboxRef(self._space, self.id, name=name)

    def mailbox_by_id(self, mailbox_id: str) -> BlockingMailboxRef:
        """As `ScopeHandle.mailbox_by_id`."""
        return BlockingMailboxRef(self._space, self.id, mailbox_id=mailbox_id)

    def task(self, task_id: str) -> BlockingTaskTicket:
        """As `ScopeHandle.task`."""
        return BlockingTaskTicket(self._space, task_id)

    def pool(self, name: str) -> BlockingPoolRef:
        """As `ScopeHandle.pool`."""
        return BlockingPoolRef(self._space, self.id, ResourceRef("permits", name=name))

    def pool_by_id(self, permit_id: str) -> BlockingPoolRef:
        """As `ScopeHandle.pool_by_id`."""
        return BlockingPoolRef(self._space, self.id, ResourceRef("permits", id=permit_id))

    def quota(self, name: str) -> BlockingAllowanceRef:
        """As `ScopeHandle.quota`."""
        return BlockingAllowanceRef(self._space, self.id, ResourceRef("allowances", name=name))

    def quota_by_id(self, allowance_id: str) -> BlockingAllowanceRef:
        """As `ScopeHandle.quota_by_id`."""
        return BlockingAllowanceRef(self._space, self.id, ResourceRef("allowances", id=allowance_id))

    def budget(self, name: str) -> BlockingBudgetRef:
        """As `ScopeHandle.budget`."""
        return BlockingBudgetRef(self._space, self.id, name)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._space, self.id)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id}>"
