"""Elections: pre-vote, leader stickiness, one vote per term and check-quorum."""

import asyncio

import pytest

from runstate_cluster.raft.messages import AppendResponse, PreVote, PreVoteResponse, RequestVote, TimeoutNow, Vote
from runstate_cluster.raft.state import Role
from tests.cluster_simulation.harness.cluster import ELECTION_TIMEOUT_MS, SimulatedCluster, simulate
from tests.cluster_simulation.harness.single_node import INCARNATIONS, SingleNode, alone, command

SHORTEST_S, LONGEST_S = (ms / 1000 for ms in ELECTION_TIMEOUT_MS)


def request(term: int, last_index: int = 99, last_term: int = 9, transfer: int = 0) -> RequestVote:
    return RequestVote(term, last_index, last_term, INCARNATIONS["n2"], transfer)


def support(term: int, last_index: int = 99, last_term: int = 9, incarnation: int = INCARNATIONS["n2"]) -> PreVote:
    return PreVote(term, 77, last_index, last_term, incarnation)


# ---------------------------------------------------------------------- pre-vote


def test_a_pre_vote_changes_no_state() -> None:
    """F10: no pre-vote."""

    async def scenario(node: SingleNode) -> None:
        engine, deadline, syncs = node.core.state, node.core.election.deadline, node.disk.syncs
        answer = await node.answer("n2", support(50), PreVoteResponse)
        assert (answer.term, answer.nonce, answer.granted) == (1, 77, True)
        assert (engine.term, engine.voted_for, node.core.election.deadline) == (1, None, deadline)
        assert node.disk.syncs == syncs

    alone(scenario)


@pytest.mark.parametrize(
    ("frame", "granted"),
    [
        (support(4), True),
        (support(3), False),  # not above this node's term
        (support(4, last_index=1, last_term=3), False),  # a shorter log
        (support(4, last_index=99, last_term=2), False),  # a log that ends in an earlier term
        (support(4, last_index=2, last_term=3), True),
        (support(4, incarnation=4711), True),  # an unlisted disk may be in a later member list
    ],
)
def test_pre_vote_follows_the_voting_rules(frame: PreVote, granted: bool) -> None:
    async def scenario(node: SingleNode) -> None:
        await node.tell("n3", node.append(3, (1, 1), [(3, command("x"))]))
        node.core.election._heard_at = float("-inf")
        assert (await node.answer("n2", frame, PreVoteResponse)).granted is granted

    alone(scenario)


def test_follower_with_a_live_leader_denies_votes_and_keeps_its_term() -> None:
    """F10: no stickiness of followers."""

    async def scenario(node: SingleNode) -> None:
        await node.tell("n3", node.append(3, (1, 1), []))
        await asyncio.sleep(SHORTEST_S * 0.9)
        node.take()
        assert not (await node.answer("n2", support(9), PreVoteResponse)).granted
        vote = await node.answer("n2", request(9), Vote)
        assert (vote.granted, vote.term, node.core.state.leader_id) == (False, 3, "n3")
        assert (await node.answer("n2", request(9, transfer=5), Vote)).granted

    alone(scenario)


def test_leader_with_a_quorum_denies_votes_and_keeps_its_term() -> None:
    """F10: no stickiness of the leader."""

    async def scenario(node: SingleNode) -> None:
        term = await node.lead()
        assert not (await node.answer("n3", PreVote(term + 5, 7, 99, 99, 1003), PreVoteResponse)).granted
        assert not (await node.answer("n3", RequestVote(term + 5, 99, 99, 1003, 0), Vote)).granted
        assert node.core.state.is_leader
        assert (await node.answer("n3", RequestVote(term + 5, 99, 99, 1003, 8), Vote)).granted
        assert not node.core.state.is_leader

    alone(scenario)


def test_ignores_responses_to_an_earlier_pre_vote() -> None:
    async def scenario(node: SingleNode) -> None:
        election = node.core.election
        while not election._pre_vote_nonce:
            await asyncio.sleep(0.01)
        node.give("n2", PreVoteResponse(1, election._pre_vote_nonce + 1, True, INCARNATIONS["n2"]))
        node.give("n2", PreVoteResponse(1, election._pre_vote_nonce, False, INCARNATIONS["n2"]))
        assert node.core.state.term == 1
        node.give("n2", PreVoteResponse(1, election._pre_vote_nonce, True, INCARNATIONS["n2"]))
        assert (node.core.state.term, node.core.state.role) == (2, Role.CANDIDATE)

    alone(scenario)


