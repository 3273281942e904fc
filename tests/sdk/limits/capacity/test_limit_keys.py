"""`key=` on `limit`, `take`, `slots` and their handles gives each key a limit of its own."""

import asyncio
import enum
import uuid

import pytest

from runstate import ConfigError, TimeoutError
from tests.sdk.limits.capacity.support import held, taken
from tests.sdk.limits.capacity.support import rs as rs


class Plan(str, enum.Enum):  # noqa: UP042  its `str()` differs from its value
    FREE = "free"


def test_each_key_has_its_own_units(rs):
    quota = rs.scopes.create().quota("x")
    rs.limit("x", lambda tenant: None, units=4, key=lambda tenant: tenant)("acme")
    rs.limit("x", lambda tenant: 1, units=4, cost=int, key=lambda tenant: tenant)(tenant="acme")
    with rs.limit("x", key="acme"):
        rs.take("x", units=4, key="acme")
    asyncio.run(rs.atake("x", key="a/b?c=ü &"))
    assert [quota.status(key=key)["consumed"] for key in ("acme", "a/b?c=ü &", "unused")] == [10, 1, 0]
    assert (taken(rs), quota.status()["keys"]) == (0, 2)
    with pytest.raises(TimeoutError, match="limit 'x' for key 'acme': failed to take 1 unit"):
        rs.take("x", key="acme", timeout=0)


def test_quota_handle_takes_and_pauses_one_key(rs):
    quota = rs.scopes.create().quota("x")
    assert quota.take(units=3, key="a")["remaining"] == 7
    quota.cooldown(60, key="a")
    assert [quota.try_take(key=key)["kind"] for key in "ab"] == ["exhausted", "consumed"]


def test_each_key_has_its_own_slots(rs):
    pool = rs.scopes.create().pool("x")
    fetch = rs.slots("x", lambda host: pool.status(key=host)["unitsInUse"], key=lambda host: host, timeout=0)
    with rs.slots("x", key="a"), pool.acquire(key="b"):
        assert (fetch("c"), held(rs), pool.try_acquire(key="a")["kind"]) == (1, 0, "capacity-unavailable")
        with pytest.raises(TimeoutError, match="pool 'x' for key 'b'"):
            fetch("b")
    assert pool.run(lambda lease: pool.status(key="a")["unitsInUse"], key="a") == 1


@pytest.mark.parametrize(
    ("key", "text"),
    [(0, "0"), (2**63, "9223372036854775808"), (uuid.UUID(int=1), str(uuid.UUID(int=1))), (Plan.FREE, "free")],
)
def test_key_is_the_same_as_its_text(client, name, key, text):
    client.limit(name, lambda: None, max=5, per="day", key=key)()
    quota = client.scopes.create().quota(name)
    assert quota.status(key=key)["consumed"] == quota.status(key=text)["consumed"] == 1


@pytest.mark.parametrize("key", [None, "", "k" * 513, True, 1.0, b"a", ("a", "b")], ids=lambda key: repr(key)[:12])
def test_invalid_key_is_rejected(client, key):
    run = client.scopes.create()
    for call in (client.limit, client.slots, client.take):
        with pytest.raises(ConfigError, match=r"^key: must"):
            call("x", key=key)
    for call in (run.quota("x").take, run.pool("x").acquire):
        with pytest.raises(ConfigError, match=r"^key: must"):
            call(key=key)
    with pytest.raises(ConfigError, match="the result of the key= function: must"):
        client.limit("x", lambda: None, key=lambda: key)()
