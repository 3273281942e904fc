"""List and retry the failed jobs of a queue in a run and its descendants. For the private loop only."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any

from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none
from runstate.errors import ConfigError
from runstate.queues.jobs.job import Locate, Task

PAGE_SIZE = 128  # the IDs of a page must fit one URL

logger = logging.getLogger("runstate")


async def list_failed(space: Space, locate: Locate, tag: str | None) -> list[Task]:
    """Return the failed tasks that have not been retried, with their inputs and tracebacks."""
    tasks: list[Task] = []
    async for failed in _pages(space, "/failed-tasks", {**await _filter(locate, tag), "limit": PAGE_SIZE}):
        async for page in _pages(space, "/tasks", {"ids": ",".join(row["id"] for row in failed)}):
            tasks += page
    return tasks


async def _pages(space: Space, path: str, query: dict[str, Any]) -> AsyncIterator[list[Task]]:
    """Yield the pages of a list of tasks, except empty ones."""
    while True:
        page = (await space.request("GET", path, query=query)).body
        if page["tasks"]:
            yield page["tasks"]
        if page["nextCursor"] is None:
            return
        query = query | {"cursor": page["nextCursor"]}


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
