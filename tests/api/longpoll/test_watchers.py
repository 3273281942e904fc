"""The watch registry in isolation."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from runstate_api.longpoll.client_presence import ClientPresence
from runstate_api.longpoll.watchers import RECENT_ENTRIES, EndReason, WatchRegistry
from runstate_statemachine.machine import ApplyResult
from tests.api.support.replica import LocalReplica
from tests.api.support.steady_loop import run_steadily


def with_hub(test: Callable[[LocalReplica, WatchRegistry], Awaitable[None]]) -> Callable[[], None]:
    def run() -> None:
        async def scenario() -> None:
            replica = LocalReplica()
            await test(replica, WatchRegistry(replica))

        run_steadily(scenario())

    return run


def touch(replica: LocalReplica, *topics: str) -> int:
    """Notify the registry of an entry that touched these topics."""
    index = replica.machine.index = replica.machine.index + 1
    for subscriber in replica._subscribers:
        subscriber(index, ApplyResult([], [("t", topic) for topic in topics]))
    return index


@with_hub
async def test_poll_wakes_only_for_its_topics(replica: LocalReplica, registry: WatchRegistry) -> None:
    with registry.poll(ClientPresence(), asyncio.get_running_loop().time() + 60) as poll:
        waiting = asyncio.create_task(poll.wait_touched([("t", "a"), ("t", "b")]))
        await asyncio.sleep(0)
        touch(replica, "c")
        await asyncio.sleep(0)
        assert not waiting.done()
        touch(replica, "b")
        assert await waiting is True
        assert poll.end_reason is None
    assert (len(registry), registry._watchers) == (0, {})


@with_hub
async def test_timeout_ends_a_poll_permanently(replica: LocalReplica, registry: WatchRegistry) -> None:
    with registry.poll(ClientPresence(), asyncio.get_running_loop().time() + 0.01) as poll:
        assert await poll.wait_touched([("t", "a")]) is False
        assert poll.end_reason is EndReason.TIMEOUT
        assert await poll.wait_touched([("t", "a")]) is False


@with_hub
async def test_poll_sees_a_change_since_the_given_index(replica: LocalReplica, registry: WatchRegistry) -> None:
    before = touch(replica, "a")
    after = touch(replica, "b")
    with registry.poll(ClientPresence(), asyncio.get_running_loop().time() + 0.01) as poll:
        assert await poll.wait_touched([("t", "b")], since=before) is True
        assert await poll.wait_touched([("t", "b")], since=after) is False


@with_hub
async def test_index_older_than_the_history_counts_as_touched(replica: LocalReplica, registry: WatchRegistry) -> None:
    index = touch(replica, "a")
    for _ in range(RECENT_ENTRIES):
        touch(replica, "b")
    assert registry.touched_since(index, [("t", "a")]) is False
    touch(replica, "b")
    assert registry.touched_since(index, [("t", "a")]) is True


@with_hub
async def test_snapshot_install_wakes_every_poll(replica: LocalReplica, registry: WatchRegistry) -> None:
    before = touch(replica, "a")
    later = asyncio.get_running_loop().time() + 60
    with registry.poll(ClientPresence(), later) as one, registry.poll(ClientPresence(), later) as other:
        waiting = [asyncio.create_task(poll.wait_touched([("t", "b")])) for poll in (one, other)]
        await asyncio.sleep(0)
        replica.machine.index = before + 1
        for jumped in replica._jumped:
            jumped(before + 1)
        assert await asyncio.gather(*waiting) == [True, True]
    assert registry.touched_since(before, [("t", "c")]) is True
    assert registry.touched_since(before + 1, [("t", "c")]) is False
    touch(replica, "c")
    assert registry.touched_since(before, [("t", "d")]) is True
    assert registry.touched_since(before + 1, [("t", "d")]) is False


@with_hub
async def test_draining_ends_all_polls(replica: LocalReplica, registry: WatchRegistry) -> None:
    later = asyncio.get_running_loop().time() + 60
    with registry.poll(ClientPresence(), later) as poll:
        waiting = asyncio.create_task(poll.wait_touched([("t", "a")]))
        await asyncio.sleep(0)
        registry.drain()
        assert await waiting is False
        assert poll.end_reason is EndReason.DRAINING
    with registry.poll(ClientPresence(), later) as poll:
        assert poll.end_reason is EndReason.DRAINING


@with_hub
async def test_poll_ends_at_once_on_a_draining_replica(replica: LocalReplica, registry: WatchRegistry) -> None:
    replica.draining = True
    with registry.poll(ClientPresence(), asyncio.get_running_loop().time() + 60) as poll:
        assert await poll.wait_touched([("t", "a")]) is False
