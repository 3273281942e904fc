"""The interfaces through which the Raft loop uses the disk, the network and the clocks.

The loop has no other access to the outside, so the simulation can inject power loss, partitions and clock jumps by
implementing these. A real node uses `wal.log`, `storage.snapshot_directory`, `runtime.disk_thread`, `transport.peers`
and `SystemClocks`. The camelCase method names are PySyncObj's.
"""

import logging
import time
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from enum import IntEnum
from typing import Any, Protocol, TypeAlias, TypeVar

import msgspec

from runstate_cluster.runtime import failpoints

T = TypeVar("T")
LogRecord: TypeAlias = tuple[bytes, int, int]  # (command, index, term), as in PySyncObj
Message: TypeAlias = dict[str, Any]


class InstallMark(msgspec.Struct, frozen=True, array_like=True):
    """Records in the WAL that a snapshot from the leader is being installed.

    Attributes:
        index: The index of the snapshot's last entry, with which the log starts after the install.
        term: The term of that entry.
        command: The command of that entry.
        content: The snapshot's content digest.
        folder: The name of the directory that receives the snapshot.
    """

    index: int
    term: int
    command: bytes
    content: bytes
    folder: str


class WalPort(Protocol):
    """The durable log, term and vote. Changes are buffered until `sync`, which writes them atomically."""

    @property
    def first_index(self) -> int: ...
    @property
    def last_index(self) -> int: ...
    @property
    def last_term(self) -> int: ...
    @property
    def dirty(self) -> bool: ...
    @property
    def durable_index(self) -> int: ...
    @property
    def durable_term(self) -> int: ...
    @property
    def durable_vote(self) -> str | None: ...
    def term_at(self, index: int) -> int: ...
    @property
    def mark(self) -> InstallMark | None: ...
    def sync(self) -> None: ...
    def clear(self) -> None: ...
    def set_mark(self, mark: InstallMark | None) -> None: ...
    def add(self, command: bytes, idx: int, term: int) -> None: ...
    def deleteEntriesFrom(self, entryFrom: int) -> None: ...  # noqa: N802, N803
    def deleteEntriesTo(self, entryTo: int) -> None: ...  # noqa: N802, N803
    def setRaftCommitIndex(self, raftCommitIndex: int) -> None: ...  # noqa: N802, N803
    def getRaftCommitIndex(self) -> int: ...  # noqa: N802
    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None: ...  # noqa: N802, N803
    def getCurrentTerm(self) -> int: ...  # noqa: N802
    def getVotedForNodeId(self) -> str | None: ...  # noqa: N802
    def __getitem__(self, item: int) -> LogRecord: ...
    def entries(self, index: int, count: int, max_bytes: int = ...) -> list[LogRecord]: ...
    def __len__(self) -> int: ...


class SyncPort(Protocol):
    """Syncs the WAL, either on the event loop or in the background."""

    def run(self) -> float:
        """Block until the WAL is durable, and return the duration in seconds."""

    def begin(self, done: Callable[[float], None]) -> bool:
        """Start a background sync, or return False if that is not possible now.

        `done` is called on the event loop with the duration in seconds. Until then, compaction is the only change
        allowed to the WAL.
        """

    def is_flushed(self) -> bool:
        """Return whether the background sync has finished, even if `done` has not been called yet."""

    def wait(self) -> None:
        """Block until the background sync has finished. `done` is called soon after this returns."""


class SnapshotTransaction(Protocol):
    """Changes to a snapshot that become durable atomically."""

    def get(self, key: bytes) -> bytes | None: ...

    def replace(self, key: bytes, value: bytes) -> bytes | None:
        """Store a value, and return the previous one."""

    def pop(self, key: bytes) -> bytes | None:
        """Remove a key, and return its value."""

    def delete(self, key: bytes) -> object:
        """Remove a key without reading its value."""


class SnapshotReader(Protocol):
    """A consistent view of a snapshot, unaffected by later writes."""

    def meta(self) -> bytes | None:
        """Return the value stored under `snapshot_format.META_KEY`."""

    def get(self, key: bytes, start: int = 0, end: int | None = None) -> bytes | None:
        """Return a slice of a value, or None if the key does not exist."""

    def after(self, name: bytes | None, max_bytes: int) -> list[tuple[bytes, bytes]]:
        """Return the pairs after the key `name` (from the first loose record if None), until they reach `max_bytes`."""

    def close(self) -> None: ...


class SnapshotFile(Protocol):
    """One snapshot on disk. If opened as a draft, it is durable only after `flush`. Methods raise SnapshotError."""

    def transaction(self) -> AbstractContextManager[SnapshotTransaction]: ...
    def reader(self) -> SnapshotReader: ...
    def flush(self) -> None: ...

    def release_pages(self) -> None:
        """Remove the pages read so far from the process's resident memory. No reader may be open."""

    def close(self) -> None: ...


class SnapshotStore(Protocol):
    """A node's snapshots: the current one, and any that are incomplete or replaced. Methods raise SnapshotError."""

    def current(self) -> str | None:
        """Return the name of the current snapshot, or None if there has never been one."""

    def names(self) -> list[str]: ...
    def open(self, name: str, *, draft: bool = False) -> SnapshotFile: ...

    def switch(self, name: str) -> None:
        """Durably make a snapshot the current one. Its file must have been flushed."""

    def remove(self, name: str) -> None:
        """Delete a snapshot that is closed and not current."""


