"""Which life of a disk is speaking, so that an older copy of a data directory which was put back is told apart.

Every start of a node on its directory is a life with a random id, written before anybody hears of it; the directory
keeps the latest ids in order. A peer remembers, durably, the latest life that it has met of each disk. The true disk
has that life among its own; a copy from before that life does not, however often it was started since. A copy taken
within the life is told by its term, if it has promised something in a later one since; what a peer remembers of terms
is in memory only. If all of it happened in one term, the leader knows what the disk acknowledged
(`runstate_cluster.raft.replication`).

Not told: a copy taken while the node ran or after it last ended, put back without a term in between, when its leader is
gone as well; and a copy that was started more than `identity.LIVES_MAX` times where nobody could meet it.

While a disk is connected, no other process is let in that says it runs on it (`runstate_cluster.transport.handshake`): so a copy that is
started beside the true disk cannot pass for its next life, and get that one stopped.

Whoever is told that it is an older copy stops, and its directory never starts again. It must never decide who counts.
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
REPLACE_DISK_ADVICE = (
    "as for a lost disk, move its data directory away, start it with an empty one and admit it (runstate node admit)"
)
# Of these the term was durable at their sender before they left.
PROMISES = frozenset(("append_entries", "appended", "vote"))

log = logging.getLogger("cluster.lives")


class SeenBoot(msgspec.Struct, frozen=True):
    """The latest life that was met of a disk: which one it was, counted from 1, and its id. term: the highest seen."""

    incarnation: int
    life: int
    id: int
    term: int = 0


def _encode(met: dict[str, SeenBoot]) -> bytes:
    """With a checksum: one flipped digit would end another node for ever."""
    content = msgspec.json.encode(met)
    return content + b"\n%08x\n" % zlib.crc32(content)


def _decode(data: bytes) -> dict[str, SeenBoot]:
    """Raises msgspec.DecodeError. A file of before there was a checksum has none."""
    content, _, checksum = data.partition(b"\n")
    if checksum and checksum.strip() != b"%08x" % zlib.crc32(content):
        raise msgspec.DecodeError("the checksum does not match")
    return msgspec.json.decode(content, type=dict[str, SeenBoot])


class BootHistory:
    """What this node remembers of the disks of its peers."""

    def __init__(
        self,
        folder: Path | None = None,
        term: Callable[[], int] = lambda: 0,
        condemn: Callable[[str], None] = lambda reason: None,
    ) -> None:
        """folder: the data directory; without one nothing is remembered over a restart. term: the one on this disk.
        condemn: keeps for ever that this disk is an older copy, and why.
        """
        self._term = term
        self._condemn = condemn
        self._file = None if folder is None else folder / PEERS_FILE
        self._seen: dict[str, SeenBoot] = {}
        if self._file is not None and self._file.exists():
            try:
                self._seen = _decode(self._file.read_bytes())
            except msgspec.DecodeError as error:
                log.error("%s is damaged (%s): what was known of the peers' disks is forgotten", self._file, error)

    def hello(self, me: PeerInfo) -> list[object]:
        """The hello of this node as it is now."""
        return hello_frame(msgspec.structs.replace(me, term=self._term()))

    def on_rejected(self, node_id: str, reason: str) -> str:
        """A peer has met a later life of this node's disk. Returns why this node has to end."""
        self._condemn(f"{node_id} said: {reason}")
        return f"{node_id} refuses this node: {reason}"

    def detect_rollback(self, info: PeerInfo) -> str | None:
        """Why this peer runs on an older copy of its disk; None when nothing tells so. info: of its hello."""
        met = self._seen.get(info.node_id)
        if met is None or met.incarnation != info.incarnation or not info.lives:
            return None
        place = met.life - 1 - (info.life - len(info.lives))  # of the life that was met, among those that it tells
        if info.life < met.life or (place >= 0 and info.lives[place] != met.id):
            return (
                f"{info.node_id} runs on an older copy of its disk, from before its start number {met.life}, and does "
                f"not know what it promised since: {REPLACE_DISK_ADVICE}"
            )
        if info.term < met.term:
            return (
                f"{info.node_id} runs on an older copy of its disk, of term {info.term} though it was in term "
                f"{met.term}, and does not know what it promised since: {REPLACE_DISK_ADVICE}"
            )
        return None

    def record_boot(self, info: PeerInfo) -> None:
        """This peer was accepted: remember its life, durably."""
        if not info.lives:
            return
        before, met = self._seen.get(info.node_id), SeenBoot(info.incarnation, info.life, info.lives[-1], info.term)
        self._seen[info.node_id] = met
        if self._file is not None and (before is None or (before.incarnation, before.id) != (met.incarnation, met.id)):
            try:
                write_durably(self._file, _encode(self._seen))
            except OSError as error:
                log.error("%s cannot be written (%s): it is known until this node ends", self._file, error.strerror)

    def record_term(self, info: PeerInfo, message: Message) -> None:
        """The last of PROMISES on a connection that ends. info: of its hello; by now the peer may have another disk,
        which knows nothing of that term.
        """
        met = self._seen.get(info.node_id)
        if met is not None and met.incarnation == info.incarnation:
            term = message.get("term")
            if isinstance(term, int) and term > met.term:
                self._seen[info.node_id] = msgspec.structs.replace(met, term=term)
