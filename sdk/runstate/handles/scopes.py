"""A run (`scope` in the API) is one execution of a swarm. Its handle gives access to all other primitives.

Runs form a tree, and ending a run also ends its descendants. Processes share a run by passing its ID, or by joining it
by name with `rs.scopes.join(name)`, as the decorators do.

Example:
    run = await rs.scopes.create(name="nightly")
    crawl = await run.child(name="crawl")
    await run.cancel()  # no new work starts in `run` or `crawl`
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from typing import Any, TypedDict, cast

from runstate._core.resources.lookup import Key, ResourceRef, parse_key
from runstate._core.runtime.blocking import Blocking, blocking, run_call
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none, quote_segment
from runstate.config.units import Duration, Moment, parse_duration, to_rfc3339
from runstate.errors import ConfigError
from runstate.handles.barriers import BarriersAPI, BlockingBarriersAPI
from runstate.handles.budgets import BlockingBudgetRef, BudgetRef
from runstate.handles.claims import BlockingClaimRef, ClaimRef
from runstate.handles.groups import BlockingGroupsAPI, GroupsAPI
from runstate.handles.mailboxes import BlockingMailboxRef, MailboxRef
from runstate.handles.pools import BlockingPoolRef, PoolRef
from runstate.handles.quotas import AllowanceRef, BlockingAllowanceRef
from runstate.handles.tasks import BlockingTaskTicket, TaskTicket
from runstate.handles.timers import BlockingTimersAPI, TimersAPI
from runstate.runs.purges import purge_ended, purge_run
from runstate.runs.run import join_run
from runstate.runs.status import ScopeStatus

TAGS_MAX = 8
TAG_CHARACTERS = 128
_TAG_NAME = re.compile(r"[A-Za-z0-9_.-]{1,64}")


class PurgeResult(TypedDict):
    """What a purge has done.

    Attributes:
        purged: The number of deleted runs, not counting their descendants.
        skipped: The number of runs that were kept, because a client still holds a lease or a reservation in them.
        freedRecords: The records that the space's usage fell by.
        freedBytes: The bytes that the space's usage fell by.
    """

    id: str
    state: str
    purged: int
    skipped: int
    freedRecords: int
    freedBytes: int


class ScopesAPI:
    """Creates, joins and purges runs. Available as `rs.scopes`."""

    def __init__(self, space: Space) -> None:
        self._space = space

    async def create(
        self,
        *,
        name: str | None = None,
        parent_id: str | None = None,
        deadline: Moment | None = None,
        child_limit: int | None = None,
        key: Key | None = None,
        tags: Mapping[str, str] | None = None,
    ) -> ScopeHandle:
        """Create a new run.

        Args:
            name: A label for display. `join` does not find the run by this name.
            parent_id: The ID of the parent run. The new run ends when its parent ends.
            deadline: When the run expires, as an RFC 3339 string or a timezone-aware `datetime`.
            child_limit: The maximum number of active direct children.
            key: Identifies the run among its parent's children. If one has this key, it is returned in any state.
                Requires `parent_id`.
            tags: Up to 8 names and values, which descendants inherit.

        Raises:
            StoppedError: The parent run has ended.
            ConflictError: The run with this key lacks one of the `tags`.
        """
        call = _create(self._space, name, parent_id, deadline, child_limit, key, tags)
        return ScopeHandle(self._space, await run_call(call))

    async def join(self, name: str, *, deadline: Moment | None = None) -> ScopeHandle:
        """Return the active run with this name, creating it if there is none.

        All processes that join the same name share one run. After that run ends, joining creates a new, empty one.

        Args:
            name: The run's name.
            deadline: When the run expires, as an RFC 3339 string or a timezone-aware `datetime`. Ignored if the run
                already exists.
        """
        return ScopeHandle(self._space, await run_call(_join(self._space, name, deadline)))

    async def purge(self, *, older_than: Duration = 0) -> PurgeResult:
        """Permanently delete the space's ended runs with their results, and return once the storage is free.

        This works in a full space. Budgets keep their spending.

        Args:
            older_than: Purge only the runs that ended at least this long ago, such as `"1h"`.
        """
        return await run_call(_purge(self._space, older_than))


class ScopeHandle:
    """A handle for one run. The methods that are not async return handles without sending a request.

    Attributes:
        id: The run's ID.
        timers: The run's timers (`TimersAPI`).
        barriers: The run's barriers (`BarriersAPI`).
        groups: The run's task groups (`GroupsAPI`).
    """

    _identified_by = ("id",)

    def __init__(self, space: Space, scope_id: str) -> None:
        self._space = space
        self.id = scope_id
        self.timers = TimersAPI(space, scope_id)
        self.barriers = BarriersAPI(space, scope_id)
        self.groups = GroupsAPI(space, scope_id)

    async def status(self) -> ScopeStatus:
        """Return the run's current status."""
        return await run_call(_request_status(self._space, "GET", f"/scopes/{quote_segment(self.id)}"))

    async def child(
        self,
        *,
        name: str | None = None,
        deadline: Moment | None = None,
        child_limit: int | None = None,
        key: Key | None = None,
        tags: Mapping[str, str] | None = None,
    ) -> ScopeHandle:
        """Create a child run, which ends when this run ends. The arguments are those of `ScopesAPI.create`."""
        call = _create(self._space, name, self.id, deadline, child_limit, key, tags)
        return ScopeHandle(self._space, await run_call(call))

    async def cancel(self) -> ScopeStatus:
        """End the run as `CANCELLED`, and return its status. Does nothing if it has already ended.

        No new work starts in the run or its descendants. Workers can still release their leases and record results.
        """
        return await run_call(_request_status(self._space, "POST", f"/scopes/{quote_segment(self.id)}/cancel"))

    async def complete(self) -> ScopeStatus:
        """End the run as `COMPLETED`, and return its status. Otherwise the same as `cancel`."""
        return await run_call(_request_status(self._space, "POST", f"/scopes/{quote_segment(self.id)}/complete"))

    async def purge(self, *, erase: bool = False) -> None:
        """Permanently delete the ended run with its descendants and results. Does nothing if it is already gone.

        Args:
            erase: Also remove the run's text from events, stored responses and the audit log, as in `runstate.purge`.

        Raises:
            ConflictError: The run is active, or a client still holds a lease or a reservation in it.
        """
        await run_call(purge_run(self._space, self.id, erase))

    def claim(self, key: str) -> ClaimRef:
        """Return a handle for claiming a key in this run."""
        return ClaimRef(self._space, self.id, key)

    def mailbox(self, name: str) -> MailboxRef:
        """Return a handle for the queue with this name."""
        return MailboxRef(self._space, self.id, name=name)

    def mailbox_by_id(self, mailbox_id: str) -> MailboxRef:
        """Return a handle for the queue with this ID."""
        return MailboxRef(self._space, self.id, mailbox_id=mailbox_id)

    def task(self, task_id: str) -> TaskTicket:
        """Return a handle for the task with this ID, which may belong to any run in the space."""
        return TaskTicket(self._space, task_id)

    def pool(self, name: str) -> PoolRef:
        """Return a handle for the pool with this name."""
        return PoolRef(self._space, self.id, ResourceRef("permits", name=name))

    def pool_by_id(self, permit_id: str) -> PoolRef:
        """Return a handle for the pool with this ID."""
        return PoolRef(self._space, self.id, ResourceRef("permits", id=permit_id))

    def quota(self, name: str) -> AllowanceRef:
        """Return a handle for the quota with this name."""
        return AllowanceRef(self._space, self.id, ResourceRef("allowances", name=name))

    def quota_by_id(self, allowance_id: str) -> AllowanceRef:
        """Return a handle for the quota with this ID."""
        return AllowanceRef(self._space, self.id, ResourceRef("allowances", id=allowance_id))

    def budget(self, name: str) -> BudgetRef:
        """Return a handle for the budget with this name."""
        return BudgetRef(self._space, self.id, name)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._space, self.id)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id}>"


