"""The API for runs: create, join by name, get, list, cancel and complete.

A named run is a root run created by PUT. Its name refers to it while it is active; after it ends, the same name creates
a new run. The names of other runs are only labels. A child's key refers to it for its retention period.
"""

from collections.abc import Hashable
from typing import Annotated, Literal, TypeAlias

from msgspec import UNSET, Meta, UnsetType

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import Audit, operation, query
from runstate_statemachine.runs import ended_keys
from runstate_statemachine.runs.state import (
    ACTIVE,
    BY_BATCH,
    BY_KEY,
    BY_NAME,
    CANCELLED,
    CHILDREN,
    COMPLETED,
    END_EVENTS,
    IN_SPACE,
    IN_STATE,
    RUNS,
    Run,
    add,
    batch_digest,
    effective,
    end,
    find,
    has_tag,
    is_hidden,
    join,
    own_state,
    parse_tag,
    require_active,
    require_child_allowed,
    tags_of,
)
from runstate_statemachine.schema.errors import (
    CONFLICT,
    DEADLINE_EXCEEDED,
    NOT_FOUND,
    SCOPE_CANCELLED,
    VALIDATION_FAILED,
    ApiError,
)
from runstate_statemachine.schema.types import (
    COUNT_MAX,
    LIST_LIMIT_DEFAULT,
    Cursor,
    Id,
    Key,
    Limit,
    Name,
    Request,
    Response,
    Time,
    time_ms,
    time_text,
)
from runstate_statemachine.store.pagination import page

TAGS_MAX = 8  # of a run, with those that it inherits

State: TypeAlias = Literal["ACTIVE", "CANCELLED", "COMPLETED", "EXPIRED"]
TagName: TypeAlias = Annotated[str, Meta(min_length=1, max_length=64, pattern=r"\A[A-Za-z0-9_.-]+\Z")]
TagValue: TypeAlias = Annotated[str, Meta(min_length=1, max_length=128, pattern=r"\A[^\x00]+\Z")]


class CreateScope(Request, frozen=True):
    """`childLimit` is the maximum number of direct children that can be active at once.

    `key` identifies a child among those of its parent. `tags` cannot be changed later, and descendants inherit them.
    With `sharesCap`, a child that has a key still counts for its parent's total in a budget per run.

    `batch` identifies a child that holds the rows of a batch, and takes the place of `key`.
    """

    name: Name | None = None
    parent_id: Id | None = None
    deadline: Time | None = None
    child_limit: Annotated[int, Meta(ge=0, le=COUNT_MAX)] | None = None
    key: Key | None = None
    tags: Annotated[dict[TagName, TagValue], Meta(max_length=TAGS_MAX)] | None = None
    shares_cap: bool = False
    batch: Id | None = None


class JoinRun(Request, frozen=True):
    name: Name
    deadline: Time | None = None


class OneRun(Request, frozen=True):
    scope_id: Id


class ListScopes(Request, frozen=True):
    """List runs.

    Attributes:
        parent_id: Only the direct children of this run.
        state: Only runs with this `storedState`.
        effective: Only runs with this `effective` state.
        tag: Only runs that have or inherit this tag, given as `name=value`.
        exclude_groups: Omit the runs of task groups.
    """

    parent_id: Id | None = None
    state: State | None = None
    limit: Limit = LIST_LIMIT_DEFAULT
    cursor: Cursor | None = None
    order: Literal["oldest", "newest"] = "oldest"
    effective: State | None = None
    name: Name | None = None
    key: Key | None = None
    tag: Name | None = None
    created_after: Time | None = None
    created_before: Time | None = None
    exclude_groups: bool = False


class ScopeView(Response, frozen=True):
    """A run.

    `storedState` is the run's own state. `effective` includes its ancestors: it is the state of the nearest run that
    has ended, or ACTIVE if none has.

    `key` and `tags` are present if the run has them, and `tags` includes the inherited ones. `endedAt` is when the run
    itself ended. `group` is true for the run of a task group, and `batch` for that of a batch.
    """

    id: str
    name: str | None
    parent_id: str | None
    stored_state: State
    effective: State
    deadline: str | None
    created_at: str
    key: str | UnsetType = UNSET
    tags: dict[str, str] | UnsetType = UNSET
    ended_at: str | UnsetType = UNSET
    group: bool | UnsetType = UNSET
    batch: bool | UnsetType = UNSET


