"""Receive messages and tasks from a queue, renew their leases and report their outcomes. For the private loop only.

If the caller of a receive request is gone, the delivery is withdrawn: the message immediately returns to its position
in the queue and uses no attempt. A delivery that a shutdown preempts uses no attempt either.
"""

from __future__ import annotations

import asyncio
import logging
import math
import traceback
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from runstate._core.runtime import native
from runstate._core.runtime.loop import private_loop
from runstate._core.runtime.reporting import hide_sdk_frames
from runstate._core.runtime.signals import Signal, wait_async
from runstate._core.session.background_retry import send_with_retries
from runstate._core.session.lease import Lease
from runstate._core.session.lease_renewer import is_due
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none, quote_segment
from runstate._core.transport.retrying import Reply
from runstate._core.values.surrogates import encode_utf8
from runstate._core.work.job_context import State
from runstate._core.work.verdicts import RetryLater, Verdict, classify
from runstate.errors import LeaseLostError, NotFoundError, RunstateError

WAIT_MS_MAX = 30_000  # the server's limit on a long poll
ERROR_CHARACTERS = 4_096  # the cluster keeps the start of an error
TRACEBACK_CHARACTERS = 8_192  # and the end of a traceback

Fields = Mapping[str, Any]
SendCompletion = Callable[[Fields], Awaitable[Fields]]

HOLD_MS = 30_000
HOLD_RENEW_SECONDS = 5.0
HOLD_CHECK_SECONDS = 0.1
HOLD_SECONDS_MAX = 600.0  # the cluster waits no longer

logger = logging.getLogger("runstate")


async def mailbox_id(space: Space, name: str) -> str:
    """Return the ID of the queue with this name, cached per client. Raises NotFoundError."""

    async def fetch() -> str:
        for row in (await space.request("GET", "/mailboxes")).body["mailboxes"]:
            if row["name"] == name:
                return str(row["id"])
        advice = f"create it with `mailboxes.ensure({name!r})`"
        raise NotFoundError(f"queue {name!r} does not exist in this space; {advice}", status=404)

    return await space.cached(("mailboxes", name), fetch)


@dataclass(frozen=True)
class Source:
    """What to receive, and how.

    Attributes:
        space: The pinned space.
        scope_id: The ID of the run.
        queue_id: The ID of the queue.
        admission: Receive only a task whose requirements are all available, and acquire them with it.
        lease_seconds: The lease duration, or None for the default.
        wait_ms: How long to wait, up to `WAIT_MS_MAX`.
        descendants: Also receive from descendant runs.
        history_format: The format of the histories that the worker can replay, or None.
        outage_grace: The queue's grace period in seconds, or None for the client's.
        build: The worker's build, which gets no job that it has declined, or None.
        leftovers: Receive only declined jobs.
        on_expiry: "CHARGE" if the money of an admission is charged when its worker dies.
    """

    space: Space
    scope_id: str
    queue_id: str
    admission: bool
    lease_seconds: int | None
    wait_ms: float
    descendants: bool
    history_format: int | None = None
    outage_grace: float | None = None
    build: str | None = None
    leftovers: bool = False
    on_expiry: str | None = None


async def receive(source: Source) -> LeasedMessage | None:
    """Receive the next message or task, or None if none comes in time. Renewal begins with `start`."""
    path = "/tasks/admit" if source.admission else f"/mailboxes/{quote_segment(source.queue_id)}/recv"
    key = source.space.new_key()
    reply = await _poll(source, path, key)
    batch = await _track(source.space, [] if reply.status == 204 else [_leased(source, key, reply, reply.body)])
    return batch[0] if batch else None


async def admit_many(source: Source, count: int) -> tuple[list[LeasedMessage], bool]:
    """Admit up to `count` tasks. Also return whether more could start."""
    key = source.space.new_key()
    reply = await _poll(source, "/tasks/admit-many", key, maxTasks=count)
    if reply.status == 204:
        return [], False
    source.space.acknowledge(key)  # from now on, each delivery is returned by its token
    batch = [_leased(source, None, reply, task) for task in reply.body["tasks"]]
    return await _track(source.space, batch), reply.body.get("more", False)


