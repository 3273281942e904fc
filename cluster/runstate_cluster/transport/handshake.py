"""The peer handshake: each side identifies itself, and checks that the other is a member of the same cluster.

The dialling side sends its `hello` frame first. The other side responds with its own, or with a rejection whose reason
appears in both logs. No Raft message is accepted before the handshake.
"""

from collections.abc import Callable, Collection

import msgspec

from runstate_cluster.runtime.log_throttle import one_line

PROTOCOL = 1
ID_CHARACTERS = 64  # maximum length of a node ID or cluster ID
URL_CHARACTERS = 2048

HELLO = "hello"
REFUSED = "refused"
OUTDATED = "outdated"


class PeerInfo(msgspec.Struct, frozen=True, array_like=True):
    """The contents of a `hello` frame. Later releases may append fields.

    Attributes:
        incarnation: The incarnation of the node's data directory. The replicated membership decides whether it votes.
        format: The node's WAL format, which need not match its peers'.
        feature_level: The highest feature level that its build supports and its options allow.
        http_url: The URL at which clients reach it.
        pid: Its process ID, sent only if all members run on one machine.
        life: Its boot count (see `rollback_detection`).
        lives: Its most recent boot IDs, ending with the current one.
        term: Its durable term.
        release: Its version, for display.
        joined_index: The index of the member list by which its data directory joined the cluster, or 0.
    """

    protocol: int
    cluster_id: str
    node_id: str
    incarnation: int
    format: int
    feature_level: int
    http_url: str
    pid: int | None
    life: int = 0
    lives: tuple[int, ...] = ()
    term: int = 0
    release: str = ""
    joined_index: int = 0


class HandshakeError(Exception):
    """The peer is not an acceptable member. The message is logged on both sides."""


def hello_frame(info: PeerInfo) -> list[object]:
    return [HELLO, *msgspec.structs.astuple(info)]


def refusal_frame(reason: str) -> list[object]:
    return [REFUSED, reason]


def refusal_reason(frame: object) -> str | None:
    """Return the reason in a rejection frame, cut to 500 characters, or None for any other frame."""
    return _reason(frame, REFUSED)


def outdated_frame(reason: str) -> list[object]:
    """Build the frame that tells a peer to stop because its data directory was rolled back."""
    return [OUTDATED, reason]


def outdated_reason(frame: object) -> str | None:
    """Like `refusal_reason`, for an `outdated_frame`."""
    return _reason(frame, OUTDATED)


def _reason(frame: object, kind: str) -> str | None:
    if isinstance(frame, list) and len(frame) == 2 and frame[0] == kind and isinstance(frame[1], str):
        return one_line(frame[1])
    return None


def read_hello(frame: object) -> PeerInfo:
    """Decode a `hello` frame. Raises HandshakeError for any other frame or protocol version."""
    if not isinstance(frame, list) or len(frame) < 2 or frame[0] != HELLO:
        raise HandshakeError("the first frame is not a handshake")
    if frame[1] != PROTOCOL:
        raise HandshakeError(
            f"the peer uses protocol {frame[1]!r:.40}, but this node uses {PROTOCOL}: the releases are incompatible"
        )
    try:
        info = msgspec.convert(frame[1:], PeerInfo)
    except msgspec.ValidationError as error:
        raise HandshakeError(f"malformed handshake: {error}") from None
    for field, text, limit in (
        ("cluster id", info.cluster_id, ID_CHARACTERS),
        ("node id", info.node_id, ID_CHARACTERS),
        ("HTTP address", info.http_url, URL_CHARACTERS),
        ("release", info.release, ID_CHARACTERS),
    ):
        if len(text) > limit or not text.isprintable():
            raise HandshakeError(f"malformed handshake: the {field} must be at most {limit} printable characters")
    return info


def check_hello(
    frame: object,
    me: PeerInfo,
    expected: Collection[str],
    certificate_names: Collection[str] | None = None,
    connected: Callable[[str], PeerInfo | None] = lambda node_id: None,
) -> PeerInfo:
    """Validate a peer's `hello` frame and return its contents. Raises HandshakeError to reject the peer.

    Args:
        frame: The first frame received.
        me: This node's own handshake.
        expected: The acceptable node IDs: the node that was dialled, or those that dial this node.
        certificate_names: The DNS names in the peer's certificate, or None without TLS.
        connected: Returns the handshake of a node's existing connection, if it has one.
    """
    other = read_hello(frame)
    if other.cluster_id != me.cluster_id:
        raise HandshakeError(
            f"{other.node_id} belongs to cluster {other.cluster_id}, but {me.node_id} belongs to {me.cluster_id}: "
            "check the addresses in `peers` and the data directories. If you ran `runstate recover` on one of them, "
            "start the other with an empty data directory"
        )
    if other.node_id == me.node_id:
        raise HandshakeError(
            f"duplicate node ID {me.node_id}: two nodes have this ID, or an address in `peers` points back to this node"
        )
    if other.node_id not in expected:
        names = ", ".join(sorted(expected)) or "none"
        raise HandshakeError(
            f"unexpected peer {other.node_id} at {me.node_id} (expected: {names}): check the IDs and addresses in "
            "`peers`, and the members in `runstate member list`"
        )
    if certificate_names is not None and other.node_id not in certificate_names:
        names = ", ".join(sorted(certificate_names)) or "none"
        raise HandshakeError(f"the peer claims to be {other.node_id}, but its certificate is issued to: {names}")
    present = connected(other.node_id)
    if present is not None and present.incarnation == other.incarnation and present.lives[-1:] != other.lives[-1:]:
        # A copy lacks the connected node's later votes and writes. After a real restart, the old connection closes.
        raise HandshakeError(
            f"{other.node_id} is already connected, and a second process has the same incarnation. If the node has "
            "just restarted, this resolves itself. Otherwise one process runs on a copy of the data directory: stop "
            "it"
        )
    return other
