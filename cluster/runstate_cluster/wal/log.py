"""The Raft log with term and vote: what a node promised, durable by one transaction and one sync a turn.

It has PySyncObj's journal interface, so positions count from the first entry that is kept. Changes are buffered;
`sync` makes all of them durable together. Recent entries are held in memory, within a bound of bytes; older ones are
read from disk.

Invariants: indexes have no gap, terms never go down, the current term is at least the last entry's, a vote is never
taken back within its term. What is durable is always a state that the node was in. After a failed sync nobody can
know what is durable, so every later call fails: the node has to end.
It must never forget a change that was not written, and never say that something is durable before it is.

How a journal begins: with its identity and, for whoever is there from the start, the entry of genesis.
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

# Raft never elects anybody in a term below 1, and nobody votes before genesis, so that term 1 belongs to the bootstrap
# alone: the log is (1, term 1) on every node and each later leader has a term of 2 or more. Term 0 would not do: for an
# empty log PySyncObj makes up an entry (1, term 0), which would pass for the genesis of any cluster.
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
    """Begin a journal in the directory `path`, durable when this returns. Arguments and errors: `Journal.create`."""
    store = WalStore(path, create=True, points=points, segment_bytes=segment_bytes)
    try:
        if store.identity is not None:
            raise WalError(f"there is a journal in {path} already, of {store.identity}: it is left as it is.")
        if genesis is None:
            store.commit(WalState(), [], identity=identity)
        else:
            index, term = GENESIS_INDEX, GENESIS_TERM
            state = WalState(term, None, index, first_index=index, last_index=index, last_term=term)
            store.commit(state, [(ENTRY_COMMAND + genesis, index, term)], identity=identity, genesis=genesis)
    except OSError as error:
        raise WalError(f"the journal in {path} cannot be begun: {error}.") from error
    finally:
        store.close()


__all__ = ["ENTRY_COMMAND", "FORMAT", "LogEntry", "Wal", "WalError", "WalIdentity"]

TAIL_CACHE_BYTES = 32 << 20


class Wal:
    """The journal of one node. Not thread-safe."""

    def __init__(
        self,
        path: str,
        *,
        failpoints: Failpoints | None = None,
        window_bytes: int = TAIL_CACHE_BYTES,
        segment_bytes: int = SEGMENT_BYTES,
    ) -> None:
        """Open the journal in the directory `path` and check every record.

        window_bytes: about how much of the end of the log is kept in memory. segment_bytes: size of a new
        file. Raises JournalError when there is none, or when it is damaged, mixed or of another format.
        """
        self._store = WalStore(path, points=failpoints, segment_bytes=segment_bytes)
        self.path = path
        self._failure: WalError | None = None
        self._dirty = False
        self._flushing_fd: int | None = None  # the file that is flushed
        try:
            if self._store.identity is None:
                raise WalError(f"the journal in {path} was never begun: bootstrap the cluster first.")
            self._identity = self._store.identity
            self._mark = self._store.mark
            state = self._store.state
            self._term, self._vote, self._commit_index = state.term, state.vote, state.commit_index
            self._first, self._last = state.first_index, state.last_index
            self._written_index = self._last  # the file has first ... written as the log has them
            self._head: LogEntry | None = None
            self._cache = TailCache(window_bytes, [])  # the end of the log; empty only when the log is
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
    ) -> "Wal":
        """Begin a journal in the directory `path`, durable when this returns.

        genesis: the encoded entry that becomes entry 1 of term 1, known to be committed; without it the log is empty
        (a node that joins later gets entry 1 from the leader). Raises JournalError when there is a journal already.
        """
        create_wal(path, identity, genesis, points=failpoints, segment_bytes=segment_bytes)
        return cls(path, failpoints=failpoints, segment_bytes=segment_bytes)

    # ------------------------------------------------------------------ what it holds

    @property
    def identity(self) -> WalIdentity:
        return self._identity

    @property
    def genesis(self) -> bytes | None:
        """The encoded entry 1 of the cluster, kept also after the log's head was removed."""
        return self._store.genesis

    @property
    def mark(self) -> InstallMark | None:
        """The install that is under way, if any."""
        return self._mark

    @property
    def dirty(self) -> bool:
        """True when there is something that is not durable."""
        return self._dirty or self._flushing_fd is not None

    @property
    def first_index(self) -> int:
        """Index of the first entry kept; 1 for an empty log."""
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
        """Index of the last entry on disk. When the log was truncated since, that entry may be another one now."""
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
        """As a list of entries; positions count from the first entry kept."""
        self._check()
        if isinstance(item, slice):
            start, stop, step = item.indices(len(self))
            if step != 1:
                raise ValueError("the log is read forwards, one by one")
            return self.entries(self._first + start, stop - start)
        index = self._first + item if item >= 0 else self._last + 1 + item
        if not self._first <= index <= self._last:
            raise IndexError(f"position {item} of a log of {len(self)} entries")
        return self._entry(index)

    def _entry(self, index: int) -> LogEntry:
        if index >= self._cache.first_index:
            return self._cache[index]
        if index != self._first:
            return self._store.read(index, 1, NO_BOUND)[0]
        if self._head is None:  # PySyncObj asks for the first entry all the time
            self._head = self._store.read(index, 1, NO_BOUND)[0]
        return self._head

    def entries(self, index: int, count: int, max_bytes: int = NO_BOUND) -> list[LogEntry]:
        """Entries from `index` on: the way to read a long log in pieces.

        count: at most so many. max_bytes: once there is one, no more than so many bytes of commands.
        Returns an empty list behind the end of the log; raises IndexError below its first entry.
        """
        self._check()
        if index < self._first:
            raise IndexError(f"entry {index} was removed, the first one kept is {self._first}")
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
        """Term of the entry at this index; raises IndexError when it is not in the log."""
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
        """The newest commit index set; after a restart, one that was committed then or earlier (0: none known)."""
        self._check()
        return self._commit_index

    # ------------------------------------------------------------------ changing; durable after the next sync

    def add(self, command: bytes, idx: int, term: int) -> None:
        """Append one entry. An empty log takes any index, any other the next one only."""
        self._check_writable()
        if not self._cache:
            self._first, self._last, self._head = idx, idx - 1, None
        if idx != self._last + 1:
            raise WalError(f"entry {idx} does not follow {self._last}: the log would have a gap")
        if not self.last_term <= term <= self._term:
            raise WalError(
                f"entry {idx} has term {term}, but the last one {self.last_term} and the current term is {self._term}"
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
        """Remove the head: all entries before this position."""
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
        """Set the current term and the vote in it. Raises JournalError for what Raft forbids."""
        self._check_writable()
        if term < self._term:
            raise WalError(f"the current term would go down from {self._term} to {term}")
        if term == self._term and self._vote is not None and votedForNodeId != self._vote:
            raise WalError(f"the vote of term {term} would change from {self._vote} to {votedForNodeId}")
        if (term, votedForNodeId) != (self._term, self._vote):
            self._term, self._vote = term, votedForNodeId
            self._dirty = True

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:  # noqa: N802, N803
        """A hint for the next start. Written along with the next change, never a reason to sync."""
        self._check()
        self._commit_index = raftCommitIndex

    def set_mark(self, mark: InstallMark | None) -> None:
        """Note that an install is under way, or (None) that none is."""
        self._check_writable()
        if mark != self._mark:
            self._mark = mark
            self._dirty = True

    def sync(self) -> None:
        """Make every change so far durable, by one transaction and one sync, if there is any. Blocks meanwhile.

        Raises JournalError when it failed, and so does every call from then on.
        """
        self._check_writable()
        if self._dirty:
            with self._record_failure():
                self._store.commit(*self._pending_changes())
            self._dirty = False
            self._on_synced()

    def begin_sync(self) -> int | None:
        """As `sync`, but the caller flushes the file that is returned, and then calls `end_sync`.

        In between the log's head may be removed, and nothing else be changed. Returns None and does nothing when there
        is nothing to flush, or when one flush is not enough. Raises JournalError.
        """
        self._check_writable()
        if self._dirty:
            with self._record_failure():
                self._flushing_fd = self._store.begin(*self._pending_changes())
        self._dirty = self._dirty and self._flushing_fd is None
        return self._flushing_fd

    def end_sync(self, error: OSError | None) -> None:
        """The flush ended, well or with this error. Raises JournalError."""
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
            raise WalError("the journal would be changed while it is flushed")

    def close(self) -> None:
        """Close the file. What was not synced was promised to nobody and is dropped."""
        self._store.close()
