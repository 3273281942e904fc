"""Task groups: a set of tasks whose end is decided once, when enough of them are accepted or all have ended.

    group = await run.groups.create(mailbox="drafts", condition="N_ACCEPTED", threshold=2)
    for angle in angles:
        await group.submit({"angle": angle}, key=angle)
    await group.close()
    decided = await group.wait(timeout_ms=120_000)

In the step that decides, what is pending is cancelled and nothing more is handed out. Workers get the tasks from the
mailbox, through a run above the group (`include_descendants`) or through the group's own (`scope_id` of `status()`).
"""

from __future__ import annotations

import asyncio
from typing import Any, Literal, TypedDict, cast

from runstate._operations.deliveries import mailbox_id
from runstate._operations.long_poll import poll_while
from runstate._runtime import timestamps
from runstate._runtime.loop import run_async, run_sync
from runstate._runtime.timestamps import Moment
from runstate._session.session import Space
from runstate._transport.retrying import drop_none, quote_segment
from runstate.errors import TimeoutError
from runstate.handles.requirements import TaskRequirements
from runstate.handles.tasks import TIMEOUT_MS, BlockingTaskTicket, TaskTicket

Condition = Literal["FIRST_ACCEPTED", "N_ACCEPTED", "ALL_TERMINAL"]


class GroupDecision(TypedDict):
    """outcome: SUCCEEDED or FAILED. outcomeReason: accepted, unreachable, all_terminal, deadline or scope_cancelled."""

    outcome: str | None
    outcomeReason: str | None


class _GroupFields(GroupDecision):
    id: str
    scopeId: str
    parentScopeId: str | None
    mailboxId: str
    state: str
    condition: str
    threshold: int | None
    expectedMembers: int | None
    members: int
    accepted: int
    rejected: int
    deadline: str | None
    createdAt: str


class GroupStatus(_GroupFields, total=False):
    """state: OPEN, SEALED (it takes no more members) or FINALIZED. scopeId: of the run that its tasks are in.

    accepted, rejected: members; rejected are also those that ended without success. pending: members that have not
    ended, until it is decided. Times are RFC 3339.
    """

    pending: int


class _Groups:
    """The groups below one run."""

    def __init__(self, space: Space, scope_id: str) -> None:
        self._space = space
        self.scope_id = scope_id

    async def _create(
        self,
        mailbox: str,
        condition: Condition,
        threshold: int | None,
        expected_members: int | None,
        deadline: Moment | None,
        parent_scope_id: str | None,
    ) -> str:
        body = drop_none(
            mailboxId=await mailbox_id(self._space, mailbox),
            condition=condition,
            threshold=threshold,
            expectedMembers=expected_members,
            deadline=timestamps.to_rfc3339(deadline, "deadline"),
            parentScopeId=parent_scope_id or self.scope_id,
        )
        return str((await self._space.request("POST", "/task-groups", body)).body["groupId"])


class _Group:
    """id: of the group, which finds it again after a restart."""

    def __init__(self, space: Space, group_id: str) -> None:
        self._space = space
        self.id = group_id

    async def _submit(self, task_input: Any, key: str, deadline: Moment | None, **more: Any) -> str:
        body = {
            "taskKey": key,
            "input": task_input,
            **drop_none(deadline=timestamps.to_rfc3339(deadline, "deadline"), **more),
        }
        return str((await self._space.request("POST", f"{self._path}/tasks", body)).body["taskId"])

    async def _post(self, how: str, **body: Any) -> GroupStatus:
        return cast(GroupStatus, (await self._space.request("POST", f"{self._path}/{how}", body)).body)

    async def _record_verdict(self, task_id: str, verdict: str) -> GroupStatus:
        return await self._post(f"tasks/{quote_segment(task_id)}/{verdict}")

    async def _fetch_status(self) -> GroupStatus:
        return cast(GroupStatus, (await self._space.request("GET", self._path)).body)

    async def _wait(self, timeout_ms: float) -> GroupDecision:
        until = asyncio.get_running_loop().time() + timeout_ms / 1000
        found = await poll_while(self._space, self._path, lambda group: group["state"] != "FINALIZED", until)
        if found["state"] != "FINALIZED":
            raise TimeoutError(f"group {self.id} is not decided within {timeout_ms:g} ms", code="WAIT_TIMEOUT")
        return {"outcome": found["outcome"], "outcomeReason": found["outcomeReason"]}

    @property
    def _path(self) -> str:
        return f"/task-groups/{quote_segment(self.id)}"

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._space, self.id)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id}>"


