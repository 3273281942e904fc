"""Track the cluster's members from the `X-Raft-Members` header: `n1=http://a:7070, n2=http://b:7070, n3`."""

from __future__ import annotations

import re
from functools import lru_cache
from urllib.parse import urlsplit

Origin = tuple[str, str | None, int | None]

_ID = re.compile(r"[\w-]+", re.ASCII)
_URL = re.compile(r"https?://(?:(?:[\w-]{1,63}\.)*[\w-]{1,63}\.?|\[[\da-fA-F:.]+\])(?::\d{1,5})?", re.ASCII)


class Members:
    """What one client has heard about the members.

    Attributes:
        urls: The last known URL of each member that has one, by ID.
        removed: The origins of the nodes that were members and no longer are.
    """

    def __init__(self) -> None:
        self.urls: dict[str, str] = {}
        self.removed: set[Origin] = set()
        self._header = ""
        self._header_is_current = False

    def update(self, header: str, *, current: bool) -> bool:
        """Apply a header, and return False if it is not new.

        A node that is lagging or cut off can list outdated members, so only a `current` list removes or moves any.
        """
        if header == self._header and (self._header_is_current or not current):
            return False
        self._header, self._header_is_current = header, current
        listed = _parse(header)
        heard = {node: url for node, url in listed.items() if url}
        if current and listed:
            self.removed |= {origin(url) for node, url in self.urls.items() if node not in listed}
            self.urls = {node: url for node, url in self.urls.items() if node in listed} | heard
            self.removed -= set(map(origin, self.urls.values()))
        else:
            self.urls = {node: url for node, url in heard.items() if origin(url) not in self.removed} | self.urls
        return True


def _parse(header: str) -> dict[str, str | None]:
    """Return each member's URL by ID, or None if it is missing or malformed."""
    listed = {}
    for entry in header.split(","):
        node, _, url = entry.strip().partition("=")
        if _ID.fullmatch(node):
            listed[node] = url if _is_url(url) else None
    return listed


def _is_url(text: str) -> bool:
    try:
        return bool(_URL.fullmatch(text) and origin(text))
    except ValueError:
        return False


@lru_cache(maxsize=64)
def origin(url: str) -> Origin:
    """Return the scheme, host and port, which are the same for all spellings of a node's URL."""
    parts = urlsplit(url)
    port = parts.port or {"http": 80, "https": 443}.get(parts.scheme)
    return parts.scheme, parts.hostname, port
