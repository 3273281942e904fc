"""Replication on the leader: flow control, the commit rule and detection of lost entries."""

import asyncio

import pytest

from runstate_cluster.raft.messages import AppendEntries, AppendResponse, Expulsion
from runstate_cluster.raft.proposal_queue import MAX_ENTRY_OPERATIONS, MAX_IN_FLIGHT
from runstate_cluster.raft.replication import COMMIT_NOTICE_DELAY_S, WINDOW_BYTES, WINDOW_FRAMES, Progress
from tests.cluster_simulation.harness.cluster import SimulatedCluster, simulate
from tests.cluster_simulation.harness.single_node import INCARNATIONS, SingleNode, alone, command


def refuse(node: SingleNode, peer: str, round: int, last_index: int, hint: int) -> None:
    node.give(peer, AppendResponse(node.core.state.term, round, INCARNATIONS[peer], False, 0, hint, last_index, 0))


def progress(node: SingleNode, peer: str) -> Progress:
    return node.core.replication.progress[peer]


def log_of(node: SingleNode, count: int, size: int) -> None:
    """Entries of term 1 that this node has before it leads."""
    for index in range(2, count + 2):
        node.disk.records.append((command("x" * size), index, 1))


def test_in_flight_bytes_to_a_silent_follower_are_bounded() -> None:
    async def scenario(node: SingleNode) -> None:
        log_of(node, 3000, 4000)
        await node.restart()
        await node.lead()
        for peer in ("n2", "n3"):
            node.acknowledge(peer, 1)  # it has nothing but genesis
        refuse(node, "n3", node.core.replication.round, 1, 2)
        await node.turn()
        node.acknowledge("n3", 2)
        await node.turn()
        assert WINDOW_BYTES <= progress(node, "n3").in_flight_bytes < WINDOW_BYTES + (1 << 20)
        assert len(progress(node, "n3").in_flight) <= WINDOW_FRAMES
        node.take()
        for _ in range(10):
            await asyncio.sleep(0.05)
            node.acknowledge("n2")
        sent = [frame for to, frame in node.take() if to == "n3" and isinstance(frame, AppendEntries)]
        assert len(sent) >= 9
        assert not any(frame.entries for frame in sent)

    alone(scenario)


def test_in_flight_frame_count_is_bounded() -> None:
    async def scenario(node: SingleNode) -> None:
        await node.lead()
        node.acknowledge("n3", node.core.state.last_index)
        for number in range(3 * WINDOW_FRAMES):
            node.core.state.append(b"entry %d" % number)
            node.core.replication.send(node.loop.now)
        assert len(progress(node, "n3").in_flight) == WINDOW_FRAMES
        node.replica.crash()

    alone(scenario)


def test_probe_starts_at_the_hint_and_ignores_stale_rejections() -> None:
    async def scenario(node: SingleNode) -> None:
        log_of(node, 500, 10)
        await node.restart()
        await node.lead()
        refuse(node, "n3", node.core.replication.round, 100, 101)
        await node.turn()
        (probe,) = [f for to, f in node.take() if to == "n3" and isinstance(f, AppendEntries)]
        assert (probe.prev_index, len(probe.entries)) == (100, 402)
        refuse(node, "n3", probe.round - 1, 100, 101)  # for a frame before the probe, so it is stale
        await node.turn()
        assert [f for to, f in node.take() if to == "n3"] == []

    alone(scenario)


def test_commit_needs_a_majority_and_the_leaders_own_sync() -> None:
    async def scenario(node: SingleNode) -> None:
        await node.lead()
        engine = node.core.state
        index = engine.append(b"entry")
        assert node.wal.dirty
        node.acknowledge("n2", index)
        assert not node.core.replication.advance_commit()
        node.wal.sync()
        assert node.core.replication.advance_commit()
        assert engine.commit_index == index
        node.replica.crash()

    alone(scenario)


def test_late_acknowledgement_does_not_lower_the_match_index() -> None:
    """A follower's log is durable, so its highest acknowledgement holds for the rest of the term."""

    async def scenario(node: SingleNode) -> None:
        await node.lead()
        engine, progress = node.core.state, node.core.replication.progress["n2"]
        before, index = engine.last_index, engine.append(b"entry")
        node.acknowledge("n2", index, round=9)
        node.acknowledge("n2", before, round=8)
        assert (progress.match_index, progress.next_index) == (index, index + 1)
        node.wal.sync()
        assert node.core.replication.advance_commit()
        assert engine.commit_index == index
        node.replica.crash()

    alone(scenario)


