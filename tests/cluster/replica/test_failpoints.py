"""The cluster survives each failpoint of the Raft loop.

The faults are leader crashes at critical steps, errors during apply, and lost, duplicated or delayed frames.
"""

import asyncio
import contextlib
import random
from collections.abc import Callable
from dataclasses import replace

import pytest

from runstate_cluster.node import OutcomeUnknown, Unavailable
from runstate_cluster.raft.replication import SENT
from runstate_cluster.replica.applier import AFTER_APPLY, BEFORE_APPLY
from runstate_cluster.replica.inbox import RECEIVED
from runstate_cluster.replica.leadership import LEADERSHIP_STARTED
from runstate_cluster.replica.loop import COMMITTED, ITERATION
from runstate_cluster.runtime.failpoints import ACTIONS
from runstate_cluster.snapshotting.sender import CHUNK
from runstate_statemachine.machine import Outcome
from tests.cluster_simulation.harness.cluster import SimulatedCluster, attempt, simulate
from tests.cluster_simulation.harness.node import SimulatedNode
from tests.cluster_simulation.seeds import EARLY

pytestmark = pytest.mark.slow

SEEDS = range(1, 4)
LATE_OR_TWICE = ("append_entries", "appended", "propose", "refused", "vote", "read_index", "read_answer")


def death(cluster: SimulatedCluster, node: SimulatedNode) -> Callable[[str], None]:
    def act(point: str) -> None:
        cluster.may_end.add(node.id)
        node.kill()

    return act


async def settle(cluster: SimulatedCluster) -> None:
    """Bring all nodes back and check the invariants."""
    for node in cluster.nodes.values():
        if node.replica is None:
            await node.start()
    await cluster.until(cluster.settled, 20)
    cluster.check_log()


@pytest.mark.parametrize("point", [SENT, COMMITTED, BEFORE_APPLY, AFTER_APPLY])
def test_leader_crash_with_an_entry_in_flight_loses_nothing(point: str) -> None:
    """The leader crashes after sending to one follower, after the commit, or between apply and response."""

    async def scenario(cluster: SimulatedCluster) -> None:
        for number in range(3):
            leader = await cluster.elected()
            other = next(node for node in cluster.nodes.values() if node is not leader)
            await cluster.write(other.id, b"%d before" % number)
            leader.core._failpoints.arm(point, death(cluster, leader))
            at_leader = asyncio.ensure_future(cluster.write(leader.id, b"%d at the leader" % number, seconds=2))
            elsewhere = asyncio.ensure_future(cluster.write(other.id, b"%d elsewhere" % number))
            with pytest.raises((OutcomeUnknown, Unavailable)):
                await at_leader  # the caller gets no response, because the process has died
            assert leader.replica is None
            assert (await elsewhere).status == 201
            await leader.start()
        await settle(cluster)

    simulate(scenario)


def test_cluster_recovers_from_leader_crashes_before_the_no_op_is_sent() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        for node in cluster.nodes.values():
            node.core._failpoints.arm(LEADERSHIP_STARTED, death(cluster, node))
        await cluster.until(lambda: any(node.replica is None for node in cluster.nodes.values()))
        (first,) = [node for node in cluster.nodes.values() if node.replica is None]
        await cluster.until(lambda: sum(node.replica is None for node in cluster.nodes.values()) == 2)
        assert not [entry for entry in cluster.log(first.id) if entry[0] > 1]  # it was not synced, nor sent
        for node in cluster.nodes.values():
            if node.replica is None:
                await node.start()
            else:
                node.core._failpoints.disarm(LEADERSHIP_STARTED)
        await cluster.elected()
        await cluster.write("n1", b"x")
        await settle(cluster)

    simulate(scenario)


def test_three_leaders_in_a_second_lose_nothing() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.elected()
        writes: list[asyncio.Task[Outcome | None]] = []
        for number in range(5):
            began, led = cluster.loop.now, []
            while len(led) < 3:
                leader = await cluster.elected()
                led.append(leader.core.state.term)
                writes += [
                    asyncio.ensure_future(attempt(cluster.write(node_id, b"%d %d %s" % (number, len(led), name))))
                    for name, node_id in ((node_id.encode(), node_id) for node_id in cluster.ids)
                ]
                await asyncio.sleep(0.01)
                await leader.running.transfer(None, cluster.loop.now + 5)
            assert cluster.loop.now - began < 1.0
            assert len(set(led)) == 3
        done = await asyncio.gather(*writes)
        assert all(outcome is not None for outcome in done)
        await settle(cluster)

    simulate(scenario)


