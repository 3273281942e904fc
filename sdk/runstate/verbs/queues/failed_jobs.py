"""List and retry the failed jobs of a queue in a run and its descendants. For the private loop only."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from typing import Any

from runstate._session.session import Space
from runstate._transport.encoding import drop_none
from runstate.errors import ConfigError
from runstate.verbs.jobs import Locate, Task

PAGE_SIZE = 50  # also the number of concurrent reads

logger = logging.getLogger("runstate")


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


async def retry_failed(space: Space, locate: Locate, tag: str | None, skip_sub_agents: bool | None) -> int:
    """Retry the failed tasks in bulk, and return their number."""
    body = await _filter(locate, tag) | drop_none(skipSubAgents=skip_sub_agents)
    counts = Counter[str]()
    while True:
        page = (await space.request_with_backoff("POST", "/failed-tasks/retry", body)).body
        counts.update({name: page.get(name, 0) for name in ("changed", "leftOut", "skipped")})
        if page["nextCursor"] is None:
            break
        body = body | {"cursor": page["nextCursor"]}
    logger.info(
        "retry_failed: retried %(changed)d, left out %(leftOut)d that a lead may have replaced, and skipped "
        "%(skipped)d that cannot be retried",
        counts,
    )
    return counts["changed"]


async def _filter(locate: Locate, tag: str | None) -> dict[str, Any]:
    if tag is not None and not (isinstance(tag, str) and "=" in tag):
        raise ConfigError(f"tag: must have the form 'name=value', such as 'customer=acme', not {tag!r:.80}")
    address = await locate()
    return drop_none(scopeId=address.run.id, mailboxId=address.mailbox_id, tag=tag)
