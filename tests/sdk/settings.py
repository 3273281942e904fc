"""Client settings and runs for tests."""

import asyncio
from collections.abc import Sequence
from typing import Any

from chaos.harness.cluster import Space
from runstate import AsyncRunstate


def options(space: Space, endpoints: Sequence[str] | None = None, **more: Any) -> dict[str, Any]:
    """Of a client; all nodes unless told otherwise."""
    urls = space.cluster.urls if endpoints is None else list(endpoints)
    return {"api_key": space.key, "space_id": space.id, "endpoints": urls} | more


def in_a_run(space: Space, work: Any) -> None:
    """work(client, run), a coroutine function, with an asynchronous client and a run of its own."""

    async def main() -> None:
        async with AsyncRunstate(**options(space)) as client:
            await work(client, await client.scopes.create())

    asyncio.run(main())
