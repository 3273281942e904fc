"""Reads a space with a key of it, for the commands that show what happens there.

A key opens one space, so the key alone says which. Every read is asked of the node that answered last, and of the
others when that one is gone.
"""

import argparse
from collections.abc import Iterator
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from typing import Any
from urllib.parse import quote, urlencode

from runstate_api.cli.client.http import first_answer
from runstate_api.cli.client.settings import Connection, find_connection
from runstate_api.cli.core.errors import EXIT_USAGE, CommandError

PAGE_ROWS = 1_000  # the most that one answer of the API has


class SpaceReader:
    """One space. id, name: of the space. now: the cluster's time of the last answer, to tell ages
    by; to a second, where an answer does not tell it."""

    def __init__(self, connection: Connection) -> None:
        """Raises CommandError when there is no key, or when it opens nothing."""
        if connection.api_key is None:
            raise CommandError(
                "this needs a key of the space: set RUNSTATE_API_KEY, give --api-key-file, or name the directory of a "
                "local cluster with --data. `runstate key create` makes a key",
                EXIT_USAGE,
            )
        self.endpoints = connection.endpoints
        self.key = connection.api_key
        self.now = datetime.now(UTC)
        who = self._get("/v1/whoami")
        self.id, self.name = str(who["spaceId"]), str(who["spaceName"])

    @classmethod
    def of(cls, arguments: argparse.Namespace) -> "SpaceReader":
        """The space that flags, environment and `DIR/env` give."""
        return cls(find_connection(arguments))

    def get(self, path: str, **query: object) -> dict[str, Any]:
        """One answer. path: below the space, made with `segment`. query: without those that are None."""
        given = {name: value for name, value in query.items() if value is not None}
        return self._get(self.path(path) + (f"?{urlencode(given)}" if given else ""))

    def rows(self, path: str, plural: str, limit: int | None = None, **query: object) -> Iterator[dict[str, Any]]:
        """The rows of a list in their order, asked for page by page. limit: how many at most; None for all."""
        cursor, left = None, limit
        while left is None or left > 0:
            page = self.get(path, cursor=cursor, limit=PAGE_ROWS if left is None else min(left, PAGE_ROWS), **query)
            yield from page[plural]
            left = None if left is None else left - len(page[plural])
            cursor = page.get("nextCursor")
            if cursor is None:
                return

    def path(self, path: str) -> str:
        """A path below the space, from the root."""
        return f"/v1/spaces/{self.id}{path}"

    def _get(self, path: str) -> dict[str, Any]:
        answer = first_answer(self.endpoints, "GET", path, key=self.key)
        if answer.endpoint != self.endpoints[0]:  # the one that is gone, or hangs, is not asked first again
            self.endpoints = (answer.endpoint, *(url for url in self.endpoints if url != answer.endpoint))
        if isinstance(now := answer.body.get("now"), str):
            self.now = datetime.fromisoformat(now)
        elif answer.date:
            self.now = parsedate_to_datetime(answer.date)
        return answer.body


def segment(text: str) -> str:
    """An id or a key as a part of a path. What the terminal gave that is no UTF-8 goes as it came."""
    return quote(text, safe="", errors="surrogateescape")
