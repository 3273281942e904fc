"""List and retry the failed jobs of a queue in a run and its descendants. For the private loop only."""

from __future__ import annotations

import asyncio
from typing import Any

from runstate._session.session import Space
from runstate._transport.encoding import drop_none
from runstate.errors import ConfigError
from runstate.verbs.jobs import Locate, Task

PAGE_SIZE = 50  # also the number of concurrent reads


async def list_failed(space: Space, locate: Locate, tag: str | None) -> list[Task]:
    """Return the failed tasks that have not been retried, with their inputs and tracebacks."""
    query = {**await _filter(locate, tag), "limit": PAGE_SIZE}
    tasks: list[Task] = []
    while True:
        page = (await space.request("GET", "/failed-tasks", query=query)).body
        replies = await asyncio.gather(*[space.request("GET", f"/tasks/{row['id']}") for row in page["tasks"]])
        tasks += [reply.body for reply in replies]
        if page["nextCursor"] is None:
            return tasks
        query["cursor"] = page["nextCursor"]


async def retry_failed(space: Space, locate: Locate, tag: str | None, skip_sub_agents: bool) -> int:
    """Retry every failed task that can be retried, and return their number."""
    body = await _filter(locate, tag)
    if skip_sub_agents:
        body["skipSubAgents"] = True
    retried, cursor = 0, None
    while True:
        page = (await space.request_with_backoff("POST", "/failed-tasks/retry", body | drop_none(cursor=cursor))).body
        retried, cursor = retried + int(page["changed"]), page["nextCursor"]
        if cursor is None:
            return retried


async def _filter(locate: Locate, tag: str | None) -> dict[str, Any]:
    if tag is not None and not (isinstance(tag, str) and "=" in tag):
        raise ConfigError(f"tag: must have the form 'name=value', such as 'customer=acme', not {tag!r:.80}")
    address = await locate()
    return drop_none(scopeId=address.run.id, mailboxId=address.mailbox_id, tag=tag)
