"""Update and delete quotas, pools, budgets and queues by name. For the private loop only.

Names are looked up again for each change, because another process may have replaced the resource.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from runstate._core.identity.keys import check_name
from runstate._core.resources.lookup import Resource, forget, put_by_name
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none
from runstate._core.values import money
from runstate._core.work.deliveries import mailbox_id
from runstate.config.units import from_minor
from runstate.errors import ConfigError, ConflictError, ValidationError

NOUNS = {"allowances": "limit", "permits": "pool", "budgets": "budget", "mailboxes": "queue"}  # by URL segment


async def find(space: Space, kind: str, name: str) -> Resource:
    """Return an existing resource; of a queue, only its ID and name. Raises ConfigError or NotFoundError."""
    check_name(name, NOUNS[kind])
    if kind == "mailboxes":  # a PUT would create the queue
        return {"id": await mailbox_id(space, name), "name": name}
    return await put_by_name(space, kind, name, {})


async def update(space: Space, kind: str, name: str, **fields: Any) -> Resource:
    """Change the request fields that are not None, and return the new settings."""
    changes = drop_none(**fields)
    require_changes(kind, name, changes)
    return await patch(space, kind, await find(space, kind, name), changes)


def require_changes(kind: str, name: str, changes: Mapping[str, Any]) -> None:
    """Raise ConfigError if an update has no settings."""
    if not changes:
        raise ConfigError(f"failed to update {NOUNS[kind]} {name!r}: no setting was given; pass at least one")


async def patch(space: Space, kind: str, resource: Resource, changes: Mapping[str, Any]) -> Resource:
    """Change a resource's settings, and return the new ones."""
    if is_below_soft_limit(resource, changes):
        limit, warn_at = (
            from_minor(minor, resource["scale"]) for minor in (changes["limitMinor"], resource["softLimitMinor"])
        )
        raise ValidationError(
            f"failed to lower budget {resource['name']!r} to limit={limit}: that is below its warn_at={warn_at}. "
            "Pass a lower warn_at too, or 0 to remove it."
        )
    try:
        changed: Resource = (await space.request("PATCH", f"/{kind}/{resource['id']}", changes)).body
    except ConflictError as error:
        if "spent" not in error.details:
            raise
        used = money.text(sum(money.parse(error.details[part], part) for part in ("spent", "reserved")))
        limit = from_minor(changes["limitMinor"], resource["scale"])
        raise reworded(
            error,
            f"failed to lower budget {resource['name']!r} to limit={limit}: {used} {resource['currency']} is already "
            "spent or reserved. Choose a limit of at least that amount.",
        ) from None
    if kind == "mailboxes":  # jobs are sent according to the cached settings
        forget(space, resource)
    return changed


def is_below_soft_limit(resource: Resource, changes: Mapping[str, Any]) -> bool:
    """Return whether the changes lower a budget's limit below a soft limit that they keep."""
    if "limitMinor" not in changes or "softLimitMinor" in changes:
        return False
    return int(changes["limitMinor"]) < int(resource["softLimitMinor"] or 0)


async def delete(space: Space, kind: str, name: str) -> None:
    """Delete a quota, pool or budget. Raises NotFoundError, or ConflictError while it is in use."""
    resource = await find(space, kind, name)
    await space.request("DELETE", f"/{kind}/{resource['id']}")
    forget(space, resource)


async def set_paused(space: Space, name: str, *, paused: bool) -> Resource:
    """Pause or resume a queue, and return its settings."""
    queue = await find(space, "mailboxes", name)
    return (await space.request("POST", f"/mailboxes/{queue['id']}/{'pause' if paused else 'resume'}", {})).body


def reworded(error: ConflictError, message: str) -> ConflictError:
    """Return the cluster's error with a message in the SDK's terms."""
    return ConflictError(
        message, code=error.code, status=error.status, request_id=error.request_id, details=error.details
    )
