"""Operator endpoints for cluster status and leadership transfer.

The status is this node's own view and needs no leader, because operators need it most during an outage.
"""

import msgspec

from runstate_api.auth.authorization import Authorizer
from runstate_api.core.replica import MemberStatus, Replica, TransferRejected
from runstate_api.dispatch.not_found import placeholder_query
from runstate_api.endpoints.cluster_health import Membership, MemoryPressure, membership_of, pressure_of, state_of
from runstate_api.http.node_endpoint import NodeEndpoint
from runstate_api.http.request import Call
from runstate_api.http.response import JSON, Page
from runstate_api.validation.error_messages import bounds, decode_body
from runstate_statemachine.core.declarations import Access
from runstate_statemachine.schema.errors import CONFLICT, NOT_FOUND, UNAVAILABLE, VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.log_entry import OPERATOR
from runstate_statemachine.schema.types import Id, Request, time_text


class MemoryView(msgspec.Struct, frozen=True, rename="camel"):
    """A member's memory under its tightest limit.

    Attributes:
        usedBytes: Its memory, without the page cache and what it has freed.
        limitBytes: The limit, less what other processes use of it.
        source: The kind of limit, such as `cgroup memory.max`.
        pressure: `LOW` is a warning, `FULL` stops new work and `CRITICAL` can stop deliveries.
    """

    used_bytes: int
    limit_bytes: int
    source: str
    pressure: MemoryPressure


def _memory_view(member: MemberStatus) -> MemoryView | None:
    reading, pressure = member.memory, pressure_of(member)
    if reading is None or pressure is None:
        return None
    return MemoryView(reading.used_bytes, reading.limit_bytes, reading.source, pressure)


class MemberView(msgspec.Struct, frozen=True, rename="camel"):
    """One member of the cluster.

    The leader measures `match`, `lag`, `freeBytes` and `clockOffsetMs`, and shares them once a second. They are null if
    unknown.

    Attributes:
        match: The last log index on the member's disk.
        lag: How many entries the member is behind.
        freeBytes: Free space on its disk.
        memory: Its memory. Null if it is not connected, or its release or system does not report it.
        clockOffsetMs: How far its wall clock is ahead of the cluster's time.
        connected: Whether it is connected to the responding node.
        counts: Whether it is a voter with its current disk, rather than a learner. Null if it is not connected.
        certificateExpiresAt: When its peer certificate expires.
        featureLevel: The highest feature level that its release supports and its `max_feature_level` allows. Null if it
            is not connected.
        release: Its version. Null if it is not connected.
        membership: Its place in the replicated member list. A `leaving` member is being removed.
        peerAddress: The `host:port` at which the responding node reaches it.
    """

    id: str
    url: str | None
    state: str
    match: int | None
    lag: int | None
    free_bytes: int | None
    memory: MemoryView | None
    clock_offset_ms: int | None
    connected: bool
    counts: bool | None
    certificate_expires_at: str | None
    feature_level: int | None
    release: str | None
    membership: Membership
    peer_address: str | None


class ClusterView(msgspec.Struct, frozen=True, rename="camel"):
    """The cluster as one node sees it.

    Attributes:
        node: The responding node.
        featureLevel: The feature level in use.
        refusesNewWork: Why the cluster rejects new work for lack of disk space or memory, or null.
        lastBackupAt: The time of the newest backup in this node's `backup_directory`, or null.
        backupMinutes: The interval between backups, or null without a `backup_directory`.
    """

    node: str
    cluster_id: str
    feature_level: int
    leader: str | None
    leader_url: str | None
    term: int
    commit: int
    applied: int
    last: int
    chain: str
    refuses_new_work: str | None
    last_backup_at: str | None
    backup_minutes: int | None
    members: list[MemberView]


class Transfer(Request, frozen=True):
    """A request to transfer leadership.

    Attributes:
        nodeId: The new leader. The default is the most up-to-date follower.
    """

    node_id: Id | None = None


