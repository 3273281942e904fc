"""A simulated disk and WAL. A crash preserves everything up to the last sync, and nothing after it."""

from __future__ import annotations

import errno
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from runstate_cluster.runtime.interfaces import InstallMark, LogRecord, MemoryReading
from runstate_cluster.transport.rollback_detection import SeenBoot


@dataclass
class Disk:
    """The state that survives a crash. A disk without records has not joined a cluster yet.

    Attributes:
        fault: Called before each transaction. It may raise to simulate a full or broken disk.
        passed: Called with the step's name before and after each durable WAL or snapshot step. It may raise to simulate
            a kill at that point.
        takes_s: Returns the duration of the next WAL sync.
        joined_index: The index of the member list by which the node joined, or 0 for the disk of an initial member.
        drafts: Unsynced writes to snapshots other than the current one.
        lives, met, condemned: The boot history, the peers' last seen boots and the rollback verdict, as
            `runstate_cluster.transport.rollback_detection` stores them.
    """

    records: list[LogRecord] = field(default_factory=list)
    term: int = 0
    vote: str | None = None
    commit_index: int = 0
    syncs: int = 0
    fault: Callable[[], None] = lambda: None
    mark: InstallMark | None = None
    images: dict[str, dict[bytes, bytes]] = field(default_factory=dict)
    current_image: str | None = None
    passed: Callable[[str], None] = lambda what: None
    free_bytes: int = 1 << 40
    ballast_bytes: int = 0  # the part of the free space that the ballast occupies
    takes_s: Callable[[], float] = lambda: 0.0
    drafts: dict[str, dict[bytes, bytes]] = field(default_factory=dict)
    lives: list[int] = field(default_factory=list)
    met: dict[str, SeenBoot] = field(default_factory=dict)
    condemned: str | None = None
    joined_index: int = 0

    def copy(self) -> Disk:
        """Return the equivalent of a copy of the data directory."""
        return Disk(
            list(self.records),
            self.term,
            self.vote,
            self.commit_index,
            mark=self.mark,
            images=dict(self.images),
            current_image=self.current_image,
            lives=list(self.lives),
            met=dict(self.met),
            condemned=self.condemned,
            joined_index=self.joined_index,
        )

    def condemn(self, reason: str) -> None:
        self.condemned = reason

    @contextmanager
    def step(self, what: str) -> Iterator[None]:
        """Wrap a step that makes data durable."""
        self.passed(f"before {what}")
        yield
        self.passed(f"after {what}")

    def crash(self, rng: random.Random | None = None) -> None:
        """Simulate a process crash. With `rng`, simulate a power loss, which drops a random part of unsynced data."""
        for name, records in self.drafts.items():
            if name in self.images:
                self.images[name] = {key: value for key, value in records.items() if rng is None or rng.random() < 0.5}
        self.drafts.clear()

    @staticmethod
    def with_genesis(entry: bytes) -> Disk:
        return Disk([(b"\x20" + entry, 1, 1)], 1, None, 1)


@dataclass
class SimulatedMemory:
    """Implements `MemoryPort`. Without a reading, the node resembles a build that reports no memory."""

    reading: MemoryReading | None = None

    def read(self) -> MemoryReading | None:
        return self.reading


@dataclass
class SimulatedSpace:
    """Implements `DiskPort` on a `Disk`. `size` is the size of the ballast."""

    disk: Disk
    size: int = 256 << 20

    def __str__(self) -> str:
        return "the simulated disk"

    def free_bytes(self) -> int:
        return self.disk.free_bytes

    @property
    def has_ballast(self) -> bool:
        return self.disk.ballast_bytes > 0

    def make_ballast(self) -> None:
        self.release_ballast()
        if self.disk.free_bytes < self.size:
            raise OSError(errno.ENOSPC, "No space left on device")
        self.disk.free_bytes -= self.size
        self.disk.ballast_bytes = self.size

    def release_ballast(self) -> None:
        self.disk.free_bytes += self.disk.ballast_bytes
        self.disk.ballast_bytes = 0