async def _poll(source: Source, path: str, key: str, **fields: Any) -> Reply:
    """Send a request for deliveries, and withdraw it if an attempt may deliver something unseen."""
    space = source.space
    wait_ms = min(round(source.wait_ms), WAIT_MS_MAX)
    body = {
        "scopeId": source.scope_id,
        "holder": space.session.holder,
        "holderSession": space.session.id,
        "waitMs": wait_ms,
        "includeDescendants": source.descendants,
        **drop_none(leaseSeconds=source.lease_seconds, historyFormat=source.history_format),
        **drop_none(build=source.build, leftovers=source.leftovers or None, onExpiry=source.on_expiry),
        **fields,
    }
    if source.admission:
        body["mailboxId"] = source.queue_id
    reply = None
    try:
        reply = await space.request("POST", path, body, idempotency_key=key, long_poll_seconds=wait_ms / 1000)
    finally:
        if (reply is None or reply.status == 204) and space.is_in_doubt(key):
            private_loop().spawn(withdraw(space, key))
    return reply


def _leased(source: Source, key: str | None, reply: Reply, delivery: Fields) -> LeasedMessage:
    message = {**delivery, "id": delivery["messageId"]} if source.admission else delivery["message"]
    lease = Lease(
        _describe_task(message) if "taskKey" in message else f"message {message['id']}",
        source.space.id,
        f"/messages/{message['id']}/renew",
        {"token": delivery["token"]},
        source.lease_seconds,
        reply.sent_at,
        delivery["leaseExpiresAt"],
        (delivery["token"], 0),
    )
    lease.message_id = message["id"]
    lease.grant_ids = delivery.get("grants", ())
    received = LeasedMessage(source.space, key, lease, message, source.queue_id)
    received.grace_seconds = _grace_seconds(source, message)
    return received


def _grace_seconds(source: Source, message: Fields) -> float:
    """Slots and a partition's limit promise that work does not overlap. Only its queue can waive the latter."""
    if message.get("grants"):
        return 0.0
    if source.outage_grace is not None:
        return source.outage_grace
    return 0.0 if "perPartition" in message else source.space.session.config.outage_grace or 0.0


def _describe_task(task: Fields) -> str:
    """Name a task by an ID that `runstate explain` accepts, and by its key. Its label may show its input."""
    return f"job {task['taskId']} ({task['taskKey']})" if "taskId" in task else f"job {task['taskKey']!r}"


async def _track(space: Space, batch: list[LeasedMessage]) -> list[LeasedMessage]:
    """Track the leases of one response, and return the deliveries that are still valid. An error withdraws them all."""
    if batch and is_due(batch[0].lease):
        try:
            renewals = [space.leases.begin_after_wait(received.lease) for received in batch]
            outcomes = await asyncio.gather(*renewals, return_exceptions=True)
            batch = [
                each for each, outcome in zip(batch, outcomes, strict=True) if not isinstance(outcome, LeaseLostError)
            ]
            for outcome in outcomes:
                if isinstance(outcome, BaseException) and not isinstance(outcome, LeaseLostError):
                    raise outcome
        except (asyncio.CancelledError, RunstateError):
            withdraw_all(batch)
            raise
    for received in batch:
        space.leases.let_expire(received.lease)
    return batch


def withdraw_all(batch: Iterable[LeasedMessage]) -> None:
    """Return deliveries whose work never started to their queue, in the background."""
    for received in batch:
        return_abandoned(received)


def return_abandoned(received: LeasedMessage | None) -> None:
    """Like `withdraw_all`, for the result of `receive`."""
    if received is not None:
        private_loop().spawn(received.withdraw())


async def withdraw(space: Space, key: str) -> None:
    """Withdraw whatever the receive request with this idempotency key delivered."""
    failure = "failed to withdraw an abandoned receive request, so any message it leased waits for the lease to expire"
    await send_with_retries(lambda: space.request("POST", "/messages/withdraw", {"idempotencyKey": key}), failure)


# ---------------------------------------------------------------------- reporting the outcome


