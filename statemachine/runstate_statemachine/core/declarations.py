"""Decorators that declare operations and queries, and the registries that they fill.

Routes, validation, OpenAPI, permissions, metric labels and the event catalog all derive from these declarations. An
operation changes state through the log. A query reads the local replica after a ReadIndex.
"""

from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, StrEnum, auto
from functools import cache
from typing import TYPE_CHECKING, Any, TypedDict, TypeVar, Unpack, get_type_hints

from msgspec.json import Decoder
from msgspec.structs import fields

from runstate_statemachine.schema.errors import NOT_FOUND, ErrorCode
from runstate_statemachine.schema.types import Request, Response, WaitingResponse
from runstate_statemachine.store.tables import Topic

if TYPE_CHECKING:
    from runstate_statemachine.core.context import Context, View


class Permission(StrEnum):
    """What an API key may do in its space."""

    WORK = "work"
    RESOURCE_CONFIG = "resource_config"
    READ = "read"
    CONTENT = "content"
    ADMIN = "admin"


class Access(StrEnum):
    """The credential that a request needs, which also determines its path prefix."""

    SPACE = "space"  # an API key of the space; /v1/spaces/{spaceId}{path}
    KEY = "key"  # any API key; /v1{path}
    OPERATOR = "operator"  # the operator key; /admin/v1{path}
    SYSTEM = "system"  # no path; proposed by the cluster, or by a node on behalf of a request


class Audit(Enum):
    """What the audit log records about each change that an operation makes."""

    NONE = auto()  # the ordinary work of programs
    FULL = auto()  # settings, keys and manual interventions: the request and the response
    # An intervention in one job, which programs also use for ordinary work, such as an approval per request. Its rows
    # therefore have a limit of their own, and omit the application's data: a message's `data`, and the response.
    JOB = auto()


WORK = frozenset({Permission.WORK})
READ = frozenset({Permission.READ})
WORK_OR_READ = frozenset({Permission.WORK, Permission.READ})
ADMIN = frozenset({Permission.ADMIN})
CONTENT_OR_ADMIN = frozenset({Permission.CONTENT, Permission.ADMIN})
ANY = frozenset(Permission)
NONE: frozenset[Permission] = frozenset()


@dataclass(frozen=True, slots=True)
class Wait:
    """Declares how a node long-polls after an operation responded 202 and put the client in a wait queue.

    The node holds the request until the topic changes, then proposes `take`. `take` responds 202 while the client is
    still waiting. On a timeout or disconnect, the node proposes it with `leave=True`, and it responds as if the client
    had never waited. If `take` has a `lookup`, the node only runs the lookup, which responds once there is a result and
    always with `leave=True`.

    The operation's return type must include a `WaitingResponse`. A retry with the same idempotency key replays the 202
    and resumes at the same position. If the request sets `ttl_seconds`, the client receives the 202 on timeout and
    keeps its position.

    Attributes:
        take: The name of the operation that completes or abandons the wait.
        topic: Returns the topic to watch, given the 202 response.
        resume: Builds the request for `take` from the 202 response and the `leave` flag.
    """

    take: str
    topic: Callable[[Any], Topic]
    resume: Callable[[Any, bool], Request]


@dataclass(frozen=True, slots=True)
class Offer:
    """The work that a parked request could receive now.

    Attributes:
        count: An estimate of how many items could be delivered. It is 0 if and only if none could.
        topics: The topics that change when the count may have changed.
        again_at_ms: The wall time at which the count may change without any topic changing, or None.
        shared: The resources that other groups of requests also draw on, each with the number of items that it
            suffices for. This keeps a node from asking for more than a resource can serve.
        withheld: Whether there may be further items that this request cannot get, but another of its group can.
    """

    count: int
    topics: tuple[Topic, ...]
    again_at_ms: int | None = None
    shared: tuple[tuple[Topic, int], ...] = ()
    withheld: bool = False


