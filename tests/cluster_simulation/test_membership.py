"""Members are added and removed under partitions and crashes. The cluster checks its invariants throughout."""

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator
from functools import partial

import pytest

from runstate_cluster.node import OutcomeUnknown, Unavailable
from runstate_cluster.replica.members.peer_set import REMOVED_AFTER_S
from runstate_cluster.runtime.interfaces import Message
from runstate_cluster.storage.snapshot_settings import SnapshotSettings
from tests.cluster_simulation.harness.cluster import SimulatedCluster, SimulatedNode, attempt, simulate
from tests.cluster_simulation.harness.membership_history import Members
from tests.cluster_simulation.harness.network import REQUEST_S
from tests.cluster_simulation.seeds import EARLY, progress
from tests.cluster_simulation.workloads.operator import Operator, assert_accepted

pytestmark = pytest.mark.slow


@contextlib.asynccontextmanager
async def writing(cluster: SimulatedCluster, pause_s: float = 0.05) -> AsyncIterator[None]:
    """Keep writing through the leader."""

    async def write() -> None:
        for number in itertools.count():
            await attempt(cluster.write((await cluster.elected()).id, b"write %d" % number, seconds=1.0))
            await asyncio.sleep(pause_s)

    task = cluster.spawn(write())
    yield
    task.cancel()


async def check_healthy(cluster: SimulatedCluster, *voters: str) -> None:
    """Check that exactly these voters serve and agree, and that no acknowledged write is lost."""
    assert cluster.members.current.is_stable
    assert cluster.members.current.ids == sorted(cluster.ids) == sorted(voters)
    await progress(cluster)
    cluster.check_log()


async def two_voters(cluster: SimulatedCluster) -> tuple[SimulatedNode, SimulatedNode]:
    """Grow a single node to two voters, and return the leader and the follower."""
    follower = await Operator(cluster).add("z1")
    await cluster.write("z1", b"before")
    return cluster["n1"], follower


def followers_of(leader: SimulatedNode) -> list[SimulatedNode]:
    return [node for node in leader.cluster.nodes.values() if node is not leader]


# ---------------------------------------------------------------------- growing and shrinking


@pytest.mark.parametrize("limits", [None, EARLY], ids=["from the log", "from a snapshot"])
def test_a_cluster_grows_from_one_to_five_and_shrinks_to_three(limits: SnapshotSettings | None) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        operator = Operator(cluster)
        async with writing(cluster):
            for node_id in ("z1", "a1", "a2", "z2"):
                await operator.add(node_id)
                leader = await cluster.elected()
                leader.crash(cluster.rng)
                await leader.start()
            assert len(cluster.members.current.voters) == 5
            first = await cluster.elected()
            await operator.remove(first.id)
            await operator.exited(first.id)
            second = followers_of(await cluster.elected())[0]
            await operator.remove(second.id)
            await operator.exited(second.id)
        assert (cluster.installs >= 4) == (limits is not None)
        await check_healthy(cluster, *{"n1", "z1", "a1", "a2", "z2"} - {first.id, second.id})

    simulate(scenario, size=1, limits=limits)


def test_an_unreachable_learner_does_not_stop_a_single_voter() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        operator, node = Operator(cluster), await cluster.elected()
        assert_accepted(await operator.request_add("n1", "z1"))
        await cluster.write("n1", b"with a learner")
        node.crash()
        await node.start()
        await cluster.write("n1", b"after a restart")
        await operator.remove("z1")
        await check_healthy(cluster, "n1")

    simulate(scenario, size=1)


def test_a_lagging_learner_is_promoted_only_when_it_keeps_up() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        operator, leader = Operator(cluster), await cluster.elected()
        cluster.network.slow[leader.id, "z1"] = (0.8, 0.8)
        async with writing(cluster):
            assert_accepted(await operator.request_add(leader.id, "z1"))
            learner = operator.set_up("z1")
            await learner.start()
            await cluster.until(lambda: learner.begun and "z1" in learner.running.machine.learners())
            await asyncio.sleep(3.0)
            assert "z1" in cluster.members.current.learners
            cluster.network.heal()
            await operator.promoted(learner)
        await check_healthy(cluster, "n1", "n2", "n3", "z1")

    simulate(scenario)


# ---------------------------------------------------------------------- one change at a time


