"""A task has one stored result, however many attempts it takes. A ticket is a handle for reading that result.

A ticket holds only the task's ID, so `run.task(id)` recreates it after a restart or in another process.

Example:
    ticket = await run.mailbox("pages").submit({"url": url}, key=f"page:{url}")
    result = await ticket.result(timeout_ms=60_000)
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Any, TypedDict, cast

from runstate._core.runtime.blocking import Blocking, blocking, run_call
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none, quote_segment
from runstate._core.waits import deadlocks
from runstate._core.waits.long_poll import poll_while
from runstate.errors import TimeoutError

TIMEOUT_MS = 30_000
_UNFINISHED = ("PENDING", "RUNNING")


class UnitsRequirement(TypedDict):
    """A requirement for slots of a pool or units of a quota.

    Attributes:
        name: The name of the pool or quota.
        units: The number of slots or units.
    """

    name: str
    units: int


class _Named(TypedDict):
    name: str


class BudgetRequirement(_Named, total=False):
    """A requirement for a budget reservation. Set either `reserve` or `reserveMinor`.

    Attributes:
        name: The budget's name.
        reserve: The exact amount in major units, such as `"0.004"`.
        reserveMinor: The amount in minor units, such as `"250"` for 2.50 at scale 2.
    """

    reserve: str
    reserveMinor: str


class TaskRequirements(TypedDict, total=False):
    """The resources that admission acquires atomically with a task. The task waits until all are available.

    Attributes:
        pools: Up to 4 pools, whose slots are held for the duration of the delivery.
        quotas: Up to 4 quotas, whose units are consumed at admission.
        budgets: Up to 2 budgets, from which money is reserved at admission.
    """

    pools: list[UnitsRequirement]
    quotas: list[UnitsRequirement]
    budgets: list[BudgetRequirement]


class TaskResult(TypedDict):
    """The final state of a task.

    Attributes:
        state: `SUCCEEDED`, `FAILED`, `CANCELLED` or `EXPIRED`.
        outcome: The payload that the worker recorded, or `None`.
        reason: Why the task ended, if it did not succeed.
    """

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
    """The state of a task. Times are in RFC 3339 format.

    Attributes:
        state: `PENDING`, `RUNNING`, or one of the final states of `TaskResult`.
        attempt: The number of the current or last attempt, or 0 before the first.
        holder, leaseExpiresAt: The worker and the expiry of its lease. Present while the task is `RUNNING`.
        delayedUntil: The earliest start. Present while the task is delayed.
        lastError: The error of the last failed attempt.
        outcome, outcomeReason, endedAt: The result, or the reason for having none, and the time. Set when the task
            ends.
        label, generation: A short form of the input, and 1 plus the number of times the task's key was retried.
        retriedAs, retryOf: The IDs of the next and the previous generation.
        input, traceback: The input of a failed or cancelled task, and the worker's traceback of the last error.
        partition, perPartition: The task's partition, and how many tasks of it may run at once.
        postponed: Present while the task is paused.
        lastEvent: The latest event that its handler has emitted, with `eventId`, `type`, `createdAt` and `data`.
        parentId: The first generation of the task whose handler sent this one.
        waitsFor: The `messages`, `tasks` and `groups` that it waits for.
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
    label: str
    generation: int
    parentId: str
    waitsFor: dict[str, Any]
    retriedAs: str
    retryOf: str
    input: Any
    traceback: str
    partition: str
    perPartition: int
    postponed: bool
    lastEvent: dict[str, Any]