@dataclass(frozen=True, slots=True)
class Park:
    """Declares how a request waits at its node, without a log entry, for work that goes to one of many clients.

    The operation responds 204 and changes nothing if no work is available. Its request has a `wait_ms` field. The node
    proposes it only while `offer` reports work, and otherwise holds it in FIFO order within its group.

    Attributes:
        offer: Reports the available work. An error that it raises becomes the response.
        group: Returns a key that is equal for requests that the same work can serve. Operations with the same `offer`
            share their groups.
        rollback: The operation to propose if the client disconnects before receiving the response and has no
            idempotency key to retry with.
        undo: Builds the requests for `rollback` from the response, one for each item.
        size_field: The request field that says how many items to deliver at most, or "" for a single item. The node
            lowers it to the request's fair share.
    """

    offer: Callable[[View, Any], Offer]
    group: Callable[[Any], Hashable]
    rollback: str
    undo: Callable[[Any], Sequence[Request]]
    size_field: str = ""


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class Operation:
    """A declared operation. One without a method and path is internal.

    Attributes:
        permissions: The API key needs at least one of these.
        idempotent: A retry is harmless by nature, so no idempotency record is stored.
        always_stored: The response is stored even if nothing changed. Otherwise a delayed copy of the request could
            act on work that the client started after it got the response.
        urgent: The operation renews, releases or stops work. It is proposed ahead of new work and is accepted even if
            the space or the disk is full.
        when_full: The operation may add data to a full space. It can unblock the work that frees storage, and adds a
            bounded amount per existing resource or lease.
        drains: The operation continues while the nodes' memory is full, because working off the queues needs it or
            because it deletes. It must not store a client's payload.
        statuses: The statuses with which it succeeds: 201 if it calls `Context.mark_created`, and 200 if not. `wait`
            and `park` imply 202 and 204.
        errors: The error codes that it can return in addition to the common ones.
        events: The event types that it can emit.
        audit: What the audit log records about its changes.
        server_fields: Request fields that the node fills in. The API rejects them as unknown, and they appear in no
            schema, event or audit row. They need defaults. `hash` is the SHA-256 hash of a new secret, which the node
            adds as `key` to the first response but never to a replay. `incarnation` is that of the named node's current
            connection. `spoken` has the highest feature level of each connected member. `first_ms` is the first firing
            time of a cron schedule, and `offset_ms` is the UTC offset of its time zone at that time.
        lookup: Returns the response if there is nothing to change, otherwise None. It may raise, for example on
            conflicting settings. A node calls it after a ReadIndex and proposes the operation only on None. The apply
            loop calls it again. A PUT of an existing resource therefore writes no log entry and needs only `work` or
            `read`.
        shortcut: Returns the response that the operation would give if it would succeed and change nothing, otherwise
            None. Unlike `lookup`, it suits operations that usually write: a node waits for a ReadIndex only if its
            local state has a response, the permissions are the operation's own, and the apply loop never calls it.
        renews: Marks a renewal. Returns its `Lease`, from which a node decides whether it can wait for others.
            It may raise or return None if there is none. The apply loop never calls it.
        confirms_waiter: The request's `waiter_id` can name a pool waiter. Its client is evidently connected, so a node
            first confirms that waiter if it is being probed.
        check_payload: Raises if the compact `payload` is too large. A node calls it instead of applying the space's
            limit, whose error would name a size that the operation does not accept.
        items_field: The list in the response of a bulk operation. Each of its items counts against API rate limits.
        since: The feature level that introduced the operation.
        later_fields: The feature level of each request field that was added later. These fields need defaults. A nested
            field continues with JSON names, as in `requirements.budgets.reserve`. The last name can also be a new value
            of an enum.
    """

    name: str
    method: str
    path: str
    request: type[Request]
    response: type[Response]
    doc: str
    apply: Callable[[Any, Any], Response | None]
    access: Access = Access.SPACE
    permissions: frozenset[Permission] = WORK
    idempotent: bool = False
    always_stored: bool = False
    urgent: bool = False
    when_full: bool = False
    drains: bool = False
    audit: Audit = Audit.NONE
    statuses: tuple[int, ...] = (200,)
    errors: tuple[ErrorCode, ...] = ()
    events: tuple[str, ...] = ()
    wait: Wait | None = None
    park: Park | None = None
    server_fields: tuple[str, ...] = ()
    lookup: Callable[[Any, Any], Response | None] | None = None
    shortcut: Callable[[Any, Any], Response | None] | None = None
    renews: Callable[[Any, Any], Any] | None = None
    confirms_waiter: bool = False
    check_payload: Callable[[bytes], None] | None = None
    items_field: str = ""
    since: int = 1
    later_fields: Mapping[str, int] = field(default_factory=dict)