@pytest.mark.parametrize("action", ["memory", "recursion", "interrupt"])
@pytest.mark.parametrize("point", [BEFORE_APPLY, AFTER_APPLY])
def test_error_in_apply_stops_only_that_replica(action: str, point: str) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.elected()
        victim = cluster["n2"]
        cluster.may_end.add(victim.id)
        victim.core._failpoints.arm(point, ACTIONS[action])
        other = "n1" if cluster["n1"] is not victim else "n3"
        await cluster.write(other, b"x")
        await cluster.until(lambda: victim.replica is None)
        assert ("out of memory" if action == "memory" else "failpoint apply") in str(victim.ended)
        await cluster.elected()
        await cluster.write(other, b"y")
        await settle(cluster)

    simulate(scenario)


@pytest.mark.parametrize("action", ["drop", "double", "late"])
@pytest.mark.parametrize("seed", SEEDS)
def test_tolerates_dropped_duplicated_and_delayed_frames(action: str, seed: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        rng = random.Random(seed)
        await cluster.elected()
        writes = []
        reads = []
        for number in range(80):
            node = cluster[rng.choice(cluster.ids)]
            for kind in rng.sample(LATE_OR_TWICE, 2):
                node.core._failpoints.arm(RECEIVED[kind], ACTIONS[action], rng.randint(1, 4))
            writes.append(asyncio.ensure_future(attempt(cluster.write(node.id, b"w%d" % number))))
            if number % 10 == 0:
                reads.append(asyncio.ensure_future(attempt_to_read(cluster, rng.choice(cluster.ids))))
            await asyncio.sleep(rng.uniform(0.0, 0.1))
        for node in cluster.nodes.values():
            for kind in LATE_OR_TWICE:
                node.core._failpoints.disarm(RECEIVED[kind])
        await asyncio.gather(*writes, *reads)
        await settle(cluster)
        assert cluster.acknowledged

    simulate(scenario, seed)


SMALL_CHUNKS = replace(EARLY, chunk_bytes=1_000)
INSTALLING = ("install", "install_chunk", "install_progress", "appended", "append_entries")


@pytest.mark.parametrize("action", ["drop", "double", "late"])
@pytest.mark.parametrize("seed", SEEDS)
def test_snapshot_install_tolerates_dropped_duplicated_and_delayed_frames(action: str, seed: int) -> None:
    """Despite late or duplicate offers, chunks and acknowledgements, the follower reaches the leader's state."""

    async def scenario(cluster: SimulatedCluster) -> None:
        rng = random.Random(seed)
        for number in range(3):
            leader = await cluster.elected()
            late = cluster[rng.choice([node_id for node_id in cluster.ids if node_id != leader.id])]
            behind = late.core.state.last_index
            late.crash()
            while any(node.core.state.first_index <= behind + 1 for node in cluster.alive):
                await attempt(cluster.write(rng.choice(cluster.alive).id, b"%d-%f" % (number, cluster.loop.now)))
                await asyncio.sleep(0.02)
            await late.start()
            for node in cluster.nodes.values():
                for kind in INSTALLING:
                    first = rng.randint(1, 6)
                    node.core._failpoints.arm(RECEIVED[kind], ACTIONS[action], first, first + rng.randint(0, 1))
            await cluster.until(lambda late=late: late.running.ready, 60)  # type: ignore[misc]
        for node in cluster.nodes.values():
            for kind in INSTALLING:
                node.core._failpoints.disarm(RECEIVED[kind])
        await settle(cluster)
        assert cluster.installs

    simulate(scenario, seed, limits=SMALL_CHUNKS)


def test_chunk_read_error_stops_the_leader_and_the_install_is_retried() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        cluster.may_end.add(leader.id)
        late = next(node for node in cluster.nodes.values() if node is not leader)
        late.crash()
        while leader.core.state.first_index < 20:
            await cluster.write(leader.id, b"%f" % cluster.loop.now)
        leader.core._failpoints.arm(CHUNK, ACTIONS["fail"], 2)
        await late.start()
        await cluster.until(lambda: leader.replica is None)
        assert "failpoint transfer.chunk" in str(leader.ended)
        await leader.start()
        await cluster.until(lambda: late.running.ready and cluster.installs > 0, 20)
        await settle(cluster)

    simulate(scenario, limits=EARLY)


async def attempt_to_read(cluster: SimulatedCluster, node_id: str) -> None:
    with contextlib.suppress(Unavailable):
        await cluster.read(node_id)


def test_failed_iteration_stops_the_node() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        cluster.may_end.add(leader.id)
        leader.core._failpoints.arm(ITERATION, ACTIONS["fail"])
        await cluster.until(lambda: leader.replica is None)
        assert leader.ended == "a Raft loop iteration failed: OSError: [Errno 5] failpoint loop.turn"

    simulate(scenario)
