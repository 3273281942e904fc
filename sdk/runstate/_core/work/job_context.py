"""The context of the delivery whose handler is running. A consumer creates it, and the handler's calls look it up.

It connects those calls to the attempt. They end when it is cancelled, timed out or replaced, and they reopen earlier
failures if it works for a retry.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from datetime import datetime
from enum import Enum, IntEnum, auto
from typing import Any, Protocol
from weakref import WeakSet

from runstate._core.runtime import frame_leases
from runstate._core.runtime.signals import Callback, Removal, Signal
from runstate._core.session.lease import Lease
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none
from runstate._core.work.lease_guard import LeaseGuard
from runstate.errors import LeaseLostError, RunstateError, StoppedError

JOB: ContextVar[JobContext | None] = ContextVar("runstate_job", default=None)
_IN_JOB_WAIT = ContextVar("runstate_in_job_wait", default=False)
# Marks the work that a job has submitted to a thread pool. Unlike a task, it leaves its job when that has ended.
POOL_JOB: ContextVar[JobContext | None] = ContextVar("runstate_pool_job", default=None)


class State(IntEnum):
    """The state of a delivery. It only moves forward, and may skip states."""

    RECEIVED = auto()  # the lease expires unless the holder renews it
    RUNNING = auto()  # the lease is renewed automatically
    FINISHING = auto()  # the consumer's handler has returned, so its slot is free once the completion is sent
    PREEMPTED = auto()  # the work is not to blame if it ends now, so `give_up` uses no attempt
    ENDED = auto()


class EndReason(Enum):
    """Why an attempt was aborted."""

    CANCELLED = auto()  # by a caller
    NOT_NEEDED = auto()  # its gather has enough results
    RUN_ENDED = auto()
    DEADLINE_PASSED = auto()
    REPLACED = auto()  # its lease was lost, so another attempt follows
    BY_WORKER = auto()  # at the queue's timeout


class Delivery(Protocol):
    """A `LeasedMessage`."""

    space: Space
    message: Mapping[str, Any]
    lease: Lease
    queue_id: str
    state: State

    @property
    def is_reporting(self) -> bool: ...

    def advance(self, state: State) -> State: ...


class Slots(Protocol):
    """The `Intake` that counts a delivery's slot."""

    def vacate(self, received: Any, reason: object, vacated: bool) -> None: ...

    def release(self, received: Any) -> None: ...


class BlockingCall(Protocol):
    """The `CallHooks` of a call."""

    def time_out(self, error: RunstateError) -> None: ...


class OnceKey(Protocol):
    """A `HeldKey`."""

    lease: Lease

    async def release(self) -> None: ...


class Resource(Protocol):
    """A `Lease` or a `Bill`."""

    @property
    def ended(self) -> bool: ...


class KeyRules(Protocol):
    """The `Origin` of a history."""

    @property
    def keys_sends_by_input(self) -> bool: ...

    @property
    def keys_once_by_arguments(self) -> bool: ...

    @property
    def shares_named_gathers(self) -> bool: ...

    @property
    def may_send_lossy_inputs(self) -> bool: ...

    @property
    def may_catch_refused_jobs(self) -> bool: ...


class _CurrentKeyRules:
    """Those of a job without a history."""

    keys_sends_by_input = False
    keys_once_by_arguments = False
    shares_named_gathers = False
    may_send_lossy_inputs = False
    may_catch_refused_jobs = False