class SimulatedWal:
    """Implements `WalPort` on a `Disk`. A restart opens a new instance."""

    def __init__(self, disk: Disk) -> None:
        self.disk = disk
        self._records = list(disk.records)
        self._kept = len(self._records)  # length of the prefix that matches the disk
        self._term, self._vote, self._commit_index = disk.term, disk.vote, disk.commit_index
        self._removed = 0  # leading records that are compacted here but still on disk
        self.mark = disk.mark
        self._failed = False
        self.dirty = False
        self.flushes = False
        self.before_add: Callable[[bytes], None] = lambda command: None

    @property
    def first_index(self) -> int:
        return self._records[0][1]

    @property
    def last_index(self) -> int:
        return self._records[-1][1]

    @property
    def last_term(self) -> int:
        return self._records[-1][2]

    @property
    def durable_index(self) -> int:
        return self.disk.records[-1][1]

    @property
    def durable_term(self) -> int:
        return self.disk.term

    @property
    def durable_vote(self) -> str | None:
        return self.disk.vote

    def term_at(self, index: int) -> int:
        assert index >= self.first_index
        return self._records[index - self.first_index][2]

    def entries(self, index: int, count: int, max_bytes: int = 1 << 62) -> list[LogRecord]:
        found: list[LogRecord] = []
        start = index - self.first_index
        assert start >= 0
        for record in self._records[start : start + count]:
            max_bytes -= len(record[0])
            if found and max_bytes < 0:
                break
            found.append(record)
        return found

    def __getitem__(self, item: int) -> LogRecord:
        return self._records[item]

    def __len__(self) -> int:
        return len(self._records)

    def add(self, command: bytes, idx: int, term: int) -> None:
        assert not self.flushes
        assert not self._records or idx == self.last_index + 1
        assert (self.last_term if self._records else 0) <= term <= self._term
        self.before_add(command)
        self._records.append((command, idx, term))
        self.dirty = True

    def clear(self) -> None:
        assert not self.flushes
        self._records.clear()
        self._kept = self._removed = 0
        self.dirty = True

    def deleteEntriesTo(self, entryTo: int) -> None:  # noqa: N802, N803
        assert 0 <= entryTo < len(self._records)
        del self._records[:entryTo]
        self._removed += min(entryTo, self._kept)
        self._kept = max(self._kept - entryTo, 0)
        self.dirty = True

    def set_mark(self, mark: InstallMark | None) -> None:
        assert not self.flushes
        self.dirty = self.dirty or mark != self.mark
        self.mark = mark

    def deleteEntriesFrom(self, entryFrom: int) -> None:  # noqa: N802, N803
        assert not self.flushes
        del self._records[entryFrom:]
        self._kept = min(self._kept, entryFrom)
        self.dirty = True

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:  # noqa: N802, N803
        assert not self.flushes
        assert term >= self._term
        assert term > self._term or self._vote in (None, votedForNodeId)
        self._term, self._vote = term, votedForNodeId
        self.dirty = True

    def getCurrentTerm(self) -> int:  # noqa: N802
        return self._term

    def getVotedForNodeId(self) -> str | None:  # noqa: N802
        return self._vote

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:  # noqa: N802, N803
        self._commit_index = raftCommitIndex

    def getRaftCommitIndex(self) -> int:  # noqa: N802
        return self._commit_index

    def begin_sync(self) -> None:
        """Start a background sync. Until `end_sync`, the only change allowed is log compaction."""
        self.flushes = True

    def end_sync(self) -> None:
        self.flushes, removed = False, self._removed
        self.sync()
        self.dirty = removed > 0

    def sync(self) -> None:
        assert not self.flushes
        if self._failed:
            raise OSError("an earlier sync failed")
        if not self.dirty:
            return
        self._failed = True
        self.disk.fault()
        self._failed = False
        disk = self.disk
        with disk.step("journal"):
            del disk.records[: self._removed]
            del disk.records[self._kept :]
            disk.records += self._records[self._kept :]
            self._kept, self._removed = len(self._records), 0
            disk.term, disk.vote, disk.commit_index = self._term, self._vote, min(self._commit_index, self.last_index)
            disk.mark = self.mark
            disk.syncs += 1
        self.dirty = False