def test_two_additions_during_a_partition_do_not_create_a_second_quorum() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        operator, leader = Operator(cluster), await cluster.elected()
        others = [node.id for node in followers_of(leader)]
        for node_id in ("a1", "a2"):
            await operator.set_up(node_id).start()
        before = leader.core.state.last_index

        def partition_at_first_change(sender: str, receiver: str, message: Message) -> bool:
            if message["type"] == "append_entries" and leader.core.state.last_index > before:
                cluster.network.filters.clear()
                cluster.partition(leader.id, "a1", "a2")
            return True

        cluster.network.filters.append(partition_at_first_change)
        requests = asyncio.gather(operator.request_add(leader.id, "a1"), operator.request_add(leader.id, "a2"))
        await cluster.until(lambda: bool(cluster.network.blocked))
        assert await attempt(cluster.write(leader.id, b"in the minority", seconds=2.0)) is None
        await cluster.write(others[0], b"in the majority")
        assert await requests == [None, None]
        cluster.network.heal()
        for node_id in ("a1", "a2"):
            cluster.decommission(node_id)
        await check_healthy(cluster, "n1", "n2", "n3")

    simulate(scenario)


def test_only_one_of_two_simultaneous_removals_succeeds() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        operator, leader = Operator(cluster), await cluster.elected()
        await cluster.until(cluster.settled)
        first, second = (node.id for node in followers_of(leader))
        outcomes = await asyncio.gather(*(operator.request_remove(leader.id, name) for name in (first, second)))
        assert [outcome and outcome.code for outcome in outcomes] == ["", "CONFLICT"]
        await operator.exited(first)
        await check_healthy(cluster, leader.id, second)

    simulate(scenario)


@pytest.mark.parametrize("remove_leader", [False, True], ids=["follower", "leader"])
def test_retries_of_conflicting_requests_do_not_delay_the_current_change(remove_leader: bool) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        operator, leader = Operator(cluster), await cluster.elected()
        cluster.network.latency_s = (0.05, 0.05)
        through, other = followers_of(leader)
        removed = leader if remove_leader else other

        async def retry_until_added(node_id: str) -> None:
            async def retry() -> None:
                while node_id not in cluster.members.current.ids:
                    await operator.request_add(through.id, node_id)
                    await asyncio.sleep(0.01)

            retrying = [cluster.spawn(retry()) for _ in range(16)]
            await cluster.until(lambda: all(task.done() for task in retrying), what=f"{node_id} is added")

        await cluster.until(cluster.settled)
        cluster.spawn(operator.request_remove(through.id, removed.id))
        await asyncio.sleep(0.001)  # the retries queue up behind the removal
        await retry_until_added("z1")  # needs the drop
        await operator.set_up("z1").start()
        await retry_until_added("z2")  # needs the promotion

    simulate(scenario)


def test_a_restart_does_not_put_an_uncommitted_removal_into_effect() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader, follower = await two_voters(cluster)
        before = leader.core.state.last_index
        cluster.network.filters.append(lambda sender, receiver, message: not message.get("entries"))
        cluster.spawn(Operator(cluster).request_remove(leader.id, follower.id))
        await cluster.until(lambda: leader.disk.records[-1][1] > before)
        leader.crash()
        cluster.partition(leader.id)
        cluster.network.filters.clear()
        await leader.start()
        with pytest.raises(Unavailable):
            await cluster.write(leader.id, b"alone", seconds=3.0)
        cluster.network.heal()
        await Operator(cluster).exited(follower.id)  # the longer log wins, so the removal is committed now
        await check_healthy(cluster, leader.id)

    simulate(scenario, size=1)


def test_a_single_voter_that_restarts_during_a_promotion_does_not_continue_alone() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        operator, node = Operator(cluster), await cluster.elected()

        def kill_at_promotion(node_id: str, members: Members) -> None:
            if "z1" in members.voters:
                cluster.partition("n1")
                node.kill()

        cluster.members.watchers.append(kill_at_promotion)
        assert_accepted(await operator.request_add("n1", "z1"))
        await operator.set_up("z1").start()
        await cluster.until(lambda: node.replica is None)
        assert node.disk.commit_index < cluster.members.current.index <= node.disk.records[-1][1]
        await node.start()
        await cluster.until(lambda: "z1" in node.running.machine.members())
        with pytest.raises((Unavailable, OutcomeUnknown)):
            await cluster.write("n1", b"alone", seconds=3.0)
        cluster.network.heal()
        await check_healthy(cluster, "n1", "z1")

    simulate(scenario, size=1)


