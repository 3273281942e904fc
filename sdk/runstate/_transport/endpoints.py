"""Which node to ask: the leader if it is known, so that the usual request is not forwarded, and never one that has just
failed while another may do.

A node that failed is left alone for a moment, longer with each failure in a row. When all are left alone, the one whose
time is up first is asked all the same.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Collection, Sequence
from functools import lru_cache
from urllib.parse import urlsplit

BACKOFF_MIN_SECONDS = 0.1
BACKOFF_MAX_SECONDS = 2.0
_DOUBLINGS_MAX = 16  # far beyond LAST_SECONDS; an unbounded exponent overflows in a long outage


class Endpoint:
    """One node: its URL, and how it did."""

    __slots__ = ("failures", "origin", "rest_until", "url")

    def __init__(self, url: str) -> None:
        self.url = url
        self.origin = _origin(url)
        self.failures = 0
        self.rest_until = 0.0


class Endpoints:
    """All nodes of one cluster. For the private loop alone."""

    def __init__(self, urls: Sequence[str]) -> None:
        self.all = [Endpoint(url) for url in urls]
        self._by_origin = {endpoint.origin: endpoint for endpoint in self.all}
        self._preferred = self.all[0]

    def pick(self, tried: Collection[Endpoint]) -> Endpoint | None:
        """The best one that is not among `tried`; None when all that are left had better rest."""
        now = asyncio.get_running_loop().time()
        left = [endpoint for endpoint in self._ordered() if endpoint not in tried]
        rested = [endpoint for endpoint in left if endpoint.rest_until <= now]
        if rested:
            return rested[0]
        if tried:
            return None
        return min(left, key=lambda endpoint: endpoint.rest_until)

    def _ordered(self) -> list[Endpoint]:
        others = [endpoint for endpoint in self.all if endpoint is not self._preferred]
        random.shuffle(others)  # so that the clients of a node that died do not all go to the same other
        return [self._preferred, *others]

    def record_success(self, endpoint: Endpoint, leader_url: str | None) -> None:
        """It does well. leader_url: which node it believes to lead."""
        endpoint.failures = 0
        endpoint.rest_until = 0.0
        now = asyncio.get_running_loop().time()
        leader = None if leader_url is None else self._by_origin.get(_origin(leader_url))
        if leader is not None and leader.rest_until <= now:
            self._preferred = leader
        elif self._preferred.rest_until > now:
            self._preferred = endpoint

    def record_failure(self, endpoint: Endpoint, retry_after: float | None = None) -> None:
        """It did not answer, or said that it cannot. retry_after: seconds after which it wants to be asked again."""
        now, rest = asyncio.get_running_loop().time(), 0.0
        if endpoint.rest_until <= now:  # else it is the same failure, of others who had asked as well
            endpoint.failures += 1
            doublings = min(endpoint.failures - 1, _DOUBLINGS_MAX)
            rest = min(BACKOFF_MIN_SECONDS * 2.0**doublings, BACKOFF_MAX_SECONDS) * random.uniform(0.75, 1.25)
        endpoint.rest_until = max(endpoint.rest_until, now + max(rest, retry_after or 0.0))

    def backoff_seconds(self) -> float:
        """Until the first of them has rested."""
        soonest = min(endpoint.rest_until for endpoint in self.all)
        return max(soonest - asyncio.get_running_loop().time(), 0.0)


@lru_cache(maxsize=64)
def _origin(url: str) -> tuple[str, str | None, int | None]:
    parts = urlsplit(url)
    port = parts.port or {"http": 80, "https": 443}.get(parts.scheme)
    return parts.scheme, parts.hostname, port
