"""Find the objects that an interrupted import left out of its progress file."""

from runstate_api.cli.client.http import RetryingClient

TYPES = {"scope.created": "run", "timer.created": "timer"}  # event type -> line type


class UnrecordedObjects:
    """Finds the runs and timers that an interrupted import created but did not record in the progress file.

    Most objects can be found again by name or key. Runs and timers may have neither, and idempotency keys expire after
    15 minutes. Because no other client uses the space, its latest events list these objects in line order.

    Args:
        ids: The recorded mapping from old IDs to new ones.
        own_run: The name of the importer's own run, which is ignored.
    """

    def __init__(self, calls: RetryingClient, ids: dict[str, str | None], own_run: str) -> None:
        self._ids = ids
        self._created: list[tuple[str, str]] = []  # (line type, ID), oldest first
        recorded, path = set(ids.values()), f"/events?order=newest&limit=100&types={','.join(TYPES)}"
        cursor, more = "", True
        while more:
            page = calls.call("GET", path + cursor)
            for event in page["events"]:
                id_ = event["aggregate"]["id"]
                if id_ in recorded:
                    return
                if event["payload"].get("name") != own_run:
                    self._created.insert(0, (TYPES[event["type"]], id_))
            cursor, more = f"&cursor={page['nextCursor']}", page.get("more", False)

    def take(self, type_: str) -> str | None:
        """Return the ID already created for the next unnamed line of this type, or None."""
        for made in self._created:
            if made[0] == type_ and made[1] not in self._ids.values():
                self._created.remove(made)
                return made[1]
        return None
