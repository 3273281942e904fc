"""Membership changes during crashes and partitions.

Each fault starts and ends with three voters, though not the same three. A removed node must exit by itself, even if it
was down or partitioned during its removal. It is then a spare, which a later fault adds again with an empty disk.
"""

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from chaos.harness import members
from chaos.harness.cluster import READY_SECONDS, Node
from chaos.harness.http import NO_RESPONSE
from chaos.harness.waiting import eventually
from chaos.injection.outages import cut, isolated, killed
from chaos.injection.registry import Fault, FaultContext, fault, fault_name

JOIN_SECONDS = 1.5  # about how long a running node takes to find the cluster and catch up
LEAVE_SECONDS = 1.2  # about how long a member is leaving

MEMBERSHIP_FAULTS: list[str] = []


def _membership_fault(act: Callable[[FaultContext], Iterator[None]]) -> Fault:
    MEMBERSHIP_FAULTS.append(fault_name(act))
    return fault(act)


def _empty_spare(context: FaultContext) -> Node:
    """Return a spare with an empty disk, configured with the current members."""
    node = context.rng.choice(context.cluster.spares)
    context.cluster.wipe(node)
    context.cluster.configure(node)
    return node


def _others(context: FaultContext, node: Node) -> list[Node]:
    return [other for other in context.cluster.nodes if other is not node]


def _remove_any(context: FaultContext) -> None:
    """Return from four voters to three."""
    context.cluster.wait_ready(context.cluster.nodes)
    node = context.rng.choice(context.cluster.nodes)
    members.remove(context.cluster, node)
    members.wait_for_exit(node)


def _begin_joining(context: FaultContext) -> Node:
    """Add a node, and return it at a random moment around its promotion."""
    node = _empty_spare(context)
    members.begin_add(context.cluster, node)
    node.start()
    eventually(node.readiness, within_seconds=READY_SECONDS, what=node.program.log_tail)
    time.sleep(context.rng.uniform(0.5, 1.0) * JOIN_SECONDS)
    return node


@_membership_fault
def leader_killed_while_adding(context: FaultContext) -> Iterator[None]:
    leader = context.leader
    _begin_joining(context)
    with killed([leader]):
        yield
    _remove_any(context)


@_membership_fault
def leader_deaf_while_adding(context: FaultContext) -> Iterator[None]:
    """Block the leader's inbound traffic, so that it cannot commit a promotion, and crash the joining node."""
    leader = context.leader
    joiner = _begin_joining(context)
    with cut(context.cluster.channels_to(leader)):
        joiner.program.kill()
        joiner.start()
        yield
    _remove_any(context)


@_membership_fault
def all_killed_while_removing(context: FaultContext) -> Iterator[None]:
    """Remove the leader or a follower, and kill every node while it is leaving."""
    cluster = context.cluster
    members.add(cluster, _empty_spare(context))
    node = context.rng.choice((context.leader, context.follower))
    members.remove(cluster, node, wait=False)
    time.sleep(context.rng.uniform(0.0, LEAVE_SECONDS))
    with killed([node, *cluster.nodes]):
        yield
    members.wait_for_exit(node)


@_membership_fault
def dead_leader_replaced(context: FaultContext) -> Iterator[None]:
    """Kill the leader, remove it and add another node. The dead node then returns with its disk."""
    cluster, dead, replacement = context.cluster, context.leader, _empty_spare(context)
    with killed([dead]):
        members.remove(cluster, dead, via=_others(context, dead))
        members.add(cluster, replacement)
        yield
    members.wait_for_exit(dead)


@_membership_fault
def conflicting_removals(context: FaultContext) -> Iterator[None]:
    """Partition the leader of four voters. It tries to remove a follower, while the majority removes it."""
    cluster = context.cluster
    members.add(cluster, _empty_spare(context))
    members.wait_for_agreement(cluster)
    leader = context.leader
    majority = _others(context, leader)
    path = f"/cluster/members/{context.rng.choice(majority).id}/remove"
    with isolated(cluster, leader), ThreadPoolExecutor() as threads:
        # The command would start only after the leader has stepped down, so this request bypasses it.
        attempt = threads.submit(leader.operator_call, "POST", path, {})
        members.remove(cluster, leader, via=majority)
        yield
        with suppress(*NO_RESPONSE):
            assert attempt.result().status >= 500, f"a partitioned leader decided on a removal: {attempt.result()}"
    members.wait_for_exit(leader)


@_membership_fault
def resized_without_a_follower(context: FaultContext) -> Iterator[None]:
    """Grow to five voters and shrink to three while a follower is partitioned. It knows neither of its new peers."""
    cluster, absent = context.cluster, context.follower
    old = _others(context, absent)
    with isolated(cluster, absent):
        for _ in old:
            members.add(cluster, _empty_spare(context), via=_others(context, absent))
        for node in old:
            members.remove(cluster, node, via=_others(context, absent))
        yield
        for node in old:
            members.wait_for_exit(node)