class LeasedMessage:
    """A message or task that this client holds until it reports one outcome. Its plain methods are thread-safe.

    Attributes:
        space: The pinned space.
        message: The message as `recv` returns it. An admitted task also has `grants`, `consumptions` and
            `reservations`.
        lease: The lease of the delivery. It ends when an outcome is reported, and in a forked child.
        queue_id: The ID of its queue.
        state: How far the delivery has come.
        task_state: A task's state after the reported outcome, or None before that.
        is_declined: Whether that outcome has left the task to other builds.
        grace_seconds: The grace period that its lease gets when the work begins.
        before_outcome: Sends what must precede the outcome. It is part of each try, so it precedes a late result too.
    """

    def __init__(self, space: Space, key: str | None, lease: Lease, message: Fields, queue_id: str) -> None:
        """`key` is the idempotency key by which the delivery can be withdrawn, or None if its request had several."""
        self.space = space
        self.message = message
        self.lease = lease
        self.queue_id = queue_id
        self.state = State.RECEIVED
        self.task_state: str | None = None
        self.is_declined = False
        self.grace_seconds = 0.0
        self.before_outcome: Callable[[], Awaitable[None]] | None = None
        self._key = key
        self._send_completion: SendCompletion | None = None
        self._advancing = native.Lock()
        self._finishing = asyncio.Lock()

    def advance(self, state: State) -> State:
        """Move to `state`, unless the delivery is already past it. Return the previous state."""
        with self._advancing:
            before = self.state
            self.state = max(self.state, state)
        return before

    @property
    def is_reporting(self) -> bool:
        """Whether an outcome is on its way to the cluster."""
        return self._finishing.locked()

    def start(self, send_completion: SendCompletion | None = None) -> None:
        """Start automatic renewal as the work begins, unless the lease is lost. Only the first call has an effect."""
        if not self.lease.is_lost and self.advance(State.RUNNING) is State.RECEIVED:
            self._send_completion = send_completion
            self.lease.grace_seconds = self.grace_seconds
            private_loop().post(self._track)

    async def complete(self, result: Fields | None = None, **fields: Any) -> None:
        """Report success, retrying through an outage. See `LeaseRenewer.finish`."""
        await self.finish("complete", is_result=True, result=result, **fields)

    async def give_up(
        self,
        error: BaseException,
        *,
        waits: Sequence[Fields] | None = None,
        written: Signal | None = None,
        remedy: str = "",
        verdict: Verdict | None = None,
        **retry: Any,
    ) -> None:
        """Return the message after its work ended with `error`. Failures are retried in the background or logged.

        `retry` holds further fields of the nack, such as its delay. RetryLater postpones the message instead, until
        one of `waits` ends at the latest. If the lease is lost, the nack waits until `written` is set, so that it does
        not overtake the job's last records. A `remedy` follows the error's text. Pass a `verdict` that depends on the
        queue's settings. Only the first call has an effect.
        """
        state = self.advance(State.ENDED)
        if state is State.RECEIVED:
            await self.withdraw()
        if state in (State.RECEIVED, State.ENDED):
            return
        # A worker that ends the lease itself, at a timeout, still holds it on the cluster.
        lost = self.lease.is_lost and self.lease.signal.reason is not error
        failed = isinstance(error, Exception)
        if not failed:  # a handler thread may still be running, and must see the loss
            self.lease.lose(LeaseLostError("its worker stopped, and returned it to its queue"))
        verdict = verdict or classify(error)
        if isinstance(verdict.blamed, RetryLater):
            returning = self._return("postpone", delayMs=math.ceil(verdict.blamed.seconds * 1000), waits=waits)
        elif state is State.PREEMPTED:
            returning = self._return("take-back")
        else:
            failure = _describe_failure(error, verdict, remedy) if failed else {}
            returning = self._return("nack", **{"retry": True, **failure, **retry})
        if lost:
            private_loop().spawn(_after(written, returning))  # another worker may already have it
        else:
            await returning

    async def withdraw(self) -> None:
        """Undo the delivery, because its work never started."""
        if self.lease.ended:
            return
        self.advance(State.ENDED)
        self.lease.lose(LeaseLostError("it was withdrawn before its work began"))
        if self._key is None:
            await self._return("take-back")
        else:
            self.space.leases.end(self.lease)
            await withdraw(self.space, self._key)

    async def _return(self, how: str, **fields: Any) -> None:
        async def send() -> None:
            with suppress(LeaseLostError):
                await self.finish(how, **fields)

        await send_with_retries(send, f"failed to return {self.lease.label} to its queue, so its lease will expire")

    async def finish(self, how: str, *, is_result: bool = False, **fields: Any) -> None:
        """Report the outcome, unless that is done. `how` is `complete`, `nack`, `postpone` or `take-back`.

        See `LeaseRenewer.finish` for `is_result` and the errors.
        """
        async with self._finishing:
            if self.lease.ended:
                if self.lease.signal.is_set():
                    raise self.lease.lost_error()
                return
            if self.state is State.ENDED:
                self.space.leases.let_expire(self.lease)  # its work has stopped
            send = partial(self._send, how, {**self.lease.body, **drop_none(**fields)})
            try:
                outcome = await self.space.leases.finish(self.lease, send, is_result=is_result)
                self.task_state = outcome.get("state")
                self.is_declined = "declined" in outcome
            finally:
                if self.lease.ended:
                    self.advance(State.ENDED)
            if self._key is not None:
                self.space.acknowledge(self._key)  # until now it could have been withdrawn by its key

    async def _send(self, how: str, body: Fields) -> Fields:
        if self.before_outcome is not None:
            await self.before_outcome()
        if how == "complete" and self._send_completion is not None:
            return await self._send_completion(body)
        return (await self.space.request("POST", f"/messages/{quote_segment(self.message['id'])}/{how}", body)).body

    def _track(self) -> None:
        """Renew the lease while the work runs. Otherwise only report its loss."""
        if not self.lease.ended:
            working = State.RECEIVED < self.state < State.ENDED
            (self.space.leases.begin if working else self.space.leases.let_expire)(self.lease)


