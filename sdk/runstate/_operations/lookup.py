"""Things of a space that are found by name: quotas, pools, budgets, mailboxes. Each is looked up once a client."""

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
    """The thing as the cluster describes it. For the private loop alone.

    kind: as paths have it, such as `permits`. settings: makes it when there is none of that name, and checks the one
    that there is. Raises NotFoundError, or ConflictError whose `details["differs"]` says what differs.
    """
    body = dict(settings or {})

    async def ask() -> Mapping[str, Any]:
        return (await space.request("PUT", f"/{kind}/by-name/{quote_segment(name)}", body)).body

    question = (space.id, kind, name, json.dumps(body, sort_keys=True))
    return await space.session.cache.get(question, ask)


@dataclass(frozen=True)
class ResourceRef:
    """What a handle is for: a thing of a kind, as paths have it, that is known by its name, its id, or both."""

    kind: str
    name: str | None = None
    id: str | None = None

    async def path(self, space: Space) -> str:
        """Below the space. For the private loop alone. Raises NotFoundError."""
        id_ = self.id if self.name is None or self.id else (await get_by_name(space, self.kind, self.name))["id"]
        return f"/{self.kind}/{quote_segment(str(id_))}"

    def __str__(self) -> str:
        return str(self.id) if self.name is None else repr(self.name)
