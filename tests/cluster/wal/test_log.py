"""The Raft log on the WAL: reads, durability across crashes, and rejected changes."""

import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from signal import SIGKILL
from typing import Any

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from runstate_cluster.runtime.interfaces import InstallMark
from runstate_cluster.wal.log import GENESIS_TERM, LogEntry, Wal, WalError, WalIdentity
from runstate_cluster.wal.segments import segment_sizes
from runstate_cluster.wal.store import AFTER_COMMIT, BEFORE_COMMIT, MAX_SEGMENTS_DROPPED

IDENTITY = WalIdentity("cluster-a", "n1", 4711)


@pytest.fixture
def path(tmp_path: Path) -> str:
    return str(tmp_path / "journal")


@pytest.fixture
def journal(path: str) -> Iterator[Wal]:
    made = Wal.create(path, IDENTITY, b"genesis")
    yield made
    made.close()


def _fill(journal: Wal, last: int, term: int = 2, size: int = 20) -> None:
    if journal.getCurrentTerm() < term:
        journal.setCurrentTerm(term, None)
    for index in range(journal.last_index + 1, last + 1):
        journal.add(b"%d " % index + b"x" * size, index, term)


def _reopened(journal: Wal, **options: Any) -> Wal:
    journal.close()
    return Wal(journal.path, **options)


# ------------------------------------------------------------------ durability


def test_new_wal_starts_with_genesis_in_term_1(journal: Wal) -> None:
    assert journal[:] == [(b"\x20genesis", 1, GENESIS_TERM)]
    assert (journal.getCurrentTerm(), journal.getVotedForNodeId(), journal.getRaftCommitIndex()) == (1, None, 1)
    assert journal.genesis == b"genesis"
    assert journal.identity == IDENTITY
    assert not journal.dirty


def test_synced_entries_term_and_vote_survive_reopening(journal: Wal) -> None:
    journal.setCurrentTerm(3, "n2")
    _fill(journal, 10, term=3)
    journal.setRaftCommitIndex(7)
    journal.sync()
    before = journal[:]
    again = _reopened(journal)
    assert again[:] == before
    assert (again.getCurrentTerm(), again.getVotedForNodeId(), again.getRaftCommitIndex()) == (3, "n2", 7)
    assert (again.first_index, again.last_index, again.last_term) == (1, 10, 3)
    again.close()


def test_unsynced_changes_are_lost_and_never_reported_durable(journal: Wal) -> None:
    _fill(journal, 5)
    journal.sync()
    journal.setCurrentTerm(9, "n3")
    _fill(journal, 8, term=9)
    assert journal.dirty
    assert (journal.durable_index, journal.durable_term, journal.durable_vote) == (5, 2, None)
    again = _reopened(journal)
    assert (again.last_index, again.getCurrentTerm(), again.getVotedForNodeId()) == (5, 2, None)
    again.close()


def test_sync_without_changes_writes_nothing(journal: Wal) -> None:
    journal.setCurrentTerm(2, "n3")
    _fill(journal, 5)
    journal.sync()
    assert (journal.durable_index, journal.durable_term, journal.durable_vote) == (5, 2, "n3")
    assert not journal.dirty
    journal._store._points.arm(BEFORE_COMMIT, lambda point: pytest.fail(f"{point} was reached"))
    journal.sync()
    journal.setRaftCommitIndex(4)
    journal.sync()


def test_truncation_and_new_entries_are_one_transaction(journal: Wal) -> None:
    _fill(journal, 20)
    journal.sync()
    journal.deleteEntriesFrom(10)
    journal.setCurrentTerm(3, None)
    journal.add(b"other", 11, 3)
    again = _reopened(journal)
    assert again.last_index == 20
    again.deleteEntriesFrom(10)
    again.setCurrentTerm(3, None)
    again.add(b"other", 11, 3)
    again.sync()
    last = _reopened(again)
    assert last[9:] == [(b"10 " + b"x" * 20, 10, 2), (b"other", 11, 3)]
    last.close()


SMALL = 32 << 10  # segment size in bytes


