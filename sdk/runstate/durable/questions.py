"""Run one question of a durable job. It is a wait on a random topic, with a step between its start and its outcome.

An error of `notify` fails the attempt. A handler that caught it would go on while the question still took answers.
"""

from __future__ import annotations

import secrets
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from runstate._core.runtime import clock
from runstate.durable import flows, waits
from runstate.durable.engine import gate, turns
from runstate.durable.engine.calls import DurableCall
from runstate.durable.flows import Step
from runstate.durable.history.rules import Record
from runstate.durable.state.routines import Routine
from runstate.durable.warnings.divergence import Made

Notify = Callable[[Record, str], Awaitable[None]]  # given the start of the wait and an idempotency key


async def run_question(
    routine: Routine, data: Any, seconds: float | None, notify: Notify | None, *, blocking: bool
) -> Any:
    """Return the answer to a question, or None after `seconds`. Until then, the attempt ends."""
    call = DurableCall(routine, blocking=blocking)
    message = call.store.message_of(await call.guard(_replay_or_ask(call, data, seconds, notify)))
    return None if message is None else message[1]


async def _replay_or_ask(call: DurableCall, data: Any, seconds: float | None, notify: Notify | None) -> Record:
    body, outcome = flows.match(call, Made("question", "question"), data)
    is_new = call.start is None

    async def ask() -> Record | None:
        start = await _start(call, body, data, seconds, notifies=notify is not None)
        return await _receive_answer(call, start) if notify is None else None

    try:
        await turns.play(call, call.start)
        if is_new and (receipt := await gate.live(call, ask)) is not None:
            return receipt
        start = call.start
        assert start is not None
        if start.body["notifies"]:  # a deploy that adds or removes `notify` must not change the calls of a replay
            if outcome is None:
                await _note_deadline(call, start)
            step = _notification(call, start, notify, is_new=is_new)
            refuse = partial(gate.refuse_if_ended, call)  # only after its records, whose turns other branches await
            await flows.replay_or_run(DurableCall(call.routine, blocking=call.blocking), step, refuse)
    except BaseException:
        if outcome is not None:  # as `play` does for a cancelled caller
            call.routine.note_returned(outcome)
        raise
    if outcome is not None:
        await flows.replay(call, outcome)
        return outcome
    if not is_new:
        return await gate.live(call, partial(_receive_answer, call, start))
    with gate.running(call):
        return await _receive_answer(call, start)


async def _note_deadline(call: DurableCall, start: Record) -> None:
    if start.body["until"] is not None:  # another wait may cut off `notify`, so that this one is not reached
        now = await call.request(call.execution.job.delivery.space.cluster_time())
        call.execution.end.note_deadline(start, clock.monotonic() + start.body["until"] - now)


async def _receive_answer(call: DurableCall, start: Record) -> Record:
    await turns.let_replays_finish(call)
    outcome = await waits.resume_wait(call, start, [start.name])
    call.execution.end.forget_deadline(start)
    return outcome


async def _start(
    call: DurableCall, body: dict[str, Any], data: Any, seconds: float | None, *, notifies: bool
) -> Record:
    space = call.execution.job.delivery.space
    now = await call.request(space.cluster_time())
    body = {**body, "askedAt": now, "notifies": notifies}
    until = None if seconds is None else now + seconds
    # The ID is random, so a link cannot answer another question that gets this record's number after a restore.
    return await waits.start_wait(call, body, until, name=f"qst_{secrets.token_hex(16)}", question=data)


def _notification(call: DurableCall, start: Record, notify: Notify | None, *, is_new: bool) -> Step:
    """Return the step that announces a question.

    If the handler could catch its error and go on, the question would still take an answer that the job never gets.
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
