"""Enforce a plan's limit on concurrent agents. `store.agent_index` does the counting.

An agent that already holds a lease can always acquire more. An expired lease counts until it is swept, so the limit is
never exceeded. The sweep runs before each entry's operations, and lags only when many leases expire at once.
"""

from runstate_statemachine.core.context import View
from runstate_statemachine.schema.errors import CONCURRENCY_LIMITED, ApiError
from runstate_statemachine.tenancy.organizations import ORGANIZATIONS, Organization
from runstate_statemachine.tenancy.spaces import SPACES

RETRY_MS = 1_000


def require_capacity(view: View, holder: str, session: str) -> None:
    """Raise CONCURRENCY_LIMITED if the agent holds no lease and its organization is at the limit."""
    error = limit_error(view, holder, session)
    if error is not None:
        raise error


def limit_error(view: View, holder: str, session: str) -> ApiError | None:
    """Return the error that `require_capacity` would raise, or None."""
    organization: Organization | None = view.organization
    if organization is None:  # in a due item
        organization = view.rows(ORGANIZATIONS)[view.rows(SPACES)[view.space].organization_id]
    most = organization.plan.agents_at_once
    if most is None:
        return None
    agents = view.store.agents
    working = agents.per_organization.get(organization.id, 0)
    if working < most or agents.is_active(view.space, holder, session):
        return None
    return ApiError(
        CONCURRENCY_LIMITED,
        f"organization {organization.name!r} has {working} active agents and its plan allows {most}; retry when an "
        "agent has released all of its leases, or ask the operator to change the plan",
        retry_after_ms=RETRY_MS,
        limit=most,
        used=working,
    )
