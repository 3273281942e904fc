"""Keep a durable job's large results and messages in the payload store. Their outcomes have a reference in `stored`.

An attempt reads them before its handler starts. A read during the replay could reorder parallel branches, and a slow
one would look like a divergence. Every use of the store waits through an outage, and no error reaches the handler.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from runstate._core.transport.encoding import drop_none
from runstate._core.values import payloads
from runstate.durable.engine.calls import DurableCall
from runstate.durable.history.rules import Record
from runstate.durable.state.attempt_end import Phase
from runstate.durable.state.restarts import LEFT_BEHIND, Restart
from runstate.durable.state.routines import ROUTINE, Execution
from runstate.errors import RunstateError


async def load_recorded(execution: Execution, *, blocking: bool) -> None:
    """Read the values that a replay can reach. Raises the errors of `payloads.unpack`."""
    store = execution.store
    with store.lock:
        outcomes = store.history.records_with("stored")
        finished = {each.ends for each in (*outcomes, *store.history.records_with("value"))}
        endings = store.history.records_with("task")
    for outcome in outcomes:
        if outcome.parent not in finished:
            await _load(execution, store.payload_store, outcome.body["stored"], blocking=blocking)
    for note in endings:
        if note.parent not in finished:
            with suppress(RunstateError):  # its job may belong to a client with another store, so `load` decides
                await _load(execution, store.payload_store, note.body["task"].get("outcome"), blocking=blocking)
    execution.note_progress()


async def load(call: DurableCall, payload_store: str | None, data: Any) -> None:
    """If data is a reference, make it known to `Store.value_of`. Raises Interrupted."""
    try:
        await _load(call.execution, payload_store, data, blocking=call.blocking)
    except RunstateError as error:
        raise call.interrupt(error) from None
    finally:
        # A pause has given up on this branch, and nothing else would wake the job for it.
        if call.execution.end.has_pause and call.routine.phase >= Phase.CLOSED:
            call.execution.end.note_restart(Restart(LEFT_BEHIND))


async def _load(execution: Execution, payload_store: str | None, data: Any, *, blocking: bool) -> None:
    if execution.store.needs_read(data):
        signal = None if execution.check else execution.job.signal  # a check has no lease to end its wait
        if blocking:
            value = payloads.unpack(payload_store, data, signal)
        else:
            value = await payloads.aunpack(payload_store, data, signal)
        text = json.dumps(value)
        execution.store.remember(data, text)
        execution.dates.note_source(text)


async def receive_next(call: DurableCall, start: Record, topics: Sequence[str], sent_by: float) -> Record | None:
    """Record the receipt of a wait's next message, if it has one. A message stays pending until it has been read."""
    store = call.store
    with store.lock:
        if (message := store.next_message(start, topics, sent_by)) is None:
            return None
        reference = payloads.reference_in_message(message["data"])
        number = None if store.needs_read(reference) else store.take_message(message)
    if number is not None:
        return await call.append(
            "outcome", drop_none(stored=reference), name=start.name, ends=start.number, receives=number
        )
    await load(call, store.payload_store, reference)
    return await receive_next(call, start, topics, sent_by)


async def result_body(call: DurableCall, name: str, text: str) -> dict[str, Any]:
    """Return the body of a step's outcome, given its result as ASCII JSON. Raises Interrupted."""
    store = call.store
    if store.payload_store is None or len(text) <= payloads.INLINE_BYTES:
        return {"value": text}
    # Unlike a job's result, a step's may have a lone surrogate, for example in the error of a gather.
    content = json.dumps(json.loads(text), separators=(",", ":"), ensure_ascii=False).encode(errors="backslashreplace")
    if len(content) <= payloads.INLINE_BYTES:
        return {"value": text}
    upload = payloads.Upload(store.payload_store, content, f"the result of step {name!r}")
    try:
        if call.blocking:
            upload.write(call.execution.job.signal)
        else:
            await upload.awrite(call.execution.job.signal)
    except RunstateError as error:
        raise call.interrupt(error) from None
    store.remember(upload, text)
    call.execution.dates.note_source(text)
    return {"stored": dict(upload)}


def loaded_result(task: Mapping[str, Any]) -> Any:
    """Return the JSON data of a job's result. Only for a durable job, whose wait has read it from the store."""
    routine = ROUTINE.get()
    assert routine is not None
    outcome = task["outcome"]
    return (
        routine.execution.store.value_of(outcome) if payloads.is_reference(outcome) else payloads.unpack(None, outcome)
    )


async def write_prepared(data: Any) -> None:
    """Write an input or a message if it is an `Upload`. A step waits through an outage, or it would record that."""
    if isinstance(data, payloads.Upload):
        routine = ROUTINE.get()
        await data.awrite(None if routine is None else routine.execution.job.signal)
