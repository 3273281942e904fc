"""Calls fail over when a node is killed, paused, unreachable or partitioned, and are never applied twice."""

import asyncio
import socket
import time
from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

import pytest

from chaos.harness.cluster import Cluster, Node, Space
from chaos.harness.ports import HOST
from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, eventually
from runstate import AsyncRunstate, Runstate, ScopeHandle, UnavailableError
from runstate._core.transport.endpoints import Endpoints
from runstate._core.transport.retrying import _RetryLoop
from tests.sdk.support.proxy import Proxy
from tests.sdk.support.settings import options

pytestmark = pytest.mark.slow


def scopes(space: Space, node: Node) -> list[str]:
    return [scope["name"] for scope in space.do(node, "GET", "/scopes?limit=1000")["scopes"]]


async def work(run: ScopeHandle, worker: int, until: asyncio.Event) -> int:
    """Acquire one key repeatedly. The generation must rise by exactly one each time, so nothing applies twice."""
    times = 0
    while not until.is_set():
        lease = await run.claim(f"k{worker}").acquire()
        times += 1
        assert lease.generation == times
        await lease.release()
    return times


@pytest.mark.parametrize("hurt", ["killed", "paused"])
def test_calls_continue_after_the_loss_of_the_leader(crashable_cluster: Cluster, hurt: str) -> None:
    space = crashable_cluster.space()
    leader = crashable_cluster.leader()

    async def main() -> None:
        async with AsyncRunstate(**options(space)) as client:
            run = await client.scopes.create()
            until = asyncio.Event()
            workers = [asyncio.ensure_future(work(run, number, until)) for number in range(8)]
            await asyncio.sleep(0.5)
            if hurt == "killed":
                leader.program.kill()
            else:
                leader.program.pause()
            # Wait until every worker has made progress under the next leader.
            others = [node for node in crashable_cluster.nodes if node is not leader]
            await asyncio.to_thread(crashable_cluster.leader, others)
            for number in range(8):
                await run.claim(f"other{number}").run(lambda lease: None)
            until.set()
            assert min(await asyncio.gather(*workers)) > 0

    asyncio.run(main())
    if hurt == "paused":
        leader.program.resume()


@pytest.mark.usefixtures("short_backoff")
def test_lost_response_is_retried_and_applied_once(shared_cluster: Cluster) -> None:
    space = shared_cluster.space("cut")
    node = shared_cluster.nodes[0]
    with Proxy(node.url) as proxy, Runstate(**options(space, [proxy.url])) as client:
        proxy.cut_replies(lambda request: b"/scopes" in request, times=3)
        run = client.scopes.create(name="once")
        assert (proxy.cuts, scopes(space, node)) == (3, ["once"])
        proxy.cut_replies(lambda request: b"/claims " in request, times=2)
        lease = run.claim("k").acquire()
        assert (proxy.cuts, lease.generation) == (5, 1)
        proxy.cut_replies(lambda request: b"/release" in request, times=1)
        lease.release()
        assert proxy.cuts == 6
        assert run.claim("k").run(lambda lease: lease.generation) == 2


def test_lost_response_is_retried_through_another_node(shared_cluster: Cluster) -> None:
    space = shared_cluster.space("cut")
    first, second, _ = shared_cluster.nodes
    with (
        Proxy(first.url) as one,
        Proxy(second.url) as other,
        Runstate(**options(space, [one.url, other.url])) as client,
    ):
        one.cut_replies(lambda request: b"/scopes" in request, times=1)
        client.scopes.create(name="once")
        writes = [sum(request.startswith(b"POST") for request in proxy.requests) for proxy in (one, other)]
        assert (one.cuts, writes) == (1, [1, 1])
        assert scopes(space, first) == ["once"]


@pytest.mark.usefixtures("short_backoff")
def test_exhausted_retries_report_an_unknown_outcome_only_for_writes(shared_cluster: Cluster) -> None:
    space = shared_cluster.space("unknown")
    with Proxy(shared_cluster.nodes[0].url) as proxy, Runstate(**options(space, [proxy.url], retries=1)) as client:
        proxy.cut_replies(lambda request: request.startswith(b"POST"), times=2)
        with pytest.raises(UnavailableError, match="the request may have been applied") as caught:
            client.scopes.create(name="seen")
        assert caught.value.outcome_unknown
        assert scopes(space, shared_cluster.nodes[0]) == ["seen"]
        proxy.cut_replies(lambda request: True, times=10)
        with pytest.raises(UnavailableError, match="nothing was changed") as caught:
            client.scope("scp_1").status()
        assert not caught.value.outcome_unknown


def test_unsent_request_is_reported_as_not_applied(shared_cluster: Cluster) -> None:
    with socket.socket() as closed:
        closed.bind((HOST, 0))
        url = f"http://{HOST}:{closed.getsockname()[1]}"
        with Runstate(**options(shared_cluster.space("refused"), [url], timeout=1)) as client:
            begun = time.monotonic()
            with pytest.raises(UnavailableError, match="nothing was changed") as caught:
                client.scopes.create()
            assert not caught.value.outcome_unknown
            assert 0.9 < time.monotonic() - begun < BEFORE_EXPIRY_SECONDS


