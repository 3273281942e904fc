"""After a stall, the node reads pending input before it checks timeouts."""

import asyncio
from itertools import pairwise
from typing import NoReturn

from runstate_cluster.replica.ticker import Ticker
from tests.cluster_simulation.harness.cluster import SimulatedClocks, SimulatedCluster, simulate
from tests.cluster_simulation.harness.virtual_loop import NodeEnded, VirtualLoop


def _end(reason: str, error: BaseException | None = None) -> NoReturn:
    raise NodeEnded(reason)


def test_schedule_calls_coalesce_into_one_iteration() -> None:
    loop = VirtualLoop()
    turns = 0

    async def run() -> None:
        nonlocal turns

        def turn() -> None:
            nonlocal turns
            turns += 1

        pulse = Ticker(SimulatedClocks(loop), _end, turn, lambda: None, lambda now: now + 10)
        for _ in range(5):
            pulse.schedule()
        await asyncio.sleep(0)
        assert turns == 1
        pulse.schedule()
        pulse.close()
        await asyncio.sleep(0)
        assert turns == 1

    loop.run(run())


def test_timer_fires_at_the_next_deadline_after_pending_input() -> None:
    loop = VirtualLoop()

    async def run() -> None:
        order: list[object] = []
        due_at = loop.now + 5

        def tick() -> None:
            nonlocal due_at
            order.append(round(loop.now - begun, 3))
            due_at = loop.now + 5

        begun = loop.now
        pulse = Ticker(SimulatedClocks(loop), _end, lambda: None, tick, lambda now: due_at)
        pulse.start()
        await asyncio.sleep(0.001)
        order.clear()
        due_at = begun + 2
        pulse.schedule()  # an iteration finds an earlier deadline
        await asyncio.sleep(1.999)

        def input_arrives(left: int) -> None:
            order.append("input")
            pulse.on_input(True)
            if left:
                loop.call_soon(input_arrives, left - 1)

        loop.call_at(begun + 2, input_arrives, 3)
        await asyncio.sleep(0.1)
        assert order == ["input"] * 4 + [2.0]
        pulse.close()

    loop.run(run())


def test_paused_follower_reads_input_before_campaigning() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        follower = next(node for node in cluster.nodes.values() if node is not leader)
        asked: list[str] = []
        cluster.network.watchers.append(
            lambda sender, _, message: asked.append(sender) if message["type"] == "pre_vote" else None
        )
        for _ in range(20):
            follower.sleep(0.8)
            await asyncio.sleep(1.0)
        assert asked == []
        assert leader.core.state.is_leader

    simulate(scenario)


def test_leader_survives_a_pause_shorter_than_the_election_timeout() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        term = leader.core.state.term
        for number in range(20):
            write = asyncio.ensure_future(cluster.write(leader.id, b"w%d" % number))
            leader.sleep(0.25)
            await write
        assert leader.core.state.term == term
        assert leader.core.is_active_leader()

    simulate(scenario)


def test_iterations_run_while_a_tick_waits_for_a_busy_event_loop() -> None:
    loop = VirtualLoop()

    async def run() -> None:
        iterated_at = [loop.now]
        ticker = Ticker(
            SimulatedClocks(loop), _end, lambda: iterated_at.append(loop.now), lambda: None, lambda now: now
        )
        ticker.start()
        for _ in range(20):
            loop.now += 0.15  # clients' requests fill the pass
            await asyncio.sleep(0)
        ticker.close()
        assert max(later - earlier for earlier, later in pairwise([*iterated_at, loop.now])) < 0.5

    loop.run(run())


def test_tick_counts_silence_only_until_the_last_pass_that_read_input() -> None:
    loop = VirtualLoop()

    async def run() -> None:
        unread_s = []
        ticker = Ticker(
            SimulatedClocks(loop),
            _end,
            lambda: None,
            lambda: unread_s.append(loop.now - ticker.drained_at),
            lambda now: now,
        )
        ticker.start()
        while not unread_s:
            loop.now += 2
            await asyncio.sleep(0)
        ticker.close()
        assert unread_s == [2]

    loop.run(run())
