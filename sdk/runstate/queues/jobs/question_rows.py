"""The requests that read questions. For the private loop only."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none
from runstate.config.units import check_count
from runstate.errors import NotFoundError

PAGE_SIZE = 500

_ID = re.compile(r"[A-Za-z0-9_-]{1,64}")

Row = Mapping[str, Any]  # a question as the HTTP API returns it


async def read_question(space: Space, id: str, run_id: str) -> Row:
    """Return a question of a run or its descendants."""
    if not _ID.fullmatch(id):  # it often comes from a URL, whose handler should need to catch only one error
        raise NotFoundError(f"question {id!r:.80} not found, because it is not a question's ID", status=404)
    return (await space.request("GET", f"/questions/{id}", query={"scopeId": run_id})).body


async def list_questions(space: Space, limit: int | None, **filters: str | None) -> list[Row]:
    """Return the first `limit` open questions that match the filters of the HTTP API."""
    page_size = PAGE_SIZE if limit is None else min(check_count(limit, "limit"), PAGE_SIZE)
    query = drop_none(limit=page_size, **filters)
    found: list[Row] = []
    while True:
        page = (await space.request("GET", "/questions", query=query)).body
        found += page["questions"]
        if page["nextCursor"] is None or (limit is not None and len(found) >= limit):
            return found[:limit]
        query["cursor"] = page["nextCursor"]
