"""Lift the limits that would reject an export's own contents, and restore them at the end of the import.

A limit can be lowered below the work that a space already has, but new work must fit. The import creates all work anew.
Nothing here depends on what an interrupted import has lifted: `restore` checks every limit of the export.
"""

from collections.abc import Callable
from urllib.parse import quote

from runstate_api.cli.client.http import ApiResponseError, RetryingClient
from runstate_api.cli.export.export_file import Export, Line
from runstate_statemachine.schema.types import COUNT_MAX

LIFTED = COUNT_MAX  # it enters the resource's earlier settings, so it must be a value that no program declares
ROUTES = {"quota": "/allowances", "pool": "/permits", "mailboxSettings": "/mailboxes"}  # by line type

# The least settings of the space during an import.
SPACE_SETTINGS = {
    "maxRecords": 50_000_000,
    "maxBytes": 1 << 40,
    "maxHoldSeconds": 3_600,
    "maxLapses": 1_000,  # an interruption lets the lease on a `once` key expire
    "eventCount": 100_000,  # a resumed import finds its last runs and timers in the events
    "eventDays": 3_650,
}


def lifted_settings(settings: Line) -> Line:
    """Return the changes to a space's settings for the duration of the import."""
    return {name: least for name, least in SPACE_SETTINGS.items() if settings.get(name, least) < least}


class TemporaryLimits:
    """Lifts the sizes of quotas and pools and the backlog limits of queues, each only if it is too low."""

    def __init__(self, calls: RetryingClient, export: Export) -> None:
        self._call = calls.call
        self._limits = export.limits
        self._lifted: set[tuple[str, str]] = set()

    def allow(self, requirements: Line) -> None:
        """Lift the quotas and pools that are too small for the requirements of a task or queue."""
        for type_ in ("quota", "pool"):
            for needed in requirements.get(f"{type_}s", ()):
                resource = type_, needed["name"]
                ((field, size),) = self._limits[resource].items()
                if needed.get("units", 1) > size and resource not in self._lifted:
                    self._call("PATCH", f"{ROUTES[type_]}/{self._find(*resource)['id']}", {field: LIFTED})
                    self._lifted.add(resource)

    def enqueue(self, queue_id: str, send: Callable[[], Line]) -> Line:
        """Return the response of `send`, which adds to a queue. Lift the queue's backlog limit if it is reached."""
        try:
            return send()
        except ApiResponseError as error:
            if error.code != "BACKLOG_FULL":
                raise
        self._call("PATCH", f"/mailboxes/{queue_id}", {"backlogLimit": LIFTED})
        return send()

    def restore(self) -> None:
        """Set each limit to its exported value."""
        for (type_, name), limit in self._limits.items():
            found = self._find(type_, name)
            if not limit.items() <= found.items():
                self._call("PATCH", f"{ROUTES[type_]}/{found['id']}", limit)

    def _find(self, type_: str, name: str) -> Line:
        return self._call("PUT", f"{ROUTES[type_]}/by-name/{quote(name, safe='')}", {})
