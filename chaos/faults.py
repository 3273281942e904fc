"""What is done to the processes of the cluster and its clients and to their wires, a function a fault: it breaks
something, and mends it at the end.

Which one comes when is a matter of the seed; a fault has dice of its own for what it leaves open.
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
def leader_killed(field: Field) -> Iterator[None]:
    with _killed(field.cluster, [field.leader]):
        yield


@fault
def follower_killed(field: Field) -> Iterator[None]:
    with _killed(field.cluster, [field.follower]):
        yield


@fault
def two_killed(field: Field) -> Iterator[None]:
    with _killed(field.cluster, field.dice.sample(field.cluster.nodes, 2)):
        yield


@fault
def all_killed(field: Field) -> Iterator[None]:
    with _killed(field.cluster, field.cluster.nodes):
        yield


@fault
def leader_paused(field: Field) -> Iterator[None]:
    """It comes back and believes to lead still."""
    program = field.leader.program
    program.pause()
    yield
    program.resume()


@fault
def rolling_restart(field: Field) -> Iterator[None]:
    for node in field.cluster.nodes:
        assert node.program.terminate() == 0, node.program.last_words()
        field.cluster.restart([node])
    yield


@fault
def leadership_transferred(field: Field) -> Iterator[None]:
    for _ in range(4):
        asked = field.dice.choice(field.cluster.nodes)
        asked.operate("POST", "/cluster/transfer", {"nodeId": field.follower.id})
    yield


@fault
def worker_killed(field: Field) -> Iterator[None]:
    for _ in range(2):
        field.crew.replace(field.crew.pick())
    yield


@fault
def worker_paused(field: Field) -> Iterator[None]:
    """For longer than its leases, as a rule."""
    program = field.crew.pick()
    program.pause()
    yield
    program.resume()


# ---------------------------------------------------------------------- wires


@contextmanager
def _cut(ways: Sequence[Way]) -> Iterator[None]:
    for way in ways:
        way.cut()
    yield
    for way in ways:
        way.mend()


@fault
def leader_cut_off(field: Field) -> Iterator[None]:
    """Clients still reach it."""
    leader = field.leader
    with _cut([*field.cluster.ways_from(leader), *field.cluster.ways_to(leader)]):
        yield


@fault
def leader_not_heard(field: Field) -> Iterator[None]:
    """One way alone: it hears the others."""
    with _cut(field.cluster.ways_from(field.leader)):
        yield


@fault
def leader_deaf(field: Field) -> Iterator[None]:
    """The other way alone: all hear it."""
    with _cut(field.cluster.ways_to(field.leader)):
        yield


@fault
def two_apart(field: Field) -> Iterator[None]:
    """Two do not hear each other, and each is in a majority with the third."""
    one, other = field.dice.sample(field.cluster.nodes, 2)
    with _cut([field.cluster.way(one, other), field.cluster.way(other, one)]):
        yield


@fault
def slow_and_lossy_wires(field: Field) -> Iterator[None]:
    ways = [way for node in field.cluster.nodes for way in field.cluster.ways_from(node)]
    for way in ways:
        way.delay_s, way.loss = field.dice.uniform(0.0, 0.03), field.dice.choice((0.0, 0.02, 0.05))
    yield
    for way in ways:
        way.mend()


@fault
def clients_cut_off(field: Field) -> Iterator[None]:
    """From one node, which is well."""
    with _cut(field.cluster.ways_of_clients(field.leader)):
        yield