def test_compaction_is_immediate_and_deletes_files_gradually(path: str) -> None:
    journal = Wal.create(path, IDENTITY, b"genesis", segment_bytes=SMALL)
    for last in range(2, 500):
        _fill(journal, last, size=1000)
        journal.sync()
    files = len(segment_sizes(path))
    assert files > 3 * MAX_SEGMENTS_DROPPED
    journal.deleteEntriesTo(490)
    journal.sync()
    assert (journal.first_index, len(journal)) == (491, 9)
    assert len(segment_sizes(path)) == files - MAX_SEGMENTS_DROPPED
    again = _reopened(journal, segment_bytes=SMALL)
    assert (again.first_index, len(again)) == (491, 9)
    assert again.genesis == b"genesis"
    for last in range(500, 505):
        _fill(again, last, size=1000)
        again.sync()
    assert len(segment_sizes(path)) <= 2
    last_one = _reopened(again)
    assert (last_one[0][1], last_one.last_index) == (491, 504)
    last_one.close()


def test_regular_compaction_bounds_the_segment_count(path: str) -> None:
    """Segment files are recycled, and their old contents never reappear."""
    journal = Wal.create(path, IDENTITY, b"genesis", segment_bytes=SMALL)
    for last in range(2, 1_501):
        _fill(journal, last, size=last % 1500)
        if last % 7 == 0:
            journal.deleteEntriesTo(len(journal) - 5)
        journal.sync()
        assert len(segment_sizes(path)) <= 4
        if last % 500 == 0:
            expected = journal[:]
            journal = _reopened(journal, segment_bytes=SMALL)
            assert journal[:] == expected
    journal.close()


def test_a_transaction_larger_than_a_file_gets_a_larger_file(path: str) -> None:
    journal = Wal.create(path, IDENTITY, b"genesis", segment_bytes=SMALL)
    journal.setCurrentTerm(2, None)
    for size in (100, 3 << 20, 100, SMALL - 600, SMALL - 500, SMALL - 1, SMALL):
        journal.add(bytes(size), journal.last_index + 1, 2)
        journal.sync()
    journal.add(bytes(2 << 20), 9, 2)
    journal.add(bytes(2 << 20), 10, 2)
    journal.sync()
    again = _reopened(journal, window_bytes=1, segment_bytes=SMALL)
    sizes = [len(again[place][0]) for place in range(len(again))]
    assert sizes[1:] == [100, 3 << 20, 100, SMALL - 600, SMALL - 500, SMALL - 1, SMALL, 2 << 20, 2 << 20]
    again.close()


def test_cleared_log_can_start_at_any_index(journal: Wal) -> None:
    _fill(journal, 30)
    journal.sync()
    journal.clear()
    assert (len(journal), journal.first_index, journal.last_index, journal.last_term) == (0, 1, 0, 0)
    journal.add(b"far", 500, 2)
    journal.sync()
    again = _reopened(journal)
    assert again[:] == [(b"far", 500, 2)]
    again.clear()
    again.add(b"near", 12, 2)
    again.sync()
    last = _reopened(again)
    assert last[:] == [(b"near", 12, 2)]
    last.clear()
    last.sync()
    empty = _reopened(last)
    assert (len(empty), empty.first_index, empty.last_index) == (0, 1, 0)
    assert empty.identity == IDENTITY
    empty.close()


MARK = InstallMark(900, 2, b"\x20last", b"c" * 16, "image-7")


def test_install_mark_is_durable_and_cleared_with_the_new_log(journal: Wal) -> None:
    assert journal.mark is None
    _fill(journal, 20)
    journal.set_mark(MARK)
    assert journal.dirty
    journal.sync()
    journal.set_mark(MARK)
    assert not journal.dirty
    again = _reopened(journal)
    assert again.mark == MARK
    assert again.last_index == 20
    again.clear()
    again.add(MARK.command, MARK.index, MARK.term)
    again.set_mark(None)
    again.sync()
    _fill(again, 905)
    again.sync()
    third = _reopened(again)
    assert third.mark is None
    assert (third.first_index, third.last_index, third.term_at(900)) == (900, 905, 2)
    assert third[0] == (b"\x20last", 900, 2)
    third.close()


