"""The first words on a peer connection: who is speaking, and whether these two belong together.

The dialling side sends its hello first; the other side answers with its own, or with a refusal that says why, so that
the reason can be read in both logs. Nothing else is believed or answered before.
"""

from collections.abc import Callable, Collection

import msgspec

from runstate_cluster.runtime.log_throttle import one_line

PROTOCOL = 1
ID_CHARACTERS = 64  # of a node's or a cluster's id
URL_CHARACTERS = 2048

HELLO = "hello"
REFUSED = "refused"
OUTDATED = "outdated"


class PeerInfo(msgspec.Struct, frozen=True, array_like=True):
    """What a node says of itself in its hello. Later releases may add fields at the end.

    incarnation: of its journal; who counts is decided by the replicated list of members, not here. format: of its
    journal, which is its own affair. feature_level: the highest that its build knows (`runstate_statemachine.membership.feature_level`).
    http_url: where clients reach it. pid: its process, only told when all members run on one machine. life, lives: how
    often it was started on its directory, and the ids of the latest starts, this one last (`runstate_cluster.transport.rollback_detection`). term: on
    its disk. release: for people.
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


class HandshakeError(Exception):
    """The other side is no member that this node can talk to. The message is for both operators."""


def hello_frame(info: PeerInfo) -> list[object]:
    return [HELLO, *msgspec.structs.astuple(info)]


def refusal_frame(reason: str) -> list[object]:
    return [REFUSED, reason]


def refusal_reason(frame: object) -> str | None:
    """The reason when the frame is a refusal, else None. At most 500 characters of it."""
    return _reason(frame, REFUSED)


def outdated_frame(reason: str) -> list[object]:
    """The other node runs on an older copy of its disk, and must stop."""
    return [OUTDATED, reason]


def outdated_reason(frame: object) -> str | None:
    """As `refusal_reason`, of `outdated_frame`."""
    return _reason(frame, OUTDATED)


def _reason(frame: object, kind: str) -> str | None:
    if isinstance(frame, list) and len(frame) == 2 and frame[0] == kind and isinstance(frame[1], str):
        return one_line(frame[1])
    return None


def read_hello(frame: object) -> PeerInfo:
    """The hello in a frame. Raises HelloError when it is none, or of another protocol."""
    if not isinstance(frame, list) or len(frame) < 2 or frame[0] != HELLO:
        raise HandshakeError("the first frame is no hello")
    if frame[1] != PROTOCOL:
        raise HandshakeError(
            f"it speaks peer protocol {frame[1]!r:.40}, this node {PROTOCOL}: their releases do not fit"
        )
    try:
        info = msgspec.convert(frame[1:], PeerInfo)
    except msgspec.ValidationError as error:
        raise HandshakeError(f"its hello is malformed: {error}") from None
    for field, text, most in (
        ("cluster id", info.cluster_id, ID_CHARACTERS),
        ("node id", info.node_id, ID_CHARACTERS),
        ("HTTP address", info.http_url, URL_CHARACTERS),
        ("release", info.release, ID_CHARACTERS),
    ):
        if len(text) > most or not text.isprintable():
            raise HandshakeError(f"its hello is malformed: the {field} must be at most {most} printable characters")
    return info


def check_hello(
    frame: object,
    me: PeerInfo,
    expected: Collection[str],
    certified: Collection[str] | None = None,
    connected: Callable[[str], PeerInfo | None] = lambda node_id: None,
) -> PeerInfo:
    """What the other side says of itself, when this node talks with it. Raises HelloError when it does not.

    expected: the node ids that may be at the other end: those that dial this node, or the one that was dialled.
    certified: the names that its certificate speaks for; None without TLS. connected: what a node said of itself on the
    connection that there is with it.
    """
    other = read_hello(frame)
    if other.cluster_id != me.cluster_id:
        raise HandshakeError(
            f"{other.node_id} belongs to cluster {other.cluster_id}, {me.node_id} to {me.cluster_id}: "
            "check the addresses in `peers` and the data directories. If one of the two was recovered "
            "(`runstate recover`), move the other one's directory away and start that with an empty one"
        )
    if other.node_id == me.node_id:
        raise HandshakeError(f"two nodes call themselves {me.node_id}, or its address in `peers` leads back to itself")
    if other.node_id not in expected:
        names = ", ".join(sorted(expected)) or "nobody"
        raise HandshakeError(
            f"{other.node_id} was not expected by {me.node_id}, but {names}: check ids and addresses in `peers`"
        )
    if certified is not None and other.node_id not in certified:
        names = ", ".join(sorted(certified)) or "nobody"
        raise HandshakeError(f"it calls itself {other.node_id}, but its certificate speaks for {names}")
    present = connected(other.node_id)
    if present is not None and present.incarnation == other.incarnation and present.lives[-1:] != other.lives[-1:]:
        # A copy does not know what the one that is here has promised. If that one has ended, so does its connection.
        raise HandshakeError(
            f"{other.node_id} is connected already, and a second process says that it runs on the same disk: one of "
            "the two runs on a copy of its data directory, and must be stopped. After a restart this ends by itself"
        )
    return other
