"""Replay a wait for a message, receive one, or pause for it.

A pause is a postponement. The cluster removes its delay if the message has arrived since the last read, or the job
would sleep through it. For the same reason it can refuse a timeout, and the job then restarts. An empty note takes the
number of that record, so the results of other branches are still written.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

from runstate._core.runtime.reporting import report_once
from runstate._core.work.verdicts import DELAY_SECONDS_MAX
from runstate.durable import flows
from runstate.durable.engine import gate, stored_values, turns
from runstate.durable.engine.calls import DurableCall
from runstate.durable.history.rules import Record
from runstate.durable.state.routines import Routine
from runstate.durable.warnings.divergence import Made

CLOCK_ERROR_SECONDS = 1.0  # the estimate of the cluster's time can be this far ahead


async def run_wait(
    routine: Routine, topics: Sequence[str], seconds: float | None, *, blocking: bool, closes: str | None = None
) -> tuple[str, Any] | None:
    """Return the topic and data of the earliest message, or None after `seconds`. Until then, the attempt ends.

    `closes` is the topic that the wait closes if it ends without a message.
    """
    call = DurableCall(routine, blocking=blocking)
    return call.store.message_of(await call.guard(_replay_or_wait(call, sorted(set(topics)), seconds, closes)))


async def _replay_or_wait(
    call: DurableCall, topics: Sequence[str], seconds: float | None, closes: str | None
) -> Record:
    name = ", ".join(topics)
    several = topics if len(topics) > 1 else None
    body, outcome = flows.match(call, Made("wait", name), *topics)
    await flows.replay(call, call.start, outcome)

    async def wait() -> Record:
        await turns.let_replays_finish(call)
        if call.start is not None:
            return await resume_wait(call, call.start, topics, closes)
        now, polled_at = await call.request(call.store.poll(topics))
        until = None if seconds is None else now - CLOCK_ERROR_SECONDS + seconds
        start = await start_wait(call, body, until, name=name, topics=several)
        return await _receive_or_pause(call, start, topics, polled_at, seconds, math.inf, closes)

    return outcome or await gate.live(call, wait)


async def start_wait(call: DurableCall, body: Mapping[str, Any], until: float | None, **fields: Any) -> Record:
    """Record the start of a wait. `until` is its deadline in the cluster's time, in seconds."""
    shown = None if until is None else datetime.fromtimestamp(until, UTC).isoformat()
    return await call.append("wait", {**body, "until": until}, until=shown, **fields)


async def resume_wait(call: DurableCall, start: Record, topics: Sequence[str], closes: str | None = None) -> Record:
    """Return the outcome of a wait that has started, or pause until its recorded deadline."""
    with call.store.lock:
        if (withdrawal := call.store.history.outcome_of(start)) is not None:  # this time, its caller still waits
            call.store.discard([withdrawal])
    now, polled_at = await call.request(call.store.poll(topics))
    if (until := start.body["until"]) is None:
        return await _receive_or_pause(call, start, topics, polled_at, None, math.inf, closes)
    sent_by = math.inf if closes else until + CLOCK_ERROR_SECONDS  # no later wait would take a late message
    return await _receive_or_pause(call, start, topics, polled_at, until - now, sent_by, closes)


async def _receive_or_pause(
    call: DurableCall,
    start: Record,
    topics: Sequence[str],
    polled_at: float,
    seconds: float | None,
    sent_by: float,
    closes: str | None,
) -> Record:
    name = ", ".join(topics)
    gate.refuse_if_ended(call)
    if (receipt := await stored_values.receive_next(call, start, topics, sent_by)) is not None:
        return receipt
    if seconds is None or seconds > 0:
        _warn_if_closed(call, topics)
        with call.store.lock:  # or its step could end between these two, and nothing would withdraw the pause
            gate.refuse_if_ended(call)
            call.routine.pause(name, polled_at + (seconds or DELAY_SECONDS_MAX), start, topics)
        raise call.interrupt()
    if closes:
        return await call.append("outcome", {"closed": True}, name=name, ends=start.number, closes=closes)
    return await call.append("outcome", {}, name=name, ends=start.number)


def _warn_if_closed(call: DurableCall, topics: Sequence[str]) -> None:
    with call.store.lock:
        closed = [each.name for each in call.store.history.records_with("closed") if each.name in topics]
    if closed:
        report_once(
            f"job {call.execution.task_id} waits on the topic {closed[0]!r}, which it has closed, so no message can "
            "arrive there. Pass close=True only to the last wait on a topic.",
            ("closed topic", call.execution.job.delivery.queue_id),
        )
