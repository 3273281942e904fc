"""How many agents of an organization may work at once, by its plan. Who is at work, `agents` says.

Whoever holds something already may take more. A lease that has run out counts until it is swept, which it is before any
operation unless very many run out at once; so there are never more than the plan allows.
"""

from __future__ import annotations

from runstate_statemachine.core.context import View
from runstate_statemachine.schema.errors import CONCURRENCY_LIMITED, ApiError
from runstate_statemachine.tenancy.organizations import Organization

RETRY_MS = 1_000


def require_capacity(view: View, holder: str, session: str) -> None:
    """Raises CONCURRENCY_LIMITED unless the client may begin to hold something, or holds something already."""
    refused = limit_error(view, holder, session)
    if refused is not None:
        raise refused


def limit_error(view: View, holder: str, session: str) -> ApiError | None:
    """What `require_room` raises."""
    organization: Organization = view.organization
    most = organization.plan.agents_at_once
    if most is None:
        return None
    agents = view.store.agents
    working = agents.per_organization.get(organization.id, 0)
    if working < most or agents.is_active(view.space, holder, session):
        return None
    return ApiError(
        CONCURRENCY_LIMITED,
        f"{organization.name!r} has {working} agents at work and its plan allows {most}; another one may begin when "
        "one of them holds nothing any more",
        retry_after_ms=RETRY_MS,
        limit=most,
        used=working,
    )
