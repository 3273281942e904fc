"""Tests for the async and blocking claim handles."""

import asyncio
import contextlib
import inspect
import pickle  # noqa: TID251  users hand handles to other processes
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from chaos.harness.cluster import Space
from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, HANG_SECONDS, eventually
from runstate import (
    AsyncRunstate,
    ConflictError,
    LeaseLostError,
    Runstate,
    ScopeCancelledError,
    ScopeHandle,
    UnavailableError,
    WaitTimeoutError,
)
from runstate._core.session import lease_renewer
from runstate._core.session.lease_renewer import LeaseRenewer
from runstate.testing import Server
from tests.sdk.support.proxy import Proxy
from tests.sdk.support.settings import options, space_of


@pytest.fixture
def blocking(shared_space: Space) -> Iterator[Runstate]:
    with Runstate(**options(shared_space)) as client:
        yield client


def rows(space: Space, scope_id: str, key: str) -> list[dict[str, Any]]:
    """Return the claim's rows from the cluster. There are none before its first owner."""
    found: list[dict[str, Any]] = space.do(space.cluster.nodes[0], "GET", f"/claims?scopeId={scope_id}&key={key}")[
        "claims"
    ]
    return found


def row(space: Space, scope_id: str, key: str) -> dict[str, Any]:
    (claim,) = rows(space, scope_id, key)
    return claim


def in_a_run(space: Space, work: Any) -> None:
    """Run the coroutine function `work(client, run)`."""

    async def main() -> None:
        async with AsyncRunstate(**options(space)) as client:
            await work(client, await client.scopes.create())

    asyncio.run(main())


def test_claim_lifecycle(shared_space: Space) -> None:
    async def work(client: AsyncRunstate, run: ScopeHandle) -> None:
        lease = await run.claim("key/ä:%").acquire(lease_seconds=600)
        assert (lease.key, lease.generation, lease.is_lost, bool(lease.signal)) == ("key/ä:%", 1, False, False)
        assert lease.token() not in repr(lease)
        assert await run.claim("key/ä:%").try_acquire() == {"kind": "busy"}
        with pytest.raises(ConflictError) as held:
            await run.claim("key/ä:%").acquire()
        assert (held.value.code, held.value.details["holder"]) == ("CLAIM_HELD", client.holder)
        until = lease.expires_at
        await lease.renew(lease_seconds=1200)
        assert 595 < (lease.expires_at - until).total_seconds() < 600 + HANG_SECONDS
        await lease.release({"done": 3})
        await lease.release()
        assert not lease.is_lost
        again = await run.claim("key/ä:%").try_acquire()
        assert again["kind"] == "acquired"
        assert again["lease"].generation == 2
        await again["lease"].aclose()
        await again["lease"].release()

    in_a_run(shared_space, work)


def test_blocking_claim_lifecycle(shared_space: Space, blocking: Runstate) -> None:
    run = blocking.scopes.create()
    with run.claim("k") as lease:
        assert (lease.generation, run.claim("k").try_acquire()) == (1, {"kind": "busy"})
        lease.renew()
    assert run.claim("k").run(lambda lease: lease.generation) == 2
    with run.claim("k").acquire(wait=True) as lease:
        assert lease.generation == 3
    taken = run.claim("k").try_acquire(lease_seconds=600)
    assert taken["kind"] == "acquired"
    taken["lease"].release("seen")
    assert row(shared_space, run.id, "k")["observation"] == "seen"

    async def double(lease: Any) -> int:
        await lease.renew()
        return 2 * int(lease.generation)

    assert inspect.iscoroutinefunction(double)
    assert run.claim("k").run(double) == 10


def test_run_returns_the_result_of_a_sync_or_async_function(shared_space: Space) -> None:
    async def work(client: AsyncRunstate, run: ScopeHandle) -> None:
        async def generation(lease: Any) -> int:
            return int(lease.generation)

        assert await run.claim("k").run(generation) == 1
        assert await run.claim("k").run(lambda lease: threading.current_thread() is threading.main_thread()) is False
        assert await run.claim("k").run(lambda lease: generation(lease)) == 3
        with pytest.raises(LookupError):
            await run.claim("k").run(lambda lease: {}["x"])
        assert row(shared_space, run.id, "k")["state"] == "RELEASED"

    in_a_run(shared_space, work)


