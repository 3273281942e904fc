"""Declare a verb's quota, pool, budget or queue, and report conflicts using the verb's argument names."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from runstate._operations.lookup import get_by_name
from runstate._session.session import Space
from runstate.errors import ConflictError

# For each URL segment: the resource's name in messages, and the argument that sets each request field.
_TERMS = {
    "allowances": ("limit", {"unitsLimit": "max=", "windowSeconds": "per="}),
    "permits": ("pool", {"units": "max="}),
    "budgets": ("budget", {"limitMinor": "limit=", "currency": "currency=", "scale": "scale="}),
    "mailboxes": ("queue", {"maxAttempts": "attempts=", "requirements": "slots=, limit= or budget="}),
}


async def declare(space: Space, kind: str, name: str, settings: Mapping[str, Any]) -> Mapping[str, Any]:
    """Create or look up a resource like `get_by_name`. Runs on the private loop.

    The cluster's conflict message gives the values and the remedy in HTTP field names. This adds the arguments that
    the user typed.
    """
    try:
        return await get_by_name(space, kind, name, settings)
    except ConflictError as error:
        noun, arguments = _TERMS[kind]
        differing = [arguments[field] for field in error.details.get("differs", ()) if field in arguments]
        if not differing:
            raise
        raise ConflictError(
            f"failed to declare {noun} {name!r} with this {' and '.join(differing)}: {error}",
            code=error.code,
            status=error.status,
            request_id=error.request_id,
            details=error.details,
        ) from None
