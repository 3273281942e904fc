"""The operation by which a holder reports its waits, and learns whether one of them must fail.

A deadlock is a knot of stuck nodes whose waits all existed at the same time. Its *victim* is the wait whose timeout
comes first, because that wait would have failed anyway and its program may handle that. Without timeouts it is the
newest wait. Only the victim's own report is answered with DEADLOCK. That changes nothing, so the knot keeps its victim
until the client withdraws the wait.
"""

from functools import partial
from typing import Annotated

from msgspec import UNSET, Meta, UnsetType

from runstate_statemachine.core.cluster_record import entry_number
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import Audit, operation
from runstate_statemachine.leasing import leases
from runstate_statemachine.leasing.leases import Lease
from runstate_statemachine.primitives.claims import state as claims
from runstate_statemachine.primitives.deadlocks import graph, reduction
from runstate_statemachine.primitives.deadlocks import state as reports
from runstate_statemachine.primitives.deadlocks.graph import LEASE, WAIT, Node, quote
from runstate_statemachine.primitives.deadlocks.state import REPORTS, Report, ReportedWait, Target
from runstate_statemachine.primitives.once import state as once
from runstate_statemachine.primitives.pools import state as pools
from runstate_statemachine.primitives.queues import records
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.schema.errors import DEADLOCK, STALE_CLAIM, VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.types import Id, Key, Request, Response, Token

WAITS_MAX = 32  # per report
EDGES_MAX = 2_048  # read per search
AGAIN_MS = (200, 4_000)  # delay before the report that confirms a deadlock; it grows with the cost of the search
CYCLE_LABELS_MAX = 12

Count = Annotated[int, Meta(ge=1, le=1_000_000_000)]


class BlockingWait(Request, frozen=True):
    """A wait for a task, a group, units of a pool, a claim or a `once` key."""

    id: Annotated[Id, Meta(description="Identifies the wait in consecutive reports. Use a new ID for a new wait.")]
    task_id: Id | UnsetType = UNSET
    group_id: Id | UnsetType = UNSET
    min_ended: Annotated[Count, Meta(description="With `groupId`: how many members must end.")] | UnsetType = UNSET
    permit_id: Id | UnsetType = UNSET
    key: Annotated[Key, Meta(description="With `permitId`: the key of the pool.")] | UnsetType = UNSET
    units: Count | UnsetType = UNSET
    scope_id: Id | UnsetType = UNSET
    claim_key: Key | UnsetType = UNSET
    once_key: Key | UnsetType = UNSET
    timeout_ms: Annotated[int, Meta(ge=0, le=10**12, description="Time until the wait gives up.")] | UnsetType = UNSET
    suspected: Annotated[bool, Meta(description="The holder may be able to continue without this wait.")] = False


class ReportWaits(Request, frozen=True):
    token: Token
    waits: Annotated[list[BlockingWait], Meta(max_length=WAITS_MAX)]
    claim_key: Annotated[Key, Meta(description="The key, if the token is that of a claim.")] | UnsetType = UNSET
    once_key: Annotated[Key, Meta(description="The key, if the token is that of a `once` key.")] | UnsetType = UNSET
    checkpoint: Annotated[str, Meta(min_length=1, max_length=18, pattern=r"\A[0-9]+\Z")] | UnsetType = UNSET


class WaitsReported(Response, frozen=True):
    """No wait has to fail now.

    Attributes:
        checkpoint: The value to send with the next report.
        pending_in: For a delivery, the IDs of the queues with pending tasks on which its waits depend.
        again_ms: Set if the waits may be in a deadlock. Report again after this delay.
        suspected: A cycle that would be a deadlock if the suspected waits were certain.
    """

    checkpoint: str
    pending_in: list[str]
    again_ms: int | UnsetType = UNSET
    suspected: str | UnsetType = UNSET


