"""Admission: somebody who has room asks for a task, and gets the first one that can start now, with all that it needs.

The delivery, units of pools and quotas, reserved money and the slot of a work limit are taken in one operation, or
nothing is. What was taken belongs to the run that was named. Who waits for a task waits at its node; in the log there
is an answer or none.
"""

from __future__ import annotations

from collections.abc import Hashable

from msgspec import Raw

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import Offer, Park, operation
from runstate_statemachine.primitives.queues import deliveries, dispatch
from runstate_statemachine.primitives.queues import resources as queue_resources
from runstate_statemachine.primitives.queues import state as queues
from runstate_statemachine.primitives.queues.receive_handlers import RollBackDelivery
from runstate_statemachine.schema.errors import CONCURRENCY_LIMITED, NOT_FOUND, SCOPE_CANCELLED
from runstate_statemachine.schema.types import (
    LEASE_SECONDS_DEFAULT,
    Id,
    LeaseSeconds,
    Name,
    Request,
    Response,
    WaitMs,
    time_text,
)
from runstate_statemachine.tenancy import agent_limit


class AdmitTask(Request, frozen=True):
    """include_descendants: also tasks of the runs below. wait_ms: how long to wait for one that can start."""

    scope_id: Id
    mailbox_id: Id
    holder: Name
    holder_session: Name
    lease_seconds: LeaseSeconds | None = None
    wait_ms: WaitMs = 0
    include_descendants: bool = False


class TaskAdmitted(Response, frozen=True):
    """scope_id, deadline: of the task. grants, consumptions, reservations: ids of what came with it."""

    task_id: str
    task_key: str
    message_id: str
    scope_id: str
    payload: Raw
    attempt: int
    token: str
    lease_expires_at: str
    deadline: str | None
    grants: list[str]
    consumptions: list[str]
    reservations: list[str]


def _offer(view: View, request: AdmitTask) -> Offer:
    scope = dispatch.require_run(view, request.scope_id)
    mailbox = queues.find(view, request.mailbox_id)
    offer = dispatch.offer(view, mailbox, scope.id, descendants=request.include_descendants, admission=True)
    if offer.count:
        agent_limit.require_capacity(view, request.holder, request.holder_session)
    return offer


def _waiter_group_key(request: AdmitTask) -> Hashable:
    return request.scope_id, request.mailbox_id, request.include_descendants


def _rollback_request(admitted: TaskAdmitted) -> RollBackDelivery:
    return RollBackDelivery(message_id=admitted.message_id, token=admitted.token)


@operation(
    "tasks.admit",
    "POST /tasks/admit",
    errors=(NOT_FOUND, SCOPE_CANCELLED, CONCURRENCY_LIMITED),
    events=(
        "task.started",
        "grant.acquired",
        "grant.lapsed",
        "permit.waiter-signaled",
        "allowance.consumed",
        "budget.reserved",
        "budget.released",
        "budget.reset",
    ),
    park=Park(offer=_offer, group=_waiter_group_key, rollback="messages.take-back", undo=_rollback_request),
)
def admit(context: Context, request: AdmitTask) -> TaskAdmitted | None:
    """Get the first task in order that can start now, with all that it needs; nothing if there is none.

    SCOPE_CANCELLED: the run has ended in any way.
    """
    scope = dispatch.require_run(context, request.scope_id)
    mailbox = queues.find(context, request.mailbox_id)
    task = dispatch.next_message(context, mailbox, scope.id, descendants=request.include_descendants, admission=True)
    if task is None:
        return None
    seconds = request.lease_seconds or LEASE_SECONDS_DEFAULT
    wanted, _ = dispatch.bucket_requirements(mailbox, (task.needs, task.limit_id))
    holder, session = request.holder, request.holder_session
    taken = queue_resources.take(context, wanted, scope_id=scope.id, holder=holder, session=session, seconds=seconds)
    if task.limit_id and not task.slot:
        task = deliveries.take_slot(context, task)
    task = deliveries.deliver(
        context, task, through=scope.id, holder=holder, session=session, seconds=seconds, taken=taken
    )
    assert task.lease is not None
    return TaskAdmitted(
        task_id=task.task_id,
        task_key=task.key,
        message_id=task.id,
        scope_id=task.scope_id,
        payload=Raw(task.payload),
        attempt=task.attempt,
        token=task.lease.token,
        lease_expires_at=context.lease_text(task.lease.deadline_ms),
        deadline=None if task.deadline_ms is None else time_text(task.deadline_ms),
        grants=list(taken.grants),
        consumptions=list(taken.consumptions),
        reservations=list(taken.reservations),
    )