# ---------------------------------------------------------------------- removing a leader


async def crash_removed_leader(cluster: SimulatedCluster, *, longer_log: bool) -> None:
    """Remove the leader of two voters, and crash it before the follower learns that the removal is committed."""
    operator, (leader, follower) = Operator(cluster), await two_voters(cluster)

    def silence(node_id: str, members: Members) -> None:
        cluster.members.watchers.clear()
        cluster.network.filters.append(lambda sender, receiver, message: sender != leader.id)

    cluster.members.watchers.append(silence)
    assert_accepted(await operator.request_remove(leader.id, leader.id))
    if longer_log:
        leader.core.proposal_queue.append_empty()  # as for a lease that expires
    removal = cluster.members.current.index
    await cluster.until(
        lambda: leader.core.snapshots.writer.snapshot.index >= removal, what="the removal is in its snapshot"
    )
    leader.crash()
    assert follower.core.state.commit_index < removal == follower.core.state.last_index
    assert (leader.disk.records[-1][1] > removal) == longer_log
    cluster.network.filters.clear()
    cluster.network.latency_s = (0.05, 0.1)  # the member lists arrive before an election can end
    await leader.start()
    await operator.exited(leader.id)
    await check_healthy(cluster, follower.id)


def test_a_removed_leader_votes_for_the_follower_that_missed_the_commit() -> None:
    simulate(lambda cluster: crash_removed_leader(cluster, longer_log=False), size=1)


def test_removed_leader_with_the_longest_log_is_elected_then_exits() -> None:
    simulate(lambda cluster: crash_removed_leader(cluster, longer_log=True), size=1)


def test_a_leader_that_is_added_again_after_its_own_drop_is_promoted() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        operator, leader = Operator(cluster), await cluster.elected()
        await cluster.until(cluster.settled)
        leaving, other = followers_of(leader)
        assert_accepted(await operator.request_remove(leader.id, leaving.id))
        removal = cluster.members.current.index

        def only_leaving_node_wins(sender: str, receiver: str, message: Message) -> bool:
            is_drop = sender == leader.id and receiver == other.id and bool(message.get("entries"))
            return not is_drop and (message["type"] != "pre_vote" or sender == leaving.id)

        await cluster.until(cluster.settled)
        cluster.network.filters.append(only_leaving_node_wins)
        await cluster.until(lambda: leaving.core.state.last_index > removal, what="it has the entry that drops it")
        leader.crash()
        await leader.start()
        cluster.network.latency_s = (0.00001, 0.00001)  # the request is faster than the tick that disconnects the node
        add = partial(operator.request_add, other.id, leaving.id)
        assert_accepted(await add() or await add())  # the first outcome is unknown if the leader is disconnected
        assert leaving.id in cluster.leaders.values()
        cluster.network.filters.clear()
        await operator.promoted(leaving)
        await check_healthy(cluster, "n1", "n2", "n3")

    simulate(scenario)


# ---------------------------------------------------------------------- nodes with outdated member lists


@pytest.mark.parametrize("added", [("a1", "a2"), ("z1", "z2")], ids=["it dials", "it is dialed"])
def test_a_member_that_knows_no_current_member_catches_up(added: tuple[str, str]) -> None:
    simulate(lambda cluster: sleep_through_changes(cluster, added))


def test_a_member_that_knows_no_current_member_is_needed_for_an_election() -> None:
    simulate(lambda cluster: sleep_through_changes(cluster, ("a1", "z1"), lose_leader=True))


async def sleep_through_changes(cluster: SimulatedCluster, added: tuple[str, str], lose_leader: bool = False) -> None:
    operator = Operator(cluster)
    await cluster.elected()
    cluster["n3"].crash()
    await cluster.elected()
    for node_id in added:
        await operator.add(node_id)
    for node_id in ("n1", "n2"):
        await operator.remove(node_id)
        await operator.exited(node_id)
    leader = await cluster.elected()
    if lose_leader:
        leader.crash()
    await cluster["n3"].start()
    await cluster.until(lambda: cluster["n3"].running.machine.member_ids() == cluster.members.current.ids)
    await cluster.write("n3", b"awake")
    await leader.restart()
    await check_healthy(cluster, "n3", *added)


