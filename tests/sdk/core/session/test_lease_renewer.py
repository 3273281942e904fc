"""Leases are renewed in the background and in batches, and reported as lost before they expire."""

import asyncio
import ctypes
import gc
import hashlib
import os
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.cluster import Cluster, Space
from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, HANG_SECONDS, eventually
from runstate import AsyncRunstate, LeaseLostError, Runstate
from runstate._core.runtime import clock
from runstate._core.runtime.loop import run_sync
from runstate._core.session import lease_renewer
from runstate._core.session.lease import Lease, Renewal
from runstate.testing import Server
from tests.sdk.core.runtime.test_loop import forked
from tests.sdk.support.proxy import Proxy
from tests.sdk.support.settings import options


def claim(space: Space, scope_id: str, key: str) -> dict[str, Any]:
    (found,) = space.do(space.cluster.nodes[0], "GET", f"/claims?scopeId={scope_id}&key={key}")["claims"]
    return dict(found)


@pytest.fixture
def make_due(monkeypatch: pytest.MonkeyPatch, advance_client: Callable[[float], None]) -> Callable[[], None]:
    """Return a function that advances the client's clock to the next background renewal of a 600 s lease."""
    monkeypatch.setattr(lease_renewer, "TICK_SECONDS", 0.02)
    monkeypatch.setattr(lease_renewer, "ATTEMPT_SECONDS", (HANG_SECONDS, HANG_SECONDS))
    return lambda: advance_client(200)


def until_renewed(lease: Any, make_due: Callable[[], None]) -> None:
    """Cause the next background renewal, and wait for it."""
    before = lease.expires_at
    time.sleep(0.002)  # a renewal in the same millisecond would not change the expiry time
    make_due()
    eventually(lambda: lease.is_lost or lease.expires_at != before, what="a renewal")
    assert not lease.is_lost


def burn(seconds: float) -> None:
    """Keep the CPU busy."""
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        hashlib.sha256(b"x" * 1000).hexdigest()


@pytest.mark.slow
@pytest.mark.real_time("computes for longer than a real lease")
def test_cpu_bound_work_keeps_its_claim_for_three_leases(shared_space: Space) -> None:
    async def main() -> None:
        async with AsyncRunstate(**options(shared_space)) as client:
            run = await client.scopes.create()

            async def handler(lease: Any) -> None:
                burn(6.5)
                assert not lease.is_lost
                assert claim(shared_space, run.id, "k")["generation"] == lease.generation
                assert claim(shared_space, run.id, "k")["state"] == "HELD"

            await run.claim("k").run(handler, lease_seconds=2)

    asyncio.run(main())


@pytest.mark.real_time("compares the client's deadline with the real expiry")
def test_partitioned_client_reports_the_loss_before_the_lease_expires(shared_space: Space) -> None:
    """In sync and async code, the lost signal is set while the cluster still lists the client as the owner."""
    told: list[dict[str, Any]] = []
    with Proxy(shared_space.cluster.nodes[0].url) as proxy, Runstate(**options(shared_space, [proxy.url])) as client:
        run = client.scopes.create()
        lease = run.claim("blocking").acquire(lease_seconds=4)

        def wait() -> None:
            assert lease.signal.wait(HANG_SECONDS)
            told.append(claim(shared_space, run.id, "blocking"))

        async def main() -> None:
            other = AsyncRunstate(**options(shared_space, [proxy.url]))
            async with await other.scope(run.id).claim("async").acquire(lease_seconds=4):
                proxy.freeze()
                try:
                    await asyncio.sleep(600)
                finally:
                    told.append(claim(shared_space, run.id, "async"))

        waiting = threading.Thread(target=wait)
        waiting.start()
        with pytest.raises(LeaseLostError, match="could not be renewed in time"):
            asyncio.run(main())
        waiting.join()
        assert [row["state"] for row in told] == ["HELD", "HELD"]
        proxy.resume()
        with pytest.raises(LeaseLostError):
            lease.raise_if_lost()


def test_lease_survives_a_short_partition(
    shared_space: Space, make_due: Callable[[], None], advance_loop: Callable[[float], None]
) -> None:
    with Proxy(shared_space.cluster.nodes[0].url) as proxy, Runstate(**options(shared_space, [proxy.url])) as client:
        run = client.scopes.create()
        with run.claim("k").acquire(lease_seconds=600) as lease:
            until, deadline = lease.expires_at, lease._lease.deadline
            proxy.keep_back(lambda request: b"/renew " in request)
            make_due()
            eventually(lambda: proxy.late, what="a renewal on its way")
            advance_loop(200)
            eventually(lambda: proxy.late > 1, what="the renewal is resent on a new connection")
            assert not lease.is_lost
            assert lease._lease.deadline == deadline
            proxy.resume()
            eventually(lambda: lease.expires_at > until, what="renewed")


