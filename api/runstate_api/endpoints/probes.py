"""Liveness and readiness probes for load balancers and supervisors. They need no API key.

Only a voter is ready. Rolling restarts and disruption budgets count ready nodes to decide whether another one may stop,
and a learner does not keep the quorum alive. A learner still serves the requests that reach it.
"""

from collections.abc import Callable

import msgspec
from msgspec import UNSET, UnsetType

from runstate_api.core.replica import Replica, Status
from runstate_api.http.node_endpoint import NodeEndpoint
from runstate_api.http.request import Call
from runstate_api.http.response import JSON, Page, with_request_id
from runstate_statemachine.machine import error_outcome
from runstate_statemachine.membership.raising import below_served_level
from runstate_statemachine.schema.errors import UNAVAILABLE, ApiError


class Alive(msgspec.Struct, frozen=True, rename="camel"):
    status: str
    node: str


class Readiness(msgspec.Struct, frozen=True, rename="camel", omit_defaults=True):
    """Whether a node is ready, and its view of the cluster.

    Attributes:
        leaderPid: The leader's process ID. Present only if all members run on one machine.
        reason: Why the node is not ready. Absent if it is ready.
        learner: True if the node serves requests, and is not ready only because it does not vote. Absent otherwise.
    """

    node: str
    role: str
    leader: str | None
    leader_url: str | None
    term: int
    applied: int
    commit: int
    leader_pid: int | UnsetType = UNSET
    reason: str | UnsetType = UNSET
    learner: bool = False


class ProbeEndpoints:
    """`/healthz` and `/readyz`. `draining` returns whether the HTTP server is shutting down."""

    def __init__(self, replica: Replica, draining: Callable[[], bool]) -> None:
        self._replica = replica
        self._draining = draining

    def endpoints(self) -> list[NodeEndpoint]:
        return [
            NodeEndpoint(
                "healthz", "GET", "/healthz", None, "Check that the process is running.", self.alive, response=Alive
            ),
            NodeEndpoint(
                "readyz",
                "GET",
                "/readyz",
                None,
                "Check that the node serves requests and votes. Returns its view of the cluster, with 200, or 503 and "
                "a reason.",
                self.ready,
                response=Readiness,
                errors=(UNAVAILABLE,),
            ),
        ]

    async def alive(self, _: Call) -> Page:
        return Page(200, JSON, msgspec.json.encode(Alive(status="ok", node=self._replica.node_id)))

    async def ready(self, call: Call) -> Page:
        status = self._replica.status()
        reason = self._why_not_serving(status)
        own = next((member for member in status.members if member.id == status.node_id), None)
        is_learner = not reason and own is not None and not own.counts
        if is_learner and status.node_id in self._replica.machine.learners():
            reason = "the node is a learner, and becomes a voter when it has caught up"
        elif is_learner:
            reason = (
                "the node is a learner and does not vote; if it has lost its disk, run "
                f"`runstate node admit {status.node_id}`"
            )
        elif not reason and own is None:
            reason = "the node is not a member of the cluster"
        body = msgspec.json.encode(
            Readiness(
                node=status.node_id,
                role=status.role,
                leader=status.leader_id,
                leader_url=status.leader_url,
                term=status.term,
                applied=status.applied_index,
                commit=status.commit_index,
                leader_pid=UNSET if status.leader_pid is None else status.leader_pid,
                reason=reason or UNSET,
                learner=is_learner,
            )
        )
        if not reason:
            return Page(200, JSON, body)
        error = with_request_id(error_outcome(ApiError(UNAVAILABLE, reason), 0, 0).body, call.id)
        return Page(503, JSON, body[:-1] + b"," + error[1:])

    def _why_not_serving(self, status: Status) -> str:
        replica = self._replica
        if self._draining() or replica.draining:
            return "the node is shutting down"
        if replica.ready:
            return ""
        if not replica.machine.cluster_id:
            return "the node is waiting for `runstate bootstrap`, or is still replaying its log"
        if status.leader_id is not None and not replica.machine.is_served:
            return below_served_level(replica.machine.feature_level)
        return "there is no leader" if status.leader_id is None else "the node is catching up with the leader"
