"""WAL record types and their encoding. A record holds one change to the log and the Raft state after it."""

import zlib
from collections.abc import Sequence

import msgspec

from runstate_cluster.runtime.fatal import OUT_OF_MEMORY, is_out_of_memory
from runstate_cluster.runtime.interfaces import InstallMark

FORMAT = 2

# PySyncObj reads the first byte of a command as its type. This value is fixed, whereas PySyncObj numbers its own
# commands by their position in a sorted list, which changes with the code.
ENTRY_COMMAND = b"\x20"

LogEntry = tuple[bytes, int, int]  # command, index, term; the order is PySyncObj's

REPLACE_NODE_ADVICE = (
    "The other members still have every write that this node acknowledged. Move the data directory aside, start the "
    "node with an empty one and run `runstate node admit`. Never start a node on a WAL that was edited or assembled "
    "from several copies."
)


class WalError(Exception):
    """The WAL cannot be trusted or written, and the node must exit. The message gives the cause and the remedy."""


def write_error(path: str, error: BaseException) -> WalError:
    """Build the error for a failed write or fsync."""
    if is_out_of_memory(error):
        return WalError(f"failed to write the WAL in {path}: {OUT_OF_MEMORY}.")
    return WalError(
        f"failed to write the WAL in {path}: {str(error) or type(error).__name__}. "
        "Free some space or replace the disk, then restart the node. No unsynced write was acknowledged."
    )


class WalIdentity(msgspec.Struct, frozen=True, array_like=True):
    """The owner of a WAL. It is written by the first transaction and matches identity.json and the peer handshake."""

    cluster_id: str
    node_id: str
    incarnation: int
    format: int = FORMAT
    feature_level: int = 1

    @property
    def owner(self) -> int:
        """A 32-bit hash of the identity, stored in every sector."""
        return zlib.crc32(f"{self.cluster_id}/{self.node_id}/{self.incarnation}".encode())


class WalState(msgspec.Struct, frozen=True, array_like=True):
    """Raft's persistent state and the bounds of the log. Every transaction rewrites it.

    `commit_index` is a hint: that entry is committed, but later ones may be too. An empty log has `first_index` 1 and
    `last_index` 0.
    """

    term: int = 0
    vote: str | None = None
    commit_index: int = 0
    first_index: int = 1
    last_index: int = 0
    last_term: int = 0


class SegmentHeader(msgspec.Struct, frozen=True, array_like=True):
    """Metadata repeated in the first record of each segment, so that older segments can be removed.

    Attributes:
        number: The segment's number.
        follows: The owner hash of the preceding segment. It differs from `identity.owner` only where `runstate recover`
            gave the WAL a new cluster ID.
        identity: The owner of the WAL.
        genesis: The cluster's encoded entry 1.
    """

    number: int
    follows: int
    identity: WalIdentity
    genesis: bytes | None


class Record(msgspec.Struct, frozen=True, array_like=True):
    """One WAL transaction.

    Attributes:
        state: The state after the transaction.
        entries: Replace the log from the index of the first of them onward.
        marked: Whether this record sets `mark`. Always true in the first record of a segment.
        mark: The marker of the snapshot installation in progress, if any.
        head: The segment header, in the first record of a segment only.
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
    """Decode a record. Raises WalError if this release cannot read it."""
    try:
        return _record_decoder.decode(data)
    except msgspec.DecodeError as error:
        raise WalError(f"failed to decode a WAL record ({error}): start the release that wrote it.") from error
