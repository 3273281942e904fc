"""Look up resources, events and long-poll counts directly over HTTP, bypassing the client under test."""

from collections.abc import Iterable
from typing import Any
from urllib.parse import quote

from chaos.harness.cluster import Node, Space

PAGE = 1_000


def row(space: Space, node: Node, kind: str, name: str) -> dict[str, Any]:
    """Return the resource with this name. `kind` is its URL path segment, for example `permits`."""
    rows = space.do(node, "GET", f"/{kind}")[kind]
    (found,) = [row for row in rows if row["name"] == name]
    return dict(found)


def events(space: Space, node: Node, prefix: str = "", name: str = "") -> list[dict[str, Any]]:
    """Return the events whose type starts with the prefix, oldest first. `name` selects one resource."""
    found: list[dict[str, Any]] = []
    query = ""
    while True:
        page = space.do(node, "GET", f"/events?limit={PAGE}{query}")
        found += [
            event
            for event in page["events"]
            if event["type"].startswith(prefix) and (not name or event["payload"].get("name") == name)
        ]
        if len(page["events"]) < PAGE:
            return found
        query = f"&cursor={page['nextCursor']}"


def process_of(holder: str) -> int:
    """Return a holder's process ID. Client 0.3.0 builds its holder name from the host and the process."""
    return int(holder.rpartition("-")[2])


def waiting(nodes: Iterable[Node]) -> int:
    """Return the number of long polls waiting on these nodes, from their metrics."""
    return sum(round(node.metric("runstate_long_polls")) for node in nodes)


def named(name: str) -> str:
    """Encode a name for use in a URL path."""
    return quote(name, safe="")