@pytest.mark.slow
def test_leases_survive_a_paused_leader(crashable_cluster: Cluster) -> None:
    space = crashable_cluster.space()
    with Runstate(**options(space)) as client:
        run = client.scopes.create()
        leases = [run.claim(f"k{number}").acquire(lease_seconds=3) for number in range(20)]
        crashable_cluster.leader().program.pause()
        assert not leases[0].signal.wait(6)
        assert not any(lease.is_lost for lease in leases)
        for lease in leases:
            lease.release()
        for node in crashable_cluster.nodes:
            node.program.resume()


@pytest.mark.slow
@pytest.mark.real_time("measures the cost of renewals over real leases")
def test_a_thousand_leases_of_one_process_are_renewed_in_a_few_requests(shared_space: Space) -> None:
    with Proxy(shared_space.cluster.nodes[0].url) as proxy:

        async def main() -> None:
            async with AsyncRunstate(**options(shared_space, [proxy.url])) as client:
                run = await client.scopes.create()
                some = asyncio.Semaphore(32)

                async def take(number: int) -> Any:
                    async with some:
                        return await run.claim(f"k{number}").acquire(lease_seconds=9)

                leases = await asyncio.gather(*[take(number) for number in range(1000)])
                proxy.requests.clear()
                begun = time.process_time()
                await asyncio.sleep(12)
                assert not any(lease.is_lost for lease in leases)
                assert time.process_time() - begun < 3
                # Each lease was renewed at least 3 times, in batches of up to 256.
                batches = sum(b"/batch" in request for request in proxy.requests)
                singles = sum(b"/renew " in request for request in proxy.requests)
                # Batch sizes depend on how quickly the leases were acquired. Without batching there would be 3000
                # requests.
                assert 12 <= batches + singles < 300
                listed = shared_space.do(shared_space.cluster.nodes[0], "GET", f"/claims?scopeId={run.id}&limit=1000")[
                    "claims"
                ]
                assert sum(row["state"] == "HELD" for row in listed) == 1000
                await run.cancel()
                await asyncio.wait_for(asyncio.gather(*[lease.signal.wait() for lease in leases]), HANG_SECONDS)

        asyncio.run(main())


def test_rejected_renewal_in_a_batch_loses_only_its_own_lease(
    shared_space: Space, make_due: Callable[[], None]
) -> None:
    with Runstate(**options(shared_space)) as client:
        run, other = client.scopes.create(), client.scopes.create()
        leases = [run.claim(f"k{number}").acquire(lease_seconds=600) for number in range(3)]
        ending = other.claim("k").acquire(lease_seconds=600)
        shared_space.do(shared_space.cluster.nodes[0], "POST", "/claims/k1/revoke", {"scopeId": run.id})
        other.complete()
        make_due()
        assert leases[1].signal.wait(HANG_SECONDS)
        assert ending.signal.wait(HANG_SECONDS)
        assert leases[1].signal.reason.code == "STALE_CLAIM"
        assert ending.signal.reason.code == "SCOPE_CANCELLED"
        until_renewed(leases[0], make_due)
        assert not leases[2].is_lost


def test_explicit_renewal_changes_the_lease_duration(shared_space: Space, make_due: Callable[[], None]) -> None:
    with Runstate(**options(shared_space)) as client:
        run = client.scopes.create()
        with run.claim("k").acquire(lease_seconds=3600) as lease:
            lease.renew(lease_seconds=600)
            assert lease._lease.deadline - clock.now() <= 600 * 0.95
            until_renewed(lease, make_due)
            lease.renew(lease_seconds=3600)
            # A 600 s renewal may have been in flight, and may complete later.
            eventually(lambda: lease._lease.deadline - clock.now() > 3000, what="it lasts for an hour")
        lease.renew()  # a no-op after the release
        lost = run.claim("k").acquire(lease_seconds=600)
        shared_space.do(shared_space.cluster.nodes[0], "POST", "/claims/k/revoke", {"scopeId": run.id})
        with pytest.raises(LeaseLostError):
            lost.renew()
        assert lost.signal.is_set()


