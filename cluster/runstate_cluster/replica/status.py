"""One node's view of the cluster: its own state, the leader, and each member's progress.

The leader learns about followers from their acknowledgements and shares that once a second (`member_progress`). A
follower's view of other members is therefore up to a second old, and empty if it has no leader.
"""

import os
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from runstate_cluster.config.node_config import NodeConfig
from runstate_cluster.raft.state import Role
from runstate_cluster.replica.loop import RaftLoop
from runstate_cluster.replica.members.member_progress import MemberReport
from runstate_cluster.runtime.interfaces import MemoryReading, TransportPort
from runstate_cluster.runtime.version import release
from runstate_statemachine.machine import Machine

RoleName = Literal["leader", "follower", "candidate"]

_ROLES: dict[Role, RoleName] = {Role.LEADER: "leader", Role.FOLLOWER: "follower", Role.CANDIDATE: "candidate"}


@dataclass(frozen=True)
class MemberStatus:
    """One member as this node sees it. A value is None if it is unknown or the member is not connected.

    Attributes:
        match_index: The last entry of the leader's log that is durable on the member.
        lag: The number of entries that the member is missing.
        free_bytes: The member's free disk space.
        clock_offset_ms: How far the member's clock is ahead of the cluster's time.
        counts: Whether the member is a voter with its current data directory.
        certificate_ends_at: When its certificate expires, in Unix seconds. None without TLS.
        feature_level: The highest feature level that its build supports and its options allow.
        release: The version of its build.
        peer_address: The "host:port" at which this node reaches it.
        memory: The latest reading of its memory.
    """

    id: str
    match_index: int | None
    lag: int | None
    free_bytes: int | None
    clock_offset_ms: int | None
    connected: bool
    http_url: str | None
    counts: bool | None
    certificate_ends_at: float | None
    feature_level: int | None
    release: str | None
    peer_address: str | None
    memory: MemoryReading | None = None


@dataclass(frozen=True)
class NodeStatus:
    """This node's Raft state and its view of the members. `exhausted` is why the leader rejects new work, if known."""

    node_id: str
    role: RoleName
    leader_id: str | None
    leader_url: str | None
    leader_pid: int | None
    term: int
    commit_index: int
    applied_index: int
    last_index: int
    exhausted: str | None
    members: list[MemberStatus]


def initial_status(node_id: str) -> NodeStatus:
    """Return the status of a node that has not started."""
    return NodeStatus(node_id, "follower", None, None, None, 0, 0, 0, 0, None, [])


def collect_status(
    raft: RaftLoop,
    machine: Machine,
    config: NodeConfig,
    transport: TransportPort,
    incarnation_of: Callable[[str], int | None],
) -> NodeStatus:
    """Return the status of a running node. `incarnation_of` returns a connected member's incarnation."""
    state, me = raft.state, config.id
    leader_id = state.leader_id
    leader_url, leader_pid = None, None
    if leader_id == me:
        leader_url, leader_pid = config.advertise, os.getpid() if config.local else None
    elif leader_id is not None and (info := transport.peer_info(leader_id)) is not None:
        leader_url, leader_pid = info.http_url, info.pid
    reports: dict[str, MemberReport] = raft.member_progress.reports()
    leader_last_index = reports[leader_id].match_index if leader_id in reports else 0
    certificates, memory = transport.certificate_expiries(), raft.member_progress.memory()
    members = []
    for node_id in machine.member_ids():
        info, incarnation = transport.peer_info(node_id), incarnation_of(node_id)
        report = reports.get(node_id)
        free_bytes = None if report is None else report.free_bytes
        members.append(
            MemberStatus(
                node_id,
                None if report is None else report.match_index,
                None if report is None else max(0, leader_last_index - report.match_index),
                raft.disk_monitor.free_bytes if node_id == me else free_bytes,
                None if report is None else report.clock_offset_ms,
                incarnation is not None,
                config.advertise if node_id == me else None if info is None else info.http_url,
                None if incarnation is None else raft.quorum.is_voter(node_id, incarnation),
                certificates.get(node_id),
                config.reported_feature_level if node_id == me else None if info is None else info.feature_level,
                release() if node_id == me else None if info is None else info.release,
                transport.address_of(node_id),
                memory=None if incarnation is None else memory.get(node_id),
            )
        )
    return NodeStatus(
        me,
        _ROLES[state.role],
        leader_id,
        leader_url,
        leader_pid,
        state.term,
        state.commit_index,
        state.applied_index,
        state.last_index,
        raft.member_progress.exhausted,
        members,
    )
