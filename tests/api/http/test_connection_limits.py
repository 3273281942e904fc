"""Who stays and who goes when a node is full of connections."""

from __future__ import annotations

from typing import Any

import pytest

from runstate_api.http.connection_limits import ConnectionLimiter, address_of
from runstate_statemachine.schema.errors import SERVICE_RATE_LIMITED


class FakeConnection:
    """What a room knows of a connection."""

    def __init__(self, address: str = "10.0.0.1", *, known: bool = False) -> None:
        self.address, self.authenticated, self.dropped = address, known, False

    def drop(self) -> None:
        self.dropped = True


def connection(address: str = "10.0.0.1", *, known: bool = False) -> Any:
    return FakeConnection(address, known=known)


def test_the_oldest_stranger_makes_room_and_who_is_known_stays() -> None:
    room = ConnectionLimiter(most=3)
    old, worker, young = connection(), connection(), connection()
    assert [room.add(one) for one in (old, worker, young)] == [None] * 3
    worker.authenticated = True
    new = connection()
    assert room.add(new) is None
    assert (old.dropped, worker.dropped, young.dropped, new.dropped) == (True, False, False, False)
    room.remove(old)
    assert room.add(connection()) is None
    assert (worker.dropped, young.dropped, new.dropped) == (False, True, False)
    assert room.evicted == 2


def test_when_all_are_known_who_comes_is_told_so() -> None:
    room = ConnectionLimiter(most=2)
    for _ in range(2):
        assert room.add(connection(known=True)) is None
    late = connection()
    refused = room.add(late)
    assert refused is not None
    assert refused.error is SERVICE_RATE_LIMITED
    assert "maximum of 2 connections" in refused.message
    room.remove(late)
    assert room.count == 2


def test_one_address_cannot_have_them_all() -> None:
    room = ConnectionLimiter(most=10, most_of_address=2)
    first = connection("10.0.0.1")
    assert room.add(first) is None
    assert room.add(connection("10.0.0.1")) is None
    third = connection("10.0.0.1")
    refused = room.add(third)
    assert refused is not None
    assert refused.message == "10.0.0.1 has its maximum of 2 connections to this node"
    room.remove(third)
    assert room.add(connection("10.0.0.2")) is None
    room.remove(first)
    assert room.add(connection("10.0.0.1")) is None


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
def test_who_counts_as_one_address(peer: object, address: str) -> None:
    assert address_of(peer) == address
