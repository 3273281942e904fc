"""Join a run by its name, for both handles and verbs."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none, quote_segment
from runstate.durable.state.refusing import failing_job
from runstate.errors import NotFoundError

_ID_SHAPE = re.compile(r"scp_[0-9a-f]{20}")


async def join_run(space: Space, name: str, deadline: str | None) -> Mapping[str, Any]:
    """Join or create the run with this name. Raises ConfigError if a new run's name is the ID of another."""
    if _ID_SHAPE.fullmatch(name) and await _exists(space, name) and not await _is_name_in_use(space, name):
        raise failing_job(f"run: {name!r} is the ID of a run, not a name. To open that run, call run(id={name!r}).")
    return (await space.request("PUT", f"/runs/{quote_segment(name)}", drop_none(deadline=deadline))).body


async def _exists(space: Space, run_id: str) -> bool:
    try:
        await space.request("GET", f"/scopes/{run_id}")
    except NotFoundError:
        return False
    return True


async def _is_name_in_use(space: Space, name: str) -> bool:
    query = {"name": name, "effective": "ACTIVE"}
    while True:
        page = (await space.request("GET", "/scopes", query=query)).body
        if any(run["parentId"] is None for run in page["scopes"]):
            return True
        if page["nextCursor"] is None:
            return False
        query["cursor"] = page["nextCursor"]
