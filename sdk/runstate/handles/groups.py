"""A task group is a set of tasks with a completion condition: enough results are accepted, or all tasks have ended.

A group is finalized once. The cluster then cancels its pending tasks and delivers no more of them.

Each group has its own child run. Workers receive its tasks from the group's queue, either through an ancestor run with
`include_descendants=True`, or through the group's run (`scopeId` in its status).

Example:
    group = await run.groups.create(mailbox="drafts", condition="FIRST_ACCEPTED")
    ticket = await group.submit({"angle": "history"}, key="history")
    await group.close()
    if (await ticket.result())["state"] == "SUCCEEDED":
        await group.accept(ticket.id)
    decision = await group.wait(timeout_ms=120_000)
"""

from __future__ import annotations

import asyncio
from typing import Any, Literal, TypedDict, cast

from runstate._core.runtime.blocking import Blocking, blocking, run_call
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none, quote_segment
from runstate._core.waits import deadlocks
from runstate._core.waits.long_poll import poll_while
from runstate._core.work.deliveries import mailbox_id
from runstate.config.units import Moment, to_rfc3339
from runstate.errors import TimeoutError
from runstate.handles.tasks import TIMEOUT_MS, BlockingTaskTicket, TaskRequirements, TaskTicket

Condition = Literal["FIRST_ACCEPTED", "N_ACCEPTED", "ALL_TERMINAL"]


class GroupDecision(TypedDict):
    """The outcome of a task group. Both fields are `None` until the group is finalized.

    Attributes:
        outcome: `SUCCEEDED` or `FAILED`.
        outcomeReason: `accepted`, `unreachable`, `all_terminal`, `deadline` or `scope_cancelled`.
    """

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
    """The state of a task group. Times are in RFC 3339 format.

    Attributes:
        scopeId: The ID of the group's own run, which contains its tasks.
        state: `OPEN`, `SEALED` (closed to new tasks) or `FINALIZED`.
        members: The number of tasks in the group.
        accepted: The number of accepted tasks.
        rejected: The number of tasks that were rejected or ended without success.
        pending: The number of tasks that have not ended. Absent once the group is finalized.
        outcome, outcomeReason: See `GroupDecision`.
        name: The name of a group from `gather(name=...)`.
    """

    pending: int
    name: str


class GroupsAPI:
    """Creates and looks up task groups. Available as `run.groups`."""

    def __init__(self, space: Space, scope_id: str) -> None:
        self._space = space
        self.scope_id = scope_id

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
        """Create a task group.

        The cluster can decide that all tasks have ended, or that too few remain to reach the threshold, only after the
        group is closed. A group is closed by `GroupHandle.close`, or when it has `expected_members` tasks.

        Args:
            mailbox: The name of the queue that delivers the group's tasks.
            condition: When the group is finalized: `FIRST_ACCEPTED` (one result is accepted), `N_ACCEPTED` (`threshold`
                results are accepted) or `ALL_TERMINAL` (all tasks have ended).
            threshold: The number of accepted results that `N_ACCEPTED` requires.
            expected_members: The number of tasks at which the group closes automatically.
            deadline: When the group fails unless it is finalized, as an RFC 3339 string or a timezone-aware `datetime`.
            parent_scope_id: The parent of the group's run. Defaults to this run.

        Raises:
            NotFoundError: The queue does not exist.
        """
        call = self._create(mailbox, condition, threshold, expected_members, deadline, parent_scope_id)
        return GroupHandle(self._space, await run_call(call))

    def by_id(self, group_id: str) -> GroupHandle:
        """Return a handle for the group with this ID, without sending a request."""
        return GroupHandle(self._space, group_id)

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
            deadline=to_rfc3339(deadline, "deadline"),
            parentScopeId=parent_scope_id or self.scope_id,
        )
        return str((await self._space.request("POST", "/task-groups", body)).body["groupId"])


