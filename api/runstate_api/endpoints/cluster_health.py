"""How the cluster does, for whoever has a key of a space: less than an operator is told, and enough to know what to do.

It is this node's own view, and is told without a leader too, for that is when people ask. Then a key is accepted by
what this node knew last; one that this node does not know waits for a leader like any other call, so that nobody is
ever refused by a state that is not confirmed.

What needs a person, with what no state knows: that the cluster is short of a node or of disk space.

The machine judges the space (`runstate_statemachine.diagnostics.alerts`), this node adds what it sees of the others, first, for it
concerns everybody. So the console, the command line and whoever asks the API say the same.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from typing import Any, Literal, TypeAlias

import msgspec

from runstate_api.auth.authorization import Authorizer
from runstate_api.core.replica import MemberStatus, Replica, Status, Unavailable
from runstate_api.dispatch.not_found import placeholder_query
from runstate_api.dispatch.queries import QueryEndpoint
from runstate_api.http.node_endpoint import NodeEndpoint
from runstate_api.http.request import Call
from runstate_api.http.response import JSON, Page
from runstate_api.http.router import PREFIXES
from runstate_statemachine.core.declarations import READ, Access
from runstate_statemachine.diagnostics.alert_types import Trouble, pluralize
from runstate_statemachine.diagnostics.alerts import Attention
from runstate_statemachine.schema.errors import ApiError
from runstate_statemachine.tenancy.authorization import authenticate, require_permission

CONFIRM_TIMEOUT_SECONDS = 1.0  # for which a key that this node knows waits for a leader to confirm it

State: TypeAlias = Literal["leader", "follower", "candidate", "unreachable"]


class MemberHealth(msgspec.Struct, frozen=True, rename="camel"):
    """lag: entries that its log is behind. counts: whether its votes do with the disk that it has now. Both null where
    nobody could tell."""

    id: str
    url: str | None
    state: State
    lag: int | None
    counts: bool | None


class ClusterHealth(msgspec.Struct, frozen=True, rename="camel"):
    """node: the one that answers. may_lose: how many more members may go before nothing is answered.
    refuses_new_work: for want of disk space; null without a leader, when nobody can tell."""

    node: str
    leader: str | None
    leader_url: str | None
    term: int
    health: Literal["HEALTHY", "DEGRADED", "NO_LEADER"]
    may_lose: int
    refuses_new_work: bool | None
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
            "How the cluster does, as this node sees it, also without a leader. Needs `read`.",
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
            except Unavailable:  # it has not noticed yet that its leader is gone
                if not known:
                    raise
        if call.invalid is not None:
            raise call.invalid
        return Page(200, JSON, msgspec.json.encode(health_of(self._replica)))

    def _is_known(self, call: Call) -> bool:
        """Whether this node's own state lets the caller ask."""
        try:
            require_permission(
                authenticate(self._replica.machine.view(call.space, call.actor), self._declared), self._declared
            )
        except ApiError:
            return False
        return True


def health_of(replica: Replica) -> ClusterHealth:
    """How the cluster does as this node sees it now."""
    status = replica.status()
    members = [
        MemberHealth(member.id, member.http_url, state_of(member, status), member.lag, member.counts)
        for member in status.members
    ]
    there = sum(member.state != "unreachable" and member.counts is not False for member in members)
    majority, led = len(replica.machine.members()) // 2 + 1, status.leader_id is not None
    return ClusterHealth(
        node=status.node_id,
        leader=status.leader_id,
        leader_url=status.leader_url,
        term=status.term,
        health="NO_LEADER" if not led else "HEALTHY" if there == len(members) else "DEGRADED",
        may_lose=max(0, there - majority) if led else 0,
        refuses_new_work=status.exhausted is not None if led else None,
        members=members,
    )


def state_of(member: MemberStatus, status: Status) -> State:
    """What a member is, as the node of that status sees it."""
    if member.id == status.leader_id:
        return "leader"
    if member.id == status.node_id:
        return "candidate" if status.role == "candidate" else "follower"
    return "follower" if member.connected else "unreachable"


class AlertsEndpoint(QueryEndpoint):
    """`ops.attention`, behind its path."""

    def _query(self, call: Call, request: Any) -> Attention:
        answer: Attention = super()._query(call, request)
        found = list(cluster_alerts(health_of(self._replica)))
        counts = dict(Counter[str](one.kind for one in found))
        return msgspec.structs.replace(
            answer, attention=[*found, *answer.attention], counts={**counts, **answer.counts}
        )


def cluster_alerts(health: ClusterHealth) -> Iterator[Trouble]:
    """What needs a person of the cluster, as one of its nodes sees it."""
    if health.refuses_new_work:
        text = "The disks of the cluster are nearly full: new work is refused, renewals and hand-backs go on."
        yield Trouble(kind="DISK", severity="bad", id=health.leader or "", name=health.leader or "", message=text)
    left = pluralize(health.may_lose, "more node")
    rest = f"It goes on when {left} {'is' if health.may_lose == 1 else 'are'} lost."
    if not health.may_lose:
        rest = "When one more node is lost, nothing is answered until it is back."
    for member in health.members:
        if member.state == "unreachable":
            text = f"The node {member.id!r} of the cluster is not reached. {rest}"
        elif member.counts is False:
            text = f"The node {member.id!r} lost its disk and does not count until it is admitted. {rest}"
        else:
            continue
        yield Trouble(kind="NODE", severity="warn", id=member.id, name=member.id, message=text)
