"""Tasks as their producers see them: one durable result each, whoever does the work, and however often it is begun.

    ticket = await run.mailbox("pages").submit({"url": url}, key=f"page:{url}")
    found = await ticket.result(timeout_ms=60_000)

A ticket is no more than the id of its task: `run.task(id)` is the same one after a restart, or in another process.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Any, TypedDict, cast

from runstate._operations.long_poll import poll_while
from runstate._runtime.loop import run_async, run_sync
from runstate._session.session import Space
from runstate._transport.retrying import drop_none, quote_segment
from runstate.errors import TimeoutError
from runstate.handles.requirements import TaskRequirements

TIMEOUT_MS = 30_000
_UNFINISHED = ("PENDING", "RUNNING")


class TaskResult(TypedDict):
    """How a task ended. state: SUCCEEDED, FAILED, CANCELLED or EXPIRED. outcome: what its worker handed back, None for
    nothing. reason: why it ended in any other way than SUCCEEDED."""

    state: str
    outcome: Any
    reason: str | None


class _TaskFields(TypedDict):
    id: str
    taskKey: str
    scopeId: str
    mailboxId: str
    messageId: str
    state: str
    attempt: int
    priority: int
    subscribers: int
    createdAt: str
    deadline: str | None


class TaskStatus(_TaskFields, total=False):
    """state: PENDING, RUNNING, or as of `TaskResult`. attempt: of the present or last delivery, 0 before the first.

    holder, leaseExpiresAt: of one that is RUNNING. delayedUntil: while it must not begin. lastError: of the last
    attempt that failed. outcome, outcomeReason, endedAt: of one that has ended. Times are RFC 3339.
    """

    holder: str
    leaseExpiresAt: str
    delayedUntil: str
    workLimit: str
    requirements: TaskRequirements
    outcome: Any
    outcomeReason: str
    lastError: str
    endedAt: str


class _Ticket:
    """id: of the task."""

    def __init__(self, space: Space, task_id: str) -> None:
        self._space = space
        self.id = task_id

    async def _fetch_status(self) -> TaskStatus:
        return cast(TaskStatus, (await self._space.request("GET", f"/tasks/{quote_segment(self.id)}")).body)

    async def _post(self, how: str, **body: Any) -> TaskStatus:
        reply = await self._space.request("POST", f"/tasks/{quote_segment(self.id)}/{how}", drop_none(**body))
        return cast(TaskStatus, reply.body)

    async def _wait(
        self, waits: Callable[[Mapping[str, Any]], bool], timeout_ms: float, what: str, **query: Any
    ) -> TaskStatus:
        until = asyncio.get_running_loop().time() + timeout_ms / 1000
        found = await poll_while(self._space, f"/tasks/{quote_segment(self.id)}", waits, until, **query)
        if waits(found):
            raise TimeoutError(f"task {self.id} has not {what} within {timeout_ms:g} ms", code="WAIT_TIMEOUT")
        return cast(TaskStatus, found)

    async def _result(self, timeout_ms: float) -> TaskResult:
        found = await self._wait(lambda task: task["state"] in _UNFINISHED, timeout_ms, "ended")
        return {"state": found["state"], "outcome": found.get("outcome"), "reason": found.get("outcomeReason")}

    async def _admission(self, timeout_ms: float) -> TaskStatus:
        return await self._wait(lambda task: task["state"] == "PENDING", timeout_ms, "started", started="true")

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._space, self.id)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id}>"


class TaskTicket(_Ticket):
    """One task, for asynchronous code."""

    async def status(self) -> TaskStatus:
        """The task as it is now."""
        return await run_async(self._fetch_status())

    async def result(self, *, timeout_ms: float = TIMEOUT_MS) -> TaskResult:
        """Wait until it has ended, in whichever way. Raises WaitTimeoutError; the task goes on all the same."""
        return await run_async(self._result(timeout_ms))

    async def await_admission(self, *, timeout_ms: float = TIMEOUT_MS) -> TaskStatus:
        """Wait until somebody works on it, or it has ended. Raises WaitTimeoutError."""
        return await run_async(self._admission(timeout_ms))

    async def cancel(self, reason: str | None = None) -> TaskStatus:
        """End it now: whoever works on it loses it. One that has ended stays as it is."""
        return await run_async(self._post("cancel", reason=reason), insist=True)

    async def join(self, subscriber_id: str, scope_id: str) -> TaskStatus:
        """Subscribe to the task, from a run. Once for each subscriber_id."""
        return await run_async(self._post("join", subscriberId=subscriber_id, scopeId=scope_id))

    async def detach(self, subscriber_id: str) -> TaskStatus:
        """Take a subscription back. A task without subscribers goes on."""
        return await run_async(self._post("detach", subscriberId=subscriber_id), insist=True)


class BlockingTaskTicket(_Ticket):
    """One task, for blocking code."""

    def status(self) -> TaskStatus:
        """As `TaskTicket.status`."""
        return run_sync(self._fetch_status())

    def result(self, *, timeout_ms: float = TIMEOUT_MS) -> TaskResult:
        """As `TaskTicket.result`."""
        return run_sync(self._result(timeout_ms))

    def await_admission(self, *, timeout_ms: float = TIMEOUT_MS) -> TaskStatus:
        """As `TaskTicket.await_admission`."""
        return run_sync(self._admission(timeout_ms))

    def cancel(self, reason: str | None = None) -> TaskStatus:
        """As `TaskTicket.cancel`."""
        return run_sync(self._post("cancel", reason=reason), insist=True)

    def join(self, subscriber_id: str, scope_id: str) -> TaskStatus:
        """As `TaskTicket.join`."""
        return run_sync(self._post("join", subscriberId=subscriber_id, scopeId=scope_id))

    def detach(self, subscriber_id: str) -> TaskStatus:
        """As `TaskTicket.detach`."""
        return run_sync(self._post("detach", subscriberId=subscriber_id), insist=True)
