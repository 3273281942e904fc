"""Export a space as JSON Lines.

The export is read from a backup, so it is consistent and puts no further load on the nodes. Each line is one object,
with a `type` and the fields that the API needs to create it. IDs are the source cluster's, and serve only to link
lines. The first line describes the space and gives the number of lines, so that the importer detects truncation.

Order matters. An object's dependencies come before it. Finished tasks and messages come first, then queue settings,
then pending ones in queue order, so the importer can replay finished work through empty, unrestricted queues.

Exported: the space's settings, queues, quotas, pools, and budgets with their spending and earlier settings; active runs
with their keys, tags, once results, tasks and outcomes, messages, timers and work limits. Of a key that was retried,
only the current generation is exported. A failed task has its input and traceback. If it belongs to a finished group,
it is exported in the run in which it would be retried. The run of an unfinished group becomes an ordinary child run, so
the handlers of its `useRun` tasks work there, and not in its parent.

Whatever keeps work from being repeated is exported too: finished messages that have a work key, ended timers that keep
their name, and the fingerprint of a `once` key without a result, which directs other work to its own key. So are the
ended children of active runs that have a key, but without their contents: a repeated request finds that its run has
ended, and gets no result. Their retention starts again at the import.

An unfinished task keeps its `ttlMs`. An outcome with a TTL has `expiresAt`, and as `ttlMs` the time that was left.
Expired outcomes are omitted, except for failed tasks, which can still be retried. The API cannot backdate an outcome,
so the importer records it anew with the time that is left by then, or with 0. This has three limits:

- An outcome expires late by the time that its line takes to import, and by any lag of the new cluster's clock.
- The retry of a failed task inherits the shortened TTL.
- An outcome without a TTL counts as recorded at the import, for its retention and for a TTL that a caller adds later.

Not exported: other finished runs, the contents of finished runs, holders, waiters, subscribers, groups, barriers,
holds, reservations, quota usage and debt, the keys of quotas and pools, spending by run, model and tag, events, the
audit log and API keys.
"""

from __future__ import annotations

import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import chain
from operator import attrgetter
from typing import Any, BinaryIO, cast

import msgspec
from msgspec import Raw

from runstate_api.cli.client.backup_io import STDOUT, atomic_write, open_backup, parse_file_path, take_backup
from runstate_api.cli.client.settings import Connection
from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_api.cli.spaces.backup_loader import load_space
from runstate_api.cli.spaces.export_file import Line, format_of
from runstate_cluster.backup.format import BackupError, Reader
from runstate_statemachine.core import settings_history
from runstate_statemachine.core.context import View
from runstate_statemachine.core.declarations import QUERIES
from runstate_statemachine.machine import Machine
from runstate_statemachine.primitives.budgets import amounts
from runstate_statemachine.primitives.once.state import DONE, FAILED, IN_RUN, ONCE, OPEN, effective_record, has_expired
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import (
    BY_KEY,
    CANCELLED,
    DEAD,
    EXPIRED,
    TASK_FINAL_STATES,
    UNSETTLED,
    Message,
    effective_status,
    id_of,
)
from runstate_statemachine.primitives.tasks import retries, submission
from runstate_statemachine.primitives.tasks.views import failure_text, task_view
from runstate_statemachine.primitives.timers.handlers import timer_view
from runstate_statemachine.primitives.timers.state import ARMED, FIRED, TIMERS, find_by_name
from runstate_statemachine.runs import state as run_state
from runstate_statemachine.runs.state import RUNS, Run
from runstate_statemachine.schema.errors import NOT_FOUND, ApiError
from runstate_statemachine.schema.types import time_text
from runstate_statemachine.store.tables import Table
from runstate_statemachine.tenancy.spaces import SPACES, SettingsView