class JobContext:
    """One attempt at a job or message. While its handler runs, only these methods advance the delivery.

    Attributes:
        delivery: The delivery.
        unpaid: The unpaid bills of all handlers of its consumer. Changed on the private loop only.
        signal: Set when the attempt is cancelled, timed out or replaced. Its reason says which.
        once_keys: The keys that its calls have acquired, and may still hold.
        blocking_calls: The handler's blocking calls and streams. A thread cannot be cancelled, so a timeout ends them.
        own_runs: The runs that the handler can finish only together with its attempt.
        finished_runs: Those that it has finished.
        resources: The claims, slots and reservations that its calls have acquired, and may still hold.
        other_waits: The number of its calls that wait for something other than jobs, such as a timer.
        fails_at_cap: Whether its queue has `fail_at_cap=True`.
        streams: Whether its queue has `stream=True`.
        remedy: What the job's error should add if the handler's own error fails the attempt, or "".
        origin: The rules under which the job began. They also apply to its unrecorded calls, such as those in `once`.
    """

    def __init__(self, delivery: Delivery, slots: Slots, unpaid: set[Any]) -> None:
        self.delivery = delivery
        self.unpaid = unpaid
        self.signal = _EndSignal(delivery.lease)
        self.once_keys: WeakSet[OnceKey] = WeakSet()
        self.blocking_calls: set[BlockingCall] = set()
        self.own_runs: frozenset[str] = frozenset()
        self.finished_runs: list[str] = []
        self.resources: WeakSet[Resource] = WeakSet()
        self.other_waits = 0
        self.fails_at_cap = False
        self.streams = False
        self.remedy = ""
        self.origin: KeyRules = _CurrentKeyRules()
        self._slots = slots
        self._refused: set[Lease] = set()
        self._reopened: set[tuple[str, str]] = set()

    # ------------------------------------------------------------------ the delivery and its slot

    def note_returned(self) -> None:
        """Record that the handler has returned, so that its slot is free as soon as the completion is sent."""
        self.delivery.advance(State.FINISHING)

    def preempt(self) -> bool:
        """Let the delivery go back without using an attempt. Return whether that cuts its handler short."""
        return self.delivery.advance(State.PREEMPTED) < State.FINISHING and not self.delivery.is_reporting

    @property
    def is_aborted(self) -> bool:
        return self.delivery.state >= State.PREEMPTED or self.has_ended

    def time_out(self, error: RunstateError) -> None:
        """End the attempt. This cancels an async handler, and sets the signal of a synchronous one."""
        self.delivery.lease.lose(error)
        for call in list(self.blocking_calls):
            call.time_out(error)

    def vacate_slot(self, reason: object, vacated: bool) -> None:
        """Add or remove a reason for which another delivery may use the slot."""
        self._slots.vacate(self.delivery, reason, vacated)

    @property
    def holds_resources(self) -> bool:
        return not all(each.ended for each in list(self.resources))

    @property
    def is_releasing(self) -> bool:
        """Whether its code waits for the reply to the release of a claim or slot."""
        return any(isinstance(each, Lease) and each.finishing for each in list(self.resources))

    def release_slot(self) -> None:
        self._slots.release(self.delivery)

    # ------------------------------------------------------------------ the end of the attempt

    @property
    def has_ended(self) -> bool:
        """Whether the attempt was ended from outside. One that returned or raised in time was not."""
        return self.delivery.lease.is_lost

    @property
    def was_replaced(self) -> bool:
        return (end := self.signal.end()) is not None and end[0] is EndReason.REPLACED

    @property
    def was_cancelled(self) -> bool:
        """Whether the job itself has ended, and not only this attempt or a run."""
        reasons = (EndReason.CANCELLED, EndReason.NOT_NEEDED, EndReason.DEADLINE_PASSED)
        return (end := self.signal.end()) is not None and end[0] in reasons

    def refusal(self) -> RunstateError:
        """Return the error for a call of an attempt that has ended, and note the leases under which it was made."""
        self._refused.update(frame_leases.inherited_leases())
        reason, cause = self.signal.end() or parse_end(LeaseLostError("its lease could not be renewed in time"))
        kind = StoppedError if reason is EndReason.RUN_ENDED else LeaseLostError
        error = kind(f"{self.delivery.lease.label} must stop: {cause}")
        error.__cause__ = cause
        return error

    def was_refused_under(self, lease: Lease) -> bool:
        """Return whether the work under a lease got a `refusal`, so that its result may be incomplete."""
        return lease in self._refused

    # ------------------------------------------------------------------ retries

    @property
    def is_restart(self) -> bool:
        """Whether a handler may have started this job before."""
        job = self.delivery.message
        return "redelivered" in job or "retryOf" in job or job["attempt"] > 1

    @property
    def retry_fields(self) -> dict[str, Any]:
        """The request fields with which a retry passes on to another job."""
        return drop_none(retriedAt=self.delivery.message.get("retriedAt"))

    @property
    def inherits_refusals(self) -> bool:
        """Whether a budget's refusal of another job counts as its own, once it has received that job's failure."""
        return self.fails_at_cap and not self.origin.may_catch_refused_jobs

    def reopens_job(self, task: Mapping[str, Any]) -> bool:
        """Return whether an awaited job has failed, and is older than the retry for which this attempt works."""
        at = self.delivery.message.get("retriedAt")
        return (
            at is not None
            and task["state"] == "FAILED"
            and datetime.fromisoformat(task["createdAt"]) < datetime.fromisoformat(at)
        )

    def reopening_fields(self, run_id: str, key: str) -> dict[str, Any] | None:
        """Return the fields that forget a failed `once` key for a retry, or None. Each key gets them one time."""
        retried_at = self.delivery.message.get("retriedAt")
        if retried_at is None or (run_id, key) in self._reopened:
            return None
        self._reopened.add((run_id, key))
        return {"failedOnly": True, "failedBefore": retried_at}


def job_in(space: Space) -> JobContext | None:
    """Return the context of the running handler, if it has a job of this space and cluster."""
    job = JOB.get()
    return job if job is not None and "taskId" in job.delivery.message and space.is_same(job.delivery.space) else None


