"""Add and remove members of a running cluster.

Each takes two entries. The operator proposes the first, and the leader the second:

- `add_member` makes a node a learner, and `replacement.promote_node` makes it a voter once it has caught up.
- `remove_member` ends a member's vote, and `drop_member` disconnects it. In between, it is *leaving*. A voter that does
  not know that the first entry is committed may still need the leaving member for an election. Once the second entry is
  committed, a quorum of the remaining voters knows.

No entry adds or removes more than one voter, so the quorums before and after it overlap (Raft thesis, section 4.1).
`runstate_cluster.replica.members.member_changes` keeps these entries apart in the log.
"""

import msgspec

from runstate_statemachine.core.cluster_record import (
    ADDED,
    CLUSTER,
    LEAVING,
    MEMBERS_MAX,
    AddedMember,
    Cluster,
    Learner,
    LeavingMember,
    member_ids,
)
from runstate_statemachine.core.context import Context
from runstate_statemachine.core.declarations import Access, operation
from runstate_statemachine.membership.replacement import put_members, require_no_removal, system_operation
from runstate_statemachine.schema.errors import CONFLICT, NOT_FOUND, ApiError
from runstate_statemachine.schema.log_entry import name_prefixes
from runstate_statemachine.schema.types import Incarnation, Name, NodeId, Request, Response

# How the encoded operations start with which an operator changes the members.
OPERATOR_CHANGES = name_prefixes("cluster.add-member", "cluster.remove-member", "cluster.admit-node")


class AddMember(Request, frozen=True):
    """The node to add.

    Attributes:
        nodeId: Its `id` option.
        peerAddress: The `host:port` at which the other members reach it.
    """

    node_id: NodeId
    peer_address: Name
    # The peer address of each member. Set by the node that receives the request.
    peers: dict[str, str] = msgspec.field(default_factory=dict)


class MemberAdded(Response, frozen=True):
    """The added member.

    Attributes:
        counts: True if it is already a voter, and false while it is a learner.
        peers: The `peers` option to start it with.
    """

    node_id: str
    peer_address: str
    counts: bool
    peers: dict[str, str]


@operation(
    "cluster.add-member",
    "POST /cluster/members",
    access=Access.OPERATOR,
    urgent=True,
    errors=(CONFLICT,),
    server_fields=("peers",),
    since=2,
)
def add_member(context: Context, request: AddMember) -> MemberAdded:
    """Add a node to the cluster as a learner.

    Start the node with an empty data directory. It becomes a voter when it has caught up. Adding a member again with
    the same address has no effect, and adding a learner again with another address corrects it. Fails with CONFLICT
    while another membership change is in progress.
    """
    old, node_id = context.rows(CLUSTER)["cluster"], request.node_id
    added, action = AddedMember(node_id, request.peer_address, context.index), f"failed to add {node_id!r}"
    peers = dict(sorted({**request.peers, node_id: added.address}.items()))
    if node_id in old.members or node_id in old.awaited:
        before = context.rows(ADDED).get(node_id)
        if before is not None and before.address != added.address and node_id in old.awaited:
            _require_own_address(added, peers, action)
            before = context.rows(ADDED).put(msgspec.structs.replace(before, address=added.address))
        if before is not None and before.address == added.address:
            return MemberAdded(node_id, added.address, node_id in old.members, peers)
        raise ApiError(
            CONFLICT,
            f"{action}: it is already a member; choose another ID, or remove it first with `runstate member remove "
            f"{node_id}`",
        )
    require_no_removal(context, action)
    _require_no_learner(old, action)
    if len(old.members) >= MEMBERS_MAX:
        raise ApiError(CONFLICT, f"{action}: a cluster has at most {MEMBERS_MAX} members; remove one first")
    _require_own_address(added, peers, action)
    context.rows(ADDED).put(added)
    put_members(context, old, members=old.members, awaited={node_id: Learner(0, context.index)})
    return MemberAdded(node_id, added.address, False, peers)