def test_waiters_are_served_in_order_across_clients(shared_space: Space, blocking: Runstate) -> None:
    run = blocking.scopes.create()
    order: list[int] = []
    first = run.claim("k").acquire()
    threads = []

    def wait(number: int) -> None:
        with Runstate(**options(shared_space)) as client:
            claim = client.scope(run.id).claim("k")
            claim.acquire(wait=True, timeout_ms=HANG_SECONDS * 1000).release(order.append(number))

    def in_line() -> bool:
        return row(shared_space, run.id, "k")["waiting"] == len(threads)

    for number in range(4):
        threads.append(threading.Thread(target=wait, args=[number]))
        threads[-1].start()
        eventually(in_line, what="in line")
    first.release()
    for thread in threads:
        thread.join()
    assert order == [0, 1, 2, 3]


def test_timed_out_waiter_leaves_the_wait_queue(shared_space: Space, blocking: Runstate) -> None:
    run = blocking.scopes.create()
    with run.claim("k").acquire() as lease:
        begun = time.monotonic()
        with pytest.raises(WaitTimeoutError, match="within 300 ms") as caught:
            run.claim("k").acquire(wait=True, timeout_ms=300)
        assert time.monotonic() - begun >= 0.3
        assert caught.value.code == "WAIT_TIMEOUT"
        with pytest.raises(WaitTimeoutError):
            run.claim("k").acquire(wait=True, timeout_ms=0)
        assert row(shared_space, run.id, "k")["waiting"] == 0
        assert run.claim("k").try_acquire() == {"kind": "busy"}
        assert not lease.is_lost


def test_claim_is_valid_after_a_wait_longer_than_its_lease(
    advance_client: Callable[[float], None], shared_space: Space
) -> None:
    async def work(client: AsyncRunstate, run: ScopeHandle) -> None:
        held = await run.claim("k").acquire(lease_seconds=600)
        waiting = asyncio.ensure_future(run.claim("k").acquire(lease_seconds=20, wait=True))
        while row(shared_space, run.id, "k")["waiting"] != 1:
            await asyncio.sleep(0.005)
        advance_client(25)
        await held.release()
        async with await waiting as lease:
            assert not lease.is_lost
            await asyncio.sleep(0)
        assert lease.generation == 2

    in_a_run(shared_space, work)


def test_claim_is_acquired_again_if_its_lease_expired_before_the_response_arrived(
    monkeypatch: pytest.MonkeyPatch, memory_server: Server, shared_space: Space
) -> None:
    with (
        Proxy(shared_space.cluster.nodes[0].url) as proxy,
        Runstate(**options(shared_space, [proxy.url])) as client,
        ThreadPoolExecutor(1) as threads,
    ):
        run = client.scopes.create()
        monkeypatch.setattr(lease_renewer, "is_due", lambda lease: True)  # as after a slow response
        proxy.keep_back(lambda request: b"/renew" in request)
        acquiring = threads.submit(run.claim("k").acquire, lease_seconds=20)
        eventually(lambda: proxy.late, what="the first renewal")
        memory_server.advance(25)
        proxy.resume()
        with acquiring.result() as lease:
            assert lease.generation == 2


def test_late_grant_is_released_if_no_node_receives_its_first_renewal(
    monkeypatch: pytest.MonkeyPatch, shared_space: Space, blocking: Runstate
) -> None:
    async def unreachable(*args: object) -> None:
        raise UnavailableError("no node served the request (nothing was changed)")

    run = blocking.scopes.create()
    monkeypatch.setattr(LeaseRenewer, "begin_after_wait", unreachable)
    with pytest.raises(UnavailableError):
        run.claim("k").acquire(lease_seconds=600)
    eventually(lambda: row(shared_space, run.id, "k")["state"] == "RELEASED", what="the release")


