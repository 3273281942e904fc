"""Limit the number of connections, in total and per address, and size the open-file limit to match.

When the node is full, it evicts the oldest connection that has not presented a valid API key. A flood of silent or
unauthenticated connections therefore cannot keep workers from renewing their leases.

A connection is *optional* if its last request was a routine long poll, which the SDKs can replace with periodic reads.
At either limit, these connections are evicted before any other is evicted or rejected.
"""

import ipaddress
import resource
from collections import OrderedDict
from typing import Protocol

from runstate_api.core.limits import CONNECTIONS, TLS_HANDSHAKES
from runstate_statemachine.schema.errors import SERVICE_RATE_LIMITED, ApiError

RETRY_MS = 1_000
RESERVED_FILES = 256 + TLS_HANDSHAKES  # 256 for the WAL, peer connections, listening sockets and standard streams


class LimitedConnection(Protocol):
    """What `ConnectionLimiter` needs of a connection."""

    address: str
    authenticated: bool

    def drop(self) -> None: ...
    def reject(self, error: Exception) -> None: ...


class ConnectionLimiter:
    """Admits, rejects and evicts connections.

    Attributes:
        count: Open connections, including rejected ones that have not closed yet.
        limit: The maximum number of connections.
        limit_per_address: The maximum for one address, or 0 for no separate limit.
        evicted: Unauthenticated connections that were dropped to admit new ones.
    """

    def __init__(self, limit: int, limit_per_address: int = 0) -> None:
        self.count = 0
        self.limit = limit
        self.limit_per_address = limit_per_address
        self.evicted = 0
        self._per_address: dict[str, int] = {}
        # Oldest first. Connections that have authenticated since are skipped at eviction.
        self._unauthenticated: OrderedDict[LimitedConnection, None] = OrderedDict()
        self._optional: dict[str, set[LimitedConnection]] = {}  # by address

    def add(self, connection: LimitedConnection) -> ApiError | None:
        """Count a new connection until `remove` is called. Return the error to reject it with, if any."""
        address, full = connection.address, self.count >= self.limit
        self.count += 1
        from_address = self._per_address[address] = self._per_address.get(address, 0) + 1
        if 0 < self.limit_per_address < from_address:
            if not self._evict_optional(address):
                limit = self.limit_per_address
                text = f"{address} has reached its limit of {limit} connections (connections_of_address)"
                return ApiError(SERVICE_RATE_LIMITED, text, retry_after_ms=RETRY_MS)
        elif full and not self._evict_any():
            text = f"this node has reached its limit of {self.limit} connections; retry later or use another node"
            return ApiError(SERVICE_RATE_LIMITED, text, retry_after_ms=RETRY_MS)
        self._unauthenticated[connection] = None
        return None

    def remove(self, connection: LimitedConnection) -> None:
        """Stop counting a closed connection."""
        self.count -= 1
        self._unauthenticated.pop(connection, None)
        self.set_optional(connection, False)
        left = self._per_address[connection.address] - 1
        if left:
            self._per_address[connection.address] = left
        else:
            del self._per_address[connection.address]

    def set_optional(self, connection: LimitedConnection, optional: bool) -> None:
        """Record whether an open connection is optional."""
        if optional:
            self._optional.setdefault(connection.address, set()).add(connection)
        elif of_address := self._optional.get(connection.address):
            of_address.discard(connection)
            if not of_address:
                del self._optional[connection.address]

    def _evict_optional(self, address: str) -> bool:
        if address not in self._optional:
            return False
        connection = next(iter(self._optional[address]))
        self.set_optional(connection, False)
        self._unauthenticated.pop(connection, None)
        text = "this node is at a connection limit, and needs the connection of this long poll; poll again later"
        connection.reject(ApiError(SERVICE_RATE_LIMITED, text, retry_after_ms=RETRY_MS))
        return True

    def _evict_any(self) -> bool:
        if self._optional:
            return self._evict_optional(next(iter(self._optional)))
        while self._unauthenticated:
            connection, _ = self._unauthenticated.popitem(last=False)
            if not connection.authenticated:
                self.evicted += 1
                connection.drop()
                return True
        return False


def address_of(peer: object) -> str:
    """Return the address that a socket's peer name counts against.

    This is the IPv4 address, or the /64 network of an IPv6 address, because one machine may own the whole network.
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


def connections_allowed(limit: int = CONNECTIONS) -> int:
    """Raise the soft open-file limit to fit `limit` connections, within the hard limit. Return how many fit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = limit + RESERVED_FILES
    if soft != resource.RLIM_INFINITY and soft < wanted:
        wanted = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
        while wanted > soft:
            try:
                resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
                soft = wanted
            except OSError, ValueError:  # macOS reports no hard limit, but enforces one
                wanted //= 2
    return limit if soft == resource.RLIM_INFINITY else max(1, min(limit, soft - RESERVED_FILES))
