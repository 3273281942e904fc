"""The Raft log with the current term and vote, backed by the write-ahead log (WAL).

`Wal` implements PySyncObj's journal interface, in which positions count from the first retained entry. Changes are
buffered until `sync` makes all of them durable in one transaction. Recent entries are cached in memory, and older ones
are read from disk.

Invariants:
- Indexes have no gaps, and terms never decrease along the log.
- The current term is at least the term of the last entry, and a vote never changes within its term.
- The durable state is always a state that the node was in. No change is reported as durable before it is.
- After a failed sync the durable state is unknown, so every later call fails and the node must exit.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import overload

from runstate_cluster.runtime.failpoints import Failpoints
from runstate_cluster.runtime.interfaces import InstallMark
from runstate_cluster.wal.records import (
    ENTRY_COMMAND,
    FORMAT,
    LogEntry,
    WalError,
    WalIdentity,
    WalState,
    write_error,
)
from runstate_cluster.wal.segments import SEGMENT_BYTES
from runstate_cluster.wal.store import WalStore
from runstate_cluster.wal.tail_cache import NO_BOUND, TailCache, limit_to_bytes

__all__ = ["ENTRY_COMMAND", "FORMAT", "LogEntry", "Wal", "WalError", "WalIdentity"]

TAIL_CACHE_BYTES = 32 << 20

# Term 1 is reserved for bootstrap: no node votes before genesis, so every log starts with (index 1, term 1) and every
# leader has a term of 2 or more. Term 0 cannot be used, because PySyncObj fills an empty log with a placeholder (index
# 1, term 0) that would match the genesis entry of any cluster.
GENESIS_INDEX = 1
GENESIS_TERM = 1


def create_wal(
    path: str,
    identity: WalIdentity,
    genesis: bytes | None,
    *,
    points: Failpoints | None = None,
    segment_bytes: int = SEGMENT_BYTES,
) -> None:
    """Durably create a WAL in the directory `path`. See `Wal.create` for arguments and errors."""
    store = WalStore(path, create=True, points=points, segment_bytes=segment_bytes)
    try:
        if store.identity is not None:
            raise WalError(f"failed to create the WAL: {path} already contains one, of {store.identity}.")
        if genesis is None:
            store.commit(WalState(), [], identity=identity)
        else:
            index, term = GENESIS_INDEX, GENESIS_TERM
            state = WalState(term, None, index, first_index=index, last_index=index, last_term=term)
            store.commit(state, [(ENTRY_COMMAND + genesis, index, term)], identity=identity, genesis=genesis)
    except OSError as error:
        raise WalError(f"failed to create the WAL in {path}: {error}.") from error
    finally:
        store.close()


class Wal:
    """The Raft log of one node. Not thread-safe."""

    def __init__(
        self,
        path: str,
        *,
        failpoints: Failpoints | None = None,
        window_bytes: int = TAIL_CACHE_BYTES,
        segment_bytes: int = SEGMENT_BYTES,
    ) -> None:
        """Open the WAL and verify every record.

        Args:
            path: The WAL directory.
            failpoints: Faults to inject in tests.
            window_bytes: Approximate size of the in-memory cache of recent entries.
            segment_bytes: Size of new segment files.

        Raises:
            WalError: The WAL is missing, corrupt, mixed with another WAL or in another format.
        """
        self._store = WalStore(path, points=failpoints, segment_bytes=segment_bytes)
        self.path = path
        self._failure: WalError | None = None
        self._dirty = False
        self._flushing_fd: int | None = None  # set between begin_sync and end_sync
        try:
            if self._store.identity is None:
                raise WalError(f"the WAL in {path} is not initialized: run `runstate bootstrap` first.")
            self._identity = self._store.identity
            self._mark = self._store.mark
            state = self._store.state
            self._term, self._vote, self._commit_index = state.term, state.vote, state.commit_index
            self._first, self._last = state.first_index, state.last_index
            self._written_index = self._last  # entries up to here are the same on disk
            self._head: LogEntry | None = None
            self._cache = TailCache(window_bytes, [])  # empty only if the log is empty
            for entry in self._store.scan():
                self._cache.append(entry)
                self._cache.shrink(entry[1])
        except BaseException:
            self._store.close()
            raise

    @classmethod
    def create(
        cls,
        path: str,
        identity: WalIdentity,
        genesis: bytes | None = None,
        *,
        failpoints: Failpoints | None = None,
        segment_bytes: int = SEGMENT_BYTES,
    ) -> Wal:
        """Durably create a WAL in the directory `path` and open it. Raises WalError if one already exists.

        `genesis` is the encoded entry that becomes the committed entry 1 of term 1. Without it the log starts empty,
        and the node receives entry 1 from the leader.
        """
        create_wal(path, identity, genesis, points=failpoints, segment_bytes=segment_bytes)
        return cls(path, failpoints=failpoints, segment_bytes=segment_bytes)

    # ------------------------------------------------------------------ state

    @property
    def identity(self) -> WalIdentity:
        return self._identity

    @property
    def genesis(self) -> bytes | None:
        """The cluster's encoded entry 1. It remains available after log compaction."""
        return self._store.genesis

    @property
    def mark(self) -> InstallMark | None:
        """The marker of the snapshot installation in progress, if any."""
        return self._mark

    @property
    def dirty(self) -> bool:
        """Whether any change is not yet durable."""
        return self._dirty or self._flushing_fd is not None

    @property
    def first_index(self) -> int:
        """Index of the first retained entry; 1 for an empty log."""
        return self._first

    @property
    def last_index(self) -> int:
        """Index of the last entry; 0 for an empty log."""
        return self._last

    @property
    def last_term(self) -> int:
        """Term of the last entry; 0 for an empty log."""
        return self._cache.last_term

    @property
    def durable_index(self) -> int:
        """Index of the last entry on disk. After an unsynced truncation, the log may have a different entry there."""
        self._check()
        return self._store.state.last_index

    @property
    def durable_term(self) -> int:
        """Current term on disk."""
        self._check()
        return self._store.state.term

    @property
    def durable_vote(self) -> str | None:
        """Vote of `durable_term` on disk."""
        self._check()
        return self._store.state.vote

    # ------------------------------------------------------------------ reading

    def __len__(self) -> int:
        return self._last - self._first + 1

    @overload
    def __getitem__(self, item: int) -> LogEntry: ...
    @overload
    def __getitem__(self, item: slice) -> list[LogEntry]: ...
    def __getitem__(self, item: int | slice) -> LogEntry | list[LogEntry]:
        """Index or slice the log like a list. Positions count from the first retained entry."""
        self._check()
        if isinstance(item, slice):
            start, stop, step = item.indices(len(self))
            if step != 1:
                raise ValueError("log slices must have a step of 1")
            return self.entries(self._first + start, stop - start)
        index = self._first + item if item >= 0 else self._last + 1 + item
        if not self._first <= index <= self._last:
            raise IndexError(f"position {item} is out of range for a log of {len(self)} entries")
        return self._entry(index)

    def _entry(self, index: int) -> LogEntry:
        if index >= self._cache.first_index:
            return self._cache[index]
        if index != self._first:
            return self._store.read(index, 1, NO_BOUND)[0]
        if self._head is None:  # cached because PySyncObj reads it constantly
            self._head = self._store.read(index, 1, NO_BOUND)[0]
        return self._head

    def entries(self, index: int, count: int, max_bytes: int = NO_BOUND) -> list[LogEntry]:
        """Return up to `count` entries starting at `index`, or an empty list if `index` is past the end.

        The commands total at most `max_bytes`, except that the first entry is always returned. Raises IndexError if
        `index` has been compacted.
        """
        self._check()
        if index < self._first:
            raise IndexError(f"entry {index} has been compacted; the first retained entry is {self._first}")
        end = min(index + count, self._last + 1)
        if index >= end:
            return []
        border = min(end, self._cache.first_index)
        if index >= border:
            return limit_to_bytes(self._cache.between(index, end), max_bytes)
        older = self._store.read(index, border - index, max_bytes)
        if end == border or len(older) < border - index:
            return older
        return limit_to_bytes(older + self._cache.between(border, end), max_bytes)

    def term_at(self, index: int) -> int:
        """Return the term of the entry at `index`. Raises IndexError if it is not in the log."""
        self._check()
        if not self._first <= index <= self._last:
            raise IndexError(f"entry {index} is not in the log, which has {self._first} to {self._last}")
        return self._entry(index)[2]

    def getCurrentTerm(self) -> int:  # noqa: N802
        self._check()
        return self._term

    def getVotedForNodeId(self) -> str | None:  # noqa: N802
        self._check()
        return self._vote

    def getRaftCommitIndex(self) -> int:  # noqa: N802
        """Return the last commit index set. After a restart it may be an older one, or 0 if none is known."""
        self._check()
        return self._commit_index

    # ------------------------------------------------------------------ changes, durable after the next sync

    def add(self, command: bytes, idx: int, term: int) -> None:
        """Append one entry. Its index must follow the last one, unless the log is empty."""
        self._check_writable()
        if not self._cache:
            self._first, self._last, self._head = idx, idx - 1, None
        if idx != self._last + 1:
            raise WalError(f"entry {idx} does not follow {self._last}: the log would have a gap")
        if not self.last_term <= term <= self._term:
            raise WalError(
                f"entry {idx} has term {term}, which is not between the last entry's term {self.last_term} and the "
                f"current term {self._term}"
            )
        self._cache.append((command, idx, term))
        self._last = idx
        self._dirty = True

    def clear(self) -> None:
        """Remove all entries. The next one added may have any index."""
        self._check_writable()
        self._cache.reset([])
        self._first, self._last, self._written_index, self._head = 1, 0, 0, None
        self._dirty = True

    def deleteEntriesFrom(self, entryFrom: int) -> None:  # noqa: N802, N803
        """Truncate: remove the entry at this position and all after it."""
        self._check_writable()
        if entryFrom >= len(self):
            return
        if entryFrom <= 0:
            self.clear()
            return
        last = self._first + entryFrom - 1
        if last >= self._cache.first_index:
            self._cache.truncate(last)
        else:
            self._cache.reset(self._store.read(last, 1, NO_BOUND))
        self._last = last
        self._written_index = min(self._written_index, last)
        self._dirty = True

    def deleteEntriesTo(self, entryTo: int) -> None:  # noqa: N802, N803
        """Compact: remove all entries before this position."""
        self._check()
        if entryTo <= 0:
            return
        if entryTo >= len(self):
            self.clear()
            return
        self._first, self._head = self._first + entryTo, None
        self._cache.drop_before(self._first)
        self._dirty = True

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:  # noqa: N802, N803
        """Set the current term and vote. Raises WalError if the term would decrease or a vote would change."""
        self._check_writable()
        if term < self._term:
            raise WalError(f"the current term would decrease from {self._term} to {term}")
        if term == self._term and self._vote is not None and votedForNodeId != self._vote:
            raise WalError(f"the vote of term {term} would change from {self._vote} to {votedForNodeId}")
        if (term, votedForNodeId) != (self._term, self._vote):
            self._term, self._vote = term, votedForNodeId
            self._dirty = True

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:  # noqa: N802, N803
        """Set the commit index, a hint for the next startup. It is written with the next change and forces no sync."""
        self._check()
        self._commit_index = raftCommitIndex

    def set_mark(self, mark: InstallMark | None) -> None:
        """Record that a snapshot installation is in progress, or clear the marker with None."""
        self._check_writable()
        if mark != self._mark:
            self._mark = mark
            self._dirty = True

    def sync(self) -> None:
        """Make all buffered changes durable with one transaction and one fsync. Blocks until the disk is done.

        Raises WalError on failure, as does every later call.
        """
        self._check_writable()
        if self._dirty:
            with self._record_failure():
                self._store.commit(*self._pending_changes())
            self._dirty = False
            self._on_synced()

    def begin_sync(self) -> int | None:
        """Write the buffered changes and return a file descriptor for the caller to fsync before calling `end_sync`.

        Until then, log compaction is the only change allowed. Returns None and does nothing if there are no changes, or
        if they need more than one fsync. Raises WalError.
        """
        self._check_writable()
        if self._dirty:
            with self._record_failure():
                self._flushing_fd = self._store.begin(*self._pending_changes())
        self._dirty = self._dirty and self._flushing_fd is None
        return self._flushing_fd

    def end_sync(self, error: OSError | None) -> None:
        """Complete the sync started by `begin_sync`. Raises WalError if the fsync failed with `error`."""
        assert self._flushing_fd is not None
        with self._record_failure():
            if error is not None:
                raise error
            self._store.finish()
        self._flushing_fd = None
        self._on_synced()

    def _pending_changes(self) -> tuple[WalState, list[LogEntry], InstallMark | None]:
        commit_index = min(self._commit_index, self._last)
        state = WalState(self._term, self._vote, commit_index, self._first, self._last, self.last_term)
        start = max(self._written_index + 1, self._first)
        entries = self._cache.between(start, self._last + 1) if self._last >= start else []
        return state, entries, self._mark

    def _on_synced(self) -> None:
        self._cache.shrink(self._last)
        self._written_index = self._last

    @contextmanager
    def _record_failure(self) -> Iterator[None]:
        try:
            yield
        except BaseException as error:
            self._failure = write_error(self.path, error)
            raise self._failure from error

    def _check(self) -> None:
        if self._failure is not None:
            raise self._failure

    def _check_writable(self) -> None:
        self._check()
        if self._flushing_fd is not None:
            raise WalError("the WAL cannot be changed while a sync is in progress")

    def close(self) -> None:
        """Close the files and discard unsynced changes, none of which were acknowledged."""
        self._store.close()