def test_unsynced_install_mark_is_lost_with_its_transaction(journal: Wal) -> None:
    _fill(journal, 20)
    journal.sync()
    journal.set_mark(MARK)
    again = _reopened(journal)
    assert again.mark is None
    again.set_mark(MARK)
    again.sync()
    again.clear()
    again.add(MARK.command, MARK.index, MARK.term)
    again.set_mark(None)
    third = _reopened(again)
    assert (third.mark, third.first_index, third.last_index) == (MARK, 1, 20)
    third.close()


def test_a_joining_node_starts_with_an_empty_log(path: str) -> None:
    with pytest.raises(WalError, match="no WAL"):
        Wal(path)
    journal = Wal.create(path, IDENTITY)
    assert (len(journal), journal.getCurrentTerm(), journal.getRaftCommitIndex(), journal.genesis) == (0, 0, 0, None)
    with pytest.raises(IndexError):
        journal[-1]
    journal.close()


def test_create_rejects_an_existing_wal(journal: Wal) -> None:
    journal.close()
    with pytest.raises(WalError, match=r"failed to create the WAL: .* already contains one, of .*n1"):
        Wal.create(journal.path, IDENTITY, b"another genesis")


# ------------------------------------------------------------------ reading


def test_indexing_matches_a_list_from_cache_and_disk(journal: Wal) -> None:
    _fill(journal, 300, size=100)
    journal.sync()
    expected = journal[:]
    small = _reopened(journal, window_bytes=3_000)
    assert small._cache.first_index > 250
    for item in (0, 1, 5, 299, -1, -2, -299, -300):
        assert small[item] == expected[item]
    for cut in (slice(3, 9), slice(0, 300), slice(280, 290), slice(200, 299), slice(299, None), slice(-5, None)):
        assert small[cut] == expected[cut]
    assert small[300:] == small[5:5] == small[9:3] == []
    for item in (300, -301):
        with pytest.raises(IndexError):
            small[item]
    assert small.term_at(1) == 1
    assert small.term_at(2) == 2
    with pytest.raises(IndexError):
        small.term_at(301)
    with pytest.raises(ValueError, match="step of 1"):
        small[::2]
    small.close()


def test_entries_respects_max_bytes(journal: Wal) -> None:
    _fill(journal, 300, size=100)
    journal.sync()
    everything = journal[:]
    for window_bytes in (3_000, 1 << 20):
        again = _reopened(journal, window_bytes=window_bytes)
        pieces: list[LogEntry] = []
        while piece := again.entries(len(pieces) + 1, 50, max_bytes=1_000):
            assert sum(len(entry[0]) for entry in piece) <= 1_000
            pieces += piece
        assert pieces == everything
        assert len(again.entries(5, 3, max_bytes=1)) == 1
        assert [entry[1] for entry in again.entries(298, 99)] == [298, 299, 300]
        again.close()


def test_max_bytes_holds_across_the_cache_boundary(journal: Wal) -> None:
    _fill(journal, 300, size=100)
    journal.sync()
    again = _reopened(journal, window_bytes=30_000)
    border = again._cache.first_index
    assert 100 < border < 290
    size = len(again.entries(border, 1)[0][0])
    for fits in (1, 4, 5, 6, 9):
        piece = again.entries(border - 5, 50, max_bytes=fits * size)
        assert [entry[1] for entry in piece] == list(range(border - 5, border - 5 + fits))
    again.close()


def test_reading_a_compacted_entry_fails(journal: Wal) -> None:
    _fill(journal, 30)
    journal.deleteEntriesTo(10)
    with pytest.raises(IndexError, match="first retained entry is 11"):
        journal.entries(10, 1)


def test_memory_is_bounded_by_the_window(path: str) -> None:
    Wal.create(path, IDENTITY, b"genesis").close()
    journal = Wal(path, window_bytes=100_000)
    for index in range(1, 41):
        _fill(journal, index * 50, size=1_000)
        journal.sync()
        assert journal._cache.size_bytes <= 100_000 + 50 * 1_300
    again = _reopened(journal, window_bytes=100_000)
    assert again._cache.size_bytes <= 100_000
    assert len(again) == 2_000
    again.close()


