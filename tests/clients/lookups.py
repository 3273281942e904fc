"""Look up resources, events and long-poll counts directly over HTTP, bypassing the client under test."""

from collections.abc import Iterable
from typing import Any
from urllib.parse import quote

from chaos.harness.cluster import Node, Space

PAGE = 1_000


def row(space: Space, node: Node, kind: str, name: str) -> dict[str, Any]:
    """The one resource of that name. kind: as in its path, for example `permits`."""
    rows = space.do(node, "GET", f"/{kind}")[kind]
    (found,) = [row for row in rows if row["name"] == name]
    return dict(found)


def events(space: Space, node: Node, prefix: str = "", name: str = "") -> list[dict[str, Any]]:
    """All events whose type begins with the prefix, oldest first. name: only those about a resource of that name."""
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
    """Which process a holder is: the client 0.3.0 names itself by its machine and process."""
    return int(holder.rpartition("-")[2])


def waiting(nodes: Iterable[Node]) -> int:
    """How many requests wait at these nodes for something to come, by their metrics."""
    lines = [line for node in nodes for line in node.text("/metrics").splitlines()]
    return sum(int(float(line.split()[1])) for line in lines if line.startswith("runstate_long_polls "))


def named(name: str) -> str:
    """A name as it stands in a path."""
    return quote(name, safe="")
