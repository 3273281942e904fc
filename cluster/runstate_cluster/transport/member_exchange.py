"""The frame in which two nodes exchange their member lists (see `replica.peer_set`). It is request and response."""

from collections.abc import Collection

import msgspec

from runstate_cluster.config.node_config import is_node_id
from runstate_cluster.runtime.interfaces import MemberList
from runstate_cluster.transport.handshake import HandshakeError

MEMBERS = "members"


class _Exchange(msgspec.Struct, frozen=True, array_like=True):
    """Later releases may append fields."""

    cluster_id: str
    node_id: str
    index: int
    addresses: dict[str, str]
    added_voters: dict[str, tuple[int, int]] = {}


def members_frame(cluster_id: str, node_id: str, members: MemberList) -> list[object]:
    return [MEMBERS, cluster_id, node_id, members.index, members.addresses, members.added_voters]


def is_members_frame(frame: object) -> bool:
    return isinstance(frame, list) and frame[:1] == [MEMBERS]


def read_members(
    frame: object, cluster_id: str | None, certificate_names: Collection[str] | None = None
) -> tuple[str, MemberList]:
    """Return the sender's ID and its list. Raises HandshakeError for an invalid frame or another cluster's.

    `cluster_id` is None if this node has no cluster yet. `certificate_names` are the DNS names in the sender's
    certificate, if they have not been checked yet.
    """
    if not isinstance(frame, list) or not is_members_frame(frame):
        raise HandshakeError("the frame is not a member list")
    try:
        read = msgspec.convert(frame[1:], _Exchange)
    except msgspec.ValidationError as error:
        raise HandshakeError(f"malformed member list: {error}") from None
    if not read.addresses or not all(map(is_node_id, [read.node_id, *read.addresses])):
        raise HandshakeError("malformed member list: it is empty or has an invalid node ID")
    if cluster_id not in (None, read.cluster_id):
        raise HandshakeError(f"the member list of {read.node_id} is not of cluster {cluster_id}")
    if certificate_names is not None and read.node_id not in certificate_names:
        raise HandshakeError(f"the peer claims to be {read.node_id}, but its certificate is not issued to that name")
    return read.node_id, MemberList(read.index, read.addresses, read.added_voters)
