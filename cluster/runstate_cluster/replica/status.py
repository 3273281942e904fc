"""What one node sees of the cluster: itself, who leads, and how far each member is.

A leader knows the others from their acknowledgements, and tells every follower once a second what it knows; so any node
can be asked, and what it says of others is a second old at most, or nothing when it has no leader.
"""

import os
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from runstate_cluster.config.node_config import NodeConfig
from runstate_cluster.raft.state import Role
from runstate_cluster.replica.loop import RaftLoop
from runstate_cluster.replica.member_progress import MemberReport
from runstate_cluster.runtime.interfaces import TransportPort
from runstate_cluster.runtime.version import release
from runstate_statemachine.machine import Machine
from runstate_statemachine.schema.log_entry import FEATURE_LEVEL

RoleName = Literal["leader", "follower", "candidate"]

_ROLES: dict[Role, RoleName] = {Role.LEADER: "leader", Role.FOLLOWER: "follower", Role.CANDIDATE: "candidate"}


@dataclass(frozen=True)
class MemberStatus:
    """match_index, lag: how much of the leader's log the member has durably, and how many entries are missing.
    free_bytes: on its disk. clock_offset_ms: by how much its wall clock is ahead of the cluster's time. All None where
    nobody could tell. counts: whether its votes and acknowledgements do, with
    the disk that it has now; None when it is not connected. certificate_ends_at: in Unix seconds; None without TLS, or
    when it is not connected. feature_level, release: the highest level that its build knows, and that build's version;
    None when it is not connected.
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


@dataclass(frozen=True)
class NodeStatus:
    """exhausted: why the leader takes no new work; None when it does, or when nobody could tell."""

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
    """Of a node that has not started."""
    return NodeStatus(node_id, "follower", None, None, None, 0, 0, 0, 0, None, [])


def collect_status(
    core: RaftLoop,
    machine: Machine,
    config: NodeConfig,
    transport: TransportPort,
    incarnation_of: Callable[[str], int | None],
) -> NodeStatus:
    """incarnation_of: of a member's disk as it is connected now."""
    engine, me = core.state, config.id
    leader_id = engine.leader_id
    leader_url, leader_pid = None, None
    if leader_id == me:
        leader_url, leader_pid = config.advertise, os.getpid() if config.local else None
    elif leader_id is not None and (info := transport.peer_info(leader_id)) is not None:
        leader_url, leader_pid = info.http_url, info.pid
    standings: dict[str, MemberReport] = core.member_progress.reports()
    end = standings[leader_id].match_index if leader_id in standings else 0
    certificates = transport.certificate_expiries()
    members = []
    for node_id in machine.member_ids():
        info, incarnation = transport.peer_info(node_id), incarnation_of(node_id)
        standing = standings.get(node_id)
        free_bytes = None if standing is None else standing.free_bytes
        members.append(
            MemberStatus(
                node_id,
                None if standing is None else standing.match_index,
                None if standing is None else max(0, end - standing.match_index),
                core.disk_monitor.free_bytes if node_id == me else free_bytes,
                None if standing is None else standing.clock_offset_ms,
                incarnation is not None,
                config.advertise if node_id == me else None if info is None else info.http_url,
                None if incarnation is None else core.quorum.is_voter(node_id, incarnation),
                certificates.get(node_id),
                FEATURE_LEVEL if node_id == me else None if info is None else info.feature_level,
                release() if node_id == me else None if info is None else info.release,
            )
        )
    return NodeStatus(
        me,
        _ROLES[engine.role],
        leader_id,
        leader_url,
        leader_pid,
        engine.term,
        engine.commit_index,
        engine.applied_index,
        engine.last_index,
        core.member_progress.exhausted,
        members,
    )