async def _create(
    space: Space,
    name: str | None,
    parent_id: str | None,
    deadline: Moment | None,
    child_limit: int | None,
    key: Key | None,
    tags: Mapping[str, str] | None,
) -> str:
    body = drop_none(name=name, parentId=parent_id, deadline=to_rfc3339(deadline, "deadline"), childLimit=child_limit)
    return str((await space.request("POST", "/scopes", body | key_and_tags(key, tags))).body["id"])


def key_and_tags(key: Key | None, tags: Mapping[str, str] | None) -> dict[str, Any]:
    """Return the request fields for a new run's `key` and `tags`. Raises ConfigError."""
    if tags is not None and (not isinstance(tags, Mapping) or len(tags) > TAGS_MAX):
        raise ConfigError(f"tags: must be a dict of at most {TAGS_MAX} names and values, not {tags!r:.80}")
    for name, value in (tags or {}).items():
        if not isinstance(name, str) or not _TAG_NAME.fullmatch(name):
            raise ConfigError(f"tags: a name must have 1 to 64 letters, digits, '_', '.' or '-', not {name!r:.80}")
        if not isinstance(value, str) or not 1 <= len(value) <= TAG_CHARACTERS:
            raise ConfigError(
                f"tags[{name!r}]: must be a string of 1 to {TAG_CHARACTERS} characters, not {value!r:.80}"
            )
    return drop_none(key=None if key is None else parse_key(key), tags=dict(tags) if tags else None)


