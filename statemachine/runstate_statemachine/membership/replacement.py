"""Membership changes: replace a member's lost disk, or force a new cluster from the sole surviving replica.

A member that lost its disk returns with a new incarnation and cannot vote. Making it a voter takes two entries. The
first removes the old incarnation from the voters and makes the member a learner. The leader proposes the second after
it has applied the first and the learner has caught up. That entry adds the new incarnation to the voters.

A single step would be unsafe if the old disk were still running. The old disk and a node that missed the change would
form a quorum of the old configuration, while the new disk and another node would form a disjoint quorum of the new one.
With two steps, consecutive configurations differ by one voter, so their quorums overlap (Raft thesis, section 4.1). For
the same reason, only one member can be replaced at a time.
"""

import json
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from runstate_statemachine.core.cluster_record import (
    ADDED,
    CLUSTER,
    LEAVING,
    Cluster,
    Learner,
    begin_epoch,
    leaving_member,
)
from runstate_statemachine.core.context import Context
from runstate_statemachine.core.declarations import Access, operation
from runstate_statemachine.schema.errors import CONFLICT, NOT_FOUND, VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.log_entry import SYSTEM, encode_operation
from runstate_statemachine.schema.types import COUNT_MAX, Incarnation, Name, Request, Response


class AdmitNode(Request, frozen=True):
    """`nodeId` is the member to admit."""

    node_id: Name
    incarnation: Incarnation = 0  # of the member's current connection; set by the node that receives the request


class Admitted(Response, frozen=True):
    """The admitted member.

    `incarnation` identifies its disk, as a decimal string because it can exceed the precision of a JSON number.
    `counts` is true if the member is a voter, and false while it is catching up.
    """

    node_id: str
    incarnation: str
    counts: bool


@operation(
    "cluster.admit-node",
    "POST /cluster/nodes/{nodeId}/admit",
    access=Access.OPERATOR,
    idempotent=True,
    urgent=True,
    errors=(CONFLICT, NOT_FOUND),
    server_fields=("incarnation",),
)
def admit_node(context: Context, request: AdmitNode) -> Admitted:
    """Admit a member whose disk was replaced.

    A node that lost its disk replicates the log but cannot vote until it is admitted. Admission removes its old disk
    from the quorum immediately. The node becomes a voter when it has caught up.
    """
    rows = context.rows(CLUSTER)
    old = rows["cluster"]
    node_id, incarnation = request.node_id, request.incarnation
    if node_id not in old.members and node_id not in old.awaited:
        names = ", ".join(sorted([*old.members, *old.awaited]))
        raise ApiError(NOT_FOUND, f"{node_id!r} is not a member; the members are {names}")
    if incarnation < 1:
        raise ApiError(VALIDATION_FAILED, "incarnation: must be above 0; the node that receives the request sets it")
    counts = old.members.get(node_id) == incarnation
    if node_id in old.members and not counts:
        require_no_removal(context, f"failed to admit {node_id!r}")
        if old.awaited:
            names = ", ".join(sorted(old.awaited))
            raise ApiError(
                CONFLICT, f"{names} is not a voter yet, and only one member at a time can be replaced; retry when it is"
            )
        if len(old.members) == 1:
            raise ApiError(
                CONFLICT, f"failed to admit {node_id!r}: it is the only voter, so no other node can verify its new disk"
            )
    if not counts and (node_id not in old.awaited or old.awaited[node_id].incarnation != incarnation):
        members = {name: listed for name, listed in old.members.items() if name != node_id}
        awaited = {**old.awaited, node_id: Learner(incarnation, context.index)}
        put_members(context, old, members=members, awaited=awaited)
    return Admitted(node_id, str(incarnation), counts)


class PromoteNode(Request, frozen=True):
    node_id: str
    incarnation: Incarnation


