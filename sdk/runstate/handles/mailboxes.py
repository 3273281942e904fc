"""Mailboxes as a run uses them: durable queues of messages and tasks, which producers fill and workers empty.

    await rs.mailboxes.ensure("pages")
    await run.mailbox("pages").submit({"url": url}, key=f"page:{url}")

    async def render(data, delivery):
        await delivery.complete(result={"payload": await page(data["url"])})

    await run.mailbox("pages").consume(render, concurrency=4)

`receive` hands out whatever is next. `admit` hands out only tasks, each with all that it needs: do not use both on one
mailbox.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, TypedDict, cast

from runstate._operations.acquire import LEASE_SECONDS
from runstate._operations.deliveries import LeasedMessage, mailbox_id, receive
from runstate._operations.lease_guard import is_async
from runstate._runtime import timestamps
from runstate._runtime.loop import run_async, run_sync
from runstate._runtime.shutdown import Event
from runstate._runtime.sync_bridge import run_coroutine
from runstate._runtime.timestamps import Moment
from runstate._session.session import Space
from runstate._transport.retrying import drop_none, quote_segment
from runstate.handles.consumer import OnError, consume, handle, handle_in_thread, return_abandoned
from runstate.handles.deliveries import AdmittedWork, BlockingAdmittedWork, BlockingDelivery, Delivery
from runstate.handles.mailbox_settings import MailboxStatus
from runstate.handles.requirements import TaskRequirements
from runstate.handles.tasks import BlockingTaskTicket, TaskTicket

WAIT_MS = 20_000  # for which a consumer lets the cluster hold a question in vain
SHUTDOWN_SECONDS = 30.0


class Sent(TypedDict):
    """created: false when there was one with the same work key."""

    messageId: str
    state: str
    created: bool


class _Mailbox:
    """What both colours ask for, on the private loop."""

    def __init__(self, space: Space, scope_id: str, name: str | None = None, mailbox_id: str | None = None) -> None:
        """One of name and mailbox_id."""
        self._space = space
        self._name = name
        self._id = mailbox_id
        self.scope_id = scope_id

    async def _resolve_id(self) -> str:
        return self._id if self._id is not None else await mailbox_id(self._space, str(self._name))

    async def _send(self, data: Any, deadline: Moment | None, **more: Any) -> Sent:
        more["deadline"] = timestamps.to_rfc3339(deadline, "deadline")
        body = {"scopeId": self.scope_id, "payload": data, **drop_none(**more)}
        path = f"/mailboxes/{quote_segment(await self._resolve_id())}/messages"
        return cast(Sent, (await self._space.request("POST", path, body)).body)

    async def _submit(self, task_input: Any, key: str, deadline: Moment | None, **more: Any) -> str:
        body = {
            "scopeId": self.scope_id,
            "mailboxId": await self._resolve_id(),
            "taskKey": key,
            "input": task_input,
            **drop_none(deadline=timestamps.to_rfc3339(deadline, "deadline"), **more),
        }
        return str((await self._space.request("POST", "/tasks", body)).body["taskId"])

    async def _receive(
        self, admission: bool, lease_seconds: int, wait_ms: float, descendants: bool
    ) -> LeasedMessage | None:
        return await receive(
            self._space,
            self.scope_id,
            await self._resolve_id(),
            admission=admission,
            lease_seconds=lease_seconds,
            wait_ms=wait_ms,
            descendants=descendants,
        )

    async def _fetch_status(self) -> MailboxStatus:
        path = f"/mailboxes/{quote_segment(await self._resolve_id())}"
        return cast(MailboxStatus, (await self._space.request("GET", path)).body)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._space, self.scope_id, self._name, self._id)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._name or self._id!r}>"


class MailboxRef(_Mailbox):
    """A mailbox as one run uses it, for asynchronous code."""

    async def send(
        self,
        data: Any,
        *,
        work_key: str | None = None,
        deadline: Moment | None = None,
        priority: int | None = None,
        delay_seconds: int | None = None,
    ) -> Sent:
        """Put in a message, of which nobody awaits a result. data: any JSON value, at most 64 KiB.

        work_key: the same one in this run is the same message. deadline: after which nobody gets it.
        priority: the highest goes first; 0 by default. delay_seconds: until somebody can get it.
        Raises ConflictError (code BACKLOG_FULL) when the mailbox takes no more now, StoppedError when the run is over.
        """
        call = self._send(data, deadline, workKey=work_key, priority=priority, delaySeconds=delay_seconds)
        return await run_async(call)

    async def submit(
        self,
        input: Any,
        *,
        key: str,
        deadline: Moment | None = None,
        subscriber_id: str | None = None,
        requirements: TaskRequirements | None = None,
        work_limit: str | None = None,
        priority: int | None = None,
        delay_seconds: int | None = None,
    ) -> TaskTicket:
        """Put in a task, which has one durable result. key: the same one in this run is the same task, also a done one.

        input: any JSON value, at most 64 KiB. subscriber_id: of who wants the result, to be told apart from others.
        requirements: what it takes before it begins, if workers `admit`; by default what the mailbox says.
        work_limit: name of one in this run or above it. The rest, and what it raises, is as of `send`.
        """
        call = self._submit(
            input,
            key,
            deadline,
            subscriberId=subscriber_id,
            requirements=requirements,
            workLimit=work_limit,
            priority=priority,
            delaySeconds=delay_seconds,
        )
        return TaskTicket(self._space, await run_async(call))

    async def status(self) -> MailboxStatus:
        """The mailbox as it is now, with what it holds of all runs."""
        return await run_async(self._fetch_status())

    async def receive(
        self, *, wait_ms: float = 0, lease_seconds: int = LEASE_SECONDS, include_descendants: bool = False
    ) -> Delivery | None:
        """The next message or task of this run, or None when there is none.

        wait_ms: for how long to wait for one, at most 30,000. lease_seconds: 1 to 3600, after which somebody else gets
        it unless it is renewed. include_descendants: also from the runs below this one.
        Raises StoppedError when the run has ended.
        """
        call = self._receive(False, lease_seconds, wait_ms, include_descendants)
        received = await run_async(call, return_abandoned)
        return None if received is None else Delivery(received)

    async def admit(
        self, *, lease_seconds: int = LEASE_SECONDS, wait_ms: float = 0, include_descendants: bool = False
    ) -> AdmittedWork | None:
        """The first task that can begin now, with all that it needs; None when there is none. Arguments as of
        `receive`."""
        call = self._receive(True, lease_seconds, wait_ms, include_descendants)
        received = await run_async(call, return_abandoned)
        if received is None:
            return None
        return AdmittedWork(TaskTicket(self._space, received.message["taskId"]), Delivery(received))

    async def consume(
        self,
        handler: Callable[[Any, Delivery], object],
        *,
        concurrency: int = 1,
        lease_seconds: int = LEASE_SECONDS,
        wait_ms: float = WAIT_MS,
        shutdown_timeout: float = SHUTDOWN_SECONDS,
        stop_event: Event | None = None,
        on_error: OnError | None = None,
        admit: bool = False,
        include_descendants: bool = False,
    ) -> None:
        """Call `handler(data, delivery)` for one message or task after the other, until the run ends.

        Each is renewed while its handler runs, and done when that returns; with a result, if the handler has completed
        it with one. When the handler raises it is left to another attempt, after `on_error(error, delivery)`, which may
        reject it instead. When it is lost the handler is cancelled. A plain function runs in a thread.
        concurrency: how many at once. stop_event: an event of asyncio or threading that ends it: handlers then have
        shutdown_timeout seconds, and what is left is handed back. admit: take only tasks, each with what it needs.
        """
        await consume(
            lambda: self._receive(admit, lease_seconds, wait_ms, include_descendants),
            lambda received: handle(received, handler, on_error),
            concurrency=concurrency,
            shutdown_timeout=shutdown_timeout,
            stop_event=stop_event,
        )


class BlockingMailboxRef(_Mailbox):
    """A mailbox as one run uses it, for blocking code."""

    def send(
        self,
        data: Any,
        *,
        work_key: str | None = None,
        deadline: Moment | None = None,
        priority: int | None = None,
        delay_seconds: int | None = None,
    ) -> Sent:
        """As `MailboxRef.send`."""
        return run_sync(self._send(data, deadline, workKey=work_key, priority=priority, delaySeconds=delay_seconds))

    def submit(
        self,
        input: Any,
        *,
        key: str,
        deadline: Moment | None = None,
        subscriber_id: str | None = None,
        requirements: TaskRequirements | None = None,
        work_limit: str | None = None,
        priority: int | None = None,
        delay_seconds: int | None = None,
    ) -> BlockingTaskTicket:
        """As `MailboxRef.submit`."""
        call = self._submit(
            input,
            key,
            deadline,
            subscriberId=subscriber_id,
            requirements=requirements,
            workLimit=work_limit,
            priority=priority,
            delaySeconds=delay_seconds,
        )
        return BlockingTaskTicket(self._space, run_sync(call))

    def status(self) -> MailboxStatus:
        """As `MailboxRef.status`."""
        return run_sync(self._fetch_status())

    def receive(
        self, *, wait_ms: float = 0, lease_seconds: int = LEASE_SECONDS, include_descendants: bool = False
    ) -> BlockingDelivery | None:
        """As `MailboxRef.receive`."""
        received = run_sync(self._receive(False, lease_seconds, wait_ms, include_descendants), return_abandoned)
        return None if received is None else BlockingDelivery(received)

    def admit(
        self, *, lease_seconds: int = LEASE_SECONDS, wait_ms: float = 0, include_descendants: bool = False
    ) -> BlockingAdmittedWork | None:
        """As `MailboxRef.admit`."""
        received = run_sync(self._receive(True, lease_seconds, wait_ms, include_descendants), return_abandoned)
        if received is None:
            return None
        task = BlockingTaskTicket(self._space, received.message["taskId"])
        return BlockingAdmittedWork(task, BlockingDelivery(received))

    def consume(
        self,
        handler: Callable[[Any, Any], object],
        *,
        concurrency: int = 1,
        lease_seconds: int = LEASE_SECONDS,
        wait_ms: float = WAIT_MS,
        shutdown_timeout: float = SHUTDOWN_SECONDS,
        stop_event: Event | None = None,
        on_error: OnError | None = None,
        admit: bool = False,
        include_descendants: bool = False,
    ) -> None:
        """As `MailboxRef.consume`, with each call of the handler in a thread of its own.

        The handler gets a BlockingDelivery and has to look at its `signal`, since it cannot be cancelled. An
        `async def` handler runs in a loop of this thread and gets a Delivery. What a plain one gives to await, as a
        lambda around a coroutine function does, is awaited in that loop too.
        """
        work: Callable[[LeasedMessage], Coroutine[Any, Any, None]]
        if is_async(handler):
            work = lambda received: handle(received, handler, on_error)  # noqa: E731
        else:
            work = partial(handle_in_thread, handler=handler, on_error=on_error)
        run_coroutine(
            consume(
                lambda: self._receive(admit, lease_seconds, wait_ms, include_descendants),
                work,
                concurrency=concurrency,
                shutdown_timeout=shutdown_timeout,
                stop_event=stop_event,
            )
        )
