"""Open the stream of a durable job, take over what earlier attempts have left in it, and add the job's result."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

from runstate.durable.history.rules import HANDLER
from runstate.durable.state.routines import Execution
from runstate.streams.choices import Choice
from runstate.streams.job_streams import JobStream, hash_text
from runstate.streams.outbox import Outbox


async def attach(execution: Execution, choice: Choice) -> None:
    """Call this before the history's first write, because one without a stream marks the stream as incomplete."""
    delivery = execution.job.delivery
    store = execution.store
    execution.job.streams = True
    store.stream = JobStream(Outbox(delivery, store.keep_ms), choice)


async def resume(execution: Execution) -> None:
    """Reset the parts whose calls will be repeated. Call this after the history has been read."""
    store = execution.store
    if store.stream is None:
        return
    store.stream.shows_every_call = store.origin.streams_every_call
    pieces = await _read_own(execution)  # a job that a shutdown has returned looks like a new one
    with store.lock:
        recorded = {each.body["streamPart"]: each.failed for each in store.history.records_with("streamPart")}
        routines = {HANDLER, *(record.number for record in store.history.records_with("key"))}
        store.stream.resume(pieces, recorded, routines)
    if not pieces or "retryOf" in execution.job.delivery.message:
        store.stream.outbox.open()


def show_result(execution: Execution, result: object) -> None:
    """Show a handler's result if it is the withheld text of a response, which an earlier attempt may have received.

    No record names this part, so if the job does not succeed after all, its next attempt resets it.
    """
    store = execution.store
    if store.stream is None or execution.check or not isinstance(result, str):
        return
    digest = hash_text(result)
    with store.lock:
        calls = (each for each in store.history.records_with("withheldText") if each.body["withheldText"] == digest)
        if (call := next(calls, None)) is not None:
            step = next((each.name for each in store.history.records_with("key") if each.number == call.parent), "")
            store.stream.new_call(step, call.parent).add("model").set(result)


async def _read_own(execution: Execution) -> list[Mapping[str, Any]]:
    """Return the job's own pieces. An imported job has none, and its page has an error instead."""
    delivery = execution.job.delivery
    position = {"taskId": delivery.message["taskId"], "own": True, "include": ["reasoning", "tools", "ends"]}
    pieces: list[Mapping[str, Any]] = []
    while True:
        read = partial(delivery.space.request, "POST", "/streams/read", {"streams": [position]}, read_only=True)
        pages = (await execution.store.retry(read)).body["pages"]
        pieces += pages[0]["pieces"] if pages else ()
        if not (pages and pages[0]["more"]):
            return pieces
        position["after"] = pages[0]["cursor"]