def export(space_id: str, file: str, backup: str | None, connection: Connection | None) -> None:
    """Export a space from `backup`, or if that is None, from a new backup of `connection`. Raises CommandError."""
    try:
        with tempfile.TemporaryFile() as scratch, _open_source(backup, connection) as source:
            reader = Reader(source)
            machine = load_space(reader, space_id, cast(BinaryIO, scratch))
            _write(lines(machine, space_id, reader.head.cluster_id, reader.head.taken_at), file)
    except BackupError as error:
        raise CommandError(f"failed to read the backup: {error}") from None
    except ApiError as error:
        raise CommandError(error.message, EXIT_USAGE) from None
    except OSError as error:
        raise CommandError(
            f"failed to copy the backup to a temporary file in {tempfile.gettempdir()}: {error.strerror}. Set TMPDIR "
            "to a directory with enough free space"
        ) from None


@contextmanager
def _open_source(backup: str | None, connection: Connection | None) -> Iterator[BinaryIO]:
    with cast(BinaryIO, tempfile.TemporaryFile()) if backup is None else open_backup(backup) as source:
        if backup is None:
            assert connection is not None
            take_backup(connection, source)
            source.seek(0)
        yield source


def _write(found: Iterator[Line], file: str) -> None:
    encoded = (msgspec.json.encode(line) + b"\n" for line in found)
    try:
        if file == STDOUT:
            sys.stdout.buffer.writelines(encoded)
            sys.stdout.buffer.flush()
            return
        with atomic_write(parse_file_path(file)) as target:
            target.writelines(encoded)
    except OSError as error:
        raise CommandError(f"failed to write {file}: {error.strerror}") from None


WAITING = "WAITING"  # any unfinished task or message, including one in progress, which restarts after the import

# Maps each list query to the line type, the response field that holds the rows, and the fields to export.
SETTINGS = {
    "allowances.list": ("quota", "allowances", ("name", "unitsLimit", "windowSeconds", "mode")),
    "permits.list": ("pool", "permits", ("name", "units")),
    "budgets.list": (
        "budget",
        "budgets",
        ("name", "currency", "scale", "limitMinor", "softLimitMinor", "resetEvery", "spentMinor"),
    ),
    "mailboxes.list": ("mailbox", "mailboxes", ("id", "name", "mode")),
}
MAILBOX_SETTINGS = ("backlogLimit", "maxAttempts", "retryDelaySeconds", "deadLetter", "requirements", "paused")


def lines(machine: Machine, space_id: str, cluster_id: str, taken_at: str) -> Iterator[Line]:
    """Return the export of a space, from the state machine of a backup taken at `taken_at`. Raises NOT_FOUND."""
    view = machine.view(space_id, b"")
    space = view.rows(SPACES).get(space_id)
    if space is None or space.deleted:
        names = ", ".join(f"{one.id} ({one.name})" for one in view.rows(SPACES).all() if not one.deleted)
        raise ApiError(NOT_FOUND, f"space {space_id!r} not found; available spaces: {names or 'none'}")
    formats = Counter(map(format_of, _contents(view)))  # a first pass, so that the lines are never all in memory
    head = {
        "type": "space",
        "format": max(formats, default=1),
        "lines": 1 + formats.total(),
        "id": space.id,
        "name": space.name,
        "settings": _plain(SettingsView(*msgspec.structs.astuple(space.settings))),
        "clusterId": cluster_id,
        "takenAt": taken_at,
    }
    return chain([head], _contents(view))


def _contents(view: View) -> Iterator[Line]:
    settings = []
    for query, (type_, field, exported) in SETTINGS.items():
        declared = QUERIES[query]
        for row in _plain(declared.handle(view, declared.request()))[field]:
            line = {"type": type_, **{name: row[name] for name in exported if row.get(name) is not None}}
            if type_ == "budget" and row["spent"] != amounts.text(amounts.join(int(row["spentMinor"])), row["scale"]):
                line["spent"] = row["spent"]  # only where it differs, because importing it needs feature level 2
            earlier = _without_none(earlier=settings_history.changes(view, row["id"]) or None)
            if type_ == "mailbox":
                set_ = {name: row[name] for name in MAILBOX_SETTINGS if row.get(name) is not None}
                settings.append({"type": "mailboxSettings", "mailboxId": row["id"], **set_, **earlier})
            yield line if type_ == "mailbox" else line | earlier
    yield from _run_lines(view, settings)


