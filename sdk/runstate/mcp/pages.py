"""Limit the size of results, because MCP clients reject large ones. Lists end early, but an item is never split."""

from __future__ import annotations

import json
from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from itertools import accumulate
from typing import Any

from runstate._core.runtime.loop import run_async
from runstate._core.session.session import Space

PAGE_BYTES = 30_000
SIDE_LIST_BYTES = 9_000  # for a list that comes in addition to a page


def json_bytes(value: object) -> int:
    return len(json.dumps(value, ensure_ascii=False).encode())


def count_fitting(items: Sequence[object], limit_bytes: int = PAGE_BYTES) -> int:
    """Return how many items fit on a page. The first always does."""
    return bisect_right(list(accumulate(map(json_bytes, items))), limit_bytes) or len(items[:1])


def abridge(name: str, items: Sequence[object], remedy: str, limit_bytes: int = PAGE_BYTES) -> dict[str, Any]:
    """Return the items that fit under `name`, and a note about any others under `more_NAME`."""
    count = count_fitting(items, limit_bytes)
    more = {f"more_{name}": f"{len(items) - count} more are not shown. {remedy}"} if count < len(items) else {}
    return {**more, name: items[:count]}


def continuation(cursor: str | None) -> dict[str, Any]:
    """Return the fields that lead to the next page, if there is one."""
    return {"next_cursor": cursor, "more": "Repeat this call with `cursor` set to `next_cursor`."} if cursor else {}


async def fetch(
    space: Space, path: str, query: Mapping[str, Any], describe: Callable[[Any], list[Any]]
) -> tuple[list[Any], dict[str, Any]]:
    """Return the items that `describe` makes of a page of one of the cluster's lists, and their continuation."""
    while True:
        page = (await run_async(space.request("GET", path, query=query))).body
        items = describe(page)
        if (count := count_fitting(items)) == len(items):
            return items, continuation(page["nextCursor"])
        query = {**query, "limit": count}  # only the cluster can make the cursor of a shorter page