@pytest.fixture
def silent() -> Iterator[str]:
    """Return the URL of a listener whose backlog is full, so that connection attempts hang."""
    with socket.socket() as listener:
        listener.bind((HOST, 0))
        listener.listen(0)
        waiting = []
        for _ in range(3):
            waiting.append(socket.socket())
            waiting[-1].setblocking(False)
            waiting[-1].connect_ex(listener.getsockname())
        yield f"http://{HOST}:{listener.getsockname()[1]}"
        for one in waiting:
            one.close()


def test_unreachable_node_is_tried_only_once(shared_cluster: Cluster, silent: str) -> None:
    space = shared_cluster.space("unreachable")
    spy = patch.object(Endpoints, "record_failure", autospec=True, side_effect=Endpoints.record_failure)
    with spy as failed, Runstate(**options(space, [silent, *shared_cluster.urls])) as client:
        for _ in range(20):
            client.scopes.create()
    assert [call.args[1].url for call in failed.call_args_list].count(silent) == 1


def test_stalled_node_costs_one_attempt(shared_cluster: Cluster) -> None:
    """The node accepts connections but never responds. The call fails over and is applied once."""
    space = shared_cluster.space("frozen")
    with Proxy(shared_cluster.nodes[0].url) as proxy:
        with Runstate(**options(space, [proxy.url, shared_cluster.nodes[1].url])) as client:
            run = client.scopes.create(name="before")
            proxy.freeze()
            lease = run.claim("k").acquire()
            proxy.resume()
            assert lease.generation == 1
            lease.release()
        eventually(lambda: proxy.open == 0, within_seconds=BEFORE_EXPIRY_SECONDS, what="all connections closed")


def test_requests_go_to_the_leader_first(shared_cluster: Cluster) -> None:
    space = shared_cluster.space("affinity")
    leader = shared_cluster.leader()
    follower = next(node for node in shared_cluster.nodes if node is not leader)

    def forwarded() -> int:
        (line,) = [
            line for line in follower.text("/metrics").splitlines() if line.startswith("runstate_operations_forw")
        ]
        return int(float(line.split()[-1]))

    with Runstate(**options(space, [follower.url, leader.url])) as client:
        client.scopes.create()
        before = forwarded()
        for _ in range(10):
            client.scopes.create()
        assert forwarded() == before


def test_a_cancelled_call_closes_its_connection(shared_cluster: Cluster) -> None:
    space = shared_cluster.space("cancelled")

    async def main(proxy: Proxy) -> None:
        async with AsyncRunstate(**options(space, [proxy.url])) as client:
            run = await client.scopes.create()
            held = await run.claim("k").acquire()
            waiting = asyncio.ensure_future(run.claim("k").acquire(wait=True))
            node = shared_cluster.nodes[0]

            def in_line() -> int:
                return int(space.do(node, "GET", f"/claims?scopeId={run.id}&key=k")["claims"][0]["waiting"])

            while await asyncio.to_thread(in_line) != 1:
                await asyncio.sleep(0.01)
            before = proxy.open
            waiting.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiting
            await asyncio.to_thread(
                lambda: eventually(lambda: proxy.open < before, within_seconds=BEFORE_EXPIRY_SECONDS, what="closed")
            )
            await asyncio.to_thread(
                lambda: eventually(lambda: in_line() == 0, within_seconds=BEFORE_EXPIRY_SECONDS, what="left the line")
            )
            await held.release()

    with Proxy(shared_cluster.nodes[0].url) as proxy:
        asyncio.run(main(proxy))


def test_waiter_survives_the_loss_of_the_leader(crashable_cluster: Cluster) -> None:
    space = crashable_cluster.space()
    leader = crashable_cluster.leader()

    async def main() -> None:
        async with AsyncRunstate(**options(space)) as client, AsyncRunstate(**options(space)) as other:
            run = await client.scopes.create()
            held = await run.claim("k").acquire(lease_seconds=30)
            waiting = asyncio.ensure_future(other.scope(run.id).claim("k").acquire(wait=True, timeout_ms=25_000))
            follower = next(node for node in crashable_cluster.nodes if node is not leader)

            def in_line() -> Any:
                return space.do(follower, "GET", f"/claims?scopeId={run.id}&key=k")["claims"][0]["waiting"]

            while await asyncio.to_thread(in_line) != 1:
                await asyncio.sleep(0.01)
            leader.program.kill()
            await asyncio.to_thread(crashable_cluster.leader, [n for n in crashable_cluster.nodes if n is not leader])
            await held.release()
            lease = await waiting
            assert lease.generation == 2
            await lease.release()

    asyncio.run(main())


def test_only_attempt_gets_the_full_request_timeout(shared_cluster: Cluster) -> None:
    """A short first attempt leaves time to fail over. Without retries, it would only fail a slow request."""
    space = shared_cluster.space("no-retries")
    with (
        patch.object(_RetryLoop, "_attempt", autospec=True, side_effect=_RetryLoop._attempt) as attempt,
        Runstate(**options(space, retries=0, request_timeout_ms=8000)) as client,
    ):
        client.scopes.create()
    assert {call.args[2].timeout_seconds for call in attempt.call_args_list} == {8.0}