def _run_lines(view: View, mailbox_settings: list[Line]) -> Iterator[Line]:
    runs = {scope.id for scope in _space_records(view, RUNS) if run_state.ended(view, scope) is None}
    for scope in sorted(_space_records(view, RUNS), key=attrgetter("depth", "id")):
        if scope.id in runs or (scope.key and scope.parent_id in runs and not scope.purged):
            yield _run_line(view, scope)
    for row in _plain(QUERIES["work-limits.list"].handle(view, QUERIES["work-limits.list"].request()))["workLimits"]:
        if row["scopeId"] in runs:
            yield {"type": "workLimit", **{name: row[name] for name in ("name", "scopeId", "maxOutstanding")}}
    for scope_id in sorted(runs):
        yield from _once_lines(view, scope_id)
    finished, pending = _select_messages(view, runs)
    yield from (_message_line(view, number, runs) for number in finished)
    yield from mailbox_settings
    yield from (_message_line(view, number, runs) for number in pending)
    yield from _timer_lines(view, runs)


def _run_line(view: View, run: Run) -> Line:
    state = run_state.own_state(view, run)
    return _without_none(
        type="run",
        id=run.id,
        name=run.name,
        shared=run.named,
        parentId=run.parent_id,
        deadline=_time(run.deadline_ms),
        childLimit=run.child_limit,
        key=run.key or None,
        tags=dict(run.tags) if run.tags else None,
        state=None if state == run_state.ACTIVE else state,
    )


def _expiry(view: View, at_ms: int | None) -> Line:
    """Return the fields of an outcome that expires at a wall time, if it does."""
    return {} if at_ms is None else {"expiresAt": time_text(at_ms), "ttlMs": max(at_ms - view.wall_now_ms, 0)}


def _once_lines(view: View, scope_id: str) -> Iterator[Line]:
    for stored in view.rows(ONCE).ordered(IN_RUN, scope_id):
        once = effective_record(view, stored)
        line = {"type": "once", "scopeId": scope_id, "key": once.key, "state": once.state}
        line |= _without_none(fingerprint=once.fingerprint or None)
        if once.state in (DONE, FAILED) and not has_expired(view, once):
            outcome = {"result": Raw(once.result or b"null")} if once.state == DONE else {"error": once.last_error}
            yield line | outcome | _expiry(view, once.expires_at_ms)
        elif once.fingerprint:
            yield line | {"state": OPEN}


def _timer_lines(view: View, runs: set[str]) -> Iterator[Line]:
    for timer in sorted(_space_records(view, TIMERS), key=attrgetter("id")):
        if timer.scope_id not in runs:
            continue
        shown = _plain(timer_view(view, timer))
        exported = ("id", "scopeId", "name", "fireAt", "everySeconds", "cron", "timeZone", "missed")
        line = {"type": "timer", **{name: shown[name] for name in exported if name in shown}}
        if shown["state"] in (ARMED, FIRED):
            yield line
        elif timer.name is not None and find_by_name(view, timer.scope_id, timer.name) == timer:
            yield line | {"state": shown["state"]}


def _select_messages(view: View, runs: set[str]) -> tuple[list[int], list[int]]:
    """Return the numbers of the finished messages and tasks, oldest first, and of the pending ones, in queue order."""
    finished: set[int] = set()
    pending: list[tuple[int, int, int]] = []
    group_failures: list[int] = []
    for message in _space_records(view, MESSAGES):
        if message.retried_as is not msgspec.UNSET:
            continue
        if message.scope_id not in runs:
            if message.task and _is_retryable(view, message):
                group_failures.append(message.number)
        elif (state := effective_status(view, message).state) in UNSETTLED:
            pending.append((0 if message.inbox else message.ready_ms, message.place or message.number, message.number))
        elif state in (FAILED, DEAD) or (message.key and not submission.has_expired(view, message)):
            finished.add(message.number)
    rows, taken = view.rows(MESSAGES), set()
    for number in sorted(group_failures):
        task = _in_retry_run(view, rows[id_of(number)])
        key = task.scope_id, task.key
        holder = rows.find(BY_KEY, key)
        if key not in taken and (holder is None or _yields_key(view, holder)):
            taken.add(key)
            finished.add(number)
            if holder is not None:
                finished.discard(holder.number)  # a retry would replace it too
    return sorted(finished), [number for _, _, number in sorted(pending)]


