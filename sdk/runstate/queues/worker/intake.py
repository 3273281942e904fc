"""Receive deliveries for the free slots of one consumer, with at most one long poll open.

While the queue has a backlog, requests do not wait. A slot becomes free when its delivery's completion is sent, so the
completion and the next admission can share a batch request and a log entry.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine
from dataclasses import replace
from functools import partial
from typing import Any

from runstate._core.runtime.reporting import report
from runstate._core.session.retry import retry_transient
from runstate._core.work.deliveries import (
    WAIT_MS_MAX,
    Fields,
    LeasedMessage,
    SendCompletion,
    Source,
    admit_many,
    receive,
    withdraw_all,
)
from runstate._core.work.job_context import State
from runstate.queues.worker.completions import Completions

MIN_POLL_INTERVAL_SECONDS = 0.25  # between long polls that return nothing
PROMPT_SECONDS = 0.1  # a long poll that returns a message this soon suggests a backlog
# Each long poll lasts a random share of its duration. A failover restarts the polls of all workers at once, and with
# equal durations they would keep ending together.
POLL_SHARE = (0.8, 1.0)
DELIVERIES_MAX = 64  # the server's limit for one admission


class Intake:
    """The slots and polls of one consumer."""

    def __init__(
        self, locate: Callable[[], Coroutine[Any, Any, Source]], concurrency: int, allowed: Callable[[], int]
    ) -> None:
        """Prepare to poll. This is safe in any thread.

        Args:
            locate: Returns what to poll, with a pinned space. Called before each poll.
            concurrency: The number of slots.
            allowed: Returns the most deliveries that the consumer accepts now, however many slots are free.
        """
        self._locate = locate
        self._concurrency = concurrency
        self._allowed = allowed
        self._occupying: set[LeasedMessage] = set()
        self._vacated_for: dict[LeasedMessage, set[object]] = {}  # has every delivery until its slot is released
        self._slot_changed = asyncio.Event()
        self._idle = asyncio.Event()  # clear while it admits from a backlog, until every slot is occupied
        self._idle.set()
        self._expected = 0  # how many messages to ask for without waiting
        self._completions: Completions | None = None

    async def next(self) -> list[LeasedMessage]:
        """Wait for free slots and for deliveries that occupy them. Return none if the consumer accepts none.

        Transient errors are retried. Others, such as AuthError and StoppedError, are raised.
        """
        batch = []
        try:
            batch = await self._next()
            return batch
        finally:
            if not (batch and self._expected):
                self._idle.set()

    async def _next(self) -> list[LeasedMessage]:
        time = asyncio.get_running_loop().time
        while True:
            while self._free <= 0:
                self._idle.set()
                self._slot_changed.clear()
                await self._slot_changed.wait()
            if not self._allowed():
                return []
            again_at = time() + (0.0 if self._expected else MIN_POLL_INTERVAL_SECONDS)
            if batch := await retry_transient(self._poll, warn=report):
                return self._occupy(batch)
            await asyncio.sleep(max(again_at - time(), 0.0) * random.uniform(1.0, 1.25))

    @property
    def _free(self) -> int:
        return self._concurrency - len(self._occupying)

    async def _poll(self) -> list[LeasedMessage]:
        source = await self._locate()
        source = replace(source, wait_ms=min(source.wait_ms, WAIT_MS_MAX) * random.uniform(*POLL_SHARE))
        count = max(min(self._free, self._allowed(), DELIVERIES_MAX), 1)
        expected, self._expected = self._expected, 0
        if expected:
            source = replace(source, wait_ms=0)
            self._idle.clear()
        else:
            self._idle.set()
        if source.admission:
            batch, more = await admit_many(source, count)
            self._expected = count if more else 0
        else:  # plain messages have no bulk operation, so the number of requests doubles while all of them succeed
            time = asyncio.get_running_loop().time
            began, count = time(), min(count, max(expected, 1))
            batch = await _receive_each(source, count)
            if len(batch) == count and (expected or time() - began < PROMPT_SECONDS):
                self._expected = max(2 * count if expected else 1, expected)
        if self._completions is None or self._completions.space.leases is not source.space.leases:
            self._completions = Completions(source.space, self._idle)  # `configure` can change the settings
        return batch

    def _occupy(self, batch: list[LeasedMessage]) -> list[LeasedMessage]:
        count = max(self._free, 1)  # handlers that had vacated their slots may have resumed during the poll
        withdraw_all(batch[count:])
        for received in batch[:count]:
            self._vacated_for[received] = set()
            self._occupying.add(received)
        return batch[:count]

    def sender_for(self, received: LeasedMessage) -> SendCompletion:
        """Return what sends the completion of a delivery of the latest batch together with others."""
        assert self._completions is not None
        return partial(self._complete, self._completions, received)

    async def _complete(self, completions: Completions, received: LeasedMessage, fields: Fields) -> Fields:
        def on_sent() -> None:
            if received.state is State.FINISHING:
                self.release(received)

        return await completions.send(received.message["id"], fields, on_sent)

    def vacate(self, received: LeasedMessage, reason: object, vacated: bool) -> None:
        """Add or remove a reason for which a delivery lends its slot to another."""
        if (reasons := self._vacated_for.get(received)) is not None:
            (reasons.add if vacated else reasons.discard)(reason)
            (self._occupying.discard if reasons else self._occupying.add)(received)
            self._slot_changed.set()

    def release(self, received: LeasedMessage) -> None:
        """Free a delivery's slot for good."""
        self.vacate(received, self, True)
        self._vacated_for.pop(received, None)

    def __contains__(self, received: LeasedMessage) -> bool:
        """Return whether a delivery's slot has yet to be released. This is safe in any thread."""
        return received in self._vacated_for


async def _receive_each(source: Source, count: int) -> list[LeasedMessage]:
    """Send concurrent receive requests, which the transport coalesces. Raise an error only if none delivered."""
    batch: list[LeasedMessage] = []

    async def receive_one() -> None:
        if (received := await receive(source)) is not None:
            batch.append(received)

    if count == 1:
        await receive_one()
        return batch
    try:
        errors = await asyncio.gather(*[receive_one() for _ in range(count)], return_exceptions=True)
    except asyncio.CancelledError:
        withdraw_all(batch)
        raise
    for error in errors:
        if error is not None and not batch:
            raise error
    return batch
