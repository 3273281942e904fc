"""Spaces, client settings and runs for tests."""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from chaos.harness.cluster import Node, Space
from runstate import AsyncRunstate
from runstate.testing import Server, server


def space_of(memory: Server, key: str | None = None) -> Space:
    """Return the space of an in-memory server, which appears as a cluster of one node."""
    node = Node("memory", memory.url, Path("unused.toml"))
    return Space(SimpleNamespace(nodes=[node], urls=[node.url], programs=[]), memory.space_id, key or memory.api_key)


@contextmanager
def empty_space() -> Iterator[tuple[Space, Node]]:
    """Yield the space of a new in-memory server, with the default permissions of an API key, and its node."""
    with server() as memory:
        admin = space_of(memory)
        (node,) = admin.cluster.nodes
        key = admin.do(node, "POST", "/keys", {"permissions": ["work", "resource_config", "read"]})["key"]
        yield space_of(memory, key), node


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