async def _after(written: Signal | None, returning: Coroutine[Any, Any, None]) -> None:
    with closing(returning):
        if written is not None:
            await wait_async(written, None)
        await returning


def _describe_failure(error: BaseException, verdict: Verdict, remedy: str) -> Fields:
    """Return the fields of a nack that say why the work failed."""
    text = format_error(verdict.blamed)
    return {
        "error": format_error(f"{text}\n{remedy}") if remedy else text,
        "traceback": None if error.__traceback__ is None else _format_traceback(error),
        "cause": verdict.cause,
    }


def format_error(error: BaseException | str) -> str:
    """Format an error for the cluster."""
    text = error if isinstance(error, str) else type(error).__name__
    with suppress(Exception):  # from a faulty `__str__`
        text += "" if isinstance(error, str) else f": {error}"
    return _escape_surrogates(text[:ERROR_CHARACTERS])


def _format_traceback(error: BaseException) -> str:
    """Format an error's traceback for the cluster. A long message must not displace the frames."""
    hide_sdk_frames(error)
    parts = traceback.format_exception(error)
    text = "".join(part if len(part) <= 2_000 else f"{part[:2_000]}...\n" for part in parts)
    return _escape_surrogates(text[-TRACEBACK_CHARACTERS:])


def _escape_surrogates(text: str) -> str:
    return encode_utf8(text, "backslashreplace").decode()


class HookHold:
    """Keeps a job's failure hook from starting while code of an attempt that has ended is still running.

    A step cannot always be interrupted. If its effect came after the hook had cleaned up, nothing would undo it. The
    hold begins by itself if the lease is lost.
    """

    def __init__(self, received: LeasedMessage, is_running: Callable[[], bool]) -> None:
        """`is_running` returns whether the handler or a step is running. It is called on the private loop."""
        self._received = received
        self._is_running = is_running
        self._has_begun = False
        self._first_sent = asyncio.Event()
        received.lease.signal.add_callback(partial(private_loop().post, self._begin))

    async def precede_outcome(self) -> None:
        """Hold the hook before an outcome is reported that could start it. Runs on the private loop."""
        if self._is_running():
            self._begin()
            await self._first_sent.wait()

    def _begin(self) -> None:
        if not self._has_begun:
            self._has_begun = True
            private_loop().spawn_daemon(self._hold())

    async def _hold(self) -> None:
        time = asyncio.get_running_loop().time
        until = time() + HOLD_SECONDS_MAX
        renew_at = time()
        try:
            while self._is_running() and time() < until:
                if time() >= renew_at:
                    await self._send(HOLD_MS)
                    self._first_sent.set()
                    renew_at = time() + HOLD_RENEW_SECONDS
                await asyncio.sleep(HOLD_CHECK_SECONDS)
        finally:
            self._first_sent.set()
        await self._send(0)  # also if it has sent no hold, because the cluster would wait for the lease to expire

    async def _send(self, hold_ms: int) -> None:
        received = self._received
        path = f"/messages/{quote_segment(received.message['id'])}/hold-hook"
        try:
            await received.space.request("POST", path, {**received.lease.body, "holdMs": hold_ms})
        except RunstateError as error:  # a hold is renewed soon, and expires by itself
            logger.info("failed to hold back or release the failure hook of %s: %s", received.lease.label, error)