def _yields_key(view: View, task: Message) -> bool:
    return effective_status(view, task).state in (CANCELLED, EXPIRED) or submission.has_expired(view, task)


def _is_retryable(view: View, task: Message) -> bool:
    return retries.obstacle(view, task) is None and not run_state.is_purged(view, view.rows(RUNS)[task.scope_id])


def _in_retry_run(view: View, task: Message) -> Message:
    """Return a failed member of a finished group as a task of the run in which it would be retried."""
    run = retries.destination(view, task.scope_id)
    assert run is not None, task
    path = task.path[: task.path.index(run.id) + 1]
    return msgspec.structs.replace(task, path=path, limit_id=retries.work_limit_in(view, task, run))


def _message_line(view: View, number: int, runs: set[str]) -> Line:
    message = view.rows(MESSAGES)[id_of(number)]
    if message.scope_id not in runs:
        message = _in_retry_run(view, message)
    state = effective_status(view, message).state
    line = _without_none(
        type="task" if message.task else "message",
        id=message.id,
        scopeId=message.scope_id,
        mailboxId=message.mailbox_id,
        state=WAITING if state in UNSETTLED else state,
        priority=message.priority,
        deadline=_time(message.deadline_ms),
        error=message.error,
    )
    if state in UNSETTLED or state == DEAD:
        line["payload"] = Raw(message.payload)
    if state in UNSETTLED and message.due_ms > view.lease_now_ms:
        line["delayedUntil"] = view.lease_text(message.due_ms)
    if message.task:
        return line | _task_fields(view, message, state)
    traceback = message.traceback if state == DEAD else None
    return line | _without_none(workKey=message.key or None, traceback=traceback or None)


def _task_fields(view: View, task: Message, state: str) -> Line:
    task = msgspec.structs.replace(task, needs=retries.requirements_of(view, task))
    shown = task_view(view, task)
    fields: Line = {"taskKey": task.key, **_without_none(label=task.label or None, useRun=task.use_run or None)}
    if task.ttl_ms is not msgspec.UNSET:
        expires_at_ms = (task.ended_at_ms or view.wall_now_ms) + task.ttl_ms
        fields |= {"ttlMs": task.ttl_ms} if state in UNSETTLED else _expiry(view, expires_at_ms)
    exported = ["outcomeReason"] if state in TASK_FINAL_STATES else ["workLimit", "requirements"]
    if isinstance(shown.outcome, Raw):
        fields["outcome"] = shown.outcome
    if state == FAILED and task.payload:  # kept from feature level 2
        fields |= {"payload": Raw(task.payload), "error": failure_text(task)}
        fields |= {"traceback": task.traceback} if task.traceback and task.returned else {}
        exported += ["workLimit", "requirements"]
    without_outcome = msgspec.structs.replace(shown, outcome=msgspec.UNSET)  # decoding can fail on huge numbers
    return fields | {name: value for name, value in _plain(without_outcome).items() if name in exported}


def _space_records(view: View, table: Table[Any]) -> Iterator[Any]:
    return (record for record in view.rows(table).all() if record.space == view.space)


def _plain(response: Any) -> Any:
    """Convert a response struct to the JSON values that a client would receive."""
    return msgspec.json.decode(msgspec.json.encode(response))


def _without_none(**fields: Any) -> Line:
    return {name: value for name, value in fields.items() if value is not None}


def _time(ms: int | None) -> str | None:
    return None if ms is None else time_text(ms)