class Worker(Protocol):
    """A thread that runs blocking jobs in FIFO order."""

    def submit(self, job: Callable[[], T], done: Callable[[T], None] = ...) -> None:
        """Run a job, then call `done` with its result on the event loop. An exception in either stops the node."""

    async def run(self, job: Callable[[], T]) -> T:
        """Run a job and await its result. An exception propagates to the caller and does not stop the node."""

    def check_hang(self, elapsed_s: float) -> None:
        """Stop the node if a job hangs. Call periodically, with the time since the last call."""

    def close(self) -> None:
        """Wait for the queued jobs, discard their results and end the thread."""


class DiskPort(Protocol):
    """A node's free disk space and its ballast, a file that reserves space for emergencies.

    Methods raise OSError. `str()` returns the location, for messages.
    """

    def free_bytes(self) -> int: ...
    @property
    def has_ballast(self) -> bool: ...
    def make_ballast(self) -> None: ...
    def release_ballast(self) -> None: ...


class Pressure(IntEnum):
    """How close a node is to its memory limit. The values are part of the wire format."""

    OK = 0
    LOW = 1  # the node warns
    FULL = 2  # new work is rejected
    CRITICAL = 3  # deliveries are rejected too


# Starts the reason for rejecting new work if memory is the cause. Part of the wire format: peers compare this text.
MEMORY_SHORTAGE = "not enough memory"


class MemoryReading(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A node's memory under its tightest limit. Sent to peers.

    Attributes:
        used_bytes: Excludes what the kernel can reclaim and what the node has freed.
        limit_bytes: Excludes what other processes use of the same limit.
        source: The name of the limit, for messages.
    """

    used_bytes: int
    limit_bytes: int
    pressure: Pressure
    source: str


class MemoryPort(Protocol):
    """A node's memory."""

    def read(self) -> MemoryReading | None:
        """Return the latest reading, or None if there is none. Cheap: it is the same object until the next sample."""


class PeerInfo(Protocol):
    """What a connected peer reported about itself in the handshake."""

    @property
    def incarnation(self) -> int: ...
    @property
    def http_url(self) -> str: ...
    @property
    def pid(self) -> int | None: ...
    @property
    def feature_level(self) -> int: ...
    @property
    def release(self) -> str: ...


class BootHistoryPort(Protocol):
    """Detects rolled-back data directories. See `transport.rollback_detection`."""

    def on_rejected(self, node_id: str, reason: str) -> str:
        """Mark the data directory as unusable because a peer found it rolled back. Returns the fatal error message."""


class MemberList(msgspec.Struct, frozen=True, array_like=True):
    """The members after the entry at `index`, with their replicated peer addresses, which may be empty.

    `added_voters` is the result of `Machine.added_voters`.
    """

    index: int
    addresses: dict[str, str]
    added_voters: dict[str, tuple[int, int]] = {}

    def has_replaced(self, node_id: str, incarnation: int, joined_index: int) -> bool:
        """Return whether a data directory is that of a removed member, whose ID now belongs to another voter."""
        added_index, voter = self.added_voters.get(node_id, (0, 0))
        return joined_index < added_index and incarnation != voter


class MemberListPort(Protocol):
    """The source and the receiver of the member lists that nodes exchange. See `replica.peer_set`."""

    @property
    def has_leader(self) -> bool: ...
    def newest(self) -> MemberList: ...
    def receive(self, members: MemberList) -> None: ...


class TransportPort(Protocol):
    """At most one connection to each peer. Messages on a connection arrive in order or not at all."""

    before_send: Callable[[Message], None]  # called before each message is sent
    member_lists: MemberListPort | None

    @property
    def boot_history(self) -> BootHistoryPort: ...

    def setOnNodeConnectedCallback(self, callback: Callable[[Any], None]) -> None: ...  # noqa: N802
    def setOnNodeDisconnectedCallback(self, callback: Callable[[Any], None]) -> None: ...  # noqa: N802
    def setOnMessageReceivedCallback(self, callback: Callable[[Any, Message], None]) -> None: ...  # noqa: N802
    def send(self, node: Any, message: Message) -> bool: ...
    def flush(self) -> None: ...
    def peer_info(self, node_id: str) -> PeerInfo | None: ...
    def certificate_expiries(self) -> dict[str, float]: ...
    def set_addresses(self, addresses: Mapping[str, str]) -> None: ...
    def set_members(self, addresses: Mapping[str, str]) -> None: ...
    def exchange_members(self, node_id: str) -> None: ...
    def address_of(self, node_id: str) -> str | None: ...
    def is_address_verified(self, node_id: str) -> bool: ...
    def check_address(self, node_id: str, address: str) -> None: ...
    async def start(self) -> None: ...
    async def close(self) -> None: ...


log = logging.getLogger("cluster.ports")

WALL_CLOCK = failpoints.declare("clock.wall", "the wall clock is about to be read; supports the step action")


class Clocks(Protocol):
    """A machine's clocks. All timeouts use the monotonic clock. The wall clock is only a sample of cluster time."""

    def monotonic(self) -> float: ...
    def wall_ms(self) -> int: ...


class SystemClocks:
    """The operating system's clocks.

    Args:
        skew_ms: An offset for the wall clock, so that tests can give each node a different time.
        points: Failpoints, which can step the wall clock.
    """

    def __init__(self, skew_ms: int = 0, points: failpoints.Failpoints | None = None) -> None:
        self._skew_ms = skew_ms
        self._points = points or failpoints.Failpoints()
        self.monotonic = time.monotonic

    def wall_ms(self) -> int:
        step = self._points.reach(WALL_CLOCK)
        if isinstance(step, int):
            log.warning("failpoint: the wall clock steps by %d ms", step)
            self._skew_ms += step
        return time.time_ns() // 1_000_000 + self._skew_ms
