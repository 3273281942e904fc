"""Find the objects that an interrupted import left out of its progress file."""

from collections.abc import Iterator
from itertools import takewhile
from typing import Any

from runstate_api.cli.client.http import RetryingClient

EVENTS = "/events?order=newest&limit=100&types=scope.created,timer.created,group.created"


class UnrecordedObjects:
    """Finds the runs and timers that an interrupted import created but did not record in the progress file.

    Most objects can be found again by name or key. Runs and timers may have neither, a shared run loses its name when
    it expires, and idempotency keys expire after 15 minutes. Because no other client uses the space, its latest events
    list these objects in line order.

    A repeated line may leave its object unclaimed, for example if its run has expired since. A line therefore gets only
    an object with its own parent and name.

    Args:
        ids: The recorded mapping from old IDs to new ones.
    """

    def __init__(self, calls: RetryingClient, ids: dict[str, str | None]) -> None:
        self._created: dict[tuple[str, str | None, str | None], list[str]] = {}  # IDs, newest first
        recorded, runs_of_groups = set(ids.values()), set()
        for event in takewhile(lambda event: event["aggregate"]["id"] not in recorded, _newest_events(calls)):
            id_, payload = event["aggregate"]["id"], event["payload"]
            if event["type"] == "group.created":
                runs_of_groups.add(event["scopeId"])
            elif event["type"] == "timer.created":
                self._created.setdefault(("timer", event["scopeId"], payload.get("name")), []).append(id_)
            elif id_ not in runs_of_groups:
                self._created.setdefault(("run", payload.get("parentId"), payload.get("name")), []).append(id_)

    def take(self, type_: str, parent_id: str | None, name: str | None) -> str | None:
        """Return the ID already created for the next line with this type, name and parent run, or None."""
        found = self._created.get((type_, parent_id, name))
        return found.pop() if found else None


def _newest_events(calls: RetryingClient) -> Iterator[dict[str, Any]]:
    cursor, more = "", True
    while more:
        page = calls.call("GET", EVENTS + cursor)
        yield from page["events"]
        cursor, more = f"&cursor={page['nextCursor']}", page.get("more", False)