def test_earlier_terms_commit_only_with_an_entry_of_the_current_term() -> None:
    async def scenario(node: SingleNode) -> None:
        log_of(node, 5, 1)
        await node.restart()
        engine = node.core.state
        assert engine.commit_index == 1
        await node.lead()
        assert engine.commit_index == 7
        node.replica.crash()

    alone(scenario)

    async def older_only(node: SingleNode) -> None:
        log_of(node, 5, 1)
        await node.restart()
        replication, engine = node.core.replication, node.core.state
        engine.consensus.start_election()
        engine.wal.sync()
        engine.become_leader()
        node.core.leadership.begin(node.loop.now)
        engine.wal.sync()
        node.acknowledge("n2", 6, round=1)  # all of term 1, but not the no-op
        assert not replication.advance_commit()
        assert engine.commit_index == 1
        node.acknowledge("n2", 7, round=2)
        assert replication.advance_commit()
        assert engine.commit_index == 7
        node.replica.crash()

    alone(older_only)


def test_follower_that_lost_acknowledged_entries_is_expelled() -> None:
    async def scenario(node: SingleNode) -> None:
        log_of(node, 5, 1)
        await node.restart()
        term = await node.lead()
        last = node.core.state.last_index
        node.transport.disconnect("n2")
        node.transport.connect("n2")
        await node.turn()
        refuse(node, "n2", node.core.replication.round, 3, 4)
        await node.turn()
        told = [frame for to, frame in node.take() if to == "n2" and isinstance(frame, Expulsion)]
        assert len(told) == 1
        assert told[0].term == term
        assert f"acknowledged {last}" in told[0].reason
        index = node.core.state.append(b"entry")
        node.wal.sync()
        node.acknowledge("n2", index)
        assert not node.core.replication.advance_commit()
        node.replica.crash()

    alone(scenario)


def test_expelled_node_stops_and_cannot_restart() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        follower = next(node for node in cluster.nodes.values() if node is not leader)
        for number in range(5):
            await cluster.write(leader.id, b"w%d" % number)
        await cluster.until(cluster.settled)
        follower.crash()
        del follower.disk.records[-3:]  # a disk rollback
        cluster.may_end = {follower.id}
        await follower.start()
        await cluster.until(lambda: follower.ended is not None)
        assert "its disk lost acknowledged entries" in (follower.ended or "")
        await cluster.write(leader.id, b"the others go on")

        # A later leader would not know about the loss, and would count this disk in elections and commits.
        leader.crash()
        await follower.start()
        assert follower.replica is None
        assert "its disk lost acknowledged entries" in (follower.disk.condemned or "")

    simulate(scenario)


def test_new_incarnation_resets_follower_progress() -> None:
    async def scenario(node: SingleNode) -> None:
        log_of(node, 5, 1)
        await node.restart()
        term = await node.lead()
        assert progress(node, "n2").match_index == 7
        node.give("n2", AppendResponse(term, node.core.replication.round, 4711, False, 0, 2, 1, 0))
        assert progress(node, "n2").match_index == 0
        assert not progress(node, "n2").expelled
        assert node.core.replication.responded_since(0.0) == set()

    alone(scenario)


def test_followers_learn_of_a_commit_at_once() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        await asyncio.sleep(1)
        for number in range(5):
            await cluster.write(leader.id, b"w%d" % number)
            begun = cluster.loop.now
            await cluster.until(cluster.settled)
            assert cluster.loop.now - begun < COMMIT_NOTICE_DELAY_S + 0.004

    simulate(scenario)


@pytest.mark.slow
def test_write_burst_is_batched_with_two_entries_in_flight() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        deepest = 0

        def watch(sender: str, receiver: str, message: object) -> None:
            nonlocal deepest
            engine = leader.core.state
            deepest = max(deepest, engine.last_index - engine.commit_index)

        cluster.network.watchers.append(watch)
        writes = [asyncio.ensure_future(cluster.write(leader.id, b"w%d" % number)) for number in range(2000)]
        await asyncio.gather(*writes)
        assert deepest == MAX_IN_FLIGHT
        assert leader.running.metrics.entries_proposed <= 2000 // MAX_ENTRY_OPERATIONS + 3

    simulate(scenario)