@pytest.mark.slow
def test_lease_survives_a_delayed_shorter_renewal(
    shared_space: Space, make_due: Callable[[], None], memory_server: Server
) -> None:
    """A 600 s renewal is still in flight when a one-hour renewal completes, and then shortens the lease."""
    with Proxy(shared_space.cluster.nodes[0].url) as proxy, Runstate(**options(shared_space, [proxy.url])) as client:
        run = client.scopes.create()
        lease = run.claim("k").acquire(lease_seconds=600)
        proxy.keep_back(lambda request: b'"leaseSeconds":600}' in request)
        make_due()
        eventually(lambda: proxy.late, what="a renewal on its way")
        lease.renew(lease_seconds=3600)
        longer = claim(shared_space, run.id, "k")["leaseExpiresAt"]
        proxy.resume()
        eventually(lambda: claim(shared_space, run.id, "k")["leaseExpiresAt"] < longer, what="the lease is shortened")
        until_renewed(lease, make_due)
        memory_server.advance(1200)
        assert not lease.is_lost
        assert claim(shared_space, run.id, "k")["state"] == "HELD"
        lease.release()


@pytest.mark.parametrize("in_doubt", [False, True])
def test_shortest_concurrent_renewal_sets_the_deadline(in_doubt: bool) -> None:
    now = clock.now()
    hold = Lease("claim", "space", "/renew", {}, 60, now, "", ("claim", 1))

    def answered(seconds: int, sent_at: float, in_doubt: bool = False) -> float:
        hold.note_renewed(Renewal(seconds, sent_at, "", in_doubt))
        return hold.deadline - sent_at

    hold.note_sent(10)
    assert hold.deadline - now < 10
    hold.note_sent(60)
    assert answered(60, now + 2) == pytest.approx(9.5)
    answered(10, now + 1, in_doubt)
    assert hold.deadline - now == pytest.approx(11.5)
    hold.note_sent(60)
    # A renewal that was retried may arrive again at any time.
    assert answered(60, now + 3) == pytest.approx(9.5 if in_doubt else 57)


def test_lease_survives_an_abandoned_shorter_renewal(shared_space: Space, make_due: Callable[[], None]) -> None:
    with Proxy(shared_space.cluster.nodes[0].url) as proxy:

        async def main() -> None:
            async with AsyncRunstate(**options(shared_space, [proxy.url])) as client:
                run = await client.scopes.create()
                lease = await run.claim("k").acquire(lease_seconds=3600)
                proxy.lose(lambda request: b'"leaseSeconds":600}' in request)
                renewing = asyncio.ensure_future(lease.renew(lease_seconds=600))
                await asyncio.to_thread(eventually, lambda: b"/renew" in b"".join(proxy.requests), what="the renewal")
                renewing.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await renewing
                for _ in range(2):  # the abandoned renewal may still arrive, so the interval stays short
                    await asyncio.to_thread(until_renewed, lease, make_due)

        asyncio.run(main())


def test_unrenewed_lease_is_reported_lost_at_expiry(
    advance_client: Callable[[float], None], shared_space: Space
) -> None:
    with Runstate(**options(shared_space)) as client:
        client.mailboxes.ensure("lapsing")
        run = client.scopes.create()
        run.mailbox("lapsing").send(1)
        delivery = run.mailbox("lapsing").receive(lease_seconds=600)
        assert delivery is not None
        lease = run.claim("k").acquire(lease_seconds=600)
        lease.close()
        advance_client(600)
        for held in (delivery, lease):
            assert held.signal.wait(HANG_SECONDS)
            with pytest.raises(LeaseLostError, match="was not renewed in time"):
                held.raise_if_lost()


@pytest.mark.real_time("holds the GIL for longer than a real lease")
def test_lease_that_was_lost_because_renewals_could_not_run_names_the_gil(shared_space, caplog):
    with Runstate(**options(shared_space)) as client:
        lease = client.scopes.create().claim("k").acquire(lease_seconds=1)
        ctypes.PyDLL(None).usleep(1_050_000)  # keeps the GIL
        assert lease.signal.wait(HANG_SECONDS)
    assert "its renewals could not run" in str(lease.signal.reason)
    assert "held the GIL, or the process was suspended. Use a longer lease" in caplog.text


@pytest.mark.usefixtures("short_backoff")
def test_deadline_counts_from_the_first_attempt(shared_space: Space, advance_client: Callable[[float], None]) -> None:
    """The first request's response was lost, but the request was applied, so the lease runs from then."""
    with Proxy(shared_space.cluster.nodes[0].url) as proxy, Runstate(**options(shared_space, [proxy.url])) as client:
        run = client.scopes.create()
        proxy.cut_replies(lambda request: b"/claims " in request and not advance_client(30), times=2)
        lease = run.claim("k").acquire(lease_seconds=600)
        assert proxy.cuts == 2
        assert lease._lease.deadline - clock.now() <= 600 * 0.95 - 60
        lease.release()