def test_appends_continue_after_a_truncation_below_the_cache(path: str) -> None:
    Wal.create(path, IDENTITY, b"genesis").close()
    journal = Wal(path, window_bytes=3_000)
    _fill(journal, 300, size=100)
    journal.sync()
    assert journal._cache.first_index > 100
    journal.deleteEntriesFrom(50)
    assert (journal.last_index, journal[-1][1], journal[0][1]) == (50, 50, 1)
    _fill(journal, 60, size=7)
    journal.sync()
    again = _reopened(journal)
    assert [len(entry[0]) for entry in again[48:52]] == [103, 103, 10, 10]
    assert again.last_index == 60
    again.close()


# ------------------------------------------------------------------ rejected changes


def test_rejects_raft_invariant_violations(journal: Wal) -> None:
    journal.setCurrentTerm(5, "n2")
    _fill(journal, 4, term=5)
    with pytest.raises(WalError, match="gap"):
        journal.add(b"", 6, 5)
    with pytest.raises(WalError, match="term 4"):
        journal.add(b"", 5, 4)
    with pytest.raises(WalError, match="term 6"):
        journal.add(b"", 5, 6)
    with pytest.raises(WalError, match="decrease from 5 to 4"):
        journal.setCurrentTerm(4, None)
    with pytest.raises(WalError, match="would change from n2 to n3"):
        journal.setCurrentTerm(5, "n3")
    with pytest.raises(WalError, match="would change from n2 to None"):
        journal.setCurrentTerm(5, None)
    journal.setCurrentTerm(6, None)
    journal.setCurrentTerm(6, "n3")


def test_rejects_a_second_open(journal: Wal) -> None:
    with pytest.raises(WalError, match="already open"):
        Wal(journal.path)


# ------------------------------------------------------------------ failing disks


@pytest.mark.parametrize("point", [BEFORE_COMMIT, AFTER_COMMIT])
def test_every_call_fails_after_a_failed_sync(journal: Wal, point: str) -> None:
    """F1, F7: a WAL that continued would acknowledge data that is not on disk."""
    _fill(journal, 5)
    journal.sync()
    journal._store._points.arm(point, lambda name: (_ for _ in ()).throw(OSError(28, "No space left on device")))
    _fill(journal, 8)
    with pytest.raises(WalError, match="No space left on device"):
        journal.sync()
    calls: list[Any] = [
        journal.sync,
        lambda: journal.add(b"", 9, 2),
        lambda: journal.setCurrentTerm(9, None),
        lambda: journal.deleteEntriesFrom(1),
        lambda: journal.deleteEntriesTo(1),
        journal.clear,
        lambda: journal[0],
        lambda: journal[0:2],
        lambda: journal.entries(1, 1),
        lambda: journal.term_at(1),
        lambda: journal.durable_index,
        lambda: journal.durable_term,
        lambda: journal.durable_vote,
        journal.getCurrentTerm,
        journal.getVotedForNodeId,
        journal.getRaftCommitIndex,
        lambda: journal.setRaftCommitIndex(3),
    ]
    for call in calls:
        with pytest.raises(WalError, match="No space left on device"):
            call()
    again = _reopened(journal)
    assert again.last_index == (5 if point == BEFORE_COMMIT else 8)
    again.close()


CRASH = """
import sys
from runstate_cluster.runtime.failpoints import Failpoints
from runstate_cluster.wal.log import Wal
journal = Wal(sys.argv[1], failpoints=Failpoints([sys.argv[2]]))
journal.setCurrentTerm(2, "n2")
for batch in range(10):
    for _ in range(3):
        journal.add(b"x" * 5000, journal.last_index + 1, 2)
    if batch == 4:
        journal.deleteEntriesTo(5)
    journal.sync()
    print(journal.last_index, flush=True)
"""


@pytest.mark.slow
@pytest.mark.parametrize("turn", [1, 5])
@pytest.mark.parametrize(("point", "extra"), [(BEFORE_COMMIT, 0), (AFTER_COMMIT, 3)])
def test_commit_is_atomic_under_sigkill(journal: Wal, path: str, point: str, turn: int, extra: int) -> None:
    journal.close()
    run = subprocess.run(
        [sys.executable, "-c", CRASH, path, f"{point}=kill@{turn}"], capture_output=True, text=True, check=False
    )
    assert run.returncode == -SIGKILL, run.stderr
    acknowledged = int(run.stdout.split()[-1]) if run.stdout else 1
    assert acknowledged == 1 + 3 * (turn - 1)
    again = Wal(path)
    assert again.last_index == acknowledged + extra
    assert again.getVotedForNodeId() == ("n2" if again.last_index > 1 else None)
    assert again.first_index == (6 if again.last_index > 13 else 1)
    again.close()


