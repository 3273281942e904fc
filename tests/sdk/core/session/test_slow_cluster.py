"""Leases on a cluster that is slow or away. The node is a model, the network is scripted, and time is virtual."""

import asyncio
import json
import math
import random
from dataclasses import dataclass

import pytest

from runstate import RunstateError
from runstate._core.runtime import clock
from runstate._core.session.lease import Lease
from runstate._core.session.lease_renewer import LeaseRenewer
from runstate._core.transport.http import HttpClient, NoResponse, NotSent, Response
from runstate._core.transport.retrying import FEATURE_LEVEL, Transport
from runstate.config import Options, resolve
from tests.cluster_simulation.harness.virtual_loop import VirtualLoop
from tests.tiers import seeds

pytestmark = pytest.mark.default_timers


@dataclass
class Granted:
    seconds: int
    expires_at: float


class World:
    """One node and its clients.

    `test_renewal_without_a_duration_keeps_the_last_one` checks the node's rule against real servers.

    Attributes:
        deliver: Carries a request. It gets a function that applies the request and returns the response.
            That function's `named` has the durations in the request.
        named: The duration that each renewal has named, or None.
    """

    def __init__(self):
        self.loop = VirtualLoop(0.0)
        self.granted = {}
        self.leases = {}
        self.named = []
        self.deliver = self.after(0)
        self.on_change = lambda: None
        self._tasks = set()

    def client(self):
        transport = Transport(resolve(Options(api_key="k", space_id="s", endpoints=["http://node:1"])))
        transport._http.feature_level = FEATURE_LEVEL  # as after the request that has acquired a lease
        return LeaseRenewer(transport)

    def hold(self, client, seconds=None, grace=0):
        token = str(len(self.leases))
        lease = Lease("claim", "s", "/claims/k/renew", {"token": token}, seconds, self.loop.now, "", (token, 1))
        lease.grace_seconds = grace
        self.granted[token] = Granted(seconds or 30, self.loop.now + (seconds or 30))
        self.leases[token] = lease
        return client.begin(lease)

    def seconds_of(self, lease):
        return self.granted[lease.body["token"]].seconds

    def after(self, seconds):
        async def deliver(apply):
            await asyncio.sleep(seconds)
            return apply()

        return deliver

    async def send(self, method, url, target, headers, data, within_seconds):
        """A request goes on after its client has given up."""
        body = json.loads(data)
        bodies = [each["body"] for each in body["operations"]] if "operations" in body else [body]

        def apply():
            results = [self._renew(each) for each in bodies]
            self.on_change()
            if "operations" in body:
                return Response(200, {}, json.dumps({"results": results}).encode())
            return Response(results[0]["status"], {}, results[0]["body"])

        apply.named = [each.get("leaseSeconds") for each in bodies]
        self.named += apply.named
        delivery = asyncio.ensure_future(self.deliver(apply))
        self._tasks.add(delivery)
        await asyncio.wait([delivery], timeout=within_seconds)
        if not delivery.done():
            raise NoResponse("timed out")
        return delivery.result()

    def _renew(self, body):
        granted = self.granted[body["token"]]
        if granted.expires_at <= self.loop.now:
            return {"status": 409, "body": {"error": {"code": "STALE_CLAIM", "message": "expired"}}}
        granted.seconds = body.get("leaseSeconds", granted.seconds)
        granted.expires_at = self.loop.now + granted.seconds
        return {"status": 200, "body": {"leaseExpiresAt": ""}}

    def run(self, program):
        """Run `program()`, and return its result."""
        return self.loop.run(program())


async def refuse(apply):
    raise NotSent("connection refused")


async def seconds_until_lost(lease):
    began = clock.now()
    await lease.signal.wait()
    return clock.now() - began


@pytest.fixture
def world(monkeypatch):
    made = World()
    monkeypatch.setattr(HttpClient, "send", made.send)
    monkeypatch.setattr(clock, "now", made.loop.time)
    return made


def test_workers_send_less_and_keep_their_leases_while_the_cluster_is_slow(world):
    """They need over six renewals a second, and the node serves four. They try 30 seconds again several times."""
    core = asyncio.Lock()

    async def take_turn(apply):
        async with core:
            await asyncio.sleep(1 / 4)
            return apply()

    async def program():
        for _ in range(60):
            world.hold(world.client())
            await asyncio.sleep(1 / 6)
        world.deliver = take_turn
        world.named.clear()
        await asyncio.sleep(600)

    world.run(program)
    assert not any(lease.is_lost for lease in world.leases.values())
    assert len(world.named) < 3 * 600


def test_only_a_default_lease_is_stretched_and_only_for_a_while(world):
    async def program():
        client = world.client()
        leases = [world.hold(client), world.hold(client, 30), world.hold(client)]
        await client.renew(leases[2], 30)
        durations = []
        for delay, seconds in [(1.5, 60), (3, 30), (0, 90), (0, 90)]:
            world.deliver = world.after(delay)
            await asyncio.sleep(seconds)
            durations.append([world.seconds_of(lease) for lease in leases])
        return durations

    assert world.run(program) == [[30, 30, 30], [120, 30, 30], [120, 30, 30], [30, 30, 30]]