def _require_own_address(added: AddedMember, peers: dict[str, str], action: str) -> None:
    for other, address in peers.items():
        if other != added.node_id and address == added.address:
            raise ApiError(CONFLICT, f"{action}: {address} is the address of {other}; give each member its own")


class RemoveMember(Request, frozen=True):
    """`nodeId` is the member to remove."""

    node_id: Name
    # The incarnation of each connected member. Set by the node that receives the request.
    connected: dict[str, Incarnation] = msgspec.field(default_factory=dict)


class MemberRemoved(Response, frozen=True):
    """The removed member, and the `voters` that remain."""

    node_id: str
    voters: list[str]


@operation(
    "cluster.remove-member",
    "POST /cluster/members/{nodeId}/remove",
    access=Access.OPERATOR,
    urgent=True,
    errors=(CONFLICT, NOT_FOUND),
    server_fields=("connected",),
    since=2,
)
def remove_member(context: Context, request: RemoveMember) -> MemberRemoved:
    """Remove a voter or a learner from the cluster.

    The member stops voting and serving clients immediately, and transfers leadership if it is the leader. It leaves the
    member list about a second later, and its process then exits. Fails with CONFLICT if the connected voters that
    remain would not form a quorum, or while another membership change is in progress.
    """
    old, node_id = context.rows(CLUSTER)["cluster"], request.node_id
    voters = {name: incarnation for name, incarnation in old.members.items() if name != node_id}
    removed, action = MemberRemoved(node_id, sorted(voters)), f"failed to remove {node_id!r}"
    if context.rows(LEAVING).get(node_id) is not None:
        return removed
    if node_id not in old.members and node_id not in old.awaited:
        raise ApiError(
            NOT_FOUND, f"{node_id!r} is not a member; the members are {', '.join(member_ids(context.store))}"
        )
    require_no_removal(context, action)
    if node_id in old.members:
        _require_no_learner(old, action)
        _require_quorum(voters, request.connected, action)
    context.rows(LEAVING).put(LeavingMember(node_id, old.members.get(node_id, 0)))
    learners = {name: learner for name, learner in old.awaited.items() if name != node_id}
    put_members(context, old, members=voters, awaited=learners)
    return removed


def _require_no_learner(cluster: Cluster, action: str) -> None:
    if cluster.awaited:
        name = min(cluster.awaited)
        raise ApiError(
            CONFLICT,
            f"{action}: {name} is still a learner, and only one membership change runs at a time; start {name} and "
            f"retry when it is a voter, or remove it with `runstate member remove {name}`",
        )


def _require_quorum(voters: dict[str, int], connected: dict[str, int], action: str) -> None:
    if not voters:
        raise ApiError(CONFLICT, f"{action}: it is the only voter; add another member first")
    missing = sorted(name for name, incarnation in voters.items() if connected.get(name) != incarnation)
    needed = len(voters) // 2 + 1
    if len(voters) - len(missing) < needed:
        raise ApiError(
            CONFLICT,
            f"{action}: the cluster would lose quorum, because it would need {needed} of {', '.join(sorted(voters))} "
            f"and cannot count on {', '.join(missing)}; start, admit or remove {', '.join(missing)} first",
        )


class DropMember(Request, frozen=True):
    node_id: str


class MemberDropped(Response, frozen=True):
    node_id: str


@operation("cluster.drop-member", access=Access.SYSTEM, idempotent=True, since=2)
def drop_member(context: Context, request: DropMember) -> MemberDropped:
    """Complete the removal of a leaving member. The leader proposes this after it has applied the removal."""
    if context.rows(LEAVING).get(request.node_id) is not None:
        context.rows(LEAVING).delete(request.node_id)
        if context.rows(ADDED).get(request.node_id) is not None:
            context.rows(ADDED).delete(request.node_id)
    return MemberDropped(request.node_id)


def drop_operation(node_id: str) -> bytes:
    """Encode the operation that completes a removal."""
    return system_operation("cluster.drop-member", nodeId=node_id)