FULL = """
import resource, signal, sys
from runstate_cluster.wal.log import Wal, WalError
journal = Wal(sys.argv[1])
journal.setCurrentTerm(2, None)
signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
# Whole sectors, as a disk writes them.
resource.setrlimit(resource.RLIMIT_FSIZE, (300_032, 300_032))
while True:
    journal.add(b"x" * 5000, journal.last_index + 1, 2)
    try:
        journal.sync()
    except WalError as error:
        print(error)
        break
    print(journal.last_index, flush=True)
"""


def test_full_disk_keeps_synced_entries(journal: Wal, path: str) -> None:
    journal.close()
    run = subprocess.run([sys.executable, "-c", FULL, path], capture_output=True, text=True, check=True)
    *acknowledged, error = run.stdout.splitlines()
    assert "failed to write the WAL" in error
    assert "Free some space or replace the disk" in error
    assert len(acknowledged) > 20
    again = Wal(path)
    assert again.last_index == int(acknowledged[-1])
    again.close()


# ------------------------------------------------------------------ model-based test


class AgainstAList(RuleBasedStateMachine):
    """Compares any sequence of changes, syncs and crashes with a list and its contents at the last sync."""

    def __init__(self) -> None:
        super().__init__()
        self.folder = tempfile.TemporaryDirectory()
        self.journal = Wal.create(self.folder.name, IDENTITY, b"genesis", segment_bytes=SMALL)
        self.log: list[LogEntry] = self.journal[:]
        self.meta: tuple[int, str | None] = (1, None)
        self.synced = (list(self.log), self.meta)

    def teardown(self) -> None:
        self.journal.close()
        self.folder.cleanup()

    @rule(sizes=st.lists(st.integers(0, 3_000), max_size=8))
    def add(self, sizes: list[int]) -> None:
        for size in sizes:
            entry = (bytes(size), self.log[-1][1] + 1 if self.log else 1, self.meta[0])
            self.journal.add(*entry)
            self.log.append(entry)

    @rule(vote=st.sampled_from([None, "n1", "n2"]), up=st.integers(1, 3))
    def new_term(self, vote: str | None, up: int) -> None:
        self.meta = (self.meta[0] + up, vote)
        self.journal.setCurrentTerm(*self.meta)

    @rule(position=st.integers(0, 40))
    def truncate(self, position: int) -> None:
        self.journal.deleteEntriesFrom(position)
        del self.log[position:]

    @rule(position=st.integers(0, 40))
    def remove_head(self, position: int) -> None:
        self.journal.deleteEntriesTo(position)
        del self.log[:position]

    @precondition(lambda self: not self.log)
    @rule(index=st.integers(1, 100))
    def begin_elsewhere(self, index: int) -> None:
        self.journal.add(b"new", index, self.meta[0])
        self.log.append((b"new", index, self.meta[0]))

    @rule()
    def sync(self) -> None:
        self.journal.sync()
        self.synced = (list(self.log), self.meta)

    @rule(window_bytes=st.sampled_from([1, 2_000, 20_000]))
    def crash(self, window_bytes: int) -> None:
        self.journal.close()
        self.journal = Wal(self.folder.name, window_bytes=window_bytes, segment_bytes=SMALL)
        self.log, self.meta = list(self.synced[0]), self.synced[1]

    @rule(start=st.integers(0, 40), length=st.integers(0, 40))
    def read(self, start: int, length: int) -> None:
        assert self.journal[start : start + length] == self.log[start : start + length]

    @invariant()
    def ends_agree(self) -> None:
        assert len(self.journal) == len(self.log)
        assert (self.journal.getCurrentTerm(), self.journal.getVotedForNodeId()) == self.meta
        if self.log:
            assert (self.journal[0], self.journal[-1]) == (self.log[0], self.log[-1])
            assert self.journal.first_index == self.log[0][1]
        durable = self.synced[0][-1][1] if self.synced[0] else 0
        assert (self.journal.durable_index, self.journal.durable_term) == (durable, self.synced[1][0])


TestAgainstAList = AgainstAList.TestCase
