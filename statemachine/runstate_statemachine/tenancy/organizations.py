"""Organizations, which own spaces, and their plans, which limit those spaces in total.

The organization `default` exists from genesis and starts without limits. Organizations are identified by ID; names are
only labels. `agent_limit`, `metering` and `spaces` enforce the limits, except for the payload size, which the API layer
checks.
"""

from typing import Annotated, Literal, TypeAlias

import msgspec
from msgspec import Meta

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import Access, operation, query
from runstate_statemachine.schema.errors import NOT_FOUND, ApiError
from runstate_statemachine.schema.types import (
    COUNT_MAX,
    LIST_LIMIT_DEFAULT,
    PAYLOAD_BYTES_MAX,
    Cursor,
    Id,
    Limit,
    Name,
    Record,
    Request,
    Response,
    time_text,
)
from runstate_statemachine.store.pagination import page
from runstate_statemachine.store.tables import Ordered, Table

DEFAULT = "org_default"

Count: TypeAlias = Annotated[int, Meta(ge=0, le=COUNT_MAX)]
Days: TypeAlias = Annotated[int, Meta(ge=1, le=3650)]
PayloadBytes: TypeAlias = Annotated[int, Meta(ge=1, le=PAYLOAD_BYTES_MAX)]
Lifted: TypeAlias = Literal["none"]


class Plan(Record, frozen=True):
    """An organization's limits. None means unlimited."""

    operations_per_month: int | None = None
    agents_at_once: int | None = None
    spaces: int | None = None
    retention_days: int | None = None
    payload_bytes: int | None = None


class Organization(Record, frozen=True):
    """An organization. While it is suspended, requests to all of its spaces are rejected."""

    id: str
    name: str
    plan: Plan
    created_at_ms: int
    suspended: bool = False


ALL: Ordered[Organization] = Ordered(group=lambda _: 0, order=lambda o: (o.created_at_ms, o.id))

ORGANIZATIONS = Table("organizations", Organization, key=lambda o: o.id, invalidates_auth=True, indexes=(ALL,))


def create_default(context: Context) -> None:
    """Create the default organization, as part of the genesis entry."""
    context.rows(ORGANIZATIONS).put(
        Organization(id=DEFAULT, name="default", plan=Plan(), created_at_ms=context.wall_now_ms)
    )


def find(view: View, organization_id: str) -> Organization:
    """Return an organization. Raises NOT_FOUND."""
    organization = view.rows(ORGANIZATIONS).get(organization_id)
    if organization is None:
        raise ApiError(NOT_FOUND, f"organization {organization_id!r} not found")
    return organization


# ---------------------------------------------------------------------- operator API


class PlanBounds(Request, frozen=True):
    """A complete plan. Omitted limits are unlimited."""

    operations_per_month: Count | None = None
    agents_at_once: Count | None = None
    spaces: Count | None = None
    retention_days: Days | None = None
    payload_bytes: PayloadBytes | None = None


class BoundChanges(Request, frozen=True):
    """Changes to individual limits of a plan. `none` removes a limit, and omitted limits are unchanged."""

    operations_per_month: Count | Lifted | None = None
    agents_at_once: Count | Lifted | None = None
    spaces: Count | Lifted | None = None
    retention_days: Days | Lifted | None = None
    payload_bytes: PayloadBytes | Lifted | None = None


class CreateOrganization(Request, frozen=True):
    name: Name
    plan: PlanBounds | None = None


class ChangeOrganization(Request, frozen=True):
    organization_id: Id
    name: Name | None = None
    plan: PlanBounds | None = None
    bounds: BoundChanges | None = None
    suspended: bool | None = None


class ListOrganizations(Request, frozen=True):
    limit: Limit = LIST_LIMIT_DEFAULT
    cursor: Cursor | None = None


class PlanView(Response, frozen=True):
    operations_per_month: int | None
    agents_at_once: int | None
    spaces: int | None
    retention_days: int | None
    payload_bytes: int | None


class OrganizationView(Response, frozen=True):
    id: str
    name: str
    plan: PlanView
    suspended: bool
    created_at: str


class Organizations(Response, frozen=True):
    organizations: list[OrganizationView]
    next_cursor: str | None


def _view(organization: Organization) -> OrganizationView:
    return OrganizationView(
        id=organization.id,
        name=organization.name,
        plan=PlanView(*msgspec.structs.astuple(organization.plan)),
        suspended=organization.suspended,
        created_at=time_text(organization.created_at_ms),
    )


def _plan(bounds: PlanBounds) -> Plan:
    return Plan(*msgspec.structs.astuple(bounds))


@operation("organizations.create", "POST /organizations", access=Access.OPERATOR, statuses=(201,))
def create(context: Context, request: CreateOrganization) -> OrganizationView:
    """Create an organization. Limits omitted from its plan are unlimited."""
    organization = Organization(
        id=context.new_id("org"),
        name=request.name,
        plan=_plan(request.plan or PlanBounds()),
        created_at_ms=context.wall_now_ms,
    )
    context.rows(ORGANIZATIONS).put(organization)
    context.mark_created()
    return _view(organization)


@operation(
    "organizations.change",
    "PATCH /organizations/{organizationId}",
    access=Access.OPERATOR,
    urgent=True,
    errors=(NOT_FOUND,),
)
def change(context: Context, request: ChangeOrganization) -> OrganizationView:
    """Update an organization's name, plan or suspension.

    Omitted fields are unchanged. `plan` replaces the whole plan, so it removes any limit that it omits. `bounds`
    changes only the limits that it names, so concurrent updates do not overwrite each other.
    """
    old = find(context, request.organization_id)
    plan = old.plan if request.plan is None else _plan(request.plan)
    changes = {} if request.bounds is None else msgspec.structs.asdict(request.bounds)
    named = {name: None if bound == "none" else bound for name, bound in changes.items() if bound is not None}
    new = msgspec.structs.replace(
        old,
        name=request.name or old.name,
        plan=msgspec.structs.replace(plan, **named),
        suspended=old.suspended if request.suspended is None else request.suspended,
    )
    if new != old:
        context.rows(ORGANIZATIONS).put(new)
    return _view(new)


@query("organizations.list", "GET /organizations", access=Access.OPERATOR)
def list_all(view: View, request: ListOrganizations) -> Organizations:
    """List all organizations, oldest first."""
    rows, cursor = page(view.rows(ORGANIZATIONS), ALL, 0, request.limit, request.cursor)
    return Organizations(organizations=[_view(row) for row in rows], next_cursor=cursor)