class Scopes(Response, frozen=True):
    scopes: list[ScopeView]
    next_cursor: str | None


def _view(view: View, run: Run) -> ScopeView:
    current = view.feature_level >= 3
    return ScopeView(
        id=run.id,
        name=run.name,
        parent_id=run.parent_id,
        stored_state=run.state,  # type: ignore[arg-type]
        effective=effective(view, run),  # type: ignore[arg-type]
        deadline=None if run.deadline_ms is None else time_text(run.deadline_ms),
        created_at=time_text(run.created_at_ms),
        key=run.key,
        tags=tags_of(view, run) or UNSET,
        ended_at=time_text(run.ended_at_ms) if current and run.ended_at_ms is not None else UNSET,
        group=(current and run.belongs_to_group) or UNSET,
        batch=run.batch is not UNSET or UNSET,
    )


@operation(
    "scopes.create",
    "POST /scopes",
    drains=False,
    audit=Audit.NONE,
    statuses=(200, 201),
    errors=(NOT_FOUND, CONFLICT, SCOPE_CANCELLED, DEADLINE_EXCEEDED),
    events=("scope.created", *END_EVENTS.values()),
    later_fields={"key": 3, "tags": 3, "shares_cap": 9, "batch": 9},
)
def create(context: Context, request: CreateScope) -> ScopeView:
    """Create a run, or return the child that has this key.

    With `parentId`, the run is a child of that run. A deadline in the past ends it immediately. A `key` refers to its
    child in any state. If that was purged before the end of its retention period, the response is an empty run that has
    ended. Fails with CONFLICT if the parent has reached its `childLimit`, or if the existing child lacks one of the
    `tags`.

    A `batch` also refers to its run in any state, until that is purged. It is found even in an ended predecessor of
    the parent: one with the same keys and tags, under a top-level run of the same name.
    """
    if request.batch is not None and (found := _find_batch(context, request, request.batch)) is not None:
        return _view(context, found)
    if request.key is not None and (found := _find_by_key(context, request)) is not None:
        return _view(context, found)
    parent = None if request.parent_id is None else require_active(context, request.parent_id)
    ended_key = None if parent is None or request.key is None else ended_keys.find(context, parent, request.key)
    if parent is not None and ended_key is None:
        require_child_allowed(context, parent, "parentId")
    tags = _own_tags({} if parent is None else tags_of(context, parent), request.tags or {})
    deadline_ms, limit = _ms(request.deadline), request.child_limit
    run = add(
        context,
        request.name,
        deadline_ms,
        parent=parent,
        child_limit=limit,
        key=request.key,
        tags=tags,
        shares_cap=request.shares_cap,
        batch=request.batch,
    )
    if ended_key is not None:
        return _view(context, ended_keys.pass_to(context, ended_key, run))
    context.mark_created()
    return _view(context, run)


def _find_by_key(context: Context, request: CreateScope) -> Run | None:
    if request.parent_id is None:
        raise ApiError(VALIDATION_FAILED, "key: needs parentId; join a top-level run by its name with PUT /runs/{name}")
    context.keyed = None  # the key deduplicates retries, so no idempotency record is needed
    run = context.rows(RUNS).find(BY_KEY, (find(context, request.parent_id).id, request.key))
    if run is None:
        return None
    stored = tags_of(context, run)
    for name, value in sorted((request.tags or {}).items()):
        if stored.get(name) != value:  # it may be another customer's run
            has = f"{name}={stored[name]!r}" if name in stored else f"no tag {name}"
            text = f"the child run with key {request.key!r} already exists with {has}, not {name}={value!r}"
            raise ApiError(CONFLICT, f"{text}; tags cannot change, so use another key", scopeId=run.id)
    return run


def _find_batch(context: Context, request: CreateScope, batch: str) -> Run | None:
    if request.parent_id is None or request.key is not None:
        raise ApiError(VALIDATION_FAILED, "batch: needs parentId, and cannot be combined with key")
    context.keyed = None  # as for a key
    run = context.rows(RUNS).find(BY_BATCH, batch_digest(context, find(context, request.parent_id), batch))
    return None if run is None or is_hidden(context, run.id) else run