def is_settled(job: JobContext) -> bool:
    """Return whether an attempt has ended by itself, as opposed to running or having been aborted."""
    return job.delivery.state in (State.FINISHING, State.ENDED) and not job.has_ended


def waiter_fields(space: Space) -> dict[str, str]:
    """Return the field by which a job's status shows that a request of its handler waits for a limit."""
    job = job_in(space)
    return {"taskId": job.delivery.message["taskId"]} if job is not None else {}


def once_owner(space: Space) -> dict[str, str]:
    """Return the fields by which a failure hook that undoes the calling job forgets a `once` result."""
    job = {} if (caller := job_in(space)) is None else caller.delivery.message
    return {"ownerKey": job["taskKey"], "ownerId": job["originId"]} if "hasHook" in job else {}


def raise_if_attempt_ended() -> None:
    """Refuse to start work for a handler whose attempt has ended."""
    if (job := JOB.get()) is not None and job.has_ended:
        raise job.refusal()


def outage_grace(space: Space) -> float:
    """Return the grace period of a call that starts now, in seconds: that of its job, or else the client's."""
    if (job := JOB.get()) is not None:
        return job.delivery.lease.grace_seconds
    return space.session.config.outage_grace or 0.0


async def confirm_attempt(*, is_in_doubt: bool = False) -> None:
    """Raise if the calling attempt has ended. If it is in doubt or in its grace period, ask the cluster first."""
    if (job := JOB.get()) is not None and (is_in_doubt or job.delivery.lease.is_in_grace):
        space = job.delivery.space
        with suppress(LeaseLostError):
            await space.outlast_outage(lambda: space.leases.renew(job.delivery.lease))
    raise_if_attempt_ended()


@contextmanager
def until_attempt_ends(queue_id: str = "") -> Iterator[None]:
    """Surround a wait on the private loop. If the calling attempt ends, the block is cancelled and raises.

    A handler that waits for jobs of its own queue, `queue_id`, vacates its slot, because otherwise they might never
    start. Other handlers keep theirs, so that `concurrency` still bounds the work in progress.
    """
    job = JOB.get()
    if job is None:
        yield
        return
    raise_if_attempt_ended()
    guard = LeaseGuard(job.delivery.lease)
    vacates = job.delivery.queue_id == queue_id
    if vacates:
        job.vacate_slot(guard, True)
    was_in_job_wait = _IN_JOB_WAIT.get()
    is_other = not (queue_id or was_in_job_wait)
    _IN_JOB_WAIT.set(not is_other)
    job.other_waits += is_other
    try:
        yield
    except BaseException as error:
        if guard.leave(type(error)):
            refusal = job.refusal()
            raise refusal from refusal.__cause__
        raise
    else:
        guard.leave(None)
    finally:
        job.other_waits -= is_other
        _IN_JOB_WAIT.set(was_in_job_wait)
        if vacates:
            job.vacate_slot(guard, False)


class _EndSignal(Signal):
    """The signal of a delivery's lease, with a reason that is addressed to a handler."""

    def __init__(self, lease: Lease) -> None:
        self._lost = lease.signal
        self._end: tuple[EndReason, BaseException] | None = None

    def is_set(self) -> bool:
        return self._lost.is_set()

    def end(self) -> tuple[EndReason, BaseException] | None:
        if self._end is None and (loss := self._lost.reason) is not None:
            self._end = parse_end(loss)
        return self._end

    @property
    def reason(self) -> BaseException | None:
        return None if (end := self.end()) is None else end[1]

    def add_callback(self, callback: Callback) -> Removal:
        return self._lost.add_callback(callback)


def parse_end(loss: BaseException) -> tuple[EndReason, BaseException]:
    """Return why an attempt has ended, and the error for its handler. `sdk/fixtures/failures.json` has the cases.

    The cluster has one code for all lost leases, so only its text tells them apart.
    """
    if not isinstance(loss, RunstateError) or isinstance(loss, (StoppedError, TimeoutError)):
        return EndReason.RUN_ENDED if isinstance(loss, StoppedError) else EndReason.BY_WORKER, loss
    _, cancelled, how = loss.message.partition(" was cancelled")
    if cancelled and not how.startswith(" because"):
        reason, text = EndReason.CANCELLED, f"the job was cancelled{how}"
    elif "group was finalized" in loss.message:
        reason, text = EndReason.NOT_NEEDED, "the job was cancelled, because its gather no longer needs it"
    elif "run has ended" in loss.message:
        reason, text = EndReason.RUN_ENDED, "the job was cancelled, because its run has ended"
    elif "deadline has passed" in loss.message:
        reason, text = EndReason.DEADLINE_PASSED, "the job was cancelled, because its deadline has passed"
    else:
        reason, text = EndReason.REPLACED, f"the attempt was replaced: {loss}"
    error = type(loss)(text, code=loss.code, status=loss.status, request_id=loss.request_id, details=loss.details)
    return reason, error