def test_rejoining_node_does_not_depose_the_leader() -> None:
    """F10: no pre-vote: a node that comes back unseats the leader."""

    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        term = leader.core.state.term
        away = next(node for node in cluster.nodes.values() if node is not leader)
        cluster.network.isolate(away.id)
        await asyncio.sleep(10)
        assert away.core.state.term == term
        cluster.network.heal()
        await cluster.write(away.id, b"x")
        await cluster.until(cluster.settled)
        assert leader.core.state.is_leader
        assert leader.core.state.term == term

    simulate(scenario)


# ---------------------------------------------------------------------- votes and leaders


def test_votes_for_one_candidate_per_term() -> None:
    async def scenario(node: SingleNode) -> None:
        assert (await node.answer("n2", request(5), Vote)).granted
        assert (await node.answer("n2", request(5), Vote)).granted
        assert not (await node.answer("n3", RequestVote(5, 99, 9, 1003, 0), Vote)).granted
        assert (await node.answer("n3", RequestVote(6, 99, 9, 1003, 0), Vote)).granted

    alone(scenario)


def test_node_votes_before_it_learns_of_its_promotion() -> None:
    """Otherwise a newly admitted node and one other, a majority of three, could not elect a leader."""

    async def scenario(node: SingleNode) -> None:
        node.core.quorum.incarnation = 4711
        vote = await node.answer("n2", request(5), Vote)
        assert (vote.granted, vote.incarnation) == (True, 4711)

    alone(scenario)


def test_requests_votes_only_after_its_own_vote_is_durable() -> None:
    async def scenario(node: SingleNode) -> None:
        while not node.core.election._pre_vote_nonce:
            await asyncio.sleep(0.01)
        node.take()
        node.give("n2", PreVoteResponse(1, node.core.election._pre_vote_nonce, True, INCARNATIONS["n2"]))
        assert node.take() == []
        await node.turn()
        assert (node.disk.term, node.disk.vote) == (2, "n1")
        assert [(to, frame.term) for to, frame in node.take() if isinstance(frame, RequestVote)] == [
            ("n2", 2),
            ("n3", 2),
        ]

    alone(scenario)


def test_leader_without_a_quorum_steps_down_within_an_election_timeout() -> None:
    """F10: a deposed leader believes for 30 s."""

    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        await asyncio.sleep(2)
        cluster.network.isolate(leader.id)
        begun = cluster.loop.now
        await cluster.until(lambda: not leader.core.state.is_leader)
        assert SHORTEST_S < cluster.loop.now - begun < LONGEST_S + 0.2
        assert leader.core.state.leader_id is None

    simulate(scenario)


def test_leader_continues_with_one_of_two_followers() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        next(node for node in cluster.nodes.values() if node is not leader).crash()
        for number in range(20):
            await cluster.write(leader.id, b"w%d" % number)
            await asyncio.sleep(0.3)
        assert leader.core.is_active_leader()

    simulate(scenario)


def test_a_single_node_elects_itself_at_once() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        begun = cluster.loop.now
        await cluster.write("n1", b"x")
        assert cluster.loop.now - begun < 0.01
        assert await cluster.read("n1") == 3

    simulate(scenario, size=1)


def test_unlisted_disk_replicates_but_does_not_count_for_quorum() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        cluster["n3"].crash()
        cluster["n3"].incarnation = 4711
        await cluster["n3"].start()
        await cluster.elected(among=["n1", "n2"])
        await cluster.write("n1", b"x")
        await cluster.write("n3", b"through it")
        await cluster.until(cluster.settled)
        cluster["n2"].crash()
        begun = cluster.loop.now
        with pytest.raises(Exception, match="timed out"):
            await cluster.write("n1", b"no majority", seconds=5.0)
        assert cluster.loop.now > begun + 4.9
        assert not cluster["n3"].core.is_active_leader()

    simulate(scenario)


# ---------------------------------------------------------------------- wall clocks


def test_node_with_a_skewed_clock_campaigns_last() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        off, good = (node for node in cluster.nodes.values() if node is not leader)
        off.clocks.skew_ms = 3_600_000
        await asyncio.sleep(1)
        leader.crash()
        assert await cluster.elected() is good
        good.crash()
        await leader.start()
        leader.clocks.skew_ms = -3_600_000
        await cluster.elected()  # it campaigns when no other node can

    for seed in range(1, 6):
        simulate(scenario, seed=seed)


# ---------------------------------------------------------------------- transfer, at the target


