"""The audit log: which operator or API key changed what, and in which log entry.

The apply loop writes one row for each change by an operation that declares an `Audit`, so a handler cannot omit it.
FULL covers settings, keys and manual interventions such as cancelling a run, revoking a claim, and requeuing or
discarding dead letters. JOB covers cancelling a job, waking it and sending it a message.

Rows are separate from a space's events: only the operator can read them, and they outlive the space. The operator and
each space have separate row limits, so one tenant cannot evict another's rows. Fields that the node fills in are
omitted, so rows never contain secrets.
"""

from typing import TypeAlias

import msgspec
from msgspec import UNSET, Raw, UnsetType

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import OPERATIONS, Access, Audit, Operation, query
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
ROWS_MAX = 100_000  # for the operator
ROWS_OF_SPACE_MAX = 10_000  # for all keys of one space

RunOwners: TypeAlias = tuple[tuple[str, tuple[str, ...]], ...]


class AuditRecord(Record, frozen=True):
    """One audited change. `request` and `answer` are the decoded request and its response, as JSON.

    `runs` has the runs that it concerns, each with its owners (see `runs.owners`). A row from an old feature level
    lacks it, so no erasure finds that row.
    """

    number: int
    at_ms: int
    key_id: str | None  # None: the operator
    space: str | None
    operation: str
    request: bytes
    answer: bytes
    index: int
    position: int
    runs: RunOwners | UnsetType = UNSET


def _retention_group(row: AuditRecord) -> str:
    """Return the group of rows that share a limit: "" for the operator, and two groups for each space."""
    declared = OPERATIONS.get(row.operation)
    if declared is not None and declared.audit is Audit.JOB:
        return f"{row.space}/jobs"
    return "" if row.key_id is None else row.space or ""


def _purge(context: Context, row: AuditRecord) -> None:
    context.rows(AUDIT).delete((row.number,))


NEWEST: Ordered[AuditRecord] = Ordered(group=lambda _: 0, order=lambda a: -a.number)
NEWEST_OF_SPACE: Ordered[AuditRecord] = Ordered(group=lambda a: a.space, order=lambda a: -a.number)
OLDEST: Ordered[AuditRecord] = Ordered(group=_retention_group, order=lambda a: a.number)

AUDIT = Table(
    "audit",
    AuditRecord,
    key=lambda a: (a.number,),
    size=lambda a: len(a.request) + len(a.answer),
    indexes=(NEWEST, NEWEST_OF_SPACE, OLDEST),
    due=(Due("audit.forget", "wall", at=lambda a: a.at_ms + RETENTION_MS, run=_purge),),
)


def covers(view: View, declared: Operation, request: Request) -> bool:
    """Return whether a change by this request gets a row. A gather that cancels its own members gets none."""
    if declared.audit is Audit.JOB:
        return view.feature_level >= 4 and not getattr(request, "by_group", False)
    return declared.audit is Audit.FULL


def record(
    context: Context, declared: Operation, key_id: str | None, request: Request, answer: bytes, runs: RunOwners
) -> None:
    """Add a row for a successful change, and evict the oldest row if the limit is exceeded.

    `key_id` is None for the operator. `answer` is the JSON response, or empty if there is none.
    """
    rows = context.rows(AUDIT)
    if declared.audit is Audit.JOB:
        values = ((one, getattr(request, one.name)) for one in msgspec.structs.fields(request) if one.name != "data")
        sent, answer = {one.encode_name: value for one, value in values if value != one.default}, b""
    else:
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
            runs=runs or UNSET,
        )
    )
    group = _retention_group(row)
    if rows.count(OLDEST, group) > (ROWS_OF_SPACE_MAX if group else ROWS_MAX):
        oldest = rows.first(OLDEST, group)
        assert oldest is not None
        rows.delete((oldest.number,))


class ListAudit(Request, frozen=True):
    space_id: Id | None = None
    limit: Limit = LIST_LIMIT_DEFAULT
    cursor: Cursor | None = None


class AuditRow(Response, frozen=True):
    """One audited change.

    `actor` is `operator`, or `key` for the API key in `keyId`. `answer` is the response, or null for a task's
    cancellation, wake or message, and after an erasure of its run. `logIndex` and `position` identify the operation in
    the Raft log.
    """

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
    """List the audit log, newest first. Pass `spaceId` to list one space."""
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
