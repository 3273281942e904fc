"""Process and network faults. Each fault is a generator that injects the fault, yields, and heals it.

The seed determines the schedule. Each fault has its own random generator for choosing targets.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from chaos.disk_faults import NEED_DISKS
from chaos.field import FAULTS, Field, fault
from chaos.harness.cluster import Node
from chaos.nodes import BreakableCluster
from chaos.proxy import Way

__all__ = ["FAULTS", "NEED_DISKS"]

# ---------------------------------------------------------------------- processes


@contextmanager
def _killed(cluster: BreakableCluster, nodes: Sequence[Node]) -> Iterator[None]:
    for node in nodes:
        node.program.kill()
    yield
    for node in nodes:
        node.start()


@fault
def leader_killed(context: Field) -> Iterator[None]:
    with _killed(context.cluster, [context.leader]):
        yield


@fault
def follower_killed(context: Field) -> Iterator[None]:
    with _killed(context.cluster, [context.follower]):
        yield


@fault
def two_killed(context: Field) -> Iterator[None]:
    with _killed(context.cluster, context.rng.sample(context.cluster.nodes, 2)):
        yield


@fault
def all_killed(context: Field) -> Iterator[None]:
    with _killed(context.cluster, context.cluster.nodes):
        yield


@fault
def leader_paused(context: Field) -> Iterator[None]:
    """Pause the leader. When it resumes, it still considers itself the leader."""
    program = context.leader.program
    program.pause()
    yield
    program.resume()


@fault
def rolling_restart(context: Field) -> Iterator[None]:
    for node in context.cluster.nodes:
        assert node.program.terminate() == 0, node.program.last_words()
        context.cluster.restart([node])
    yield


@fault
def leadership_transferred(context: Field) -> Iterator[None]:
    for _ in range(4):
        asked = context.rng.choice(context.cluster.nodes)
        asked.operate("POST", "/cluster/transfer", {"nodeId": context.follower.id})
    yield


@fault
def worker_killed(context: Field) -> Iterator[None]:
    for _ in range(2):
        context.workers.replace(context.workers.pick())
    yield


@fault
def worker_paused(context: Field) -> Iterator[None]:
    """Pause a worker, usually for longer than its leases."""
    program = context.workers.pick()
    program.pause()
    yield
    program.resume()


# ---------------------------------------------------------------------- network


@contextmanager
def _cut(channels: Sequence[Way]) -> Iterator[None]:
    for channel in channels:
        channel.cut()
    yield
    for channel in channels:
        channel.mend()


@fault
def leader_cut_off(context: Field) -> Iterator[None]:
    """Partition the leader from its peers. Clients can still reach it."""
    leader = context.leader
    with _cut([*context.cluster.ways_from(leader), *context.cluster.ways_to(leader)]):
        yield


@fault
def leader_not_heard(context: Field) -> Iterator[None]:
    """Block the leader's outbound peer traffic only."""
    with _cut(context.cluster.ways_from(context.leader)):
        yield


@fault
def leader_deaf(context: Field) -> Iterator[None]:
    """Block the leader's inbound peer traffic only."""
    with _cut(context.cluster.ways_to(context.leader)):
        yield


@fault
def two_apart(context: Field) -> Iterator[None]:
    """Partition two nodes from each other. Each still forms a quorum with the third."""
    one, other = context.rng.sample(context.cluster.nodes, 2)
    with _cut([context.cluster.way(one, other), context.cluster.way(other, one)]):
        yield


@fault
def slow_and_lossy_wires(context: Field) -> Iterator[None]:
    channels = [channel for node in context.cluster.nodes for channel in context.cluster.ways_from(node)]
    for channel in channels:
        channel.delay_s, channel.loss = context.rng.uniform(0.0, 0.03), context.rng.choice((0.0, 0.02, 0.05))
    yield
    for channel in channels:
        channel.mend()


@fault
def clients_cut_off(context: Field) -> Iterator[None]:
    """Partition the clients from the leader, which stays healthy."""
    with _cut(context.cluster.ways_of_clients(context.leader)):
        yield
