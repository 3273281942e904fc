"""Cluster health and cluster alerts, for callers with a space's API key.

Health is this node's own view, with less detail than the operator gets. It is served without a leader too, because that
is when users need it. A key that local state accepts is then enough. An unknown key waits for a leader like any other
call, so no caller is rejected on unconfirmed state.

The state machine computes a space's alerts (`runstate_statemachine.diagnostics.alerts`), but cannot see missing nodes,
full disks or low memory. This node puts those alerts first in the list, so the console, the CLI and API clients all
show the same ones.
"""

import asyncio
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from typing import Any, Literal, TypeAlias, cast

import msgspec

from runstate_api.auth.authorization import Authorizer
from runstate_api.core.replica import MEMORY_SHORTAGE, MemberStatus, Replica, Status, Unavailable
from runstate_api.dispatch.not_found import placeholder_query
from runstate_api.dispatch.queries import QueryEndpoint
from runstate_api.http.node_endpoint import NodeEndpoint
from runstate_api.http.request import Call
from runstate_api.http.response import JSON, Page
from runstate_api.http.router import PREFIXES
from runstate_statemachine.core.declarations import READ, Access
from runstate_statemachine.diagnostics.alert_types import Trouble
from runstate_statemachine.diagnostics.alerts import Attention
from runstate_statemachine.machine import Machine
from runstate_statemachine.schema.errors import ApiError
from runstate_statemachine.schema.plurals import pluralize
from runstate_statemachine.tenancy.authorization import authenticate, require_permission

CONFIRM_TIMEOUT_SECONDS = 1.0  # how long a locally known key waits for a ReadIndex

State: TypeAlias = Literal["leader", "follower", "candidate", "unreachable"]
Membership: TypeAlias = Literal["voter", "learner", "leaving"]
MemoryPressure: TypeAlias = Literal["OK", "LOW", "FULL", "CRITICAL"]


class MemberHealth(msgspec.Struct, frozen=True, rename="camel"):
    """The health of one member.

    Attributes:
        lag: How many log entries it is behind, or null if unknown.
        counts: Whether it is a voter with its current disk, or null if unknown.
        memory: `LOW` is a warning, `FULL` stops new work and `CRITICAL` can stop deliveries. Null if unknown.
        membership: Its place in the replicated member list. A `leaving` member is being removed.
    """

    id: str
    url: str | None
    state: State
    lag: int | None
    counts: bool | None
    memory: MemoryPressure | None
    membership: Membership


class ClusterHealth(msgspec.Struct, frozen=True, rename="camel"):
    """The health of the cluster as one node sees it.

    Attributes:
        node: The responding node.
        mayLose: How many more members can fail before the cluster loses quorum.
        refusesNewWork: Whether new work is rejected for lack of disk space or memory. Null without a leader.
        shortage: What is lacking while new work is rejected, otherwise null.
    """

    node: str
    leader: str | None
    leader_url: str | None
    term: int
    health: Literal["HEALTHY", "DEGRADED", "NO_LEADER"]
    may_lose: int
    refuses_new_work: bool | None
    shortage: Literal["DISK", "MEMORY"] | None
    members: list[MemberHealth]


class ClusterHealthEndpoint:
    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._authorizer = Authorizer(replica)
        self._declared = replace(placeholder_query(Access.SPACE), permissions=READ)

    def endpoint(self) -> NodeEndpoint:
        return NodeEndpoint(
            "ops.cluster",
            "GET",
            PREFIXES[Access.SPACE] + "/ops/cluster",
            Access.SPACE,
            "Get the cluster's health. This is the node's own view and needs no leader. Requires `read`.",
            self.respond,
            response=ClusterHealth,
        )

    async def respond(self, call: Call) -> Page:
        known = self._is_known(call)
        if known:
            call.deadline = min(call.deadline, asyncio.get_running_loop().time() + CONFIRM_TIMEOUT_SECONDS)
        if self._replica.status().leader_id is not None or not known:
            try:
                await self._authorizer.admit(call, self._declared)
            except Unavailable:  # this node has not yet noticed that the leader is gone
                if not known:
                    raise
        if call.invalid is not None:
            raise call.invalid
        return Page(200, JSON, msgspec.json.encode(health_of(self._replica)))

    def _is_known(self, call: Call) -> bool:
        """Return whether local state authorizes the caller."""
        try:
            require_permission(
                authenticate(self._replica.machine.view(call.space, call.actor), self._declared), self._declared
            )
        except ApiError:
            return False
        return True


