"""The small interfaces through which the Raft core reaches disk, network and clocks.

The core knows nothing else of the outside, so a simulation that implements these owns everything a node can suffer:
power loss, partitions, clocks that jump. The running node puts `runstate_cluster.wal.log`, `runstate_cluster.storage.snapshot_directory`,
`runstate_cluster.runtime.disk_thread`, `runstate_cluster.transport.peers` and `SystemClocks` behind them.
"""

import logging
import time
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from typing import Any, Protocol, TypeAlias, TypeVar

import msgspec

from runstate_cluster.runtime import failpoints

T = TypeVar("T")
LogRecord: TypeAlias = tuple[bytes, int, int]  # (command, index, term), as the Raft library has it
Message: TypeAlias = dict[str, Any]


class InstallMark(msgspec.Struct, frozen=True, array_like=True):
    """An image from the leader is being installed: which one, and what the log begins with once it is.

    index, term, command: the entry that the image ends with. content: the content digest of the image. folder: the
    name of the directory that it is put into.
    """

    index: int
    term: int
    command: bytes
    content: bytes
    folder: str


class WalPort(Protocol):
    """The durable log with term and vote. Everything is buffered until `sync`, one transaction."""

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
    """Makes the journal durable."""

    def run(self) -> float:
        """Stand still until it is. Returns the seconds that it took."""

    def begin(self, done: Callable[[float], None]) -> bool:
        """Begin, and call `done` on the loop with the seconds that it took. Returns False when that cannot be done now.

        Until then nothing may change in the journal but that its head is removed.
        """

    def wait(self) -> None:
        """Stand still until the disk is done with what was begun. `done` is called soon after, not before."""


class SnapshotTransaction(Protocol):
    """Changes of an image that become durable together, or not at all."""

    def replace(self, key: bytes, value: bytes) -> bytes | None:
        """Put; returns what was there."""

    def pop(self, key: bytes) -> bytes | None:
        """Remove; returns what was there."""


class SnapshotReader(Protocol):
    """An image as it was when the snapshot was taken, whatever is written meanwhile."""

    def meta(self) -> bytes | None:
        """What is stored under `image_records.META_KEY`."""

    def after(self, name: bytes | None, max_bytes: int) -> list[tuple[bytes, bytes]]:
        """Records behind this name (None: from the first on) in order, so many that the last one reaches max_bytes."""

    def close(self) -> None: ...


class SnapshotFile(Protocol):
    """One image on a disk. A draft's transactions are durable only after `flush`. Raises ImageError."""

    def transaction(self) -> AbstractContextManager[SnapshotTransaction]: ...
    def reader(self) -> SnapshotReader: ...
    def flush(self) -> None: ...
    def close(self) -> None: ...


class SnapshotStore(Protocol):
    """The images of a node: the current one, and those that are being filled or were replaced. Raises ImageError."""

    def current(self) -> str | None:
        """The name of the current one; None when there was never one."""

    def names(self) -> list[str]: ...
    def open(self, name: str, *, draft: bool = False) -> SnapshotFile: ...

    def switch(self, name: str) -> None:
        """Make it the current one, durably. Its file must have been flushed."""

    def remove(self, name: str) -> None:
        """Delete one that is closed and not the current one."""


class Worker(Protocol):
    """A thread that does slow things in the order in which they were asked for."""

    def submit(self, job: Callable[[], T], done: Callable[[T], None] = ...) -> None:
        """Run the job in the thread, then `done` with its result on the loop. What either raises ends the node."""

    async def run(self, job: Callable[[], T]) -> T:
        """Wait for a job. What it raises is raised here, and the node goes on."""

    def check_hang(self, passed_s: float) -> None:
        """End the node when a job hangs. Called now and then; passed_s: since the last time."""

    def close(self) -> None:
        """Do what was asked for, and end. Results reach nobody any more."""


class DiskPort(Protocol):
    """The room that a node has on its disk, and a ballast: a file that holds some of it back. Raises OSError.

    As text it says where that is.
    """

    def free_bytes(self) -> int: ...
    @property
    def has_ballast(self) -> bool: ...
    def make_ballast(self) -> None: ...
    def release_ballast(self) -> None: ...


class PeerInfo(Protocol):
    """What a connected peer said of itself in its hello."""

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
    """What is known of older copies of disks (`runstate_cluster.transport.rollback_detection`)."""

    def on_rejected(self, node_id: str, reason: str) -> str:
        """That peer knows that this node's disk is an older copy: it starts no more. Returns why the node ends."""


class TransportPort(Protocol):
    """Connections to the other members, at most one each; messages on one arrive in order or not at all."""

    before_send: Callable[[Message], None]  # called before a message leaves

    @property
    def boot_history(self) -> BootHistoryPort: ...

    def setOnNodeConnectedCallback(self, callback: Callable[[Any], None]) -> None: ...  # noqa: N802
    def setOnNodeDisconnectedCallback(self, callback: Callable[[Any], None]) -> None: ...  # noqa: N802
    def setOnMessageReceivedCallback(self, callback: Callable[[Any, Message], None]) -> None: ...  # noqa: N802
    def send(self, node: Any, message: Message) -> bool: ...
    def peer_info(self, node_id: str) -> PeerInfo | None: ...
    def certificate_expiries(self) -> dict[str, float]: ...
    def set_addresses(self, addresses: Mapping[str, str]) -> None: ...
    async def start(self) -> None: ...
    async def close(self) -> None: ...


log = logging.getLogger("cluster.ports")

WALL_CLOCK = failpoints.declare("clock.wall", "the wall clock is about to be read; it can be stepped")


class Clocks(Protocol):
    """The two clocks of a machine. One monotonic clock judges every timeout; wall time is only ever compared."""

    def monotonic(self) -> float: ...
    def wall_ms(self) -> int: ...


class SystemClocks:
    """The clocks of the machine that we run on.

    skew_ms: added to the wall clock, so that tests can give each node its own. points: may step it.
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