async def _join(space: Space, name: str, deadline: Moment | None) -> str:
    return str((await join_run(space, name, to_rfc3339(deadline, "deadline")))["id"])


async def _purge(space: Space, older_than: Duration) -> PurgeResult:
    return cast(PurgeResult, await purge_ended(space, math.ceil(parse_duration(older_than, "older_than"))))


async def _request_status(space: Space, method: str, path: str) -> ScopeStatus:
    return cast(ScopeStatus, (await space.request(method, path)).body)


def _blocking_scope(handle: ScopeHandle) -> BlockingScopeHandle:
    return BlockingScopeHandle(handle)


class BlockingScopeHandle(Blocking[ScopeHandle]):
    """Blocking version of `ScopeHandle`."""

    id: str

    def __init__(self, handle: ScopeHandle) -> None:
        super().__init__(handle)
        self.timers = BlockingTimersAPI(handle.timers)
        self.barriers = BlockingBarriersAPI(handle.barriers)
        self.groups = BlockingGroupsAPI(handle.groups)

    status = blocking(ScopeHandle.status)
    child = blocking(ScopeHandle.child, _blocking_scope)
    cancel = blocking(ScopeHandle.cancel)
    complete = blocking(ScopeHandle.complete)
    purge = blocking(ScopeHandle.purge)
    claim = blocking(ScopeHandle.claim, BlockingClaimRef)
    mailbox = blocking(ScopeHandle.mailbox, BlockingMailboxRef)
    mailbox_by_id = blocking(ScopeHandle.mailbox_by_id, BlockingMailboxRef)
    task = blocking(ScopeHandle.task, BlockingTaskTicket)
    pool = blocking(ScopeHandle.pool, BlockingPoolRef)
    pool_by_id = blocking(ScopeHandle.pool_by_id, BlockingPoolRef)
    quota = blocking(ScopeHandle.quota, BlockingAllowanceRef)
    quota_by_id = blocking(ScopeHandle.quota_by_id, BlockingAllowanceRef)
    budget = blocking(ScopeHandle.budget, BlockingBudgetRef)


class BlockingScopesAPI(Blocking[ScopesAPI]):
    """Blocking version of `ScopesAPI`."""

    create = blocking(ScopesAPI.create, BlockingScopeHandle)
    join = blocking(ScopesAPI.join, BlockingScopeHandle)
    purge = blocking(ScopesAPI.purge)
