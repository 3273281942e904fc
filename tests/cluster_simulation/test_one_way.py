"""A link fails for a minute, in one direction or between two nodes only.

The remaining majority continues without a pause or repeated elections, and the affected node rejoins.
"""

import asyncio

import pytest

from tests.cluster_simulation.harness.cluster import SimulatedCluster, attempt, simulate

CUT_S = 60.0
# An isolated leader steps down after one election timeout, and its followers wait for another timeout.
WITHOUT_A_LEADER_S = 3.0
TERMS = 3  # allows for split votes


@pytest.mark.parametrize("hears", [False, True], ids=["hears nobody", "is heard by nobody"])
@pytest.mark.parametrize("leads", [True, False], ids=["leader", "follower"])
@pytest.mark.slow
def test_majority_keeps_serving_during_a_one_way_partition(leads: bool, hears: bool) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        victim = leader.id if leads else next(node_id for node_id in cluster.ids if node_id != leader.id)
        others = [node_id for node_id in cluster.ids if node_id != victim]
        term = leader.core.state.term
        for other in others:
            cluster.network.block(*((victim, other) if hears else (other, victim)))
        ends_at = cluster.loop.now + CUT_S
        await cluster.elected(others, seconds=WITHOUT_A_LEADER_S)
        number = 0
        while cluster.loop.now < ends_at:
            number += 1
            outcome = await attempt(cluster.write(others[number % 2], b"w%d" % number, seconds=WITHOUT_A_LEADER_S))
            assert outcome is not None, f"no node accepts writes after {CUT_S - (ends_at - cluster.loop.now):.1f} s"
            await cluster.read(others[0], seconds=WITHOUT_A_LEADER_S)
            await asyncio.sleep(2.0)
        cluster.network.heal()
        await cluster.write(victim, b"last")
        await cluster.until(cluster.settled, what="the node is as far as the others")
        assert cluster[victim].core.state.term - term <= TERMS, "the affected node caused too many elections"
        cluster.check_log()

    simulate(scenario)


def test_follower_cut_off_from_the_leader_causes_no_election() -> None:
    """The follower keeps requesting pre-votes, which the third node denies because it has a leader."""

    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        victim, third = (node_id for node_id in cluster.ids if node_id != leader.id)
        term = leader.core.state.term
        cluster.network.block(leader.id, victim)
        cluster.network.block(victim, leader.id)
        await asyncio.sleep(10)  # no writes, so its log stays up to date
        assert (leader.core.is_active_leader(), leader.core.state.term) == (True, term)
        for number in range(5):
            await cluster.write(third, b"w%d" % number, seconds=WITHOUT_A_LEADER_S)
        cluster.network.heal()
        await cluster.write(victim, b"last")
        await cluster.until(cluster.settled, what="the node is as far as the others")
        assert leader.core.state.term == term
        cluster.check_log()

    simulate(scenario)