class Options(TypedDict, total=False):
    """The attributes of `Operation` that a declaration can set."""

    access: Access
    permissions: frozenset[Permission]
    idempotent: bool
    always_stored: bool
    urgent: bool
    when_full: bool
    drains: bool
    audit: Audit
    statuses: tuple[int, ...]
    errors: tuple[ErrorCode, ...]
    events: tuple[str, ...]
    wait: Wait
    park: Park
    server_fields: tuple[str, ...]
    lookup: Callable[[View, Any], Response | None]
    shortcut: Callable[[View, Any], Response | None]
    renews: Callable[[View, Any], Any]
    confirms_waiter: bool
    check_payload: Callable[[bytes], None]
    items_field: str
    since: int
    later_fields: Mapping[str, int]


@dataclass(frozen=True, slots=True)
class Query:
    """A declared query.

    A query that supports long polling has a `wait_ms` or `wait_seconds` field in its request.

    Attributes:
        topics: Returns the topics whose changes make the node run the query again.
        settled: Returns whether a response ends the long poll.
        again: Builds the next request from the previous request and its unsettled response, for example to advance a
            cursor. None repeats the same request.
        skip: Advances a request from `again` past the entries up to an index, which touched none of its topics.
        routine: The SDKs send it in the background, and no caller waits for it. It shares a ReadIndex with other
            routine work. As a long poll, it gives way to all other requests at a node's limits.
        confirms_waiter: As for an `Operation`, except that a node confirms the waiter after it has run the query.
    """

    name: str
    method: str
    path: str
    access: Access
    permissions: frozenset[Permission]
    request: type[Request]
    response: type[Response]
    errors: tuple[ErrorCode, ...]
    topics: Callable[[View, Any], Sequence[Topic]] | None
    settled: Callable[[Any], bool] | None
    again: Callable[[Any, Any], Request] | None
    skip: Callable[[View, Any, int], Any] | None
    routine: bool
    doc: str
    handle: Callable[[Any, Any], Response]
    confirms_waiter: bool = False


OPERATIONS: dict[str, Operation] = {}
QUERIES: dict[str, Query] = {}
EVENT_TYPES: dict[str, str] = {}  # event type to its description

RequestT = TypeVar("RequestT", bound=Request)
ResponseT = TypeVar("ResponseT", bound=Response)


def operation(
    name: str, route: str = "", **options: Unpack[Options]
) -> Callable[[Callable[[Context, RequestT], ResponseT | None]], Callable[[Context, RequestT], ResponseT | None]]:
    """Declare the decorated function as an operation. Its docstring becomes the OpenAPI description.

    `route` has the form "METHOD /path/{field}" and is empty for an internal operation. `Operation` describes the
    options and has their defaults. Two options are required wherever they do not follow from the others:

    - `audit`, unless the operation is internal (NONE), or needs the operator key or the `admin` permission (FULL).
    - `drains`, unless the operation continues anyway: it is `urgent` or `when_full`, or needs no key of a space.
    """

    def declare(
        apply: Callable[[Context, RequestT], ResponseT | None],
    ) -> Callable[[Context, RequestT], ResponseT | None]:
        assert name not in OPERATIONS, name
        request, response, doc = _signature(apply)
        method, _, path = route.partition(" ")
        declared = Operation(
            name=name, method=method, path=path, request=request, response=response, doc=doc, apply=apply, **options
        )
        if not route:
            declared = replace(declared, access=Access.SYSTEM)
        elif declared.access is Access.OPERATOR or declared.permissions == ADMIN:
            declared = replace(declared, audit=Audit.FULL)
        if declared.since > 1 and NOT_FOUND not in declared.errors:
            declared = replace(declared, errors=(*declared.errors, NOT_FOUND))
        _check(declared, options)
        OPERATIONS[name] = declared
        return apply

    return declare


