"""Open a job's history, and find the version and the ID under which the job began.

Its calls may depend on both, so each record repeats them.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from runstate._core.runtime.reporting import report, report_once
from runstate._core.transport.encoding import quote_segment
from runstate._core.work.job_context import JobContext
from runstate._core.work.verdicts import RetryLater
from runstate.durable.history.rules import HANDLER
from runstate.durable.history.store import Store
from runstate.durable.state import restarts
from runstate.durable.state.routines import Execution
from runstate.errors import NotFoundError
from runstate.streams.job_streams import JobStream
from runstate.streams.outbox import Outbox

LATER_VERSION_SECONDS = 5.0  # for which a worker first postpones a job that it cannot run
LATER_VERSION_SECONDS_MAX = 300.0
POSTPONED_JOBS_MAX = 10_000  # whose delays a process remembers
CONSECUTIVE_TRIALS_MAX = 10  # each can take `replay_timeout`, and versions may be dates

_next_delays: dict[str, float] = {}  # in seconds, by client and job, because IDs repeat across clusters


async def open_history(execution: Execution) -> None:
    """Read the history, and set the store's `version` and `job_id`. Raises RetryLater for a job of a later version."""
    job, store, version = execution.job, execution.store, execution.settings.version
    if execution.settings.stream is not None:
        # This precedes the history's first write, because one without a stream marks the stream as incomplete.
        job.streams = True
        store.stream = JobStream(Outbox(job.delivery, store.keep_ms), execution.settings.stream)
    if empty_id := job.delivery.message.get("emptyHistoryId"):
        store.id = empty_id  # a wait reads the messages that have arrived since the admission
    else:
        await store.load()
    job.origin = store.origin
    if (needed := choose_version(job, store, version)) > version:
        report_once(
            f"job {job.delivery.message['taskId']} has run under version {needed}, so it waits for a worker with at "
            f"least that version. This one has {version}. To undo a change for good, deploy the old behaviour as a new "
            "version.",
            ("later version", job.delivery.queue_id),
        )
        raise RetryLater(back_off(f"{job.delivery.space.session.id} {job.delivery.message['taskId']}"))
    store.job_id = await find_job_id(job, store)
    await _resume_stream(execution)
    await store.update_keep_ms()
    execution.idle_restarts = restarts.take_count(store)


def back_off(job: str) -> float:
    """Return the delay of a job of a later version, and double it for the next time.

    A postponed job keeps its position, so at a constant delay a few of them could take every start of their queue.
    """
    if job not in _next_delays and len(_next_delays) >= POSTPONED_JOBS_MAX:
        return LATER_VERSION_SECONDS_MAX
    seconds = _next_delays.get(job, LATER_VERSION_SECONDS)
    _next_delays[job] = min(2 * seconds, LATER_VERSION_SECONDS_MAX)
    return seconds


def choose_version(job: JobContext, store: Store, worker_version: int) -> int:
    """Set the store's `version`, and return the lowest that a worker needs."""
    _, store.version = store.history.versions(job.delivery.message["taskId"], worker_version)
    return max(store.version, store.history.needed_worker())


async def find_job_id(job: JobContext, store: Store) -> str:
    """Return the ID that the handler must see."""
    message = job.delivery.message
    newest = store.history.newest_call()
    # An import invalidates the recorded IDs, and the copies in a fork have the original's.
    if newest is None or newest.number in store.imported or newest.number <= store.inherited:
        return str((await _trace_back(job, store, 1))["id"] if "retryOf" in message else message["taskId"])
    if "job" in newest.body or "retryOf" not in message:
        return str(newest.body.get("job", message["taskId"]))
    # SDK 0.2.0 gave each generation its own ID, so only the last one that recorded a call can have passed it to one.
    task = await _trace_back(job, store, newest.generation)
    if task["generation"] <= newest.generation or "retryOf" not in task:
        return str(task["id"])
    return str(message["originId"] if newest.generation == 1 else task["retryOf"])


async def _trace_back(job: JobContext, store: Store, generation: int) -> Mapping[str, Any]:
    """Return the task of a generation, or else the oldest that can be reached."""
    delivery = job.delivery

    async def read(task_id: str) -> Mapping[str, Any]:
        path = f"/tasks/{quote_segment(task_id)}"
        task: Mapping[str, Any] = (await store.retry(lambda: delivery.space.request("GET", path))).body
        return task

    task = await read(delivery.message["taskId"])
    with suppress(NotFoundError):
        while task["generation"] > generation and "retryOf" in task:
            task = await read(task["retryOf"])
    return task


async def _resume_stream(execution: Execution) -> None:
    """Reset the parts whose calls will be repeated. Call this after the history has been read."""
    store = execution.store
    if store.stream is None:
        return
    store.stream.shows_every_call = store.origin.streams_every_call
    pieces = await _read_own_pieces(execution)  # a job that a shutdown has returned looks like a new one
    with store.lock:
        recorded = {each.body["streamPart"]: each.failed for each in store.history.records_with("streamPart")}
        routines = {HANDLER, *(record.number for record in store.history.records_with("key"))}
        store.stream.resume(pieces, recorded, routines)
    if not pieces or "retryOf" in execution.job.delivery.message:
        store.stream.outbox.open()


async def _read_own_pieces(execution: Execution) -> list[Mapping[str, Any]]:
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


# ------------------------------------------------------------------ trying other versions


def next_try(execution: Execution) -> dict[str, Any] | None:
    """Return the note with which a diverged job starts again, or None if it must fail.

    If a later worker has added calls, as before a rollback, the job waits for one. Otherwise it tries the later
    versions, because a change may have been deployed before the version was raised. The whole history must still
    match. If none does, the job returns to its own version, so that its error describes the code that it began with.
    """
    if execution.check == "result":
        return None
    store, task_id, version = execution.store, execution.task_id, execution.settings.version
    own, _ = store.history.versions(task_id, version)
    newest = store.history.newest_call()
    if newest is not None and newest.body.get("worker", 0) > version:
        return {"needsWorker": newest.body["worker"]}
    if store.has_appended or (store.version == own and store.history.version_trial(task_id) is not None):
        return None
    if store.version < version and execution.has_read_version:
        later = store.version + 1 if store.version < own + CONSECUTIVE_TRIALS_MAX else version
        return {"version": later, "triedBy": task_id}
    return None if store.version == own else {"version": own, "triedBy": task_id}


def report_try(execution: Execution, note: Mapping[str, Any]) -> None:
    """Warn if a note of `next_try` moves the job to a later version."""
    version = execution.store.version
    if note.get("version", 0) > version:
        report(f"job {note['triedBy']} has diverged under version {version}, and tries version {note['version']}")