@operation(
    "waits.report",
    "POST /waits/report",
    idempotent=True,
    when_full=True,
    audit=Audit.NONE,
    errors=(STALE_CLAIM, DEADLOCK),
    since=2,
)
def report_waits(context: Context, request: ReportWaits) -> WaitsReported:
    """Report the waits that must end before a lease can be released, so that the cluster can detect deadlocks.

    `token` is that of a claim, a `once` key, a grant or a delivery. The report replaces the previous one for that lease
    and counts for 15 seconds. An empty list withdraws it. List the waits after receiving the previous response, and
    send that response's `checkpoint`: a deadlock is declared only once all of its waits are confirmed in this way.

    One wait of a deadlock gets DEADLOCK, with its ID in `details.waitId` and the cycle in `details.cycle`. The client
    must end that wait and withdraw it.
    """
    label, grants = _authenticate(context, request)
    now = entry_number(context.store, context.index)
    previous = reports.find(context, request.token)
    waits = tuple(_record(context, wait, () if previous is None else previous.waits, now) for wait in request.waits)
    checkpoint = 0 if request.checkpoint is UNSET else int(request.checkpoint)
    confirmed = checkpoint if checkpoint < now else 0  # no response has had a later one
    report = Report(request.token, context.space, label, waits, confirmed, context.wall_now_ms + reports.REPORT_MS)
    reports.store(context, report, grants)
    if not waits:
        return WaitsReported(str(now), [])
    again_ms = _check(context, report)
    is_delivery = context.rows(MESSAGES).get(leases.resource_of(request.token)) is not None
    pending_in = graph.pending_queues(context, Target(LEASE, report.token)) if is_delivery else []
    return WaitsReported(str(now), pending_in, again_ms, _suspected_cycle(context, report))


def _authenticate(view: View, request: ReportWaits) -> tuple[str, list[tuple[str, str]]]:
    """Return the lease's label, and the token and label of each grant that ends with it. Raises STALE_CLAIM."""
    resource = leases.resource_of(request.token)
    lease: Lease | None = None
    space, name, grants = "", "", []
    if request.claim_key is not UNSET:
        if (claim := view.rows(claims.CLAIMS).get((resource, request.claim_key))) and claim.state == claims.HELD:
            space, name, lease = claim.space, f"claim {quote(claim.key)}", claim.lease
    elif request.once_key is not UNSET:
        if (key := view.rows(once.ONCE).get((resource, request.once_key))) and key.state == once.HELD:
            space, name, lease = key.space, f"once {quote(key.key)}", key.lease
    elif (grant := view.rows(pools.GRANTS).get(resource)) and grant.state == pools.HELD:
        space, name, lease = grant.space, _grant_label(view, grant), grant.lease
    elif (message := view.rows(MESSAGES).get(resource)) and message.state == records.LEASED:
        space, name, lease = message.space, graph.job_label(view, message), message.lease
        held = [each for id_ in message.grants if (each := view.rows(pools.GRANTS).get(id_))]
        grants = [(each.lease.token, _grant_label(view, each)) for each in held if each.state == pools.HELD]
    if lease is None or space != view.space:
        raise leases.stale()
    leases.require(view, lease, request.token)
    return f"{name} (held by {quote(lease.holder)})", grants


def _grant_label(view: View, grant: pools.Grant) -> str:
    return f"pool {quote(view.rows(pools.POOLS)[grant.pool_id].name)}"


def _record(view: View, wait: BlockingWait, previous: tuple[ReportedWait, ...], now: int) -> ReportedWait:
    """Return the record of a wait: the existing one, if the previous report had the same wait."""
    target = _target(wait)
    for known in previous:
        if (known.id, known.target, known.suspected) == (wait.id, target, wait.suspected):
            return known
    deadline_ms = None if wait.timeout_ms is UNSET else view.wall_now_ms + wait.timeout_ms
    return ReportedWait(wait.id, target, now, deadline_ms, wait.suspected)