class TaskTicket:
    """A handle for one task.

    Attributes:
        id: The task's ID.
    """

    _identified_by = ("id",)

    def __init__(self, space: Space, task_id: str) -> None:
        self._space = space
        self.id = task_id

    async def status(self) -> TaskStatus:
        """Return the task's current status."""
        return await run_call(self._fetch_status())

    async def result(self, *, timeout_ms: float = TIMEOUT_MS) -> TaskResult:
        """Wait until the task ends, and return its final state. A failed task is returned, not raised.

        Args:
            timeout_ms: The maximum time to wait, in milliseconds.

        Raises:
            TimeoutError: The task did not end within `timeout_ms`. It is not cancelled.
        """
        return await run_call(self._result(timeout_ms))

    async def await_admission(self, *, timeout_ms: float = TIMEOUT_MS) -> TaskStatus:
        """Wait until a worker starts the task or it ends, and return its status.

        Args:
            timeout_ms: The maximum time to wait, in milliseconds.

        Raises:
            TimeoutError: The task is still pending after `timeout_ms`.
        """
        return await run_call(self._admission(timeout_ms))

    async def cancel(self, reason: str | None = None) -> TaskStatus:
        """Cancel the task, and return its status. Does nothing if it has already ended.

        A worker that is running the task loses its lease.

        Args:
            reason: The reason to record.
        """
        return await run_call(self._post("cancel", reason=reason), shield=True)

    async def wake(self) -> TaskStatus:
        """End the task's delay, and return its status.

        If the task is running, the delay with which that attempt ends is skipped. A ready or ended task is unchanged.
        """
        return await run_call(self._post("wake"))

    async def join(self, subscriber_id: str, scope_id: str) -> TaskStatus:
        """Subscribe to the task, and return its status.

        Args:
            subscriber_id: Identifies the subscriber. Joining again with the same ID does not count twice.
            scope_id: The ID of the subscriber's run.
        """
        return await run_call(self._post("join", subscriberId=subscriber_id, scopeId=scope_id))

    async def detach(self, subscriber_id: str) -> TaskStatus:
        """Remove a subscriber, and return the task's status. The task continues even without subscribers."""
        return await run_call(self._post("detach", subscriberId=subscriber_id), shield=True)

    async def _fetch_status(self) -> TaskStatus:
        return cast(TaskStatus, (await self._space.request("GET", f"/tasks/{quote_segment(self.id)}")).body)

    async def _post(self, action: str, **body: Any) -> TaskStatus:
        reply = await self._space.request("POST", f"/tasks/{quote_segment(self.id)}/{action}", drop_none(**body))
        return cast(TaskStatus, reply.body)

    async def _wait(
        self, waits: Callable[[Mapping[str, Any]], bool], timeout_ms: float, what: str, **query: Any
    ) -> TaskStatus:
        until = asyncio.get_running_loop().time() + timeout_ms / 1000
        found = await poll_while(self._space, f"/tasks/{quote_segment(self.id)}", waits, until, **query)
        if waits(found):
            text = (
                f"task {self.id} has not {what} within {timeout_ms:g} ms. "
                "Check that a worker consumes its queue, then wait again or raise timeout_ms=."
            )
            raise TimeoutError(text, code="WAIT_TIMEOUT")
        return cast(TaskStatus, found)

    async def _result(self, timeout_ms: float) -> TaskResult:
        with deadlocks.waiting(self._space, {"taskId": self.id}, timeout_ms / 1000):
            found = await self._wait(lambda task: task["state"] in _UNFINISHED, timeout_ms, "ended")
        return {"state": found["state"], "outcome": found.get("outcome"), "reason": found.get("outcomeReason")}

    async def _admission(self, timeout_ms: float) -> TaskStatus:
        return await self._wait(lambda task: task["state"] == "PENDING", timeout_ms, "started", started="true")

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._space, self.id)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id}>"


class BlockingTaskTicket(Blocking[TaskTicket]):
    """Blocking version of `TaskTicket`."""

    id: str

    status = blocking(TaskTicket.status)
    result = blocking(TaskTicket.result)
    await_admission = blocking(TaskTicket.await_admission)
    cancel = blocking(TaskTicket.cancel)
    wake = blocking(TaskTicket.wake)
    join = blocking(TaskTicket.join)
    detach = blocking(TaskTicket.detach)
