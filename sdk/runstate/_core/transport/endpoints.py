"""Choose the node for each attempt.

The leader is preferred when it is known, so that most requests need no forwarding. A node that fails is skipped for a
backoff period that doubles with each consecutive failure. If all nodes are in backoff, a new request goes to the one
whose backoff ends first.

A leader that this client cannot reach may be healthy, so the other nodes keep naming it. Each attempt there costs a
timeout. The client therefore avoids a node after a timeout, for a period that also doubles, while another node serves.

With discovery, the members' URLs are added to the configured ones for as long as they are members. A configured node
that was removed from the cluster stays, but is tried last. Discovery is opt-in, because advertised URLs may be
unreachable behind a proxy. The members are always tracked, to explain a removed node.

A local cluster that refuses every connection may be stopped or still starting. The client keeps retrying, and tells the
user on stderr, who would otherwise see nothing until the timeout.
"""

from __future__ import annotations

import asyncio
import math
import random
import re
import sys
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import lru_cache
from urllib.parse import urlsplit

BACKOFF_MIN_SECONDS = 0.1
BACKOFF_MAX_SECONDS = 2.0
AVOID_MIN_SECONDS = 2.0
AVOID_MAX_SECONDS = 30.0
FOLLOWER_SECONDS = (60.0, 120.0)  # how long a client keeps a follower
_DOUBLINGS_MAX = 16  # far beyond BACKOFF_MAX_SECONDS; an unbounded exponent overflows in a long outage
_FAILURES_BEFORE_NOTICE = 4  # under a second of backoff
_LOCAL_HOSTS = ("127.0.0.1", "localhost", "::1")

Origin = tuple[str, str | None, int | None]

_ID = re.compile(r"[\w-]+", re.ASCII)
_URL = re.compile(r"https?://(?:(?:[\w-]{1,63}\.)*[\w-]{1,63}\.?|\[[\da-fA-F:.]+\])(?::\d{1,5})?", re.ASCII)


class Endpoint:
    """A node's URL and backoff state."""

    __slots__ = ("avoided_until", "backoff_until", "failures", "leaving", "origin", "refused", "unreachable", "url")

    def __init__(self, url: str) -> None:
        self.url = url
        self.origin = origin(url)
        self.failures = 0
        self.refused = False  # by the last failed attempt to connect
        self.unreachable = False  # the last attempt got no response
        self.leaving = False  # the last response said that the node was removed
        self.backoff_until = 0.0
        self.avoided_until = 0.0


