"""Which connections are rejected or evicted at the connection limit."""

from __future__ import annotations

from typing import Any

import pytest

from runstate_api.http.connection_limits import ConnectionLimiter, address_of
from runstate_statemachine.schema.errors import SERVICE_RATE_LIMITED


class FakeConnection:
    """Implements `LimitedConnection`."""

    def __init__(self, address: str = "10.0.0.1", *, authenticated: bool = False) -> None:
        self.address, self.authenticated, self.dropped = address, authenticated, False

    def drop(self) -> None:
        self.dropped = True


def connection(address: str = "10.0.0.1", *, authenticated: bool = False) -> Any:
    return FakeConnection(address, authenticated=authenticated)


def test_oldest_unauthenticated_connection_is_evicted() -> None:
    limiter = ConnectionLimiter(limit=3)
    old, worker, young = connection(), connection(), connection()
    assert [limiter.add(one) for one in (old, worker, young)] == [None] * 3
    worker.authenticated = True
    new = connection()
    assert limiter.add(new) is None
    assert (old.dropped, worker.dropped, young.dropped, new.dropped) == (True, False, False, False)
    limiter.remove(old)
    assert limiter.add(connection()) is None
    assert (worker.dropped, young.dropped, new.dropped) == (False, True, False)
    assert limiter.evicted == 2


def test_new_connection_is_rejected_when_all_are_authenticated() -> None:
    limiter = ConnectionLimiter(limit=2)
    for _ in range(2):
        assert limiter.add(connection(authenticated=True)) is None
    late = connection()
    refused = limiter.add(late)
    assert refused is not None
    assert refused.error is SERVICE_RATE_LIMITED
    assert "limit of 2 connections" in refused.message
    limiter.remove(late)
    assert limiter.count == 2


def test_connections_are_limited_per_address() -> None:
    limiter = ConnectionLimiter(limit=10, limit_per_address=2)
    first = connection("10.0.0.1")
    assert limiter.add(first) is None
    assert limiter.add(connection("10.0.0.1")) is None
    third = connection("10.0.0.1")
    refused = limiter.add(third)
    assert refused is not None
    assert refused.message == "10.0.0.1 has reached its limit of 2 connections (connections_of_address)"
    limiter.remove(third)
    assert limiter.add(connection("10.0.0.2")) is None
    limiter.remove(first)
    assert limiter.add(connection("10.0.0.1")) is None


@pytest.mark.parametrize(
    ("peer", "address"),
    [
        (("10.0.0.1", 4711), "10.0.0.1"),
        (("::ffff:10.0.0.1", 4711, 0, 0), "10.0.0.1"),
        (("2001:db8:1:2:3:4:5:6", 4711, 0, 0), "2001:db8:1:2::/64"),
        (("fe80::1%eth0", 4711, 0, 2), "fe80::/64"),
        (("::1", 4711, 0, 0), "::/64"),
        (None, ""),
        ("", ""),
    ],
)
def test_addresses_are_grouped_by_ipv4_host_or_ipv6_prefix(peer: object, address: str) -> None:
    assert address_of(peer) == address
