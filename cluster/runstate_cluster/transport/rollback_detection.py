"""Detect a peer whose data directory was rolled back, by checking its boot history against the last boot ID seen.

Each start writes a random boot ID to the data directory before contacting any peer, and the handshake lists the most
recent IDs. Peers durably record the latest boot that they have seen of each directory. A copy taken before that boot
lacks its ID, however often it has been started since.

A copy taken during that boot is detected by its term, if the node has since voted or acknowledged in a later term.
Peers track these terms in memory. Within one term, the leader detects the loss of acknowledged entries
(`raft.replication`).

While a node is connected, the handshake rejects a second process with the same incarnation. A copy started next to the
original therefore cannot pass as its next boot and get the original stopped.

A node that is reported as rolled back exits, and its directory is permanently disabled. This module never decides who
may vote. DESIGN.md lists the cases that go undetected.
"""

import logging
import zlib
from collections.abc import Callable
from pathlib import Path

import msgspec

from runstate_cluster.runtime.filesystem import write_durably
from runstate_cluster.runtime.interfaces import Message
from runstate_cluster.transport.handshake import PeerInfo, hello_frame

PEERS_FILE = "peers.json"
REPLACE_DISK_ADVICE = "move the data directory aside, start the node with an empty one and run `runstate node admit`"
# Message types whose term was durable on the sender before they were sent.
PROMISES = frozenset(("append_entries", "appended", "vote"))

log = logging.getLogger("cluster.lives")


class SeenBoot(msgspec.Struct, frozen=True):
    """The latest boot seen of a peer's data directory, as stored in peers.json.

    Attributes:
        life: The boot count, starting at 1.
        id: The boot ID.
        term: The highest term seen.
    """

    incarnation: int
    life: int
    id: int
    term: int = 0


def _encode(seen: dict[str, SeenBoot]) -> bytes:
    """Encode with a checksum, because one flipped digit could permanently disable another node."""
    content = msgspec.json.encode(seen)
    return content + b"\n%08x\n" % zlib.crc32(content)


def _decode(data: bytes) -> dict[str, SeenBoot]:
    """Decode peers.json, allowing a missing checksum. Raises msgspec.DecodeError."""
    content, _, checksum = data.partition(b"\n")
    if checksum and checksum.strip() != b"%08x" % zlib.crc32(content):
        raise msgspec.DecodeError("checksum mismatch")
    return msgspec.json.decode(content, type=dict[str, SeenBoot])


class BootHistory:
    """The latest boot that this node has seen of each peer."""

    def __init__(
        self,
        folder: Path | None = None,
        term: Callable[[], int] = lambda: 0,
        condemn: Callable[[str], None] = lambda reason: None,
    ) -> None:
        """Load peers.json.

        Args:
            folder: The data directory. If None, nothing is persisted.
            term: Returns this node's durable term.
            condemn: Permanently disables this node's data directory and records the reason.
        """
        self._term = term
        self._condemn = condemn
        self._file = None if folder is None else folder / PEERS_FILE
        self._seen: dict[str, SeenBoot] = {}
        if self._file is not None and self._file.exists():
            try:
                self._seen = _decode(self._file.read_bytes())
            except msgspec.DecodeError as error:
                log.error("%s is corrupt (%s); discarding the peers' boot history", self._file, error)

    def hello(self, me: PeerInfo) -> list[object]:
        """Return this node's `hello` frame with its current durable term."""
        return hello_frame(msgspec.structs.replace(me, term=self._term()))

    def on_rejected(self, node_id: str, reason: str) -> str:
        """Disable this node's data directory after a peer detected its rollback. Returns the reason to exit with."""
        self._condemn(f"{node_id} reported: {reason}")
        return f"{node_id} refused this node: {reason}"

    def detect_rollback(self, info: PeerInfo) -> str | None:
        """Return a message if the peer's handshake shows that its data directory was rolled back, otherwise None."""
        seen = self._seen.get(info.node_id)
        if seen is None or seen.incarnation != info.incarnation or not info.lives:
            return None
        position = seen.life - 1 - (info.life - len(info.lives))  # of that boot in info.lives
        if info.life < seen.life or (position >= 0 and info.lives[position] != seen.id):
            return (
                f"the data directory of {info.node_id} was rolled back to an older copy from before boot {seen.life}, "
                f"and may lack votes and acknowledged writes: {REPLACE_DISK_ADVICE}"
            )
        if info.term < seen.term:
            return (
                f"the data directory of {info.node_id} was rolled back to an older copy (from term {seen.term} to "
                f"{info.term}), and may lack votes and acknowledged writes: {REPLACE_DISK_ADVICE}"
            )
        return None

    def record_boot(self, info: PeerInfo) -> None:
        """Durably record the current boot of a peer whose handshake was accepted."""
        if not info.lives:
            return
        before, seen = self._seen.get(info.node_id), SeenBoot(info.incarnation, info.life, info.lives[-1], info.term)
        self._seen[info.node_id] = seen
        if self._file is not None and (
            before is None or (before.incarnation, before.id) != (seen.incarnation, seen.id)
        ):
            try:
                write_durably(self._file, _encode(self._seen))
            except OSError as error:
                log.error(
                    "failed to write %s (%s); keeping the peers' boot history in memory only",
                    self._file,
                    error.strerror,
                )

    def record_term(self, info: PeerInfo, message: Message) -> None:
        """Record the term of the last `PROMISES` message on a connection that has closed.

        `info` is that connection's handshake. The term is ignored if the peer has since returned with a new
        incarnation.
        """
        seen = self._seen.get(info.node_id)
        if seen is not None and seen.incarnation == info.incarnation:
            term = message.get("term")
            if isinstance(term, int) and term > seen.term:
                self._seen[info.node_id] = msgspec.structs.replace(seen, term=term)