class TransferredView(msgspec.Struct, frozen=True, rename="camel"):
    leader: str
    leader_url: str | None
    term: int


_decode_transfer = msgspec.json.Decoder(Transfer).decode
_TRANSFER_BOUNDS = bounds(Transfer)


class AdminEndpoints:
    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._authorizer = Authorizer(replica)

    def endpoints(self) -> list[NodeEndpoint]:
        return [
            NodeEndpoint(
                "cluster.show",
                "GET",
                "/admin/v1/cluster",
                Access.OPERATOR,
                "Get the members and their replication progress. This is the node's own view and needs no leader.",
                self.cluster,
                response=ClusterView,
            ),
            NodeEndpoint(
                "cluster.transfer",
                "POST",
                "/admin/v1/cluster/transfer",
                Access.OPERATOR,
                "Transfer leadership, for example before maintenance. Requests wait during the transfer, and none is "
                "lost. Returns CONFLICT if the member cannot become leader, and UNAVAILABLE if no member took over. "
                "The old leader then stays in place.",
                self.transfer,
                request=Transfer,
                response=TransferredView,
                errors=(VALIDATION_FAILED, NOT_FOUND, CONFLICT, UNAVAILABLE),
            ),
        ]

    async def transfer(self, call: Call) -> Page:
        await self._require_operator(call)
        if call.invalid is not None:
            raise call.invalid
        target = _read(call).node_id
        members = self._replica.machine.member_ids()
        if target is not None and target not in members:
            known = ", ".join(sorted(members))
            raise ApiError(NOT_FOUND, f"nodeId: {target!r} is not a member; the members are {known}")
        try:
            leader = await self._replica.transfer(target, call.deadline)
        except TransferRejected as error:
            raise ApiError(CONFLICT, str(error)) from None
        status = self._replica.status()
        url = next((member.http_url for member in status.members if member.id == leader), None)
        return Page(200, JSON, msgspec.json.encode(TransferredView(leader=leader, leader_url=url, term=status.term)))

    async def _require_operator(self, call: Call) -> None:
        if call.actor != OPERATOR:
            await self._authorizer.require(call, placeholder_query(Access.OPERATOR))

    async def cluster(self, call: Call) -> Page:
        await self._require_operator(call)
        status, machine, metrics = self._replica.status(), self._replica.machine, self._replica.metrics
        members = []
        for member in status.members:
            itself, ends_at = member.id == status.node_id, member.certificate_ends_at
            members.append(
                MemberView(
                    id=member.id,
                    url=member.http_url,
                    state=state_of(member, status),
                    match=member.match_index,
                    lag=member.lag,
                    free_bytes=member.free_bytes,
                    memory=_memory_view(member),
                    clock_offset_ms=member.clock_offset_ms,
                    connected=itself or member.connected,
                    counts=member.counts,
                    certificate_expires_at=None if ends_at is None else time_text(int(ends_at * 1000)),
                    feature_level=member.feature_level,
                    release=member.release,
                    membership=membership_of(member.id, machine),
                    peer_address=member.peer_address,
                )
            )
        view = ClusterView(
            node=status.node_id,
            cluster_id=machine.cluster_id,
            feature_level=machine.feature_level,
            leader=status.leader_id,
            leader_url=status.leader_url,
            term=status.term,
            commit=status.commit_index,
            applied=status.applied_index,
            last=status.last_index,
            chain=machine.chain.hex(),
            refuses_new_work=status.exhausted,
            last_backup_at=time_text(int(metrics.backup_seconds * 1000)) if metrics.backup_seconds else None,
            backup_minutes=metrics.backup_every_seconds // 60 or None,
            members=members,
        )
        return Page(200, JSON, msgspec.json.encode(view))


def _read(call: Call) -> Transfer:
    if call.query:
        raise ApiError(VALIDATION_FAILED, "query: takes no parameters")
    return decode_body(_decode_transfer, call.body, _TRANSFER_BOUNDS)