def test_lease_is_stretched_after_a_failed_renewal_and_names_a_duration_only_to_change_it(world):
    async def fail_once(apply):
        world.deliver = world.after(0)
        return Response(500, {}, {"error": {"code": "INTERNAL"}})

    async def program():
        world.hold(world.client())
        world.deliver = fail_once
        await asyncio.sleep(300)

    world.run(program)
    assert [seconds for seconds in world.named if seconds] == [120, 30]


@seeds(range(60), fast=5)
def test_signal_fires_before_the_lease_expires_whatever_happens_to_renewals(world, seed):
    """Calm and troubled periods alternate, so that leases are stretched and return to 30 seconds.

    Any renewal can be applied again minutes later. The exception is a return that was answered, which only a proxy that
    resends a POST could repeat.
    """
    chance = random.Random(seed)
    random.seed(seed)
    delays = [0.0]

    async def unreliably(apply):
        is_answered = len(delays) == 1 or chance.random() < 0.6
        if chance.random() < 0.8 and not (is_answered and 30 in apply.named):
            world.loop.call_later(chance.uniform(0, 300), apply)
        await asyncio.sleep(chance.choice(delays))
        response = apply()
        await asyncio.sleep(chance.choice(delays))
        if not is_answered:
            raise NoResponse("the connection was lost")
        return response

    def watch_expiry():
        for token, granted in world.granted.items():
            world.loop.call_at(granted.expires_at, require_signal, token)

    def require_signal(token):
        assert world.granted[token].expires_at > world.loop.now or world.leases[token].signal.is_set()

    async def program():
        client = world.client()
        world.on_change = watch_expiry
        for _ in range(25):
            if sum(not lease.is_lost for lease in world.leases.values()) < 3:
                world.hold(client)
                watch_expiry()
            delays[:] = chance.choice([[0.0], [0.0], [0.0, 3.0], [0.0, 3.0, 12.0], [0.0, 25.0], [math.inf]])
            world.deliver = unreliably
            await asyncio.sleep(chance.choice([15, 50, 130]))

    world.run(program)
    assert 120 in world.named


@pytest.mark.parametrize(("is_answered", "seconds"), [(True, 120), (False, 30)])
def test_lease_is_stretched_again_unless_a_copy_of_its_return_may_arrive(world, is_answered, seconds):
    async def calm(apply):
        if not is_answered and 30 in apply.named and world.named.count(30) == 1:
            raise NoResponse("the connection was lost")
        return apply()

    async def program():
        lease = world.hold(world.client())
        for deliver, period in [(world.after(3), 30), (calm, 300), (world.after(3), 60)]:
            world.deliver = deliver
            await asyncio.sleep(period)
        return world.seconds_of(lease)

    assert world.run(program) == seconds


def test_return_to_30_seconds_leaves_time_for_another_copy(world):
    async def ignore_the_first_return(apply):
        await asyncio.sleep(math.inf if world.named.count(30) == 1 else 0)
        return apply()

    async def program():
        lease = world.hold(world.client())
        world.deliver = world.after(3)
        await asyncio.sleep(30)
        world.deliver = ignore_the_first_return
        await asyncio.sleep(300)
        return lease

    assert not world.run(program).is_lost


@pytest.mark.parametrize("grace", [0, 300])
def test_outage_ends_a_lease_after_its_grace_and_is_reported_as_one(world, grace):
    async def program():
        lease = world.hold(world.client(), grace=grace)
        world.deliver = refuse
        return await seconds_until_lost(lease), str(lease.signal.reason)

    seconds, reason = world.run(program)
    assert seconds == pytest.approx(28.5 + grace)
    assert "the cluster was unreachable or too slow" in reason


@pytest.mark.parametrize("has_expired", [False, True])
def test_first_renewal_after_an_outage_decides_about_a_lease_in_its_grace(world, has_expired):
    async def program():
        lease = world.hold(world.client(), grace=300)
        world.deliver = refuse
        await asyncio.sleep(180)
        assert lease.is_in_grace
        if not has_expired:  # the lease clock stands still without a leader
            world.granted["0"].expires_at += 180
        world.deliver = world.after(0)
        await asyncio.sleep(5)
        return lease.is_lost, lease.is_in_grace

    assert world.run(program) == (has_expired, False)


def test_response_after_the_deadline_does_not_revive_a_lease(world):
    async def program():
        client = world.client()
        lease = world.hold(client)
        client.untrack(lease)  # as if the process had been suspended, so that no tick has set the signal

        async def late(apply):
            response = apply()
            world.loop.now += 20
            return response

        world.deliver = late
        await asyncio.sleep(10)
        with pytest.raises(RunstateError, match="could not be renewed in time"):
            await client.renew(lease)
        return lease.is_lost

    assert world.run(program)
