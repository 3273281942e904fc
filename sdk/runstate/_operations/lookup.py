"""Look up quotas, pools, budgets and queues by name. Each result is cached per client."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from runstate._session.session import Space
from runstate._transport.retrying import quote_segment


async def get_by_name(
    space: Space, kind: str, name: str, settings: Mapping[str, Any] | None = None
) -> Mapping[str, Any]:
    """Return the server's description of a named resource. For the private loop only.

    Args:
        space: The space.
        kind: The collection in the HTTP path, such as `permits`.
        name: The name of the resource.
        settings: If given, create the resource with these settings, or check that the existing one has them.

    Raises:
        NotFoundError: The resource does not exist, and no settings were given.
        ConflictError: It exists with other settings, which `details["differs"]` lists.
    """
    body = dict(settings or {})

    async def fetch() -> Mapping[str, Any]:
        return (await space.request("PUT", f"/{kind}/by-name/{quote_segment(name)}", body)).body

    cache_key = (space.id, kind, name, json.dumps(body, sort_keys=True))
    return await space.session.cache.get(cache_key, fetch)


@dataclass(frozen=True)
class ResourceRef:
    """Identifies a resource by name, ID or both. `kind` is the collection in the HTTP path, such as `permits`."""

    kind: str
    name: str | None = None
    id: str | None = None

    async def path(self, space: Space) -> str:
        """Return the path relative to the space. For the private loop only. Raises NotFoundError."""
        id_ = self.id if self.name is None or self.id else (await get_by_name(space, self.kind, self.name))["id"]
        return f"/{self.kind}/{quote_segment(str(id_))}"

    def __str__(self) -> str:
        return str(self.id) if self.name is None else repr(self.name)
