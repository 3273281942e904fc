"""A hold is withdrawn or settled however its caller, its connection or the cluster's leader ends."""

import asyncio

import pytest

from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, HANG_SECONDS, eventually
from runstate import Runstate, TimeoutError, UnavailableError
from runstate._core.runtime.loop import private_loop, run_async, run_sync
from runstate.limits import acquire
from runstate.limits.holds import acquire_hold
from tests.sdk.limits.capacity.support import held, money, taken
from tests.sdk.limits.capacity.support import rs as rs
from tests.sdk.support.proxy import Proxy
from tests.sdk.support.settings import options

ALL = {
    "quotas": [{"name": "x", "units": 4}],
    "pools": [{"name": "x", "units": 1}],
    "budgets": [{"name": "x", "reserve": "1"}],
}
USED = {"quotas": [{"name": "x", "units": 1}], "budgets": [{"name": "x", "amount": "0.0004"}]}
NOTHING = (0, 0, ("0.00", "0.00"))
SETTLED = (1, 0, ("0.0004", "0.00"))


def hold(rs, timeout_ms=BEFORE_EXPIRY_SECONDS * 1000):
    return acquire_hold(rs._space, rs.run_id(), ALL, label="the call", timeout_ms=timeout_ms, charge_on_expiry=True)


def until(rs, state):
    eventually(
        lambda: (taken(rs), held(rs), money(rs)) == state,
        within_seconds=BEFORE_EXPIRY_SECONDS,
        what=f"the state is {state}",
    )


def is_acquire(request):
    return b"/holds HTTP" in request


@pytest.fixture
def proxied(rs):
    """A proxy, and a client that reaches the server of `rs` through it."""
    with Proxy(rs._space.session.config.endpoints[0]) as proxy, Runstate(endpoints=proxy.url, retries=0) as client:
        client.run_id()
        yield proxy, client


def test_settlement_wins_over_a_later_release_even_if_cancelled(rs):
    acquired = run_sync(hold(rs))
    until(rs, (4, 1, ("0.00", "1.00")))

    async def end():
        settling = asyncio.create_task(acquired.settle(USED))
        await asyncio.sleep(0)
        settling.cancel()
        await acquired.release()

    run_sync(end())
    until(rs, SETTLED)


def test_concurrent_holds_share_a_request_and_those_that_must_wait_keep_their_order(rs):
    granted = []

    async def use(number, request):
        acquired = await request
        granted.append(number)
        await acquired.release()

    async def use_all(requests):
        await asyncio.gather(*(use(number, request) for number, request in enumerate(requests)))

    with Proxy(rs._space.session.config.endpoints[0]) as proxy, Runstate(endpoints=proxy.url) as client:
        run_sync(use_all([hold(client, 600_000) for _ in range(4)]))
    assert (granted, sum(map(is_acquire, proxy.requests))) == ([0, 1, 2, 3], 3)


def test_cancelled_hold_of_a_shared_request_is_withdrawn(rs, proxied):
    _, client = proxied

    async def cancel_one(first, second):
        cancelled = asyncio.create_task(first)
        other = asyncio.create_task(second)
        for _ in range(3):  # until their batch is on its way
            await asyncio.sleep(0)
        cancelled.cancel()
        await (await other).settle(USED)

    run_sync(cancel_one(hold(client, 600_000), hold(client, 600_000)))
    until(rs, SETTLED)


def test_lost_response_is_withdrawn(rs, proxied):
    proxy, client = proxied
    proxy.cut_replies(is_acquire)
    with pytest.raises(UnavailableError):
        run_sync(hold(client))
    assert proxy.cuts == 1
    until(rs, NOTHING)


def test_request_that_arrives_after_its_caller_was_cancelled_gets_nothing(rs, proxied):
    proxy, client = proxied
    proxy.keep_back(is_acquire)

    async def main():
        call = asyncio.ensure_future(run_async(hold(client)))
        await asyncio.to_thread(eventually, lambda: proxy.late, what="the request is delayed")
        call.cancel()
        await asyncio.wait([call])

    asyncio.run(main())
    run_sync(private_loop().drain(BEFORE_EXPIRY_SECONDS))
    proxy.resume()
    run_sync(run_sync(hold(client)).settle(USED))
    until(rs, SETTLED)


def test_caller_cancelled_at_any_time_is_not_charged(rs):
    started = []

    @rs.budget("x", reserve=1, on_expiry="charge")
    @rs.limit("x", units=10, cost=int)
    async def ask():
        started.append(True)
        return 0

    async def main():
        for step in range(25):
            call = asyncio.ensure_future(ask())
            await asyncio.sleep(step * 0.0003)
            call.cancel()
            await asyncio.wait([call])
            await run_async(private_loop().drain(BEFORE_EXPIRY_SECONDS))

    asyncio.run(main())
    until(rs, (0, 0, (f"{len(started)}.00", "0.00")))


@pytest.mark.parametrize("timeout_ms", [50, pytest.param(1000, marks=pytest.mark.slow)], ids=["one poll", "many polls"])
def test_timeout_names_the_short_resource_and_takes_nothing(rs, monkeypatch, timeout_ms):
    monkeypatch.setattr(acquire, "WAIT_SECONDS_MAX", 0.5)
    with (
        rs.slots("x"),
        pytest.raises(TimeoutError, match=r"the call within \d+ ms: pool 'x' has too few free slots;") as e,
    ):
        run_sync(hold(rs, timeout_ms))
    assert (e.value.details["kind"], e.value.details["name"]) == ("permit", "x")
    until(rs, NOTHING)


@pytest.mark.slow
def test_waiter_and_settlement_survive_the_loss_of_the_leader(crashable_cluster):
    with Runstate(**options(crashable_cluster.space())) as rs:
        rs.setup(limits={"x": {"max": 10, "per": "day"}}, slots={"x": {"max": 1}}, budgets={"x": {"limit": 10}})
        first, pool = run_sync(hold(rs)), rs.scopes.create().pool("x")

        async def main():
            second = asyncio.ensure_future(run_async(hold(rs, HANG_SECONDS * 1000)))
            await asyncio.to_thread(eventually, lambda: pool.status()["waiting"], what="it waits")
            crashable_cluster.leader().program.kill()
            await run_async(first.settle(USED))
            await run_async((await second).release())

        asyncio.run(main())
        until(rs, SETTLED)
