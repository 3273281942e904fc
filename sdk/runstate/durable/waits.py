"""Replay a wait for a message or an answer, receive one, or pause for it.

A pause is a postponement. The cluster removes its delay if the message has arrived since the last read, or the job
would sleep through it. For the same reason it can refuse a timeout, and the job then restarts. An empty note takes the
number of that record, so the results of other branches are still written.
"""

from __future__ import annotations

import math
import secrets
from collections.abc import Awaitable, Callable, Mapping, Sequence
from datetime import UTC, datetime
from functools import partial
from typing import Any

from runstate._core.runtime import clock
from runstate._core.runtime.reporting import report_once
from runstate._core.work.verdicts import DELAY_SECONDS_MAX
from runstate.durable.engine import gate, stored_values, turns
from runstate.durable.engine.calls import DurableCall
from runstate.durable.history.divergence import Made
from runstate.durable.history.rules import Record
from runstate.durable.state.routines import Routine
from runstate.durable.step import Step, match, replay, replay_or_run

CLOCK_ERROR_SECONDS = 1.0  # the estimate of the cluster's time can be this far ahead

Notify = Callable[[Record, str], Awaitable[None]]  # given the start of the wait and an idempotency key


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
    body, outcome = match(call, Made("wait", name), *topics)
    await replay(call, call.start, outcome)
    if outcome is not None:
        return outcome
    with await gate.enter(call):
        await turns.let_replays_finish(call)
        if call.start is not None:
            return await _resume_wait(call, call.start, topics, closes)
        now, polled_at = await call.request(call.store.poll(topics))
        until = None if seconds is None else now - CLOCK_ERROR_SECONDS + seconds
        start = await _start_wait(call, body, until, name=name, topics=several)
        return await _receive_or_pause(call, start, topics, polled_at, seconds, math.inf, closes)


async def _start_wait(call: DurableCall, body: Mapping[str, Any], until: float | None, **fields: Any) -> Record:
    """Record the start of a wait. `until` is its deadline in the cluster's time, in seconds."""
    shown = None if until is None else datetime.fromtimestamp(until, UTC).isoformat()
    return await call.append("wait", {**body, "until": until}, until=shown, **fields)


async def _resume_wait(call: DurableCall, start: Record, topics: Sequence[str], closes: str | None = None) -> Record:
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


# ------------------------------------------------------------------ questions
#
# A question is a wait on a random topic, with a step between its start and its outcome. It is matched by its content,
# and its ID is only stored. So a replay that asks something else diverges like any other changed call.


async def run_question(
    routine: Routine, data: Any, seconds: float | None, notify: Notify | None, *, blocking: bool
) -> Any:
    """Return the answer to a question, or None after `seconds`. Until then, the attempt ends."""
    call = DurableCall(routine, blocking=blocking)
    message = call.store.message_of(await call.guard(_replay_or_ask(call, data, seconds, notify)))
    return None if message is None else message[1]


async def _replay_or_ask(call: DurableCall, data: Any, seconds: float | None, notify: Notify | None) -> Record:
    body, outcome = match(call, Made("question", "question"), data)
    is_new = call.start is None
    try:
        await turns.play(call, call.start)
        if is_new:
            with await gate.enter(call):
                asked = await _start_question(call, body, data, seconds, notifies=notify is not None)
                if notify is None:
                    return await _receive_answer(call, asked)
        start = call.start
        assert start is not None
        if start.body["notifies"]:  # a deploy that adds or removes `notify` must not change the calls of a replay
            if outcome is None:
                await _note_deadline(call, start)
            step = _notification(call, start, notify, is_new=is_new)
            refuse = partial(gate.refuse_if_ended, call)  # only after its records, whose turns other branches await
            await replay_or_run(DurableCall(call.routine, blocking=call.blocking), step, refuse)
    except BaseException:
        if outcome is not None:  # as `play` does for a cancelled caller
            call.routine.note_returned(outcome)
        raise
    if outcome is not None:
        await replay(call, outcome)
        return outcome
    with gate.running(call) if is_new else await gate.enter(call):  # a new one has passed the gate already
        return await _receive_answer(call, start)


async def _start_question(
    call: DurableCall, body: dict[str, Any], data: Any, seconds: float | None, *, notifies: bool
) -> Record:
    space = call.execution.job.delivery.space
    now = await call.request(space.cluster_time())
    body = {**body, "askedAt": now, "notifies": notifies}
    until = None if seconds is None else now + seconds
    # The ID is random, so a link cannot answer another question that gets this record's number after a restore.
    return await _start_wait(call, body, until, name=f"qst_{secrets.token_hex(16)}", question=data)


async def _note_deadline(call: DurableCall, start: Record) -> None:
    if start.body["until"] is not None:  # another wait may cut off `notify`, so that this one is not reached
        now = await call.request(call.execution.job.delivery.space.cluster_time())
        call.execution.end.note_deadline(start, clock.monotonic() + start.body["until"] - now)


def _notification(call: DurableCall, start: Record, notify: Notify | None, *, is_new: bool) -> Step:
    """Return the step that announces a question.

    Its error fails the attempt. If the handler could catch that and go on, the question would still take an answer that
    the job never gets.
    """

    async def send(key: str) -> None:
        assert notify is not None
        await notify(start, key)

    async def is_obsolete() -> bool:
        if is_new or notify is None:
            return notify is None
        now, _ = await call.request(call.store.poll([start.name]))
        until = start.body["until"]
        return call.store.has_message({start.number: [start.name]}) or (until is not None and until <= now)

    return Step("notify", start.name, send, fails_attempt=True, is_obsolete=is_obsolete)


async def _receive_answer(call: DurableCall, start: Record) -> Record:
    await turns.let_replays_finish(call)
    outcome = await _resume_wait(call, start, [start.name])
    call.execution.end.forget_deadline(start)
    return outcome
