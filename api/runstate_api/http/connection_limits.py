"""Room for connections: how many a node holds, how many of them one address has, and who goes when it is full.

Whoever has shown a key that opens something stays. Of the others the oldest makes room for who comes, so that a flood
of connections that say nothing, or nothing useful, keeps no worker from renewing its leases.

How many connections this process may hold: one open file each, and some left for everything else.
"""

from __future__ import annotations

import ipaddress
import resource
from collections import OrderedDict
from typing import Protocol

from runstate_api.core.limits import CONNECTIONS, TLS_HANDSHAKES
from runstate_statemachine.schema.errors import SERVICE_RATE_LIMITED, ApiError

RETRY_MS = 1_000


class LimitedConnection(Protocol):
    """What `ConnectionLimiter` needs of a connection."""

    address: str
    authenticated: bool

    def drop(self) -> None: ...


class ConnectionLimiter:
    """count: connections that are open. most: how many there may be. most_of_address: of them from one address, 0 for
    no other bound than that."""

    def __init__(self, most: int, most_of_address: int = 0) -> None:
        self.count = 0
        self.limit = most
        self.limit_per_address = most_of_address
        self.evicted = 0  # strangers that made room
        self._per_address: dict[str, int] = {}
        self._unauthenticated: OrderedDict[LimitedConnection, None] = (
            OrderedDict()
        )  # oldest first; some have become known since

    def add(self, connection: LimitedConnection) -> ApiError | None:
        """A connection was made; why it cannot stay, if so. It is counted until it leaves."""
        address, full = connection.address, self.count >= self.limit
        self.count += 1
        here = self._per_address[address] = self._per_address.get(address, 0) + 1
        if 0 < self.limit_per_address < here:
            text = f"{address} has its maximum of {self.limit_per_address} connections to this node"
            return ApiError(SERVICE_RATE_LIMITED, text, retry_after_ms=RETRY_MS)
        if full and not self._evict_unauthenticated():
            text = f"the node has its maximum of {self.limit} connections"
            return ApiError(SERVICE_RATE_LIMITED, text, retry_after_ms=RETRY_MS)
        self._unauthenticated[connection] = None
        return None

    def remove(self, connection: LimitedConnection) -> None:
        """It has ended."""
        self.count -= 1
        self._unauthenticated.pop(connection, None)
        left = self._per_address[connection.address] - 1
        if left:
            self._per_address[connection.address] = left
        else:
            del self._per_address[connection.address]

    def _evict_unauthenticated(self) -> bool:
        while self._unauthenticated:
            connection, _ = self._unauthenticated.popitem(last=False)
            if not connection.authenticated:
                self.evicted += 1
                connection.drop()
                return True
        return False


def address_of(peer: object) -> str:
    """Who counts as one: an IPv4 address, or the /64 network of an IPv6 one, all of which a single machine may have.

    peer: as a socket names it.
    """
    if not isinstance(peer, tuple) or not peer:
        return ""
    try:
        address = ipaddress.ip_address(str(peer[0]).partition("%")[0])
    except ValueError:
        return str(peer[0])
    if isinstance(address, ipaddress.IPv4Address):
        return str(address)
    if address.ipv4_mapped is not None:
        return str(address.ipv4_mapped)
    return str(ipaddress.IPv6Network((int(address) >> 64 << 64, 64)))


RESERVED_FILES = (
    256 + TLS_HANDSHAKES
)  # journal, connections of other members, listening sockets, standard streams; greetings


def connections_allowed(most: int = CONNECTIONS) -> int:
    """Raise the soft limit on open files as far as the hard one allows, and return how many connections fit.

    most: connections that are wanted.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = most + RESERVED_FILES
    if soft != resource.RLIM_INFINITY and soft < wanted:
        soft = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    return most if soft == resource.RLIM_INFINITY else max(1, min(most, soft - RESERVED_FILES))