class Endpoints:
    """The nodes of one cluster. Use it only on the private loop."""

    def __init__(self, urls: Sequence[str], discover: Callable[[str], bool] | None = None) -> None:
        """`discover` turns discovery on. It prepares the use of a member's URL, and returns False if it cannot."""
        self.all = self._configured = [Endpoint(url) for url in urls]
        self._discover = discover
        self._members = Members()
        self._by_origin = {endpoint.origin: endpoint for endpoint in self.all}
        self._preferred = self.all[0]
        self._leader: Endpoint | None = None  # as last reported
        self._follower: Endpoint | None = None
        self._follower_until = 0.0
        self.shed_at = -math.inf  # when a node last shed a request of this client
        # True once `report_if_not_started` has nothing to say: it has reported, or a node has responded.
        self.quiet = any(endpoint.origin[1] not in _LOCAL_HOSTS for endpoint in self.all)

    def pick(self, tried: Collection[Endpoint]) -> Endpoint | None:
        """Return the best node that is not in `tried`, or None if a retry should wait for a backoff to end."""
        now = asyncio.get_running_loop().time()
        preferred = self._preferred
        if preferred not in tried and preferred.backoff_until <= now and not self._is_removed(preferred):
            return preferred
        left = [endpoint for endpoint in self._ordered() if endpoint not in tried]
        ready = [endpoint for endpoint in left if endpoint.backoff_until <= now]
        if ready:
            return min(ready, key=lambda endpoint: (self._is_removed(endpoint), endpoint.avoided_until > now))
        if tried:
            return None
        return min(left, key=lambda endpoint: endpoint.backoff_until)

    def pick_follower(self) -> Endpoint | None:
        """Return a healthy follower, if one is known.

        It stays the same for a while, so that its connection is reused. It is then drawn again, or a node that has
        been away would never get its share of the clients back.
        """
        if self._leader is None:
            return None
        now = asyncio.get_running_loop().time()
        # A node that has failed may still be catching up after its backoff.
        since = now - AVOID_MAX_SECONDS
        followers = [node for node in self.all if node is not self._leader and not self._is_removed(node)]
        healthy = [node for node in followers if not node.failures or node.backoff_until < since]
        if self._follower not in healthy or now >= self._follower_until:
            self._follower = random.choice(healthy) if healthy else None
            self._follower_until = now + random.uniform(*FOLLOWER_SECONDS)
        return self._follower

    def _ordered(self) -> list[Endpoint]:
        others = [endpoint for endpoint in self.all if endpoint is not self._preferred]
        random.shuffle(others)  # spreads the clients of a dead node over the others
        return [self._preferred, *others]

    def _is_removed(self, endpoint: Endpoint) -> bool:
        return endpoint.leaving or endpoint.origin in self._members.removed

    def record_members(self, source: Endpoint, header: str, *, current: bool) -> None:
        """Record the `X-Raft-Members` header of a response from `source`. See `Members.update`."""
        if not self._members.update(header, current=current) or self._discover is None:
            return
        nodes = {endpoint.origin: endpoint for endpoint in self._configured}
        learned = []
        for url in self._members.urls.values():
            if (key := origin(url)) in nodes:
                continue
            downgrade = (source.origin[0], key[0]) == ("https", "http")  # would expose the API key
            if key in self._by_origin or (not downgrade and self._discover(url)):
                nodes[key] = self._by_origin.get(key) or Endpoint(url)
                learned.append(nodes[key])
        self.all, self._by_origin = [*self._configured, *learned], nodes
        if self._preferred not in self.all:
            self._preferred = self.all[-1]

    def explain_removal(self) -> str:
        """Return sentences for an error if the failing nodes were removed, or may have been. Otherwise return ""."""
        urls = self._members.urls.values()
        others = ", ".join(url for url in urls if origin(url) not in self._by_origin)
        remedy = "update endpoints= or RUNSTATE_ENDPOINTS"
        if others:
            remedy += f" (the members last included {others})"
        if self._discover is None:
            remedy += ", or set discover_nodes=True or RUNSTATE_DISCOVER_NODES=1"
        if removed := [node.url for node in self.all if node.failures and self._is_removed(node)]:
            nodes = f"node at {removed[0]} was" if len(removed) == 1 else f"nodes at {', '.join(removed)} were"
            return f"The {nodes} removed from the cluster: {remedy}."
        if others and len(urls) > 1 and all(node.unreachable for node in self.all):
            nodes = f"node at {self.all[0].url}" if len(self.all) == 1 else "nodes"
            return f"The {nodes} may have been removed from the cluster. If so, {remedy}."
        return ""

    def record_success(self, endpoint: Endpoint, leader_url: str | None) -> None:
        """Clear the node's backoff, and prefer `leader_url`, the leader that the node reported."""
        endpoint.failures = 0
        endpoint.backoff_until = 0.0
        endpoint.avoided_until = 0.0
        now = asyncio.get_running_loop().time()
        leader = None if leader_url is None else self._by_origin.get(origin(leader_url))
        self._leader = leader
        if leader is not None and max(leader.backoff_until, leader.avoided_until) <= now:
            self._preferred = leader
        elif (leader is not None or self._preferred.backoff_until > now) and endpoint in self.all:
            self._preferred = endpoint

    def record_failure(self, endpoint: Endpoint, retry_after: float | None = None) -> None:
        """Put an unresponsive or unavailable node in backoff, for at least `retry_after` seconds."""
        now = asyncio.get_running_loop().time()
        backoff = 0.0
        if endpoint.backoff_until <= now:  # concurrent requests that hit the same outage count as one failure
            endpoint.failures += 1
            doublings = min(endpoint.failures - 1, _DOUBLINGS_MAX)
            backoff = min(BACKOFF_MIN_SECONDS * 2.0**doublings, BACKOFF_MAX_SECONDS) * random.uniform(0.75, 1.25)
        endpoint.backoff_until = max(endpoint.backoff_until, now + max(backoff, retry_after or 0.0))
        # A restarted node accepts requests long before it can serve them. Return only when another names it as leader.
        if endpoint is self._preferred and (others := [node for node in self.all if not node.failures]):
            self._preferred = random.choice(others)

    def record_timeout(self, endpoint: Endpoint) -> None:
        """Like `record_failure`, for a node that has kept an attempt waiting."""
        self.record_failure(endpoint)
        seconds = min(AVOID_MIN_SECONDS * 2.0 ** min(endpoint.failures - 1, _DOUBLINGS_MAX), AVOID_MAX_SECONDS)
        endpoint.avoided_until = asyncio.get_running_loop().time() + seconds * random.uniform(0.75, 1.0)

    def report_if_not_started(self) -> None:
        """Tell the user once if a local cluster has refused every connection so far."""
        if self.quiet or not all(node.refused and node.failures >= _FAILURES_BEFORE_NOTICE for node in self.all):
            return
        self.quiet = True
        with suppress(AttributeError, OSError, ValueError):  # stderr can be None or closed
            sys.stderr.write(
                f"runstate: no cluster is running at {self.all[0].url}. Start it with `runstate up`. Retrying...\n"
            )

    def backoff_seconds(self) -> float:
        """Return the time until the first node leaves backoff."""
        soonest = min(endpoint.backoff_until for endpoint in self.all)
        return max(soonest - asyncio.get_running_loop().time(), 0.0)


class Members:
    """What one client has heard from `X-Raft-Members` headers, such as `n1=http://a:7070, n2=http://b:7070, n3`.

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
        listed = _parse_members(header)
        heard = {node: url for node, url in listed.items() if url}
        if current and listed:
            self.removed |= {origin(url) for node, url in self.urls.items() if node not in listed}
            self.urls = {node: url for node, url in self.urls.items() if node in listed} | heard
            self.removed -= set(map(origin, self.urls.values()))
        else:
            self.urls = {node: url for node, url in heard.items() if origin(url) not in self.removed} | self.urls
        return True


def _parse_members(header: str) -> dict[str, str | None]:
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