def _check(declared: Operation, options: Options) -> None:
    name = declared.name
    for event in declared.events:
        assert event in EVENT_TYPES, f"{name} emits {event}, which is not declared with event_types()"
    optional = {one.name for one in fields(declared.request) if not one.required}
    assert optional.issuperset(declared.server_fields), f"{name}: server fields need defaults"
    assert optional.issuperset(path for path in declared.later_fields if "." not in path), (
        f"{name}: later_fields need defaults"
    )
    if declared.access in (Access.SPACE, Access.KEY) and declared.permissions != ADMIN:
        assert "audit" in options, f"{name} must set `audit`: what does the audit log record about it?"
    else:
        assert "audit" not in options, f"{name} must not set `audit`, which follows from who may call it"
    if declared.access is Access.SPACE and not declared.urgent and not declared.when_full:
        assert "drains" in options, f"{name} must set `drains`: does it continue while memory is full?"
    else:
        assert "drains" not in options, f"{name} must not set `drains`, because it continues anyway"


def query(
    name: str,
    route: str,
    *,
    access: Access = Access.SPACE,
    permissions: frozenset[Permission] = WORK_OR_READ,
    errors: tuple[ErrorCode, ...] = (),
    topics: Callable[[View, Any], Sequence[Topic]] | None = None,
    settled: Callable[[Any], bool] | None = None,
    again: Callable[[Any, Any], Request] | None = None,
    skip: Callable[[View, Any, int], Any] | None = None,
    routine: bool = False,
    confirms_waiter: bool = False,
) -> Callable[[Callable[[View, RequestT], ResponseT]], Callable[[View, RequestT], ResponseT]]:
    """Declare the decorated function as a query. `route` has the form "GET /path/{field}"."""

    def declare(handle: Callable[[View, RequestT], ResponseT]) -> Callable[[View, RequestT], ResponseT]:
        assert name not in QUERIES, name
        request, response, doc = _signature(handle)
        method, _, path = route.partition(" ")
        assert (topics is None) == (settled is None), name
        assert again is None or settled is not None, name
        QUERIES[name] = Query(
            name=name,
            method=method,
            path=path,
            access=access,
            permissions=permissions,
            request=request,
            response=response,
            errors=errors,
            topics=topics,
            settled=settled,
            again=again,
            skip=skip,
            routine=routine,
            doc=doc,
            handle=handle,
            confirms_waiter=confirms_waiter,
        )
        return handle

    return declare


def event_types(**meanings: str) -> None:
    """Declare event types: `claim_acquired="…"` declares `claim.acquired`."""
    for name, meaning in meanings.items():
        event = name.replace("_", ".", 1).replace("_", "-")
        assert event not in EVENT_TYPES, event
        EVENT_TYPES[event] = meaning


def _signature(function: Callable[..., Any]) -> tuple[type[Request], type[Response], str]:
    hints = get_type_hints(function)
    request = hints["request"]
    responses = getattr(hints["return"], "__args__", (hints["return"],))
    (response,) = [hint for hint in responses if hint is not type(None) and not issubclass(hint, WaitingResponse)]
    assert issubclass(request, Request), function
    assert issubclass(response, Response), function
    assert function.__doc__, function
    return request, response, function.__doc__


@cache
def request_decoder(request: type[Request]) -> Callable[[bytes], Any]:
    """Return the shared JSON decoder for a request type. Creating one is slow."""
    return Decoder(request).decode