class GroupHandle:
    """A handle for one task group.

    Attributes:
        id: The group's ID. Pass it to `run.groups.by_id` to get the handle again after a restart.
    """

    _identified_by = ("id",)

    def __init__(self, space: Space, group_id: str) -> None:
        self._space = space
        self.id = group_id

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
        """Submit a task to the group. Submitting the same `key` again returns the existing task.

        The arguments are those of `MailboxRef.submit`.

        Raises:
            ConflictError: The group is closed.
        """
        more = {
            "requirements": requirements,
            "workLimit": work_limit,
            "priority": priority,
            "delaySeconds": delay_seconds,
        }
        return TaskTicket(self._space, await run_call(self._submit(input, key, deadline, **more)))

    async def accept(self, task_id: str) -> GroupStatus:
        """Accept a task's result, so that it counts towards the group's condition, and return the group's status.

        Raises:
            ConflictError: The task has not succeeded, or was already rejected.
        """
        return await run_call(self._post(f"tasks/{quote_segment(task_id)}/accept"))

    async def reject(self, task_id: str) -> GroupStatus:
        """Reject a task's result, and return the group's status.

        Raises:
            ConflictError: The task has not ended, or was already accepted.
        """
        return await run_call(self._post(f"tasks/{quote_segment(task_id)}/reject"))

    async def join_task(self, task_id: str) -> GroupStatus:
        """Add an existing task to the group, and return the group's status. Finalizing the group does not cancel it."""
        return await run_call(self._post("join-task", taskId=task_id))

    async def close(self) -> GroupStatus:
        """Close the group to new tasks, and return its status. Does nothing if it is already closed or finalized."""
        return await run_call(self._post("close"), shield=True)

    async def seal(self) -> GroupStatus:
        """Close the group like `close`, but fail if it is already finalized.

        Raises:
            ConflictError: The group is already finalized.
        """
        return await run_call(self._post("seal"))

    async def status(self) -> GroupStatus:
        """Return the group's current status."""
        return await run_call(self._fetch_status())

    async def wait(self, *, timeout_ms: float = TIMEOUT_MS) -> GroupDecision:
        """Wait until the group is finalized, and return its outcome.

        Args:
            timeout_ms: The maximum time to wait, in milliseconds.

        Raises:
            TimeoutError: The group was not finalized within `timeout_ms`. Its tasks continue.
        """
        return await run_call(self._wait(timeout_ms))

    async def _submit(self, task_input: Any, key: str, deadline: Moment | None, **more: Any) -> str:
        body = {
            "taskKey": key,
            "input": task_input,
            **drop_none(deadline=to_rfc3339(deadline, "deadline"), **more),
        }
        return str((await self._space.request("POST", f"{self._path}/tasks", body)).body["taskId"])

    async def _post(self, action: str, **body: Any) -> GroupStatus:
        return cast(GroupStatus, (await self._space.request("POST", f"{self._path}/{action}", body)).body)

    async def _fetch_status(self) -> GroupStatus:
        return cast(GroupStatus, (await self._space.request("GET", self._path)).body)

    async def _wait(self, timeout_ms: float) -> GroupDecision:
        until = asyncio.get_running_loop().time() + timeout_ms / 1000
        with deadlocks.waiting(self._space, {"groupId": self.id}, timeout_ms / 1000):
            found = await poll_while(self._space, self._path, lambda group: group["state"] != "FINALIZED", until)
        if found["state"] != "FINALIZED":
            text = f"group {self.id} was not finalized within {timeout_ms:g} ms; wait again or raise timeout_ms="
            raise TimeoutError(text, code="WAIT_TIMEOUT")
        return {"outcome": found["outcome"], "outcomeReason": found["outcomeReason"]}

    @property
    def _path(self) -> str:
        return f"/task-groups/{quote_segment(self.id)}"

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._space, self.id)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id}>"


class BlockingGroupHandle(Blocking[GroupHandle]):
    """Blocking version of `GroupHandle`."""

    id: str

    submit = blocking(GroupHandle.submit, BlockingTaskTicket)
    accept = blocking(GroupHandle.accept)
    reject = blocking(GroupHandle.reject)
    join_task = blocking(GroupHandle.join_task)
    close = blocking(GroupHandle.close)
    seal = blocking(GroupHandle.seal)
    status = blocking(GroupHandle.status)
    wait = blocking(GroupHandle.wait)


class BlockingGroupsAPI(Blocking[GroupsAPI]):
    """Blocking version of `GroupsAPI`."""

    scope_id: str

    create = blocking(GroupsAPI.create, BlockingGroupHandle)
    by_id = blocking(GroupsAPI.by_id, BlockingGroupHandle)