@pytest.mark.slow
def test_cancelled_wait_leaves_no_waiter_or_claim(shared_space: Space) -> None:
    """Cancel at many points around the moment of the grant."""

    async def work(client: AsyncRunstate, run: ScopeHandle) -> None:
        for step in range(25):
            key = f"k{step}"
            held = await run.claim(key).acquire()
            waiting = asyncio.ensure_future(run.claim(key).acquire(wait=True))
            while row(shared_space, run.id, key)["waiting"] != 1:
                await asyncio.sleep(0.005)
            release = asyncio.ensure_future(held.release())
            await asyncio.sleep(step * 0.0004)
            waiting.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await (await waiting).release()
            await release
        for step in range(25):
            # A late grant is released, so the next client need not wait for the lease to expire.
            async with await run.claim(f"k{step}").acquire(wait=True, timeout_ms=BEFORE_EXPIRY_SECONDS * 1000) as lease:
                assert lease.generation <= 3

    in_a_run(shared_space, work)


def test_a_cancelled_acquire_leaves_no_claim(shared_space: Space) -> None:
    async def work(client: AsyncRunstate, run: ScopeHandle) -> None:
        for step in range(25):
            asking = asyncio.ensure_future(run.claim(f"k{step}").acquire())
            await asyncio.sleep(step * 0.0003)
            asking.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await (await asking).release()
        for step in range(25):
            async with await run.claim(f"k{step}").acquire(wait=True, timeout_ms=BEFORE_EXPIRY_SECONDS * 1000) as lease:
                assert lease.generation <= 2

    in_a_run(shared_space, work)


def test_release_is_sent_even_if_its_caller_is_cancelled(shared_space: Space) -> None:
    async def work(client: AsyncRunstate, run: ScopeHandle) -> None:
        for step in range(10):
            lease = await run.claim("k").acquire(wait=True, timeout_ms=BEFORE_EXPIRY_SECONDS * 1000)
            releasing = asyncio.ensure_future(lease.release())
            await asyncio.sleep(step * 0.0003)
            releasing.cancel()
            await asyncio.wait([releasing])
        await (await run.claim("k").acquire(wait=True, timeout_ms=BEFORE_EXPIRY_SECONDS * 1000)).release()

    in_a_run(shared_space, work)


def test_undelivered_release_is_retried(shared_space: Space) -> None:
    """The release is retried immediately on a second call, and otherwise in the background."""
    with (
        Proxy(shared_space.cluster.nodes[0].url) as proxy,
        Runstate(**options(shared_space, [proxy.url], retries=0)) as client,
    ):
        run = client.scopes.create()
        again, once = (run.claim(key).acquire(lease_seconds=600) for key in ("again", "once"))
        proxy.lose(lambda request: b"/release" in request)
        for lease in (again, once):
            with pytest.raises(UnavailableError):
                lease.release("seen")
        with run.claim("block").acquire(lease_seconds=600):
            pass
        proxy.lose(None)
        again.release("seen again")
        assert row(shared_space, run.id, "again")["observation"] == "seen again"
        for key in ("once", "block"):
            eventually(lambda key=key: row(shared_space, run.id, key)["state"] == "RELEASED", what=key)
        assert row(shared_space, run.id, "once")["observation"] == "seen"


def test_revoked_claim_cancels_the_work_and_raises_lease_lost(memory_server: Server, shared_space: Space) -> None:
    async def work(client: AsyncRunstate, run: ScopeHandle) -> None:
        said: list[str] = []

        async def handler(lease: Any) -> None:
            revoke(memory_server, run.id)
            try:
                await asyncio.sleep(600)
            except asyncio.CancelledError:
                said.append("cancelled")
                raise

        with pytest.raises(LeaseLostError, match="'k' was lost") as caught:
            await run.claim("k").run(handler)
        assert said == ["cancelled"]
        assert caught.value.code == "STALE_CLAIM"
        task = asyncio.current_task()
        assert task is not None
        if hasattr(task, "cancelling"):
            assert task.cancelling() == 0
        await asyncio.sleep(0)  # no cancellation is still pending

        def plain(lease: Any) -> None:
            revoke(memory_server, run.id)
            assert lease.signal.wait(BEFORE_EXPIRY_SECONDS)
            said.append("seen")

        with pytest.raises(LeaseLostError):
            await run.claim("k").run(plain)
        while said != ["cancelled", "seen"]:
            await asyncio.sleep(0.01)

    in_a_run(shared_space, work)


