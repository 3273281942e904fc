"""The leader raises the feature level as far as the members allow. Below the lowest served level, nodes refuse work."""

import asyncio

import pytest

from runstate_cluster.node import Unavailable
from runstate_statemachine.schema.log_entry import FEATURE_LEVEL, LOWEST_SERVED_LEVEL
from tests.cluster_simulation.harness.cluster import simulate
from tests.cluster_simulation.seeds import EARLY, storm
from tests.tiers import seeds


def levels(cluster):
    return {node.running.machine.feature_level for node in cluster.alive}


async def wait_for_level(cluster, level):
    await cluster.until(lambda: levels(cluster) == {level} and all(node.running.ready for node in cluster.alive))


async def restart(node, max_feature_level):
    await node.stop()
    node.max_feature_level = max_feature_level
    await node.start()


@pytest.mark.parametrize("level", [1, LOWEST_SERVED_LEVEL - 1, LOWEST_SERVED_LEVEL])
def test_a_member_that_is_down_holds_back_only_the_levels_above_the_lowest_served(level):
    async def scenario(cluster):
        cluster.begin_at_level(level)
        for node_id in ("n1", "n2"):
            await cluster[node_id].start()
        await wait_for_level(cluster, LOWEST_SERVED_LEVEL)
        assert not (await cluster.write("n1", b"after")).code
        await asyncio.sleep(10)
        assert levels(cluster) == {LOWEST_SERVED_LEVEL}
        await cluster["n3"].start()
        await wait_for_level(cluster, FEATURE_LEVEL)

    simulate(scenario, start=False)


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_the_option_of_one_node_holds_the_level_until_it_is_removed_and_never_lowers_it(role):
    async def scenario(cluster):
        cluster.begin_at_level(LOWEST_SERVED_LEVEL)
        cluster["n1"].max_feature_level = LOWEST_SERVED_LEVEL
        await cluster.start()
        await wait_for_level(cluster, LOWEST_SERVED_LEVEL)
        await cluster["n1"].running.transfer("n1" if role == "leader" else "n2", cluster.loop.time() + 5)
        await asyncio.sleep(10)
        assert levels(cluster) == {LOWEST_SERVED_LEVEL}

        await restart(cluster["n1"], 0)
        await wait_for_level(cluster, FEATURE_LEVEL)
        await restart(cluster["n1"], LOWEST_SERVED_LEVEL)
        await wait_for_level(cluster, FEATURE_LEVEL)
        assert not (await cluster.write("n1", b"after")).code

    simulate(scenario, start=False)


def test_upgraded_nodes_serve_nothing_while_a_release_below_the_lowest_served_level_is_connected():
    async def scenario(cluster):
        cluster.begin_at_level(5)
        cluster["n3"].max_feature_level = 5
        for node_id in ("n3", "n1"):  # so that no majority forms without the older release
            await cluster[node_id].start()
        await asyncio.sleep(10)
        assert levels(cluster) == {5}
        assert not cluster["n1"].running.ready
        with pytest.raises(Unavailable, match="data is at feature level 5"):
            await cluster.write("n1", b"early")

        await restart(cluster["n3"], 0)
        await wait_for_level(cluster, LOWEST_SERVED_LEVEL)

    simulate(scenario, start=False)


def test_a_leader_that_has_lost_its_older_followers_leaves_them_no_raise():
    async def scenario(cluster):
        cluster.begin_at_level(5)
        for node in cluster.nodes.values():
            node.max_feature_level = 5
        await cluster.start()
        leader = await cluster.elected()
        await asyncio.sleep(1)
        leader.core.level_raiser._own_level = FEATURE_LEVEL
        last_index = leader.core.state.last_index
        for node in cluster.nodes.values():
            if node is not leader:
                node.crash()
        await asyncio.sleep(10)
        assert leader.core.state.last_index == last_index

    simulate(scenario, start=False)


@seeds(range(1, 9))
def test_old_data_reaches_the_highest_level_under_random_faults(seed):
    async def scenario(cluster):
        cluster.begin_at_level(seed)
        await cluster.start()
        await storm(cluster)
        await wait_for_level(cluster, FEATURE_LEVEL)

    simulate(scenario, seed=seed, limits=EARLY, start=False)