@operation("cluster.list-node", access=Access.SYSTEM, idempotent=True)
def promote_node(context: Context, request: PromoteNode) -> Admitted:
    """Promote a learner to a voter with this incarnation.

    The leader proposes this only after it has applied the entry that made the node a learner. See
    `runstate_cluster.replica.members.member_changes`.
    """
    old = context.rows(CLUSTER)["cluster"]
    node_id, incarnation = request.node_id, request.incarnation
    awaited = old.awaited.get(node_id)
    if awaited is not None and awaited.incarnation in (0, incarnation):
        left = {name: other for name, other in old.awaited.items() if name != node_id}
        put_members(context, old, members={**old.members, node_id: incarnation}, awaited=left)
    return Admitted(node_id, str(incarnation), context.rows(CLUSTER)["cluster"].members.get(node_id) == incarnation)


class Recover(Request, frozen=True):
    """`node_id` and `incarnation` identify the surviving replica. `now_ms` is its wall time, or 0 if unknown."""

    cluster_id: str
    node_id: str
    incarnation: Incarnation
    now_ms: Annotated[int, Meta(ge=0, le=COUNT_MAX)] = 0


class Recovered(Response, frozen=True):
    cluster_id: str
    awaited: list[str]


@operation("cluster.recover", access=Access.SYSTEM, idempotent=True)
def recover(context: Context, request: Recover) -> Recovered:
    """Force a new cluster from this state, with the surviving replica as its only voter.

    The other members become learners and must join with empty disks, because the new cluster ID excludes their old
    ones. A new epoch begins, so new generations exceed any that lost entries may have issued.
    """
    old = context.rows(CLUSTER)["cluster"]
    others = sorted({*old.members, *old.awaited} - {request.node_id})
    begin_with_one_voter(context, request.cluster_id, {request.node_id: request.incarnation}, others, request.now_ms)
    return Recovered(request.cluster_id, others)


def begin_with_one_voter(
    context: Context, cluster_id: str, counts: dict[str, int], others: list[str], now_ms: int
) -> None:
    """Start a new cluster and epoch with the voter in `counts` and `others` as learners.

    `now_ms` is the actual wall time, or 0 if unknown.
    """
    if (leaving := leaving_member(context.store)) is not None:
        context.rows(LEAVING).delete(leaving.node_id)
    for node_id in sorted({member.node_id for member in context.rows(ADDED).all()} - {*counts, *others}):
        context.rows(ADDED).delete(node_id)
    awaited = {name: Learner(0, context.index) for name in others}
    fresh = begin_epoch(context.store, context.index, context.wall_now_ms, now_ms)
    put_members(context, fresh, members=counts, awaited=awaited, cluster_id=cluster_id)


def require_no_removal(context: Context, action: str) -> None:
    """Raise CONFLICT while a member is leaving. `action` starts the message."""
    if (leaving := leaving_member(context.store)) is not None:
        raise ApiError(
            CONFLICT,
            f"{action}: {leaving.node_id} is being removed, and only one membership change runs at a time; retry in a "
            "few seconds",
        )


def put_members(
    context: Context, old: Cluster, *, members: dict[str, int], awaited: dict[str, Learner], **more: Any
) -> None:
    """Store the cluster record with these voters and learners, and the changed fields in `more`."""
    changed = msgspec.structs.replace(
        old, members=dict(sorted(members.items())), awaited=dict(sorted(awaited.items())), **more
    )
    context.rows(CLUSTER).put(changed)


def promote_operation(node_id: str, incarnation: int) -> bytes:
    """Encode the operation that promotes a learner."""
    return system_operation("cluster.list-node", nodeId=node_id, incarnation=incarnation)


def recover_operation(cluster_id: str, node_id: str, incarnation: int, now_ms: int = 0) -> bytes:
    """Encode the operation that forces a new cluster from the sole surviving replica."""
    return system_operation(
        "cluster.recover", clusterId=cluster_id, nodeId=node_id, incarnation=incarnation, nowMs=now_ms
    )


def system_operation(name: str, **arguments: str | int) -> bytes:
    """Encode an operation that a node proposes by itself."""
    return encode_operation(name, "", SYSTEM, 0, None, json.dumps(arguments, separators=(",", ":")).encode())
