"""What the journal writes: records, each a change of the log with the state behind it. Pure functions of bytes."""

import zlib
from collections.abc import Sequence

import msgspec

from runstate_cluster.runtime.interfaces import InstallMark

FORMAT = 2

# PySyncObj reads the first byte of a command as its type. Ours has one type for ever (its own number commands by
# their place in a sorted list, which changes with the code).
ENTRY_COMMAND = b"\x20"

LogEntry = tuple[bytes, int, int]  # command, index, term; the order is PySyncObj's

REPLACE_NODE_ADVICE = (
    "The other members still have what it acknowledged: move the data directory away, start this node with an empty "
    "one and admit its new incarnation. Never run a node on a journal that was edited or pieced together."
)


class WalError(Exception):
    """The journal cannot be trusted or written. The message says what is wrong and what to do. The node must end."""


def write_error(path: str, error: BaseException) -> WalError:
    """For a write or a sync that failed."""
    return WalError(
        f"the journal in {path} could not be written: {error or type(error).__name__}. Free space on the disk or "
        "replace it, then start the node again. Nothing was acknowledged that is not on disk."
    )


class WalIdentity(msgspec.Struct, frozen=True, array_like=True):
    """Whose journal this is. Written with its first transaction and equal to the directory's and every hello's."""

    cluster_id: str
    node_id: str
    incarnation: int
    format: int = FORMAT
    feature_level: int = 1

    @property
    def owner(self) -> int:
        """The mark in every record: 32 bits of who wrote it."""
        return zlib.crc32(f"{self.cluster_id}/{self.node_id}/{self.incarnation}".encode())


class WalState(msgspec.Struct, frozen=True, array_like=True):
    """What Raft keeps beside the log, and the log's ends. Rewritten by every transaction.

    commit_index is a hint: known to be committed, maybe not the newest. An empty log has first_index 1, last_index 0.
    """

    term: int = 0
    vote: str | None = None
    commit_index: int = 0
    first_index: int = 1
    last_index: int = 0
    last_term: int = 0


class SegmentHeader(msgspec.Struct, frozen=True, array_like=True):
    """What the first record of each segment says besides, so that all older ones can be removed.

    number: of the segment. follows: the owner of the segments before it; another one than the identity's
    only where the journal became another cluster's.
    """

    number: int
    follows: int
    identity: WalIdentity
    genesis: bytes | None


class Record(msgspec.Struct, frozen=True, array_like=True):
    """One transaction: entries that take the place of all from the first of them on, and the state behind that.

    marked: whether `mark` is said anew; the first record of a segment always does.
    """

    state: WalState
    entries: Sequence[LogEntry]
    marked: bool
    mark: InstallMark | None
    head: SegmentHeader | None = None


_record_decoder = msgspec.msgpack.Decoder(Record)
_encoder = msgspec.msgpack.Encoder()
encode_record = _encoder.encode


def decode_record(data: bytes) -> Record:
    """Raises JournalError for what this release does not read."""
    try:
        return _record_decoder.decode(data)
    except msgspec.DecodeError as error:
        raise WalError(f"a record of the journal cannot be read ({error}): start the release that wrote it.") from error
