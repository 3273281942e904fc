"""What the HTTP front needs of the node behind it. `runstate_cluster.node.Replica` is the one that serves.

All of it is called on the node's event loop. Deadlines are `loop.time()` seconds.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Sequence
from typing import Protocol

from runstate_cluster.backup.format import BackupError
from runstate_cluster.raft.leadership_transfer import TransferRejected
from runstate_cluster.raft.proposer import DiskExhausted, OutcomeUnknown, Unavailable
from runstate_cluster.runtime.metrics import Metrics
from runstate_statemachine.machine import ApplyResult, Machine, Outcome


class MemberStatus(Protocol):
    """What a node knows of a member.

    match_index, lag: of the log on its disk. free_bytes: there. clock_offset_ms: by how much its wall clock is ahead of
    the cluster's time. counts: whether its votes do, with the disk that it has now. certificate_ends_at: Unix seconds.
    All None where they are not known.
    feature_level, release: of its build.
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


class Status(Protocol):
    """A node's view of the cluster at this moment. role: leader, candidate or follower. exhausted: why the leader takes
    no new work.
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
    """One node of the replicated machine.

    ready: bootstrapped, has a leader and has caught up. draining: it stops soon and should not keep anybody waiting.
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
        """The outcome of an operation, once it was applied here.

        Raises Unavailable (definitely not applied), its kind Exhausted (and it will not be before there is more disk
        space) or OutcomeUnknown (the deadline passed, it may yet be applied).
        """

    async def transfer(self, node_id: str | None, deadline: float) -> str:
        """Hand leadership over, to this member or to any; the id of who leads then.

        Raises HandoverRefused (it cannot be, as things are) or Unavailable (it did not come about).
        """

    async def read(self, deadline: float) -> int:
        """Return once the machine here is at least as new as the moment of this call. Raises Unavailable."""

    async def backup(self, deadline: float) -> AsyncGenerator[bytes, None]:
        """The bytes of a backup of the machine, at least as new as the moment of this call, in parts; to be closed.

        Raises Unavailable; its parts BackupError.
        """

    def lease_now_ms(self) -> int:
        """The best estimate of the cluster's lease time."""

    def subscribe(self, callback: Callable[[int, ApplyResult], None]) -> None:
        """Call back with index and effect of every entry, right after it was applied."""

    def subscribe_jumps(self, callback: Callable[[int], None]) -> None:
        """Call back with the index when the machine's state is another one, without the entries up to there."""

    def incarnation_of(self, node_id: str) -> int | None:
        """The incarnation of a member's disk as it is connected now; None when it is not connected."""

    def status(self) -> Status: ...


__all__ = [
    "BackupError",
    "DiskExhausted",
    "MemberStatus",
    "OutcomeUnknown",
    "Replica",
    "Status",
    "TransferRejected",
    "Unavailable",
]
