"""A read-only API client for the commands that show a space's activity.

An API key belongs to one space, so no space ID is needed. Each read goes to the node that last responded, and fails
over to the others.
"""

import argparse
from collections.abc import Iterator
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from typing import Any, Self
from urllib.parse import quote, urlencode

from runstate_api.cli.client.http import ApiResponseError, request_with_failover
from runstate_api.cli.client.settings import Connection, find_connection
from runstate_api.cli.core.errors import EXIT_USAGE, CommandError

PAGE_ROWS = 1_000  # the API's maximum page size


class SpaceReader:
    """Reads one space with an API key.

    Attributes:
        id: The space's ID.
        name: The space's name.
        now: The cluster's time at the last response, used to compute ages. If the body has no `now` field, it comes
            from a header and is accurate to a second.
        feature_level: The cluster's feature level at the last response.
    """

    def __init__(self, connection: Connection) -> None:
        """Look up the key's space. Raises CommandError if the key is missing or invalid."""
        if connection.api_key is None:
            raise CommandError(
                "this command requires an API key: set RUNSTATE_API_KEY, pass --api-key-file, or pass --data with the "
                "directory of a local cluster. To create a key, run `runstate key create`",
                EXIT_USAGE,
            )
        self.endpoints = connection.endpoints
        self.key = connection.api_key
        self._proxy = connection.proxy
        self.now = datetime.now(UTC)
        identity = self._request("GET", "/v1/whoami")
        self.id, self.name = str(identity["spaceId"]), str(identity["spaceName"])

    @classmethod
    def from_arguments(cls, arguments: argparse.Namespace) -> Self:
        """Create a reader from the flags, the environment and `DIR/env`."""
        return cls(find_connection(arguments))

    def get(self, path: str, **query: object) -> dict[str, Any]:
        """GET a path relative to the space, omitting None parameters. Escape IDs in the path with `segment`."""
        given = {name: value for name, value in query.items() if value is not None}
        return self._request("GET", self.path(path) + (f"?{urlencode(given)}" if given else ""))

    def rows(self, path: str, plural: str, limit: int | None = None, **query: object) -> Iterator[dict[str, Any]]:
        """Yield the rows of a paginated list in order: at most `limit`, or all if it is None."""
        cursor, left = None, limit
        while left is None or left > 0:
            page = self.get(path, cursor=cursor, limit=PAGE_ROWS if left is None else min(left, PAGE_ROWS), **query)
            yield from page[plural]
            left = None if left is None else left - len(page[plural])
            cursor = page.get("nextCursor")
            if cursor is None:
                return

    def pages(self, path: str, **query: object) -> Iterator[dict[str, Any]]:
        """Yield every page of a paginated list, for a caller that needs more than its rows."""
        query = {"limit": PAGE_ROWS, **query}
        yield (page := self.get(path, **query))
        while page["nextCursor"] is not None:
            yield (page := self.get(path, cursor=page["nextCursor"], **query))

    def path(self, path: str) -> str:
        """Convert a path relative to the space into an absolute one."""
        return f"/v1/spaces/{self.id}{path}"

    def _request(self, method: str, path: str, body: object = None) -> dict[str, Any]:
        try:
            response = request_with_failover(self.endpoints, method, path, key=self.key, body=body, proxy=self._proxy)
        except ApiResponseError as error:
            if error.code == "FORBIDDEN":
                error.args = (f"{error}; use another key, or create one with `runstate key create --permissions`",)
            raise
        self.feature_level = response.feature_level
        if response.endpoint != self.endpoints[0]:  # try the responsive node first next time
            self.endpoints = (response.endpoint, *(url for url in self.endpoints if url != response.endpoint))
        if isinstance(now := response.body.get("now"), str):
            self.now = datetime.fromisoformat(now)
        elif response.date:
            self.now = parsedate_to_datetime(response.date)
        return response.body


def segment(text: str) -> str:
    """Percent-encode an ID or key as a path segment. Bytes that are not valid UTF-8 are preserved."""
    return quote(text, safe="", errors="surrogateescape")
