"""The audit record: which operator or key changed what, and with which log entry.

Every operation that is declared `audited` and changed something leaves one row, written by the machine itself, so that
no operation can forget it. Beside settings and keys that is what people do by force: cancel a run, take a key from its
owner, requeue or drop what is dead.

Rows are kept apart from the events of spaces: nobody but the operator reads them, they outlive the space, and they have
their own bounds on age and number, one for the operator and one for the keys of each space; so whoever has a key cannot
make so many changes that others' rows go. They never hold a secret: fields that the node fills in are left out.
"""

from __future__ import annotations

import msgspec
from msgspec import Raw

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import Access, Operation, query
from runstate_statemachine.schema.log_entry import OPERATOR
from runstate_statemachine.schema.types import (
    LIST_LIMIT_DEFAULT,
    Cursor,
    Id,
    Limit,
    Record,
    Request,
    Response,
    time_text,
)
from runstate_statemachine.store.pagination import page
from runstate_statemachine.store.tables import Due, Ordered, Table

RETENTION_MS = 90 * 86_400_000  # wall time
ROWS_MAX = 100_000  # of the operator
ROWS_OF_SPACE_MAX = 10_000  # of all keys of one space


class AuditRecord(Record, frozen=True):
    """One change. request and answer are JSON, as the operation decoded and made them."""

    number: int
    at_ms: int
    key_id: str | None  # None: the operator
    space: str | None
    operation: str
    request: bytes
    answer: bytes
    index: int
    position: int


def _retention_group(key_id: str | None, space: str | None) -> str:
    return "" if key_id is None else space or ""


def _purge(context: Context, row: AuditRecord) -> None:
    context.rows(AUDIT).delete((row.number,))


NEWEST: Ordered[AuditRecord] = Ordered(group=lambda _: 0, order=lambda a: -a.number)
NEWEST_OF_SPACE: Ordered[AuditRecord] = Ordered(group=lambda a: a.space, order=lambda a: -a.number)
# By who pays for new rows with old ones: the operator, "", or the keys of a space.
OLDEST: Ordered[AuditRecord] = Ordered(group=lambda a: _retention_group(a.key_id, a.space), order=lambda a: a.number)

AUDIT = Table(
    "audit",
    AuditRecord,
    key=lambda a: (a.number,),
    indexes=(NEWEST, NEWEST_OF_SPACE, OLDEST),
    due=(Due("audit.forget", "wall", at=lambda a: a.at_ms + RETENTION_MS, run=_purge),),
)


def record(context: Context, declared: Operation, key_id: str | None, request: Request, answer: bytes) -> None:
    """Add the row of an operation that just succeeded and changed something, and drop the oldest over its bound.

    key_id: of the API key behind the request, None for the operator. answer: JSON, empty for none.
    """
    rows = context.rows(AUDIT)
    sent = msgspec.to_builtins(request)
    for field in declared.server_fields:
        sent.pop(request.__struct_encode_fields__[request.__struct_fields__.index(field)], None)
    row = rows.put(
        AuditRecord(
            number=context.number(),
            at_ms=context.wall_now_ms,
            key_id=key_id,
            space=context.space or getattr(request, "space_id", None),
            operation=declared.name,
            request=msgspec.json.encode(sent),
            answer=answer or b"null",
            index=context.index,
            position=context.position,
        )
    )
    payer = _retention_group(row.key_id, row.space)
    if rows.count(OLDEST, payer) > (ROWS_OF_SPACE_MAX if payer else ROWS_MAX):
        oldest = rows.first(OLDEST, payer)
        assert oldest is not None
        rows.delete((oldest.number,))


class ListAudit(Request, frozen=True):
    space_id: Id | None = None
    limit: Limit = LIST_LIMIT_DEFAULT
    cursor: Cursor | None = None


class AuditRow(Response, frozen=True):
    """actor: `operator`, or `key` with the id of the key. logIndex, position: the entry, and the place in it."""

    id: str
    at: str
    actor: str
    key_id: str | None
    space_id: str | None
    operation: str
    request: Raw
    answer: Raw
    log_index: int
    position: int


class AuditPage(Response, frozen=True):
    audit: list[AuditRow]
    next_cursor: str | None


@query("audit.list", "GET /audit", access=Access.OPERATOR)
def list_all(view: View, request: ListAudit) -> AuditPage:
    """Changes of operators and configuration, newest first, of one space or of all."""
    rows = view.rows(AUDIT)
    if request.space_id is None:
        found, cursor = page(rows, NEWEST, 0, request.limit, request.cursor)
    else:
        found, cursor = page(rows, NEWEST_OF_SPACE, request.space_id, request.limit, request.cursor)
    return AuditPage(audit=[_view(row) for row in found], next_cursor=cursor)


def _view(row: AuditRecord) -> AuditRow:
    return AuditRow(
        id=f"aud_{row.number:020x}",
        at=time_text(row.at_ms),
        actor=OPERATOR.decode() if row.key_id is None else "key",
        key_id=row.key_id,
        space_id=row.space,
        operation=row.operation,
        request=Raw(row.request),
        answer=Raw(row.answer),
        log_index=row.index,
        position=row.position,
    )
