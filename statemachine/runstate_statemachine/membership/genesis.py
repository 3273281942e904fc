"""The first entry of a cluster, and the checkpoint entry at which all nodes compare their state."""

from typing import Annotated

from msgspec import Meta

from runstate_statemachine.core.cluster_record import CLUSTER, Cluster
from runstate_statemachine.core.context import Context
from runstate_statemachine.core.declarations import Access, operation
from runstate_statemachine.membership.feature_level import require_supported
from runstate_statemachine.schema.log_entry import SYSTEM, encode_operation
from runstate_statemachine.schema.types import COUNT_MAX, Incarnation, Request, Response
from runstate_statemachine.tenancy import organizations


class Genesis(Request, frozen=True):
    cluster_id: str
    members: dict[str, Incarnation]
    feature_level: Annotated[int, Meta(ge=1, le=COUNT_MAX)]


class GenesisResponse(Response, frozen=True):
    cluster_id: str


@operation("cluster.genesis", access=Access.SYSTEM)
def genesis(context: Context, request: Genesis) -> GenesisResponse:
    """Create the cluster record and the default organization. This is always entry 1."""
    rows = context.rows(CLUSTER)
    assert not len(rows), "a second genesis entry"
    require_supported(request.feature_level, "started at")
    members = dict(sorted(request.members.items()))
    rows.put(Cluster(request.cluster_id, members, request.feature_level, spread=0))
    organizations.create_default(context)
    return GenesisResponse(cluster_id=request.cluster_id)


class Checkpoint(Request, frozen=True):
    pass


class CheckpointResponse(Response, frozen=True):
    index: int


@operation("cluster.image-here", idempotent=True)
def checkpoint(context: Context, request: Checkpoint) -> CheckpointResponse:
    """Mark a checkpoint without changing state. Every node snapshots here, and the leader compares their digests."""
    return CheckpointResponse(index=context.index)


# The encoded operation. It must be the only one in its entry.
CHECKPOINT = encode_operation("cluster.image-here", "", SYSTEM, 0, None, b"{}")
