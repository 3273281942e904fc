"""Queries that report an organization's usage against its plan, for the operator and for API keys.

They read the same counters that enforce the limits. If a new month has begun since the last entry, they report no
operations.
"""

from runstate_statemachine.core.context import View
from runstate_statemachine.core.declarations import Access, query
from runstate_statemachine.schema.errors import NOT_FOUND
from runstate_statemachine.schema.types import LIST_LIMIT_DEFAULT, Cursor, Id, Limit, Request, Response, time_text
from runstate_statemachine.store.pagination import page
from runstate_statemachine.store.tables import Usage
from runstate_statemachine.tenancy import metering, organizations
from runstate_statemachine.tenancy.organizations import ORGANIZATIONS, Organization
from runstate_statemachine.tenancy.spaces import OF_ORGANIZATION, SPACES, Space


class Used(Response, frozen=True):
    """Current usage and its limit. `limit` is null if unlimited."""

    used: int
    limit: int | None


class OrganizationUsage(Response, frozen=True):
    """An organization's usage and limits.

    `operations` counts the current month, which ends at `resetsAt`. `agents` counts the agents that hold a lease now.
    `retentionDays` and `payloadBytes` are limits of the plan, and are null if it sets none.
    """

    id: str
    name: str
    suspended: bool
    operations: Used
    resets_at: str
    agents: Used
    spaces: Used
    retention_days: int | None
    payload_bytes: int | None


class SpaceUsage(Response, frozen=True):
    """A space's usage. `operations` counts the current month. `records` and `bytes` are stored now."""

    id: str
    name: str
    operations: int
    records: int
    bytes: int


class UsageHere(Response, frozen=True):
    space: SpaceUsage
    organization: OrganizationUsage


class UsageOfSpaces(Response, frozen=True):
    organization: OrganizationUsage
    spaces: list[SpaceUsage]
    next_cursor: str | None


class UsageOfOrganizations(Response, frozen=True):
    organizations: list[OrganizationUsage]
    next_cursor: str | None


def of_organization(view: View, organization: Organization) -> OrganizationUsage:
    id_, plan = organization.id, organization.plan
    return OrganizationUsage(
        id=id_,
        name=organization.name,
        suspended=organization.suspended,
        operations=Used(metering.used(view, id_), plan.operations_per_month),
        resets_at=time_text(metering.month_end(view)),
        agents=Used(view.store.agents.per_organization.get(id_, 0), plan.agents_at_once),
        spaces=Used(view.rows(SPACES).count(OF_ORGANIZATION, id_), plan.spaces),
        retention_days=plan.retention_days,
        payload_bytes=plan.payload_bytes,
    )


def _of_space(view: View, space: Space) -> SpaceUsage:
    kept = view.store.usage.get(space.id) or Usage()
    return SpaceUsage(space.id, space.name, metering.used_in_space(view, space.id), kept.records, kept.bytes)


class GetUsage(Request, frozen=True):
    pass


@query("usage.get", "GET /usage")
def get(view: View, request: GetUsage) -> UsageHere:
    """Get the usage of this space and its organization. Plan limits apply to all of the organization's spaces."""
    space = view.rows(SPACES)[view.space]
    return UsageHere(_of_space(view, space), of_organization(view, view.rows(ORGANIZATIONS)[space.organization_id]))


class GetOrganizationUsage(Request, frozen=True):
    organization_id: Id
    limit: Limit = LIST_LIMIT_DEFAULT
    cursor: Cursor | None = None


@query("usage.spaces", "GET /organizations/{organizationId}/usage", access=Access.OPERATOR, errors=(NOT_FOUND,))
def list_spaces(view: View, request: GetOrganizationUsage) -> UsageOfSpaces:
    """Get an organization's usage by space. Spaces are ordered oldest first. The total includes deleted spaces."""
    organization = organizations.find(view, request.organization_id)
    rows, cursor = page(view.rows(SPACES), OF_ORGANIZATION, organization.id, request.limit, request.cursor)
    return UsageOfSpaces(of_organization(view, organization), [_of_space(view, row) for row in rows], cursor)


class ListUsage(Request, frozen=True):
    limit: Limit = LIST_LIMIT_DEFAULT
    cursor: Cursor | None = None


@query("usage.list", "GET /usage", access=Access.OPERATOR)
def list_all(view: View, request: ListUsage) -> UsageOfOrganizations:
    """List the usage and limits of all organizations, oldest first."""
    rows, cursor = page(view.rows(ORGANIZATIONS), organizations.ALL, 0, request.limit, request.cursor)
    return UsageOfOrganizations([of_organization(view, row) for row in rows], cursor)