def _target(wait: BlockingWait) -> Target:
    """Raises VALIDATION_FAILED unless the wait names exactly one target."""
    found = []
    if wait.task_id is not UNSET:
        found.append(Target(reports.TASK, records.message_id_of(wait.task_id)))
    if wait.group_id is not UNSET:
        found.append(Target(reports.GROUP, wait.group_id, count=wait.min_ended or 0))
    if wait.permit_id is not UNSET:
        found.append(Target(reports.POOL, wait.permit_id, wait.key or "", count=wait.units or 1))
    for kind, key in ((reports.CLAIM, wait.claim_key), (reports.ONCE, wait.once_key)):
        if key is not UNSET:
            if wait.scope_id is UNSET:
                raise ApiError(VALIDATION_FAILED, f"waits: {kind}Key needs the scopeId of its run")
            found.append(Target(kind, wait.scope_id, key))
    if len(found) != 1:
        raise ApiError(VALIDATION_FAILED, "waits: each needs one of taskId, groupId, permitId, claimKey and onceKey")
    return found[0]


def _check(view: View, report: Report) -> int | UnsetType:
    """Raise DEADLOCK if the report has the victim of a confirmed deadlock.

    Returns:
        The delay before the next report, if a deadlock waits for this client to confirm it or to learn its verdict.
    """
    lease = Target(LEASE, report.token)
    stuck = reduction.stuck_graph([lease], partial(graph.expand, view, suspected=False), EDGES_MAX)
    knot = reduction.knot(stuck, lease) if lease in stuck else []
    rows = view.rows(REPORTS)
    waits = {node: rows[node.id].waits[node.count] for node in knot if node.kind == WAIT}
    if not waits:
        return UNSET
    formed = max(wait.since for wait in waits.values())
    victim = min(waits, key=lambda node: _victim_order(node, waits[node]))
    if victim.id != report.token and report.checkpoint >= formed:
        return UNSET
    if victim.id != report.token or any(rows[node.id].checkpoint < formed for node in waits):
        return min(AGAIN_MS[0] + 2 * len(knot), AGAIN_MS[1])
    labels = _cycle_labels(view, stuck, victim)
    remedy = "Take resources in the same order everywhere, or release them before the wait."
    if any(node.kind == graph.PARTITION for node in knot):
        remedy = "Use another queue for the inner jobs, or send them without waiting for them."
    elif any(node.kind == reports.TASK and each.kind == reports.POOL for node in knot for each in stuck[node]):
        remedy = "Take the slot inside the handler instead of requiring it for the job, and release it before the wait."
    elif waits[victim].deadline_ms is None and waits[victim].target.kind not in (reports.POOL, reports.CLAIM):
        remedy = "Skip the inputs that were already visited, or send the jobs without waiting for them."
    raise ApiError(DEADLOCK, f"deadlock: {_describe(labels)}. {remedy}", waitId=waits[victim].id, cycle=labels)


def _victim_order(node: Node, wait: ReportedWait) -> tuple[bool, int, int, str, str]:
    return wait.deadline_ms is None, wait.deadline_ms or 0, -wait.since, node.id, wait.id


def _suspected_cycle(view: View, report: Report) -> str | UnsetType:
    suspects = [Target(WAIT, report.token, count=index) for index, wait in enumerate(report.waits) if wait.suspected]
    stuck = reduction.stuck_graph(suspects, partial(graph.expand, view, suspected=True), EDGES_MAX)
    for suspect in suspects:
        if suspect in stuck and suspect in reduction.reachable(stuck, suspect):
            return _describe(_cycle_labels(view, stuck, suspect))
    return UNSET


def _cycle_labels(view: View, stuck: dict[Node, list[Node]], wait: Node) -> list[str]:
    """Return the labels of a shortest cycle through a wait, starting with the lease that it blocks."""
    *others, lease, _ = reduction.shortest_cycle(stuck, wait)
    labels = [text for node in (lease, *others) if (text := graph.label(view, node)) is not None]
    extra = len(labels) - CYCLE_LABELS_MAX
    return labels if extra <= 0 else [*labels[:CYCLE_LABELS_MAX], f"{extra} more"]


def _describe(labels: list[str]) -> str:
    return f"{' -> '.join([*labels, labels[0]])}, where each waits for the next"
