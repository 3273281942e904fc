"""Client settings and runs for tests."""

import asyncio
from collections.abc import Sequence
from typing import Any

from chaos.harness.cluster import Space
from runstate import AsyncRunstate


def options(space: Space, endpoints: Sequence[str] | None = None, **more: Any) -> dict[str, Any]:
    """Return client options, with all nodes by default."""
    urls = space.cluster.urls if endpoints is None else list(endpoints)
    return {"api_key": space.key, "space_id": space.id, "endpoints": urls} | more


def in_a_run(space: Space, work: Any) -> None:
    """Run the coroutine function `work(client, run)` with an async client and a new run."""

    async def main() -> None:
        async with AsyncRunstate(**options(space)) as client:
            await work(client, await client.scopes.create())

    asyncio.run(main())
