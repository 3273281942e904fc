"""Simulated machines stop, suspend and restart like real ones."""

import asyncio

from tests.cluster_simulation.harness.cluster import SimulatedCluster, simulate


def test_paused_process_finishes_stopping_after_it_resumes() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        follower = next(node for node in cluster.nodes.values() if node is not leader)
        follower.sleep(1.0)
        stopping = asyncio.ensure_future(follower.stop())
        await asyncio.sleep(0.9)
        assert follower.replica is not None
        await asyncio.wait_for(stopping, 0.2)
        assert follower.replica is None
        await follower.start()
        await cluster.until(cluster.settled)

    simulate(scenario)


def test_suspended_machine_runs_no_thread_jobs() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        node = await cluster.elected()
        done: list[float] = []
        assert node.thread is not None
        node.sleep(1.0, suspended=True)
        slept_at = cluster.loop.now
        node.thread.submit(lambda: done.append(cluster.loop.now - slept_at))
        await cluster.until(lambda: bool(done), 3.0)
        assert 0.999 < done[0] < 1.1

    simulate(scenario)


def test_clock_runs_after_a_crash_during_suspension() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        node = await cluster.elected()
        node.sleep(2.0, suspended=True)
        await asyncio.sleep(0.5)
        node.crash()
        await node.start()
        await asyncio.sleep(0.5)
        node.sleep(2.0, suspended=True)  # the first pause's timer must not end this one
        await asyncio.sleep(5.0)
        began = node.clocks.monotonic()
        await asyncio.sleep(1.0)
        assert node.clocks.monotonic() - began > 0.99

    simulate(scenario)


def test_closing_the_thread_stops_at_a_failed_job() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        node = await cluster.elected()
        assert node.thread is not None
        done: list[str] = []

        def fail() -> None:
            done.append("tried")
            raise OSError(5, "Input/output error")

        node.thread.submit(lambda: done.append("first"))
        node.thread.submit(fail)
        node.thread.submit(lambda: done.append("not done any more"))
        node.thread.close()
        assert done == ["first", "tried"]

    simulate(scenario)
