"""The operation that turns a restored backup into a new cluster.

`runstate_cluster.bootstrap.restore` applies it once, offline, so it may change any number of records. Nodes that join
later receive a snapshot taken after it.

The backup lacks everything that happened after it was taken. A holder may since have released its resource, and another
worker may be using it. This operation therefore expires every lease, and the sweep reassigns the resources as if their
holders had died. All other state is kept, including results, budgets, API keys, idempotency records and waiters.
"""

from typing import Annotated

import msgspec
from msgspec import Meta

from runstate_statemachine.core.cluster_record import ADDED, MEMBERS_MAX
from runstate_statemachine.core.context import Context
from runstate_statemachine.core.declarations import Access, operation
from runstate_statemachine.leasing.leases import Lease
from runstate_statemachine.membership.replacement import begin_with_one_voter
from runstate_statemachine.schema.log_entry import SYSTEM, encode_operation
from runstate_statemachine.schema.types import COUNT_MAX, Incarnation, Name, Request, Response
from runstate_statemachine.store.tables import TABLES


class Restore(Request, frozen=True):
    """The identity of the restored cluster.

    Attributes:
        node_id: The node that the backup is restored to.
        incarnation: The incarnation of that node's WAL.
        now_ms: The wall time on that node.
        members: All members of the new cluster, including that node.
    """

    cluster_id: str
    node_id: str
    incarnation: Incarnation
    now_ms: Annotated[int, Meta(ge=0, le=COUNT_MAX)]
    members: Annotated[list[Name], Meta(min_length=1, max_length=MEMBERS_MAX)]


class Restored(Response, frozen=True):
    """`awaited` lists the learners. `leases` is the number of leases that were expired."""

    cluster_id: str
    awaited: list[str]
    leases: int


@operation("cluster.restore", access=Access.SYSTEM, idempotent=True)
def restore(context: Context, request: Restore) -> Restored:
    """Start a new cluster from this state, with one voter and the other members as learners."""
    others = sorted(name for name in request.members if name != request.node_id)
    for node_id in sorted(member.node_id for member in context.rows(ADDED).all()):
        context.rows(ADDED).delete(node_id)  # these are addresses of the old cluster's nodes
    begin_with_one_voter(context, request.cluster_id, {request.node_id: request.incarnation}, others, request.now_ms)
    return Restored(request.cluster_id, others, _end_leases(context))


def _end_leases(context: Context) -> int:
    """Expire the live leases of all tables, and return their number."""
    now_ms, ended = context.lease_now_ms, 0
    for _, table in sorted(TABLES.items()):
        if "lease" not in table.record.__struct_fields__:
            continue
        rows = context.rows(table)
        held = [record for record in rows.all() if record.lease is not None and record.lease.deadline_ms > now_ms]
        for record in sorted(held, key=table.key):
            assert isinstance(record.lease, Lease), record
            rows.put(msgspec.structs.replace(record, lease=msgspec.structs.replace(record.lease, deadline_ms=now_ms)))
        ended += len(held)
    return ended


def restore_operation(request: Restore) -> bytes:
    """Encode the operation for the log."""
    return encode_operation("cluster.restore", "", SYSTEM, 0, None, msgspec.json.encode(request))