def health_of(replica: Replica) -> ClusterHealth:
    """Return the cluster's health as this node currently sees it."""
    status = replica.status()
    members = [
        MemberHealth(
            member.id,
            member.http_url,
            state_of(member, status),
            member.lag,
            member.counts,
            pressure_of(member),
            membership_of(member.id, replica.machine),
        )
        for member in status.members
    ]
    voters = sum(
        member.state != "unreachable" and member.counts is not False and member.membership == "voter"
        for member in members
    )
    majority, has_leader = len(replica.machine.members()) // 2 + 1, status.leader_id is not None
    return ClusterHealth(
        node=status.node_id,
        leader=status.leader_id,
        leader_url=status.leader_url,
        term=status.term,
        health="NO_LEADER" if not has_leader else "HEALTHY" if voters == len(members) else "DEGRADED",
        may_lose=max(0, voters - majority) if has_leader else 0,
        refuses_new_work=status.exhausted is not None if has_leader else None,
        shortage=_shortage(status.exhausted) if has_leader else None,
        members=members,
    )


def _shortage(reason: str | None) -> Literal["DISK", "MEMORY"] | None:
    return None if reason is None else "MEMORY" if reason.startswith(MEMORY_SHORTAGE) else "DISK"


def pressure_of(member: MemberStatus) -> MemoryPressure | None:
    """Return a member's memory pressure, if it is known."""
    return None if member.memory is None else cast(MemoryPressure, member.memory.pressure.name)


def membership_of(node_id: str, machine: Machine) -> Membership:
    """Return a member's place in the replicated member list."""
    return "voter" if node_id in machine.members() else "learner" if node_id in machine.learners() else "leaving"


def state_of(member: MemberStatus, status: Status) -> State:
    """Return a member's role as seen by the node that reported `status`."""
    if member.id == status.leader_id:
        return "leader"
    if member.id == status.node_id:
        return "candidate" if status.role == "candidate" else "follower"
    return "follower" if member.connected else "unreachable"


class AlertsEndpoint(QueryEndpoint):
    """The `ops.attention` query, with the cluster's alerts added."""

    def _query(self, call: Call, request: Any) -> Attention:
        response: Attention = super()._query(call, request)
        found = list(cluster_alerts(health_of(self._replica)))
        counts = dict(Counter[str](one.kind for one in found))
        return msgspec.structs.replace(
            response, attention=[*found, *response.attention], counts={**counts, **response.counts}
        )


def _memory_alerts(health: ClusterHealth) -> Iterator[Trouble]:
    remedy = "Finish or cancel queued jobs, purge ended runs, or ask the operator for more memory."
    if health.shortage == "MEMORY":
        text = f"The cluster's memory is nearly full. New work is rejected, but running work can finish. {remedy}"
        yield Trouble(kind="MEMORY", severity="bad", id=health.leader or "", name=health.leader or "", message=text)
        return
    for member in health.members:
        if member.memory not in (None, "OK"):
            text = f"Node {member.id!r} is low on memory, so new work may soon be rejected. {remedy}"
            yield Trouble(kind="MEMORY", severity="warn", id=member.id, name=member.id, message=text)


def cluster_alerts(health: ClusterHealth) -> Iterator[Trouble]:
    """Yield alerts for full disks, low memory, unreachable members and members that are not voters."""
    if health.shortage == "DISK":
        text = "The cluster's disks are nearly full. New work is rejected, but renewals and releases still succeed."
        yield Trouble(kind="DISK", severity="bad", id=health.leader or "", name=health.leader or "", message=text)
    yield from _memory_alerts(health)
    left = pluralize(health.may_lose, "more node")
    rest = f"The cluster can tolerate losing {left}."
    if not health.may_lose:
        rest = "If one more node fails, the cluster loses quorum and becomes unavailable."
    for member in health.members:
        if member.membership == "leaving":
            continue
        if member.state == "unreachable":
            text = f"Node {member.id!r} is unreachable. {rest}"
        elif member.membership == "learner":
            text = f"Node {member.id!r} is a learner, and becomes a voter when it has caught up. {rest}"
        elif member.counts is False:
            text = f"Node {member.id!r} lost its disk and is not a voter until it is admitted. {rest}"
        else:
            continue
        yield Trouble(kind="NODE", severity="warn", id=member.id, name=member.id, message=text)
