"""Process, network and load faults. Each fault is a generator that injects the fault, yields, and heals it.

The seed determines the schedule. Each fault has its own random generator for choosing targets.
"""

import sys
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, contextmanager

from chaos.harness.builds import tree_environ
from chaos.harness.cluster import Node
from chaos.harness.processes import Program
from chaos.harness.waiting import eventually
from chaos.injection import flood
from chaos.injection.disk_faults import DISK_SPACE_FAULTS
from chaos.injection.membership_faults import MEMBERSHIP_FAULTS
from chaos.injection.outages import cut, isolated, killed, silent
from chaos.injection.registry import FAULTS, FaultContext, fault
from chaos.testbed.waiting_clients import waiting_clients

__all__ = ["DISK_SPACE_FAULTS", "FAULTS", "MEMBERSHIP_FAULTS"]

STALL_SECONDS_MAX = 20.0  # generous for a loaded machine, but shorter than a long poll

# ---------------------------------------------------------------------- processes


@fault
def leader_killed(context: FaultContext) -> Iterator[None]:
    with killed([context.leader]):
        yield


@fault
def follower_killed(context: FaultContext) -> Iterator[None]:
    with killed([context.follower]):
        yield


@fault
def two_killed(context: FaultContext) -> Iterator[None]:
    with killed(context.rng.sample(context.cluster.nodes, 2)):
        yield


@fault
def all_killed(context: FaultContext) -> Iterator[None]:
    with killed(context.cluster.nodes):
        yield


@fault
def leader_paused(context: FaultContext) -> Iterator[None]:
    """Pause the leader. When it resumes, it still considers itself the leader."""
    program = context.leader.program
    program.pause()
    yield
    program.resume()


@fault
def rolling_restart(context: FaultContext) -> Iterator[None]:
    for node in context.cluster.nodes:
        assert node.program.terminate() == 0, node.program.log_tail()
        context.cluster.restart([node])
    yield


@fault
def leadership_transferred(context: FaultContext) -> Iterator[None]:
    for _ in range(4):
        asked = context.rng.choice(context.cluster.nodes)
        asked.operator_call("POST", "/cluster/transfer", {"nodeId": context.follower.id})
    yield


@fault
def worker_killed(context: FaultContext) -> Iterator[None]:
    for _ in range(2):
        context.workers.replace(context.workers.pick())
    yield


@fault
def worker_paused(context: FaultContext) -> Iterator[None]:
    """Pause a worker, usually for longer than its leases."""
    program = context.workers.pick()
    program.pause()
    yield
    program.resume()


# ---------------------------------------------------------------------- network


@contextmanager
def _checking_waits(context: FaultContext, node: Node, partition: AbstractContextManager[None]) -> Iterator[None]:
    """Start a partition, and check that clients which wait at the node get their results before it heals."""
    with waiting_clients(context.cluster, node) as end_waits, partition:
        seconds = end_waits()
        assert max(seconds.values()) < STALL_SECONDS_MAX, f"clients kept waiting at {node.id}, in seconds: {seconds}"
        yield


@fault
def leader_silent(context: FaultContext) -> Iterator[None]:
    """Drop all packets for the leader, as if its host had lost power."""
    leader = context.leader
    with _checking_waits(context, leader, silent(context.cluster, leader)):
        yield


@fault
def leader_cut_off(context: FaultContext) -> Iterator[None]:
    """Partition the leader from its peers. Clients can still reach it."""
    leader = context.leader
    with _checking_waits(context, leader, isolated(context.cluster, leader)):
        yield


@fault
def leader_not_heard(context: FaultContext) -> Iterator[None]:
    """Block the leader's outbound peer traffic only."""
    leader = context.leader
    with _checking_waits(context, leader, cut(context.cluster.channels_from(leader))):
        yield


@fault
def leader_deaf(context: FaultContext) -> Iterator[None]:
    """Block the leader's inbound peer traffic only."""
    leader = context.leader
    with _checking_waits(context, leader, cut(context.cluster.channels_to(leader))):
        yield


@fault
def two_apart(context: FaultContext) -> Iterator[None]:
    """Partition two nodes from each other. Each still forms a quorum with the third."""
    one, other = context.rng.sample(context.cluster.nodes, 2)
    channels = [context.cluster.channel(one, other), context.cluster.channel(other, one)]
    with _checking_waits(context, one, cut(channels)):
        yield


@fault
def slow_and_lossy_wires(context: FaultContext) -> Iterator[None]:
    channels = [channel for node in context.cluster.nodes for channel in context.cluster.channels_from(node)]
    for channel in channels:
        channel.delay_s, channel.loss = context.rng.uniform(0.0, 0.03), context.rng.choice((0.0, 0.02, 0.05))
    yield
    for channel in channels:
        channel.heal()


@fault
def clients_cut_off(context: FaultContext) -> Iterator[None]:
    """Partition the clients from the leader, which stays healthy."""
    with cut(context.cluster.client_channels(context.leader)):
        yield


@fault
def requests_stalled(context: FaultContext) -> Iterator[None]:
    """Delay some writes until after their clients have given up on them and retried."""
    for link in context.cluster.client_links:
        link.stalls = 0.25
    yield
    for link in context.cluster.client_links:
        link.stalls = 0.0


# ---------------------------------------------------------------------- load


@fault
def leader_overloaded(context: FaultContext) -> Iterator[None]:
    """Send the leader more new work than it can serve, from a space of its own, for longer than that space's leases."""
    cluster, leader = context.cluster, context.leader
    space = cluster.space(f"flood-{context.rng.getrandbits(32):x}")
    environ = {**tree_environ(), **space.environ(), "RUNSTATE_BASE_URL": leader.url}
    command = [sys.executable, "-m", flood.__name__]
    with closing(Program("flood", command, cluster.directory / "flood.log", environ=environ)) as program:
        eventually(lambda: flood.SHEDDING in program.output(), within_seconds=30, what=program.log_tail)
        time.sleep(flood.LEASE_SECONDS)
        yield
        assert program.terminate(60) == 0, program.log_tail()