def test_timeout_now_is_accepted_once_and_only_from_the_current_leader() -> None:
    async def scenario(node: SingleNode) -> None:
        await node.tell("n2", node.append(3, (1, 1), [(3, command("x"))]))
        for sender, frame in [
            ("n3", TimeoutNow(3, 8, 2)),  # not the leader
            ("n2", TimeoutNow(2, 8, 2)),  # of an earlier term
            ("n2", TimeoutNow(3, 8, 3)),  # this log is shorter
        ]:
            assert await node.tell(sender, frame) == []
        sent = await node.tell("n2", TimeoutNow(3, 9, 2))
        assert [(to, frame.transfer) for to, frame in sent if isinstance(frame, RequestVote)] == [("n2", 9), ("n3", 9)]
        assert node.core.state.term == 4
        assert await node.tell("n2", TimeoutNow(3, 9, 2)) == []

    alone(scenario)


def test_transfer_target_campaigns_after_applying_committed_entries() -> None:
    """Under load, the request usually arrives with a new commit index. Dropping it would abort the transfer."""

    async def scenario(node: SingleNode) -> None:
        await node.tell("n2", node.append(3, (1, 1), [(3, command("x"))]))
        node.take()
        node.give("n2", node.append(3, (2, 3), [(3, command("y"))], commit=3, round=2))
        node.give("n2", TimeoutNow(3, 9, 3))
        assert node.core.state.applied_index < 3
        await node.turn()
        sent = node.take()
        assert [(to, frame.transfer) for to, frame in sent if isinstance(frame, RequestVote)] == [("n2", 9), ("n3", 9)]

    alone(scenario)


def test_pending_timeout_now_is_dropped_in_a_new_term() -> None:
    async def scenario(node: SingleNode) -> None:
        await node.tell("n2", node.append(3, (1, 1), [(3, command("x"))]))
        node.give("n2", node.append(3, (2, 3), [(3, command("y"))], commit=3, round=2))
        node.give("n2", TimeoutNow(3, 9, 3))
        node.give("n3", node.append(4, (1, 1), []))
        await node.turn()
        assert not [frame for _, frame in node.take() if isinstance(frame, RequestVote)]
        assert node.core.state.term == 4

    alone(scenario)


def test_higher_term_in_a_response_ends_a_candidacy() -> None:
    async def scenario(node: SingleNode) -> None:
        while not node.core.election._pre_vote_nonce:
            await asyncio.sleep(0.01)
        node.give("n2", PreVoteResponse(1, node.core.election._pre_vote_nonce, True, INCARNATIONS["n2"]))
        node.give("n3", Vote(8, False, INCARNATIONS["n3"], 0))
        assert (node.core.state.term, node.core.state.role) == (8, Role.FOLLOWER)
        node.give("n2", Vote(2, True, INCARNATIONS["n2"], 0))
        await node.turn()
        assert not node.core.state.is_leader
        node.give("n2", AppendResponse(7, 1, INCARNATIONS["n2"], True, 1, 2, 1, 0))
        assert node.core.state.term == 8

    alone(scenario)


def test_leader_elected_by_late_votes_ignores_its_pending_pre_vote() -> None:
    """The votes arrive after the candidate has started a new pre-vote, and the pre-vote responses arrive last.

    If the new leader campaigned again, its queued proposals would be both appended and resent, and so applied twice.
    """

    async def scenario(node: SingleNode) -> None:
        engine, election = node.core.state, node.core.election

        async def asked() -> int:
            while not (attempt := election._pre_vote_nonce):
                await asyncio.sleep(0.01)
            return attempt

        node.give("n2", PreVoteResponse(1, await asked(), True, INCARNATIONS["n2"]))
        assert (engine.term, engine.role) == (2, Role.CANDIDATE)
        late = await asked()
        node.give("n2", Vote(2, True, INCARNATIONS["n2"], node.clocks.wall_ms()))
        await node.turn()
        assert engine.is_leader
        call = asyncio.ensure_future(
            node.replica.propose(SimulatedCluster.operation(b"once"), urgent=False, deadline=node.clocks.now + 5)
        )
        node.core.proposal_queue.paused = True  # the proposal stays queued on the leader
        await node.turn()
        node.give("n2", PreVoteResponse(1, late, True, INCARNATIONS["n2"]))
        await node.turn()
        assert (engine.term, engine.role) == (2, Role.LEADER)
        node.core.proposal_queue.paused = False
        node.core.schedule()
        await node.turn()
        node.acknowledge("n2")
        await node.turn()
        assert call.result().status == 201

    alone(scenario)
