"""The interface that the HTTP server needs of its replica. `runstate_cluster.node.Replica` implements it.

Every method is called on the node's event loop. Deadlines are in `loop.time()` seconds.
"""

from collections.abc import AsyncGenerator, Callable, Sequence
from typing import Protocol

from runstate_cluster.backup.format import BackupError
from runstate_cluster.raft.leadership_transfer import TransferRejected
from runstate_cluster.raft.proposer import DiskExhausted, OutcomeUnknown, Unavailable
from runstate_cluster.runtime.interfaces import MEMORY_SHORTAGE, MemoryReading, Pressure
from runstate_cluster.runtime.metrics import Metrics
from runstate_cluster.transport.address_policy import TransportError
from runstate_statemachine.machine import ApplyResult, Machine, Outcome


class MemberStatus(Protocol):
    """What a node knows about one member. Unknown values are None.

    Attributes:
        match_index: The last log index on the member's disk.
        lag: How many entries the member is behind.
        free_bytes: Free space on its disk.
        clock_offset_ms: How far its wall clock is ahead of the cluster's time.
        counts: Whether it is a voter with its current disk, rather than a learner.
        certificate_ends_at: When its peer certificate expires, in Unix seconds.
        feature_level: The highest feature level that its build supports and its options allow.
        release: The version of its build.
        peer_address: The "host:port" at which this node reaches it.
        memory: The latest reading of its memory.
    """

    @property
    def id(self) -> str: ...
    @property
    def match_index(self) -> int | None: ...
    @property
    def lag(self) -> int | None: ...
    @property
    def free_bytes(self) -> int | None: ...
    @property
    def clock_offset_ms(self) -> int | None: ...
    @property
    def connected(self) -> bool: ...
    @property
    def http_url(self) -> str | None: ...
    @property
    def counts(self) -> bool | None: ...
    @property
    def certificate_ends_at(self) -> float | None: ...

    @property
    def feature_level(self) -> int | None: ...
    @property
    def release(self) -> str | None: ...
    @property
    def peer_address(self) -> str | None: ...
    @property
    def memory(self) -> MemoryReading | None: ...


class Status(Protocol):
    """A node's current view of the cluster.

    Attributes:
        role: "leader", "candidate" or "follower".
        exhausted: Why the leader rejects new work for lack of disk space or memory, or None.
    """

    @property
    def node_id(self) -> str: ...
    @property
    def role(self) -> str: ...
    @property
    def leader_id(self) -> str | None: ...
    @property
    def leader_url(self) -> str | None: ...
    @property
    def leader_pid(self) -> int | None: ...
    @property
    def term(self) -> int: ...
    @property
    def commit_index(self) -> int: ...
    @property
    def applied_index(self) -> int: ...
    @property
    def last_index(self) -> int: ...
    @property
    def exhausted(self) -> str | None: ...
    @property
    def members(self) -> Sequence[MemberStatus]: ...


class Replica(Protocol):
    """One replica of the state machine.

    Attributes:
        ready: The node is bootstrapped, has a leader and has caught up.
        draining: The node is shutting down or being removed, so long polls should end.
    """

    @property
    def machine(self) -> Machine: ...
    @property
    def metrics(self) -> Metrics: ...
    @property
    def node_id(self) -> str: ...
    @property
    def ready(self) -> bool: ...
    @property
    def draining(self) -> bool: ...

    async def propose(self, operation: bytes, *, urgent: bool, deadline: float) -> Outcome:
        """Propose an operation and return its outcome once this node has applied it.

        Raises:
            Unavailable: The operation was definitely not applied.
            DiskExhausted: A kind of Unavailable. The operation cannot be applied until disk space or memory is freed.
            OutcomeUnknown: The deadline passed, and the operation may still be applied.
        """

    async def transfer(self, node_id: str | None, deadline: float) -> str:
        """Transfer leadership to `node_id`, or to any member if it is None. Return the new leader's ID.

        Raises:
            TransferRejected: The transfer is not possible in the current state.
            Unavailable: The transfer did not complete.
        """

    async def read(self, deadline: float) -> int:
        """Wait for a ReadIndex, after which local state has every earlier committed write. Raises Unavailable."""

    async def backup(self, deadline: float) -> AsyncGenerator[bytes]:
        """Return the chunks of a backup that includes every write committed before this call.

        The caller must close the generator. The call raises Unavailable, and the generator raises BackupError.
        """

    def lease_now_ms(self) -> int:
        """Return the best estimate of the cluster's lease time."""

    def keep_alive(self) -> None:
        """Send a leader's overdue heartbeats. Call this often from work that can fill a pass of the event loop."""

    def subscribe(self, callback: Callable[[int, ApplyResult], None]) -> None:
        """Call `callback` with the index and result of each entry, immediately after it is applied."""

    def subscribe_jumps(self, callback: Callable[[int], None]) -> None:
        """Call `callback` with the new index when a snapshot replaces the state, skipping the entries up to it."""

    def incarnation_of(self, node_id: str) -> int | None:
        """Return the disk incarnation of a connected member, or None if it is not connected."""

    def check_peer_address(self, node_id: str, address: str) -> None:
        """Raise TransportError if this node could not connect to a new member at this address."""

    def status(self) -> Status: ...


__all__ = [
    "MEMORY_SHORTAGE",
    "BackupError",
    "DiskExhausted",
    "MemberStatus",
    "MemoryReading",
    "OutcomeUnknown",
    "Pressure",
    "Replica",
    "Status",
    "TransferRejected",
    "TransportError",
    "Unavailable",
]
