"""A wait without a timeout outlasts the stretched lease of a dead holder, and no other lease."""

import asyncio

import pytest

from runstate import TimeoutError
from runstate._core.transport.retrying import Transport

STRETCHED_SECONDS = 120
RENEWAL_SECONDS = 40


class World:
    """A holder and a waiter. Each long poll takes no real time: the clocks move, and the request then does not wait.

    Attributes:
        seconds: The time that has passed.
        renews_from: When the holder starts to renew its lease on time.
    """

    def __init__(self, client, name, advance):
        self.client = client
        self.name = name
        self.run = client.scope(client.run_id())
        self.seconds = 0
        self.renews_from = float("inf")
        self.lease = None
        self._advance = advance

    def hold(self, kind, seconds=STRETCHED_SECONDS, slots=1):
        self.client.pools.ensure(self.name, capacity=slots)
        resource = self.run.claim(self.name) if kind == "claim" else self.run.pool(self.name)
        held = resource.acquire(lease_seconds=seconds, wait=False)
        held.close()
        self.lease = held._lease

    def wait(self, kind, seconds=None):
        options = {} if seconds is None else {"timeout_ms": 1000 * seconds}
        if kind == "slots":
            self.client.slots(self.name, lambda: None, timeout=seconds)()
        elif kind == "pool":
            self.run.pool(self.name).run(lambda _: None, **options)
        else:
            self.run.claim(self.name).run(lambda _: None, wait=True, **options)

    async def pass_time(self, seconds):
        for _ in range(round(seconds / 10)):
            await asyncio.to_thread(self._advance, 10)
            self.seconds += 10
            if self.seconds >= self.renews_from and (self.seconds - self.renews_from) % RENEWAL_SECONDS == 0:
                await self.client._space.request("POST", self.lease.path, self.lease.body)


@pytest.fixture
def world(client, name, memory_server, advance_loop, monkeypatch):
    def advance(seconds):
        memory_server.advance(seconds)
        advance_loop(seconds)

    async def skip_wait(self, method, path, body=None, **options):
        if body and body.get("waitMs"):
            await made.pass_time(body.get("ttlSeconds", body["waitMs"] / 1000))
            advance_loop(0.01)  # the request's duration was rounded down
            body = {field: value for field, value in body.items() if field not in ("waitMs", "ttlSeconds")}
        return await request(self, method, path, body, **options)

    made = World(client, name, advance)
    request = Transport.request
    monkeypatch.setattr(Transport, "request", skip_wait)
    return made


@pytest.mark.parametrize("kind", ["slots", "pool", "claim"])
def test_default_wait_lasts_until_the_lease_of_a_dead_holder_expires(world, memory_server, kind):
    world.hold(kind)
    memory_server.advance(15)
    world.wait(kind)
    assert 100 <= world.seconds <= 110


@pytest.mark.parametrize(("kind", "seconds"), [("slots", 60), ("pool", 60), ("claim", 30)])
def test_timeout_of_the_program_is_kept_even_if_it_equals_the_default(world, memory_server, kind, seconds):
    world.hold(kind)
    memory_server.advance(15)
    with pytest.raises(TimeoutError):
        world.wait(kind, seconds)
    assert world.seconds == seconds


@pytest.mark.parametrize(("renews_from", "seconds"), [(RENEWAL_SECONDS, 60), (80, 80)])
def test_default_wait_ends_once_the_holder_is_known_to_be_alive(world, renews_from, seconds):
    world.hold("slots")
    world.renews_from = renews_from
    with pytest.raises(TimeoutError):
        world.wait("slots")
    assert world.seconds == seconds


def test_default_wait_does_not_outlast_a_lease_of_another_duration(world):
    world.hold("slots", seconds=100)
    with pytest.raises(TimeoutError):
        world.wait("slots")
    assert world.seconds == 60


def test_default_wait_ends_if_the_overdue_lease_would_free_too_few_slots(world):
    world.hold("pool", slots=2)
    world.hold("pool", seconds=3600, slots=2)
    with pytest.raises(TimeoutError):
        world.client.slots(world.name, lambda: None, units=2)()
    assert world.seconds == 60