def test_a_node_that_was_removed_while_stopped_exits_after_every_start() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        operator, leader = Operator(cluster), await cluster.elected()
        stopped, other = followers_of(leader)
        stopped.crash()
        await operator.remove(stopped.id)
        term = leader.core.state.term
        for _ in range(2):
            await cluster.commission(stopped.id).start()
            await operator.exited(stopped.id)
        assert (cluster.leader(), leader.core.state.term) == (leader, term)
        await check_healthy(cluster, leader.id, other.id)

    simulate(scenario)


def test_a_learner_that_is_cut_off_before_it_has_the_log_does_not_exit_as_removed() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        operator, leader = Operator(cluster), await cluster.elected()
        assert_accepted(await operator.request_add(leader.id, "z1"))
        learner = operator.set_up("z1")
        await learner.start()
        await cluster.until(lambda: bool(learner.disk.records))
        cluster.partition("z1")
        await asyncio.sleep(2 * REMOVED_AFTER_S)
        assert "z1" not in learner.running.machine.member_ids()
        cluster.network.heal()
        await operator.promoted(learner)
        await asyncio.sleep(REMOVED_AFTER_S)
        assert learner in cluster.alive
        await check_healthy(cluster, "n1", "n2", "n3", "z1")

    simulate(scenario)


@pytest.mark.parametrize("node_id", ["z1", "n2"], ids=["new ID", "initial ID"])
def test_a_learner_of_an_upgraded_cluster_exits_if_it_is_removed_before_it_has_the_log(node_id: str) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        cluster.begin_at_level(1)
        await cluster.start()
        await cluster.until(lambda: cluster["n1"].running.ready)
        operator = Operator(cluster)
        await operator.remove("n2")
        await operator.exited("n2")
        assert_accepted(await operator.request_add("n1", node_id))
        learner = operator.set_up(node_id)
        await learner.start()
        await cluster.until(lambda: bool(learner.disk.records))
        cluster.partition(node_id)
        await operator.remove(node_id)
        await asyncio.sleep(REQUEST_S)  # until no member is still trying to reach it
        cluster.network.heal()
        assert learner.running.machine.feature_level == 1
        await operator.exited(node_id)

    simulate(scenario, start=False)


@pytest.mark.parametrize("wipe", [True, False], ids=["empty disk", "old disk"])
def test_a_removed_id_is_added_again(wipe: bool) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        operator = Operator(cluster)
        async with writing(cluster):
            await operator.remove("n2")
            await operator.exited("n2")
            assert_accepted(await operator.request_add("n1", "n2"))
            node = operator.set_up("n2") if wipe else cluster.commission("n2")
            await node.start()
            await cluster.until(lambda: cluster.members.current.voters.get("n2") == node.incarnation)
        cluster["n1"].crash()
        await cluster.elected()
        await cluster.write("n3", b"needs the added node")
        await cluster["n1"].start()
        await check_healthy(cluster, "n1", "n2", "n3")

    simulate(scenario)


def test_a_removed_disk_exits_after_its_id_was_added_with_another_one() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        operator, node = Operator(cluster), cluster["n2"]
        await cluster.elected()
        node.crash()
        old = node.disk, node.incarnation
        await operator.remove("n2")
        await operator.add("n2")
        node.crash()
        new, (node.disk, node.incarnation) = (node.disk, node.incarnation), old
        await node.start()
        await operator.exited("n2")
        node.disk, node.incarnation = new
        await cluster.commission("n2").start()
        await check_healthy(cluster, "n1", "n2", "n3")

    simulate(scenario)


def test_a_node_that_joins_by_a_list_from_before_its_removal_is_promoted() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        operator = Operator(cluster)
        cluster.partition("n1")
        await operator.remove("n2")
        await operator.exited("n2")
        assert_accepted(await operator.request_add("n3", "n2"))
        node = operator.set_up("n2")
        cluster.network.blocked -= {("n1", "n2"), ("n2", "n1")}
        await node.start()
        await cluster.until(lambda: cluster.members.current.voters.get("n2") == node.incarnation)
        assert node.disk.joined_index < cluster.members.lists[1].index
        cluster.network.heal()
        await check_healthy(cluster, "n1", "n2", "n3", "n4", "n5")

    simulate(scenario, size=5)
