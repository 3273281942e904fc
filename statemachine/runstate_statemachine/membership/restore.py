"""A backup becomes a new cluster: the one operation that stands behind all that the backup has.

It is applied once, where no node runs (`runstate_cluster.bootstrap.restore`), and so may change any number of records; nodes that
join later get the image behind it.

What was done after the backup is not in this state, but the world outside knows of it. So nobody who held anything
goes on holding it: whoever held it then may have handed it back since, and another one may work by now. Every lease
ends in this very entry, and the sweep passes on what it was for as it does when a holder dies. Everything else stays:
results, budgets, keys, the answers to idempotency keys, who waits.
"""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from runstate_statemachine.core.context import Context
from runstate_statemachine.core.declarations import Access, operation
from runstate_statemachine.leasing.leases import Lease
from runstate_statemachine.membership.replacement import begin_with_one_voter
from runstate_statemachine.schema.log_entry import SYSTEM, encode_operation
from runstate_statemachine.schema.types import COUNT_MAX, Incarnation, Name, Request, Response
from runstate_statemachine.store.tables import TABLES


class Restore(Request, frozen=True):
    """node_id, incarnation: of the disk that the backup is restored to. now_ms: the wall time there. members: all that
    the new cluster will have, this one included."""

    cluster_id: str
    node_id: str
    incarnation: Incarnation
    now_ms: Annotated[int, Meta(ge=0, le=COUNT_MAX)]
    members: Annotated[list[Name], Meta(min_length=1, max_length=7)]


class Restored(Response, frozen=True):
    """leases: how many ended."""

    cluster_id: str
    awaited: list[str]
    leases: int


@operation("cluster.restore", access=Access.SYSTEM, repeatable=True)
def restore(context: Context, request: Restore) -> Restored:
    """Begin a new cluster with this state. One member is there; the others count once they have followed it."""
    others = sorted(name for name in request.members if name != request.node_id)
    begin_with_one_voter(context, request.cluster_id, {request.node_id: request.incarnation}, others, request.now_ms)
    return Restored(request.cluster_id, others, _end_leases(context))


def _end_leases(context: Context) -> int:
    """End every lease now, whatever it is of. Returns how many there were."""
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
    """The operation as it stands in the log."""
    return encode_operation("cluster.restore", "", SYSTEM, 0, None, msgspec.json.encode(request))