def revoke(memory: Server, scope_id: str) -> None:
    """Revoke the claim "k", and trigger the renewal that detects it."""
    space = space_of(memory)
    space.do(space.cluster.nodes[0], "POST", "/claims/k/revoke", {"scopeId": scope_id})
    memory.advance(0)


def test_external_cancellation_propagates_and_releases_the_claim(shared_space: Space) -> None:
    async def work(client: AsyncRunstate, run: ScopeHandle) -> None:
        entered = asyncio.Event()

        async def hold() -> None:
            async with run.claim("k"):
                entered.set()
                await asyncio.sleep(600)

        holding = asyncio.ensure_future(hold())
        await entered.wait()
        holding.cancel()
        with pytest.raises(asyncio.CancelledError):
            await holding
        assert row(shared_space, run.id, "k")["state"] == "RELEASED"

    in_a_run(shared_space, work)


def test_blocking_work_sees_the_signal_and_the_block_raises(memory_server: Server, blocking: Runstate) -> None:
    run = blocking.scopes.create()
    with pytest.raises(LeaseLostError):  # noqa: PT012, SIM117
        with run.claim("k").acquire() as lease:
            revoke(memory_server, run.id)
            assert lease.signal.wait(BEFORE_EXPIRY_SECONDS)
            with pytest.raises(LeaseLostError):
                lease.raise_if_lost()
    with pytest.raises(LookupError):  # noqa: PT012, SIM117
        with run.claim("k").acquire() as lease:
            revoke(memory_server, run.id)
            assert lease.signal.wait(BEFORE_EXPIRY_SECONDS)
            raise LookupError


def test_cancelled_run_is_the_cause_of_the_lost_lease(memory_server: Server, blocking: Runstate) -> None:
    run = blocking.scopes.create()
    lease = run.claim("k").acquire()
    run.cancel()
    memory_server.advance(0)  # triggers a renewal
    assert lease.signal.wait(BEFORE_EXPIRY_SECONDS)
    assert isinstance(lease.signal.reason, ScopeCancelledError)
    with pytest.raises(LeaseLostError) as caught:
        lease.raise_if_lost()
    assert isinstance(caught.value.__cause__, ScopeCancelledError)
    with pytest.raises(ScopeCancelledError):
        run.claim("other").acquire()
    lease.release()


def test_tasks_share_one_claim_handle_one_at_a_time(shared_space: Space) -> None:
    async def work(client: AsyncRunstate, run: ScopeHandle) -> None:
        claim, inside = run.claim("k"), 0

        async def enter() -> None:
            nonlocal inside
            async with await claim.acquire(wait=True):
                inside += 1
                assert inside == 1
                await asyncio.sleep(0.01)
                inside -= 1

        await asyncio.gather(*[enter() for _ in range(10)])
        async with claim as lease:
            assert lease.generation == 11
            with pytest.raises(ConflictError):
                async with claim:
                    pass

    in_a_run(shared_space, work)


def test_a_handle_works_from_several_loops(shared_space: Space) -> None:
    client = AsyncRunstate(**options(shared_space))
    run = asyncio.run(client.scopes.create())
    lease = asyncio.run(run.claim("k").acquire())
    generations: list[int] = []

    def elsewhere(number: int) -> None:
        generations.append(asyncio.run(run.claim(f"k{number}").run(lambda lease: lease.generation)))

    threads = [threading.Thread(target=elsewhere, args=[number]) for number in range(5)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert generations == [1] * 5
    asyncio.run(lease.release())
    asyncio.run(client.aclose())
    assert not lease.is_lost


def test_closing_the_client_signals_its_leases_as_lost(shared_space: Space) -> None:
    client = Runstate(**options(shared_space))
    run = client.scopes.create()
    lease = client.scope(run.id).claim("k").acquire()
    client.close()
    assert lease.signal.is_set()
    with pytest.raises(LeaseLostError, match="closed"):
        lease.raise_if_lost()


def test_a_pickled_handle_works(shared_space: Space, blocking: Runstate) -> None:
    run = blocking.scopes.create()
    copy = pickle.loads(pickle.dumps(run))
    with run.claim("k"):
        assert copy.claim("k").try_acquire() == {"kind": "busy"}
    assert copy.status()["id"] == run.id
