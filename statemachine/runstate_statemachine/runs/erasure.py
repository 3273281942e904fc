"""Remove the text of purged runs from the records that outlive them.

An erasure is the last phase of a purge, because deleting a run emits further events. It scans the stored responses, the
audit log and the events of its space, each from the newest record backwards, so new traffic cannot prolong it. It
deletes none of them: cursors and amounts stay as they are, and a retried request is not applied twice.
"""

from collections.abc import Callable
from functools import cache, partial
from typing import Any, NamedTuple, TypeAlias

import msgspec
from msgspec import Raw
from msgspec.structs import replace

from runstate_statemachine.core import audit, events
from runstate_statemachine.core.cleanup_hooks import BYTES_PER_RECORD
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.idempotency import state as idempotency
from runstate_statemachine.runs import owners
from runstate_statemachine.runs.state import RUNS
from runstate_statemachine.runs.tombstones import ERASURES, Erasure
from runstate_statemachine.store.tables import PackedEvent

STEP_RECORDS = 256  # that one step examines; a chunk counts as its events
ERASED = "[erased]"
ERASED_TYPE = "erased"  # of an application event

# Only the cluster fills these fields, or they name something that the whole space shares. A field that is not listed
# loses its text, so a new one is safe by default.
_AMOUNTS = (
    "amount",
    "available",
    "charged",
    "limit",
    "needed",
    "released",
    "remaining",
    "replaced",
    "softLimit",
    "spent",
    "uncharged",
)
_IDS = ("allowance", "budget", "claim", "mailbox", "message", "parent", "permit", "reservation", "scope", "task")
_STATES = ("condition", "errorCode", "outcome", "previousEnd", "previousState", "state", "taskState")
_KEPT_FIELDS = frozenset(
    {
        *_AMOUNTS,
        *(f"{name}Minor" for name in _AMOUNTS),
        *(f"{name}Id" for name in _IDS),
        *_STATES,
        *("deadline", "fireAt", "model", "queue", "retriedAs", "retryOf"),
    }
)
_EMPTY_VALUES = {ord('"'): ERASED, ord("{"): {}, ord("["): []}  # by the first byte of a JSON value

_decode_fields = msgspec.json.Decoder(dict[str, Raw]).decode

IsErased: TypeAlias = Callable[[str | None], bool]  # takes the ID of a run


class Examined(NamedTuple):
    """One record of a scan: its position, the work that it took, and how many of its events were erased."""

    position: Any
    work: int
    events: int = 0


def step(context: Context, erasure: Erasure) -> int:
    """Examine the next records, and delete the erasure after the last. Return the number of events that it erased."""
    is_erased = cache(partial(_is_erased, context, erasure))
    spent = 0
    erased_events = 0
    while spent < STEP_RECORDS and erasure.scan < len(_SCANS):
        examined = _SCANS[erasure.scan](context, erasure, is_erased)
        if examined is None:
            erasure = replace(erasure, scan=erasure.scan + 1, position=None)
        else:
            erasure = replace(erasure, position=examined.position)
            spent += examined.work
            erased_events += examined.events
    context.examine(spent)
    if erasure.scan < len(_SCANS):
        context.rows(ERASURES).put(erasure)
    else:
        context.rows(ERASURES).delete(erasure.purge_id)
    return erased_events


def _is_erased(view: View, erasure: Erasure, scope_id: str | None) -> bool:
    """A run that has the tags but was not purged keeps its text."""
    if scope_id is None or scope_id in view.rows(RUNS):
        return False
    return owners.of_run(view, scope_id).issuperset(erasure.owners)


def _next_response(context: Context, erasure: Erasure, is_erased: IsErased) -> Examined | None:
    rows = context.rows(idempotency.RESPONSES)
    stored = next(rows.backwards(idempotency.OLDEST, 0, before=erasure.position), None)
    if stored is None:
        return None
    scope_ids = stored.scope_ids or ()
    if stored.space == erasure.space and any(map(is_erased, scope_ids)):
        idempotency.erase(context, stored)
    return Examined(idempotency.OLDEST.order(stored), len(scope_ids) or 1)


def _next_audit_row(context: Context, erasure: Erasure, _: IsErased) -> Examined | None:
    rows = context.rows(audit.AUDIT)
    row = next(rows.ordered(audit.NEWEST_OF_SPACE, erasure.space, after=erasure.position), None)
    if row is None:
        return None
    runs = row.runs or ()
    if any(scope_id not in context.rows(RUNS) and set(found).issuperset(erasure.owners) for scope_id, found in runs):
        rows.put(replace(row, request=_without_text(row.request), answer=b"null", runs=msgspec.UNSET))
    return Examined(audit.NEWEST_OF_SPACE.order(row), (len(runs) or 1) + audit.AUDIT.size(row) // BYTES_PER_RECORD)


def _next_chunk(context: Context, erasure: Erasure, is_erased: IsErased) -> Examined | None:
    changed = 0

    def edit(event: PackedEvent) -> PackedEvent:
        nonlocal changed
        edited = _erased_event(event) if is_erased(event[4]) else event
        changed += edited != event
        return edited

    chunk = events.edit_chunk_before(context.store, erasure.space, erasure.position, edit)
    if chunk is None or chunk.position <= erasure.first_event:
        return None
    return Examined(chunk.position, chunk.count, changed)


def _erased_event(event: PackedEvent) -> PackedEvent:
    number, type_, kind, id_, scope_id, payload = event
    if events.declared_type(type_) == "application":
        type_ = ERASED_TYPE  # a reader of its own type would miss the fields that it expects
    if kind in ("claim", "once"):
        id_ = ERASED  # which is the key
    return number, type_, kind, id_, scope_id, _without_text(payload, keeps_name=kind == "budget")


def _without_text(data: bytes, *, keeps_name: bool = False) -> bytes:
    """Return a JSON object with the same fields and types, so that its readers keep working."""
    fields: dict[str, object] = {}
    for name, value in _decode_fields(data).items():
        if name in _KEPT_FIELDS or (keeps_name and name == "name"):
            fields[name] = value
        elif name == "observation":  # any JSON value of the client's
            fields[name] = None
        else:
            fields[name] = _EMPTY_VALUES.get(memoryview(value)[0], value)
    return msgspec.json.encode(fields)


_SCANS = (_next_response, _next_audit_row, _next_chunk)  # `Erasure.scan` is an index, so only append to this