def test_a_forked_process_holds_nothing_and_its_parent_loses_nothing(
    shared_space: Space, make_due: Callable[[], None]
) -> None:
    client = Runstate(**options(shared_space))
    run = client.scopes.create()
    lease = run.claim("k").acquire(lease_seconds=600)
    session = client._space.session.id

    def child() -> bool:
        assert lease.is_lost
        assert isinstance(lease.signal.reason, LeaseLostError)
        lease.release()  # this process does not own the lease, so nothing is sent
        assert client._space.session.id != session
        assert run.claim("k").try_acquire() == {"kind": "busy"}
        with run.claim("childs").acquire() as own:
            assert own.generation == 1
        client.close()
        return True

    assert forked(child) == 0
    until_renewed(lease, make_due)
    assert claim(shared_space, run.id, "k")["state"] == "HELD"
    assert claim(shared_space, run.id, "childs")["state"] == "RELEASED"
    lease.release()
    assert claim(shared_space, run.id, "k")["state"] == "RELEASED"
    client.close()


def test_forked_child_does_not_end_its_parents_delivery(shared_space: Space) -> None:
    with Runstate(**options(shared_space)) as client:
        client.mailboxes.ensure("forks")
        run = client.scopes.create()
        ticket = run.mailbox("forks").submit(1, key="k")
        delivery = run.mailbox("forks").receive()
        assert delivery is not None

        def child() -> bool:
            delivery.__exit__(SystemExit, SystemExit(0), None)  # as `sys.exit` in the block
            delivery.retry()
            with pytest.raises(LeaseLostError, match="forked"):
                delivery.complete()
            client.close()  # waits for all background requests
            return True

        with delivery:
            assert forked(child) == 0
            assert (ticket.status()["state"], ticket.status()["attempt"]) == ("RUNNING", 1)
        assert ticket.result()["state"] == "SUCCEEDED"


def test_a_parent_that_forked_still_closes_its_connections(shared_space: Space, tmp_path: Path) -> None:
    """If the child kept them open, the server would not notice that the parent abandoned a call."""
    with Proxy(shared_space.cluster.nodes[0].url) as proxy, Runstate(**options(shared_space, [proxy.url])) as client:
        client.scopes.create()
        reading, writing = os.pipe()
        started = tmp_path / "started"
        thread = threading.Thread(target=forked, args=[lambda: started.touch() or os.read(reading, 1)])
        thread.start()
        eventually(started.exists, what="the child")
        assert proxy.open == 1
        client.close()
        eventually(lambda: proxy.open == 0, within_seconds=BEFORE_EXPIRY_SECONDS, what="closed")
        os.write(writing, b"x")
        thread.join()
        os.close(reading)
        os.close(writing)


@pytest.mark.slow
def test_garbage_collected_client_stops_renewing_and_disconnects(
    shared_space: Space, make_due: Callable[[], None]
) -> None:
    with Proxy(shared_space.cluster.nodes[0].url) as proxy:
        client = Runstate(**options(shared_space, [proxy.url]))
        run_id = client.scopes.create().id
        lease = client.scope(run_id).claim("k").acquire(lease_seconds=600)
        signal = lease.signal
        del client
        gc.collect()
        for _ in range(4):  # longer than the lease; the claim's owner needs nothing else
            until_renewed(lease, make_due)
        del lease
        gc.collect()
        assert signal.wait(HANG_SECONDS)
        eventually(lambda: proxy.open == 0, within_seconds=BEFORE_EXPIRY_SECONDS, what="closed")


def test_renewer_is_idle_without_leases(monkeypatch: pytest.MonkeyPatch, shared_space: Space) -> None:
    monkeypatch.setattr("runstate._core.session.lease_renewer.TICK_SECONDS", 0.05)
    with Runstate(**options(shared_space)) as client:
        run = client.scopes.create()
        for _ in range(20):
            run.claim("k").acquire(lease_seconds=600).release()
        leases = client._space.session.leases
        assert len(leases) == 0
        eventually(lambda: leases._timer is None, what="no timer")
        assert (len(leases._due), len(leases._deadlines)) == (0, 0)
        run_sync(asyncio.sleep(0))