class GroupsAPI(_Groups):
    """Makes and finds task groups, for asynchronous code."""

    async def create(
        self,
        *,
        mailbox: str,
        condition: Condition,
        threshold: int | None = None,
        expected_members: int | None = None,
        deadline: Moment | None = None,
        parent_scope_id: str | None = None,
    ) -> GroupHandle:
        """A new group, whose tasks go through the mailbox of that name.

        condition: FIRST_ACCEPTED, N_ACCEPTED (`threshold` of them), or ALL_TERMINAL, when all have ended. The last one,
        and that too few are left, can only be decided once the group is closed: by `close`, or when it has
        expected_members. deadline: after which it has failed. parent_scope_id: of the run above it, by default this.
        Raises NotFoundError when there is no such mailbox.
        """
        call = self._create(mailbox, condition, threshold, expected_members, deadline, parent_scope_id)
        return GroupHandle(self._space, await run_async(call))

    def by_id(self, group_id: str) -> GroupHandle:
        """The group with that id. Sends nothing."""
        return GroupHandle(self._space, group_id)


class GroupHandle(_Group):
    """One group, for asynchronous code."""

    async def submit(
        self,
        input: Any,
        *,
        key: str,
        deadline: Moment | None = None,
        requirements: TaskRequirements | None = None,
        work_limit: str | None = None,
        priority: int | None = None,
        delay_seconds: int | None = None,
    ) -> TaskTicket:
        """A task that is a member, once a key. Arguments as of `MailboxRef.submit`.

        Raises ConflictError when the group takes no more members.
        """
        more = {
            "requirements": requirements,
            "workLimit": work_limit,
            "priority": priority,
            "delaySeconds": delay_seconds,
        }
        return TaskTicket(self._space, await run_async(self._submit(input, key, deadline, **more)))

    async def accept(self, task_id: str) -> GroupStatus:
        """Count a member that succeeded as a good one. Raises ConflictError for one that did not, or was rejected."""
        return await run_async(self._record_verdict(task_id, "accept"))

    async def reject(self, task_id: str) -> GroupStatus:
        """Count a member that has ended as a bad one. Raises ConflictError for one that has not, or was accepted."""
        return await run_async(self._record_verdict(task_id, "reject"))

    async def join_task(self, task_id: str) -> GroupStatus:
        """Make a task from elsewhere a member. It is left alone when the group is decided."""
        return await run_async(self._post("join-task", taskId=task_id))

    async def close(self) -> GroupStatus:
        """Take no more members. Of one that takes none already: no change."""
        return await run_async(self._post("close"), insist=True)

    async def seal(self) -> GroupStatus:
        """As `close`, but raises ConflictError when the group is decided already."""
        return await run_async(self._post("seal"))

    async def status(self) -> GroupStatus:
        """The group as it is now."""
        return await run_async(self._fetch_status())

    async def wait(self, *, timeout_ms: float = TIMEOUT_MS) -> GroupDecision:
        """Wait until it is decided. Raises WaitTimeoutError; the group goes on all the same."""
        return await run_async(self._wait(timeout_ms))


class BlockingGroupsAPI(_Groups):
    """Makes and finds task groups, for blocking code."""

    def create(
        self,
        *,
        mailbox: str,
        condition: Condition,
        threshold: int | None = None,
        expected_members: int | None = None,
        deadline: Moment | None = None,
        parent_scope_id: str | None = None,
    ) -> BlockingGroupHandle:
        """As `GroupsAPI.create`."""
        call = self._create(mailbox, condition, threshold, expected_members, deadline, parent_scope_id)
        return BlockingGroupHandle(self._space, run_sync(call))

    def by_id(self, group_id: str) -> BlockingGroupHandle:
        """As `GroupsAPI.by_id`."""
        return BlockingGroupHandle(self._space, group_id)


class BlockingGroupHandle(_Group):
    """One group, for blocking code."""

    def submit(
        self,
        input: Any,
        *,
        key: str,
        deadline: Moment | None = None,
        requirements: TaskRequirements | None = None,
        work_limit: str | None = None,
        priority: int | None = None,
        delay_seconds: int | None = None,
    ) -> BlockingTaskTicket:
        """As `GroupHandle.submit`."""
        more = {
            "requirements": requirements,
            "workLimit": work_limit,
            "priority": priority,
            "delaySeconds": delay_seconds,
        }
        return BlockingTaskTicket(self._space, run_sync(self._submit(input, key, deadline, **more)))

    def accept(self, task_id: str) -> GroupStatus:
        """As `GroupHandle.accept`."""
        return run_sync(self._record_verdict(task_id, "accept"))

    def reject(self, task_id: str) -> GroupStatus:
        """As `GroupHandle.reject`."""
        return run_sync(self._record_verdict(task_id, "reject"))

    def join_task(self, task_id: str) -> GroupStatus:
        """As `GroupHandle.join_task`."""
        return run_sync(self._post("join-task", taskId=task_id))

    def close(self) -> GroupStatus:
        """As `GroupHandle.close`."""
        return run_sync(self._post("close"), insist=True)

    def seal(self) -> GroupStatus:
        """As `GroupHandle.seal`."""
        return run_sync(self._post("seal"))

    def status(self) -> GroupStatus:
        """As `GroupHandle.status`."""
        return run_sync(self._fetch_status())

    def wait(self, *, timeout_ms: float = TIMEOUT_MS) -> GroupDecision:
        """As `GroupHandle.wait`."""
        return run_sync(self._wait(timeout_ms))
