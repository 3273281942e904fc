"""Deliveries: a message or task that this worker has for a while, and hands back with a result, or for another attempt.

    work = await run.mailbox("pages").admit(lease_seconds=60)
    await work.delivery.complete(result={"payload": {"bytes": 512}})

It is leased, and renewed only when asked to be. As a context manager it is renewed by itself, and handed back at the
end of the block: done, or for another attempt if the block raises.

    async with work.delivery:
        await work.delivery.complete(result={"payload": await render(work.delivery.data["url"])})
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass
from types import TracebackType
from typing import Any, TypedDict, TypeVar

from runstate._operations.deliveries import LeasedMessage, format_error
from runstate._operations.lease_guard import LeaseGuard
from runstate._runtime.loop import run_async, run_sync
from runstate._session.lease import HoldView
from runstate.handles.tasks import BlockingTaskTicket, TaskTicket

D = TypeVar("D", bound="Delivery")
B = TypeVar("B", bound="BlockingDelivery")


class Resources(TypedDict):
    """What came with an admitted task: ids of grants of pools, of units taken of quotas, of reserved money.

    Grants live as long as the delivery. Units are spent. Money stays reserved until it is settled or voided, at most
    for an hour after the delivery.
    """

    grants: list[str]
    consumptions: list[str]
    reservations: list[str]


class DeliveryView(HoldView):
    """What both colours of a delivery tell of it.

    data: what was sent or submitted. attempt: how often it was delivered, this time included. scope_id: of the run that
    it belongs to. deadline: when it expires, RFC 3339. task_id, task_key: None for a plain message.
    resources: of an admitted task; empty lists for what was received.
    """

    def __init__(self, received: LeasedMessage) -> None:
        super().__init__(received.lease)
        message = received.message
        self._received = received
        self.id: str = message["id"]
        self.data: Any = message["payload"]
        self.attempt: int = message["attempt"]
        self.scope_id: str = message["scopeId"]
        self.deadline: str | None = message["deadline"]
        self.task_id: str | None = message.get("taskId")
        self.task_key: str | None = message.get("taskKey")
        self.resources: Resources = {
            "grants": message.get("grants", []),
            "consumptions": message.get("consumptions", []),
            "reservations": message.get("reservations", []),
        }

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._lease.label} attempt {self.attempt}>"


class Delivery(DeliveryView):
    """A message or task to work on, for asynchronous code."""

    async def complete(self, result: Mapping[str, Any] | None = None) -> None:
        """Hand it back as done. result: of a task, `{"payload": <any JSON value, at most 64 KiB>}`.

        Raises LeaseLostError when somebody else may have it by now: the result was not recorded. What was handed back
        already stays as it is.
        """
        await run_async(self._received.complete(result), insist=True)

    async def retry(self, delay_seconds: int | None = None, error: BaseException | str | None = None) -> None:
        """Leave it to another attempt; after the last one that the mailbox allows, a task has failed.

        delay_seconds: until then; by default what the mailbox says. error: why, for those who look at the task.
        Of one that was lost or handed back already: nothing.
        """
        said = None if error is None else format_error(error)
        await run_async(self._received.retry(delaySeconds=delay_seconds, error=said), insist=True)

    async def reject(self, error: BaseException | str | None = None) -> None:
        """Let it fail for good, with no other attempt. error: why. Raises LeaseLostError."""
        said = None if error is None else format_error(error)
        await run_async(self._received.finish("nack", retry=False, error=said), insist=True)

    async def renew(self, lease_seconds: int | None = None) -> None:
        """Keep it for as long again from now on, or for lease_seconds, with the slots that came with it.

        Raises LeaseLostError.
        """
        await run_async(self._received.renew(lease_seconds))

    async def __aenter__(self: D) -> D:
        try:
            await run_async(self._received.start_renewing())
        except asyncio.CancelledError as error:  # there will be no __aexit__
            await run_async(self._received.give_up(error), insist=True)
            raise
        self._block = LeaseGuard(self._lease)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        loss = self._lease.lost_error() if self._block.leave(kind) else None
        failure = error if loss is None else loss
        if failure is None:
            await run_async(self._received.complete(), insist=True)
            return
        if self._received.from_consumer and self._block.cancelled:
            self._received.interrupt()
        await run_async(self._received.give_up(failure), insist=True)
        if loss is not None:
            raise loss from loss.__cause__


class BlockingDelivery(DeliveryView):
    """A message or task to work on, for blocking code, which has to look at `signal` in long work."""

    def complete(self, result: Mapping[str, Any] | None = None) -> None:
        """As `Delivery.complete`."""
        run_sync(self._received.complete(result), insist=True)

    def retry(self, delay_seconds: int | None = None, error: BaseException | str | None = None) -> None:
        """As `Delivery.retry`."""
        said = None if error is None else format_error(error)
        run_sync(self._received.retry(delaySeconds=delay_seconds, error=said), insist=True)

    def reject(self, error: BaseException | str | None = None) -> None:
        """As `Delivery.reject`."""
        said = None if error is None else format_error(error)
        run_sync(self._received.finish("nack", retry=False, error=said), insist=True)

    def renew(self, lease_seconds: int | None = None) -> None:
        """As `Delivery.renew`."""
        run_sync(self._received.renew(lease_seconds))

    def __enter__(self: B) -> B:
        try:
            run_sync(self._received.start_renewing())
        except Exception:
            raise
        except BaseException as error:  # Ctrl-C, and there will be no __exit__
            run_sync(self._received.give_up(error), insist=True)
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        loss = self._lease.lost_error() if error is None and self._lease.is_lost else None
        failure = error if loss is None else loss
        if failure is None:
            run_sync(self._received.complete(), insist=True)
            return
        run_sync(self._received.give_up(failure), insist=True)
        if loss is not None:
            raise loss from loss.__cause__


@dataclass(frozen=True)
class AdmittedWork:
    """A task with all that it needs. task: as its producer sees it."""

    task: TaskTicket
    delivery: Delivery

    @property
    def attempt(self) -> int:
        """How often it was delivered, this time included."""
        return self.delivery.attempt

    @property
    def resources(self) -> Resources:
        """What came with it."""
        return self.delivery.resources


@dataclass(frozen=True)
class BlockingAdmittedWork:
    """As `AdmittedWork`, for blocking code."""

    task: BlockingTaskTicket
    delivery: BlockingDelivery

    @property
    def attempt(self) -> int:
        """As `AdmittedWork.attempt`."""
        return self.delivery.attempt

    @property
    def resources(self) -> Resources:
        """As `AdmittedWork.resources`."""
        return self.delivery.resources
