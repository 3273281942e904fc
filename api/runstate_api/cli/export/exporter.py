"""Export a space as JSON Lines.

The export is read from a backup, so it is consistent and puts no further load on the nodes. Each line is one object,
with a `type` and the fields that the API needs to create it. IDs are the source cluster's, and serve only to link
lines. The first line describes the space and gives the number of lines, so that the importer detects truncation.

Order matters. An object's dependencies come before it. Finished tasks and messages come first, then queue settings,
then pending ones in queue order, so the importer can replay finished work through empty, unrestricted queues, and
starts no failure hook.

Exported: the space's settings, queues, quotas, pools and budgets with their spending, keys and earlier settings; active
runs with their keys, tags, once results, tasks and outcomes, messages, timers, schedules, work limits and named groups
(`group_lines`). Of a key that was retried, only the current generation is exported. A failed task has its input and
traceback, and a cancelled one its input if it kept it. A failed task of a finished, unnamed group is exported in the
run in which it would be retried. The run of an unfinished, unnamed group becomes an ordinary child run, so the handlers
of its `useRun` tasks work there, and not in its parent. A task keeps its `originId` and `retriedAt`, and a failed one
its `cause`. A job keeps its cost (`cost_lines`), and a durable one its history (`history_lines`).

A budget that resets is `itemized`: the `spending` lines that follow it restore its current and previous periods, with
their totals by model and tag. The importer charges the spending of any other budget as one sum.

Whatever keeps work from being repeated is exported too: finished messages that have a work key, ended timers that keep
their name, and the fingerprint of a `once` key without a result, which directs other work to its own key. So are the
ended children of active runs that have a key, but without their contents: a repeated request finds that its run has
ended, and gets no result. Their retention starts again at the import. An `endedKey` line stands for such a child that
was purged early.

An unfinished task keeps its `ttlMs`. An outcome with a TTL has `expiresAt`, and as `ttlMs` the time that was left.
Expired outcomes are omitted, except for failed tasks, which can still be retried. The API cannot backdate an outcome,
so the importer records it anew with the time that is left by then, or with 0. This has three limits:

- An outcome expires late by the time that its line takes to import, and by any lag of the new cluster's clock.
- The retry of a failed task inherits the shortened TTL.
- An outcome without a TTL counts as recorded at the import, for its retention and for a TTL that a caller adds later.

Not exported: other finished runs, the contents of finished runs, holders, waiters, subscribers, unnamed groups,
barriers, holds, reservations, quota usage and debt, the keys of quotas and pools, spending by run, the refusals of
budget keys, the turns of partitions, streams, events, the audit log and API keys.
"""

import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import chain
from typing import BinaryIO, cast

import msgspec
from msgspec import Raw

from runstate_api.cli.client.backup_io import STDOUT, atomic_write, open_backup, parse_file_path, take_backup
from runstate_api.cli.client.settings import Connection
from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_api.cli.export.backup_loader import load_space
from runstate_api.cli.export.budget_lines import budget_key_lines, has_periods, spending_lines
from runstate_api.cli.export.cost_lines import with_costs
from runstate_api.cli.export.export_file import FORMAT, Line
from runstate_api.cli.export.group_lines import NamedGroups, refuse_unfinished_retries
from runstate_api.cli.export.history_lines import with_histories
from runstate_api.cli.export.line_fields import expiry, optional_time, plain, space_records, without_none
from runstate_api.cli.export.message_lines import select_messages, selected_line
from runstate_api.cli.export.timer_lines import timer_lines
from runstate_api.cli.export.unfinished_hooks import refuse_unfinished_hooks
from runstate_cluster.backup.format import BackupError, Reader
from runstate_statemachine.core import settings_history
from runstate_statemachine.core.context import View
from runstate_statemachine.core.declarations import QUERIES
from runstate_statemachine.machine import Machine
from runstate_statemachine.primitives.budgets import amounts
from runstate_statemachine.primitives.budgets.state import BUDGETS
from runstate_statemachine.primitives.once.state import DONE, FAILED, IN_RUN, ONCE, OPEN, effective_record, has_expired
from runstate_statemachine.runs import ended_keys
from runstate_statemachine.runs import state as run_state
from runstate_statemachine.runs.state import RUNS, Run
from runstate_statemachine.schema.errors import NOT_FOUND, ApiError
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


# Maps each list query to the line type, the response field that holds the rows, and the fields to export.
SETTINGS = {
    "allowances.list": ("quota", "allowances", ("name", "unitsLimit", "windowSeconds", "mode")),
    "permits.list": ("pool", "permits", ("name", "units")),
    "budgets.list": (
        "budget",
        "budgets",
        ("name", "currency", "scale", "limitMinor", "softLimitMinor", "resetEvery", "perRun", "byTag", "spentMinor"),
    ),
    "mailboxes.list": ("mailbox", "mailboxes", ("id", "name", "mode")),
}
MAILBOX_SETTINGS = (
    "backlogLimit",
    "maxAttempts",
    "retryDelaySeconds",
    "deadLetter",
    "requirements",
    "paused",
    "onFailure",
    "jobOptions",
)


