"""A delivery is one attempt at a message or task. The worker holds it under a lease, then completes or fails it.

A delivery is renewed automatically only inside `async with` or `consume`. Otherwise call `renew` before the lease
expires. At the end of an `async with` block, the delivery is completed, or retried if the block raised.

Example:
    work = await run.mailbox("pages").admit(lease_seconds=60)
    if work is not None:
        async with work.delivery as delivery:
            await delivery.complete(result={"payload": await render(delivery.data["url"])})
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from types import TracebackType
from typing import Any, Self, TypedDict

from runstate._core.runtime.frame_leases import FrameLease
from runstate._core.runtime.loop import run_async, run_sync
from runstate._core.session.lease import LeaseState
from runstate._core.work.deliveries import LeasedMessage, format_error
from runstate._core.work.lease_guard import LeaseGuard
from runstate.errors import LeaseLostError
from runstate.handles.tasks import BlockingTaskTicket, TaskTicket


class Resources(TypedDict):
    """The resources that the cluster acquired for an admitted task.

    Attributes:
        grants: IDs of pool grants, which last as long as the delivery.
        consumptions: IDs of quota consumptions, which are never refunded.
        reservations: IDs of budget reservations. Each lasts until it is settled or voided, and expires at most an hour
            after the delivery, or with a lease that is lost.
    """

    grants: list[str]
    consumptions: list[str]
    reservations: list[str]


def _describe(error: BaseException | str | None) -> str | None:
    return None if error is None else format_error(error)


class DeliveryView(LeaseState):
    """The attributes of a delivery, shared by the async and blocking forms.

    Attributes:
        id: The message's ID.
        data: The message's payload or the task's input.
        attempt: The attempt number, starting at 1.
        scope_id: The ID of the run that the message belongs to.
        deadline: When the message expires (RFC 3339), or `None`.
        task_id, task_key: The task's ID and key, or `None` for a plain message.
        resources: The resources of an admitted task. The lists are empty for a delivery from `receive`.
    """

    _identified_by = ("id",)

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

    async def _retry(self, delay_seconds: int | None, error: str | None) -> None:
        with suppress(LeaseLostError):
            await self._received.finish("nack", retry=True, delaySeconds=delay_seconds, error=error)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._lease.label} attempt {self.attempt}>"


class Delivery(DeliveryView):
    """A message or task that this worker holds under a lease."""

    async def complete(self, result: Mapping[str, Any] | None = None) -> None:
        """Mark the delivery as successful. Does nothing if it was already completed, retried or rejected.

        Args:
            result: The task's result, as `{"payload": value}`. The value must be JSON of at most 64 KiB.

        Raises:
            LeaseLostError: The lease was lost, so another worker may have the delivery. If that happened during
                this call, because the cluster was away, the client keeps trying to record the result.
        """
        await run_async(self._received.complete(result), shield=True)

    async def retry(self, delay_seconds: int | None = None, error: BaseException | str | None = None) -> None:
        """Fail this attempt and return the message or task to the queue.

        After the queue's last attempt, a task becomes `FAILED` and a message becomes a dead letter. Does nothing if the
        lease was lost or the delivery has already ended.

        Args:
            delay_seconds: The delay before the next attempt. Defaults to the queue's retry delay.
            error: The cause, which the cluster records as the last error.
        """
        await run_async(self._retry(delay_seconds, _describe(error)), shield=True)

    async def reject(self, error: BaseException | str | None = None) -> None:
        """Fail permanently, without another attempt. A task becomes `FAILED` and a message becomes a dead letter.

        Args:
            error: The cause, which the cluster records in the failure reason.

        Raises:
            LeaseLostError: The lease was lost.
        """
        await run_async(self._received.finish("nack", retry=False, error=_describe(error)), shield=True)

    async def renew(self, lease_seconds: int | None = None) -> None:
        """Extend the lease, and that of any slots admitted with the task.

        Args:
            lease_seconds: The new duration, counted from now. Defaults to the current duration.

        Raises:
            LeaseLostError: The lease was lost.
        """
        await run_async(self._received.space.leases.renew(self._lease, lease_seconds))

    async def __aenter__(self) -> Self:
        self._lease.raise_if_lost()
        self._received.start()
        self._block = LeaseGuard(self._lease)
        self._hold = FrameLease(self._lease)
        self._hold.__enter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._hold.__exit__()
        loss = self._lease.lost_error() if self._block.leave(kind) else None
        failure = error if loss is None else loss
        if failure is None:
            await run_async(self._received.complete(), shield=True)
            return
        await run_async(self._received.give_up(failure), shield=True)
        if loss is not None:
            raise loss from loss.__cause__


class BlockingDelivery(DeliveryView):
    """Blocking version of `Delivery`. A thread cannot be cancelled, so long-running work must check `signal`."""

    def complete(self, result: Mapping[str, Any] | None = None) -> None:
        """Mark the delivery as successful. See `Delivery.complete`."""
        run_sync(self._received.complete(result), shield=True)

    def retry(self, delay_seconds: int | None = None, error: BaseException | str | None = None) -> None:
        """Fail this attempt and return the message or task to the queue. See `Delivery.retry`."""
        run_sync(self._retry(delay_seconds, _describe(error)), shield=True)

    def reject(self, error: BaseException | str | None = None) -> None:
        """Fail permanently, without another attempt. See `Delivery.reject`."""
        run_sync(self._received.finish("nack", retry=False, error=_describe(error)), shield=True)

    def renew(self, lease_seconds: int | None = None) -> None:
        """Extend the lease, and that of any slots admitted with the task. See `Delivery.renew`."""
        run_sync(self._received.space.leases.renew(self._lease, lease_seconds))

    def __enter__(self) -> Self:
        self._lease.raise_if_lost()
        self._received.start()
        self._hold = FrameLease(self._lease)
        self._hold.__enter__()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._hold.__exit__()
        loss = self._lease.lost_error() if error is None and self._lease.is_lost else None
        failure = error if loss is None else loss
        if failure is None:
            run_sync(self._received.complete(), shield=True)
            return
        run_sync(self._received.give_up(failure), shield=True)
        if loss is not None:
            raise loss from loss.__cause__


@dataclass(frozen=True)
class AdmittedWork:
    """A task that was admitted together with the resources it requires. Returned by `MailboxRef.admit`.

    Attributes:
        task: A handle for the task, as its producer has.
        delivery: This worker's attempt at the task.
    """

    task: TaskTicket
    delivery: Delivery

    @property
    def attempt(self) -> int:
        """The attempt number, starting at 1."""
        return self.delivery.attempt

    @property
    def resources(self) -> Resources:
        """The resources that the cluster acquired for the task."""
        return self.delivery.resources


@dataclass(frozen=True)
class BlockingAdmittedWork:
    """Blocking version of `AdmittedWork`."""

    task: BlockingTaskTicket
    delivery: BlockingDelivery

    @property
    def attempt(self) -> int:
        """The attempt number, starting at 1."""
        return self.delivery.attempt

    @property
    def resources(self) -> Resources:
        """The resources that the cluster acquired for the task."""
        return self.delivery.resources