def _own_tags(inherited: dict[str, str], given: dict[str, str]) -> tuple[tuple[str, str], ...]:
    """Return the given tags that are not inherited. Raises VALIDATION_FAILED."""
    for name in sorted(given):
        if inherited.get(name, given[name]) != given[name]:
            text = f"tags: the run inherits {name}={inherited[name]!r}, which it cannot change; use another tag name"
            raise ApiError(VALIDATION_FAILED, text)
    if len(inherited | given) > TAGS_MAX:
        text = f"tags: a run can have at most {TAGS_MAX}, including the {len(inherited)} that it inherits"
        raise ApiError(VALIDATION_FAILED, text)
    return tuple(sorted(tag for tag in given.items() if tag[0] not in inherited))


def _joined(view: View, request: JoinRun) -> ScopeView | None:
    run = view.rows(RUNS).find(BY_NAME, (view.space, request.name))
    return None if run is None or own_state(view, run) != ACTIVE else _view(view, run)


@operation(
    "runs.join",
    "PUT /runs/{name}",
    idempotent=True,
    lookup=_joined,
    drains=False,
    audit=Audit.NONE,
    statuses=(200, 201),
    events=("scope.created", "scope.expired"),
)
def join_run(context: Context, request: JoinRun) -> ScopeView:
    """Join or create the active root run with this name. `deadline` applies only if the request creates the run."""
    run = join(context, request.name, _ms(request.deadline))
    context.mark_created()
    return _view(context, run)


def _ms(time: Time | None) -> int | None:
    return None if time is None else time_ms(time)


def _end(context: Context, scope_id: str, state: str) -> ScopeView:
    run = find(context, scope_id)
    if effective(context, run) == ACTIVE:
        run = end(context, run, state)
    return _view(context, run)


@operation(
    "scopes.cancel",
    "POST /scopes/{scopeId}/cancel",
    idempotent=True,
    urgent=True,
    audit=Audit.FULL,
    errors=(NOT_FOUND,),
    events=("scope.cancelled",),
)
def cancel(context: Context, request: OneRun) -> ScopeView:
    """Cancel a run. The run and its descendants reject new work from now on. An ended run is unchanged."""
    return _end(context, request.scope_id, CANCELLED)


@operation(
    "scopes.complete",
    "POST /scopes/{scopeId}/complete",
    idempotent=True,
    urgent=True,
    audit=Audit.NONE,
    errors=(NOT_FOUND,),
    events=("scope.completed",),
)
def complete(context: Context, request: OneRun) -> ScopeView:
    """Complete a run. The run and its descendants reject new work from now on. An ended run is unchanged."""
    return _end(context, request.scope_id, COMPLETED)


@query("scopes.get", "GET /scopes/{scopeId}", errors=(NOT_FOUND,))
def get(view: View, request: OneRun) -> ScopeView:
    """Get a run and its effective state."""
    return _view(view, find(view, request.scope_id))


@query("scopes.list", "GET /scopes", errors=(NOT_FOUND,))
def list_some(view: View, request: ListScopes) -> Scopes:
    """List runs, oldest first unless `order` is `newest`.

    A page examines up to 10,000 runs, so a filtered page can be short or empty and still have a cursor.
    """
    group: Hashable
    if request.parent_id is not None:
        index, group = CHILDREN, find(view, request.parent_id).id
    elif request.state is not None or request.effective == ACTIVE:
        index, group = IN_STATE, (view.space, request.state or ACTIVE)
    else:
        index, group = IN_SPACE, view.space
    tag = None if request.tag is None else parse_tag(request.tag)
    after_ms, before_ms, newest = _ms(request.created_after), _ms(request.created_before), request.order == "newest"

    def too_old(run: Run) -> bool:
        return after_ms is not None and run.created_at_ms < after_ms

    def too_new(run: Run) -> bool:
        return before_ms is not None and run.created_at_ms >= before_ms

    def matches(run: Run) -> bool:
        return (
            request.key in (None, run.key)
            and request.name in (None, run.name)
            and request.state in (None, run.state)
            and not (request.exclude_groups and run.belongs_to_group)
            and not (too_old(run) or too_new(run))
            and (request.effective is None or request.effective == effective(view, run))
            and (tag is None or has_tag(view, run, tag))
            and not is_hidden(view, run.id)
        )

    rows, is_past_end = view.rows(RUNS), too_old if newest else too_new
    found, cursor = page(rows, index, group, request.limit, request.cursor, matches, reverse=newest, stop=is_past_end)
    return Scopes(scopes=[_view(view, run) for run in found], next_cursor=cursor)