def lines(machine: Machine, space_id: str, cluster_id: str, taken_at: str) -> Iterator[Line]:
    """Return the export of a space, from the state machine of a backup taken at `taken_at`. Raises NOT_FOUND."""
    view = machine.view(space_id, b"")
    space = view.rows(SPACES).get(space_id)
    if space is None or space.deleted:
        names = ", ".join(f"{one.id} ({one.name})" for one in view.rows(SPACES).all() if not one.deleted)
        raise ApiError(NOT_FOUND, f"space {space_id!r} not found; available spaces: {names or 'none'}")
    count = sum(1 for _ in _contents(view))  # a first pass, so that the lines are never all in memory
    head = {
        "type": "space",
        "format": FORMAT,
        "lines": 1 + count,
        "id": space.id,
        "name": space.name,
        "settings": plain(SettingsView(*msgspec.structs.astuple(space.settings))),
        "clusterId": cluster_id,
        "takenAt": taken_at,
    }
    return chain([head], _contents(view))


def _contents(view: View) -> Iterator[Line]:
    settings = []
    for query, (type_, field, exported) in SETTINGS.items():
        declared = QUERIES[query]
        for row in plain(declared.handle(view, declared.request()))[field]:
            line = {"type": type_, **{name: row[name] for name in exported if row.get(name) is not None}}
            if type_ == "budget" and row["spent"] != amounts.text(amounts.join(int(row["spentMinor"])), row["scale"]):
                line["spent"] = row["spent"]  # it has a fraction of a minor unit
            earlier = without_none(earlier=settings_history.changes(view, row["id"]) or None)
            if type_ == "mailbox":
                set_ = {name: row[name] for name in MAILBOX_SETTINGS if row.get(name) is not None}
                settings.append({"type": "mailboxSettings", "mailboxId": row["id"], **set_, **earlier})
            if type_ == "budget" and has_periods(view, budget := view.rows(BUDGETS)[row["id"]]):
                yield line | earlier | {"itemized": True}
                yield from spending_lines(view, budget)
            else:
                yield line if type_ == "mailbox" else line | earlier
    refuse_unfinished_retries(view)
    refuse_unfinished_hooks(view)
    yield from with_histories(view, with_costs(view, _run_lines(view, settings)))


def _run_lines(view: View, mailbox_settings: list[Line]) -> Iterator[Line]:
    runs = {scope.id for scope in space_records(view, RUNS) if run_state.ended(view, scope) is None}
    named = NamedGroups(view, runs)
    yield from _tree_lines(view, runs, named)
    yield from budget_key_lines(view, runs)
    for scope_id in sorted(runs):
        yield from _ended_key_lines(view, scope_id)
        yield from _once_lines(view, scope_id)
    successors = {id_ for id_, members in named.retried.items() if len(members) == 1}  # an import resends one member
    finished, pending = select_messages(view, runs, named.by_gate, successors)
    yield from (named.link(selected_line(view, number, runs)) for number in finished)
    yield from mailbox_settings
    yield from (named.link(selected_line(view, number, runs)) for number in pending)
    yield from timer_lines(view, runs)
    for gate_id in sorted(runs & named.by_gate.keys()):
        yield from named.closing_lines(named.by_gate[gate_id])


def _tree_lines(view: View, runs: set[str], named: NamedGroups) -> Iterator[Line]:
    """Yield the runs and groups. One that has ended does so before the next begins, because of the child limits."""
    limits: dict[str, list[Line]] = {}
    for row in plain(QUERIES["work-limits.list"].handle(view, QUERIES["work-limits.list"].request()))["workLimits"]:
        if row["scopeId"] in runs:
            line = {"type": "workLimit", **{name: row[name] for name in ("name", "scopeId", "maxOutstanding")}}
            limits.setdefault(row["scopeId"], []).append(line)
    for scope in sorted(space_records(view, RUNS), key=named.position):
        if (group := named.by_gate.get(scope.id)) is not None:
            yield from chain(named.opening_lines(group), limits.get(scope.id, ()), named.finished_lines(group))
            if scope.id not in runs:
                yield from named.closing_lines(group)
        elif scope.id in runs or (scope.can_reopen and scope.parent_id in runs and not scope.purged):
            yield _run_line(view, scope)
            yield from limits.get(scope.id, ())


def _run_line(view: View, run: Run) -> Line:
    state = run_state.own_state(view, run)
    return without_none(
        type="run",
        id=run.id,
        name=run.name,
        shared=run.named,
        parentId=run.parent_id,
        deadline=optional_time(run.deadline_ms),
        childLimit=run.child_limit,
        key=run.key or None,
        tags=dict(run.tags) if run.tags else None,
        sharesCap=run.shares_cap or None,
        batch=run.batch or None,
        state=None if state == run_state.ACTIVE else state,
    )


def _ended_key_lines(view: View, scope_id: str) -> Iterator[Line]:
    for ended in view.rows(ended_keys.ENDED_KEYS).ordered(ended_keys.IN_PARENT, scope_id):
        line = {"type": "endedKey", "scopeId": scope_id, "keyDigest": ended.key_digest}
        yield line | {"state": ended.state, "until": optional_time(ended.forget_at_ms)}


def _once_lines(view: View, scope_id: str) -> Iterator[Line]:
    for stored in view.rows(ONCE).ordered(IN_RUN, scope_id):
        once = effective_record(view, stored)
        line = {"type": "once", "scopeId": scope_id, "key": once.key, "state": once.state}
        line |= without_none(
            fingerprint=once.fingerprint or None, ownerKey=once.owner_key or None, ownerId=once.owner_id or None
        )
        if once.state in (DONE, FAILED) and not has_expired(view, once):
            outcome = {"result": Raw(once.result or b"null")} if once.state == DONE else {"error": once.last_error}
            yield line | outcome | expiry(view, once.expires_at_ms)
        elif once.fingerprint:
            yield line | {"state": OPEN}
