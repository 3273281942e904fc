"""A corrupt WAL is rejected with a clear error. A torn write leaves the previous state or the complete record."""

import errno
import os
import random
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec
import pytest

from runstate_cluster.wal import sectors as wal_sectors
from runstate_cluster.wal.log import LogEntry, Wal, WalError, WalIdentity
from runstate_cluster.wal.records import Record, SegmentHeader, WalState, encode_record
from runstate_cluster.wal.sectors import SECTOR_BYTES
from runstate_cluster.wal.segments import segment_sizes
from runstate_cluster.wal.store import WalStore

IDENTITY = WalIdentity("cluster-a", "n1", 4711)
LAST = 60
SEGMENT = 8 << 10


def _make(folder: Path, identity: WalIdentity = IDENTITY, last: int = LAST) -> str:
    """Create a WAL with entries 31 to `last` in several segments, the oldest of which were recycled."""
    path = str(folder)
    journal = Wal.create(path, identity, b"genesis", segment_bytes=SEGMENT)
    journal.setCurrentTerm(2, "n2")
    for index in range(2, last + 1):
        journal.add(b"%d" % index * (2000 if index % 7 == 0 else 90), index, 2)
        if index % 3 == 0:
            journal.sync()
        if index == 40:
            journal.deleteEntriesTo(30)
    journal.sync()
    journal.close()
    return path


@pytest.fixture
def path(tmp_path: Path) -> str:
    return _make(tmp_path / "journal")


@pytest.fixture
def expected(path: str) -> list[LogEntry]:
    return _log(path)


def _log(path: str) -> list[LogEntry]:
    journal = Wal(path, segment_bytes=SEGMENT)
    try:
        return journal[:]
    finally:
        journal.close()


def _refusal(path: str) -> str:
    with pytest.raises(WalError) as refused:
        Wal(path)
    return str(refused.value)


def _segment(path: str, place: int) -> Path:
    """Return the segment at index `place`, where -1 is the last."""
    number, size = list(segment_sizes(path).items())[place]
    return Path(path, f"log-{number}-{size}")


def _used(data: bytes) -> int:
    """Return the number of bytes that the segment's own records occupy."""
    first = wal_sectors.sector_at(data, 0)
    assert first is not None
    offset, sequence = 0, first.sequence
    while (record := wal_sectors.record_at(data, offset, IDENTITY.owner, sequence)) is not None:
        offset, sequence = offset + wal_sectors.size_of(len(record)), sequence + 1
    return offset


def _files(path: str) -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in Path(path).iterdir()}


def _put_back(path: str, files: dict[Path, bytes]) -> None:
    for file in Path(path).iterdir():
        file.unlink()
    for file, data in files.items():
        file.write_bytes(data)


def _add_one(path: str, size: int) -> None:
    """Write one more transaction."""
    journal = Wal(path, segment_bytes=SEGMENT)
    journal.add(bytes([7]) * size, journal.last_index + 1, 2)
    journal.sync()
    journal.close()


# ------------------------------------------------------------------ torn writes


@pytest.mark.parametrize("size", [10, 3000])
def test_torn_write_is_discarded(path: str, expected: list[LogEntry], size: int) -> None:
    """Any subset of the write's sectors may have reached the disk. The record is complete only with all of them."""
    before = _files(path)
    _add_one(path, size)
    file, grown = _segment(path, -1), _segment(path, -1).read_bytes()
    for torn in _torn(before.get(file, bytes(SEGMENT)), grown, random.Random(1)):
        _put_back(path, {**before, file: torn})
        assert _log(path) == expected
        _add_one(path, 500)
        assert len(_log(path)) == len(expected) + 1
    _put_back(path, {**before, file: grown})
    assert len(_log(path)) == len(expected) + 1


def _torn(before: bytes, after: bytes, chance: random.Random) -> Iterator[bytes]:
    """Return the file with a proper subset of the sectors that changed between `before` and `after`."""
    written = [o for o in range(0, len(after), SECTOR_BYTES) if after[o:][:SECTOR_BYTES] != before[o:][:SECTOR_BYTES]]
    everything = (1 << len(written)) - 1
    assert everything
    for bits in {0, 1, everything >> 1, *(chance.randrange(everything) for _ in range(20))} - {everything}:
        torn = bytearray(before)
        for place, offset in enumerate(written):
            if bits >> place & 1:
                torn[offset : offset + SECTOR_BYTES] = after[offset : offset + SECTOR_BYTES]
        yield bytes(torn)


def test_torn_cluster_change_is_discarded(path: str, expected: list[LogEntry]) -> None:
    """The record that moves a WAL to a new cluster is the first in its segment and has a new owner.

    If it is torn, the WAL still belongs to the old cluster, and the recovery resumes.
    """
    new = msgspec.structs.replace(IDENTITY, cluster_id="cluster-b")
    store = WalStore(path, segment_bytes=SEGMENT)
    state = WalState(3, "n1", 61, 31, 61, 3)
    entries = [*expected, (b"recovered", 61, 3)]
    store.commit(state, entries, identity=new)
    store.close()
    assert _log(path) == entries
    file = Path(path, f"log-{max(segment_sizes(path))}-{max(segment_sizes(path).values())}")
    after = file.read_bytes()
    older = _make(Path(path).with_name("older"))
    for torn in _torn(bytes(len(after)), after, random.Random(2)):
        shutil.rmtree(path)
        shutil.copytree(older, path)
        file.write_bytes(torn)
        store = WalStore(path, segment_bytes=SEGMENT)
        assert store.identity == IDENTITY
        store.commit(state, entries, identity=new)
        store.close()
        assert _log(path) == entries


def test_torn_first_record_is_discarded(tmp_path: Path) -> None:
    path = str(tmp_path / "journal")
    Wal.create(path, IDENTITY, b"genesis" * 300, segment_bytes=SEGMENT).close()
    file = _segment(path, 0)
    for torn in _torn(bytes(SEGMENT), file.read_bytes(), random.Random(3)):
        file.write_bytes(torn)
        journal = Wal.create(path, IDENTITY, b"genesis" * 300, segment_bytes=SEGMENT)
        assert [index for _, index, _ in journal[:]] == [1]
        journal.close()


@pytest.mark.parametrize("size", [10, 3000])
def test_record_of_a_failed_sync_is_rewritten_on_open(
    path: str, expected: list[LogEntry], size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a failed write, the kernel marks the pages clean. Reads return them, but no later sync writes them."""
    before = _files(path)
    journal = Wal(path, segment_bytes=SEGMENT)
    journal.add(bytes([7]) * size, journal.last_index + 1, 2)
    with monkeypatch.context() as patched:
        patched.setattr(os, "fdatasync", _no_disk)
        with pytest.raises(WalError, match="Input/output error"):
            journal.sync()
    journal.close()

    written = list[tuple[int, bytes]]()
    pwrite = os.pwrite

    def noting(opened: int, data: bytes, offset: int) -> int:
        written.append((offset, bytes(data)))
        return pwrite(opened, data, offset)

    with monkeypatch.context() as patched:
        patched.setattr(os, "pwrite", noting)
        believed = _log(path)
    assert len(believed) == len(expected) + 1
    file = _segment(path, -1)
    after_power_loss = bytearray(before.get(file, bytes(SEGMENT)))
    for offset, data in written:
        after_power_loss[offset : offset + len(data)] = data
    file.write_bytes(after_power_loss)
    assert _log(path) == believed


def _no_disk(opened: int) -> None:
    raise OSError(errno.EIO, os.strerror(errno.EIO))


def test_unwritten_last_segment_is_recreated(path: str, expected: list[LogEntry]) -> None:
    """For example because the next transaction needs a larger one."""
    Path(path, f"log-{max(segment_sizes(path)) + 1}-{SEGMENT}").write_bytes(bytes(SEGMENT))
    count = len(segment_sizes(path))
    assert _log(path) == expected
    assert len(segment_sizes(path)) == count
    _add_one(path, 2 * SEGMENT)
    assert len(_log(path)) == len(expected) + 1
    assert len(segment_sizes(path)) == count


def test_spare_segment_from_before_a_restart_is_not_reused(path: str, expected: list[LogEntry]) -> None:
    Path(path, "spare").write_bytes(b"\xff" * SEGMENT)
    for _ in range(40):
        _add_one(path, 2000)
    assert _log(path)[: len(expected)] == expected


# ------------------------------------------------------------------ corruption


def test_detects_a_flipped_bit_in_any_record(path: str) -> None:
    chance = random.Random(1)
    for _ in range(40):
        file = _segment(path, chance.randrange(len(segment_sizes(path))))
        intact = file.read_bytes()
        data, bit = bytearray(intact), chance.randrange(8 * _used(intact))
        data[bit // 8] ^= 1 << bit % 8
        file.write_bytes(data)
        assert "is corrupt in segment" in _refusal(path), (file.name, bit)
        file.write_bytes(intact)


def test_detects_any_lost_sector_before_the_last_record(path: str, expected: list[LogEntry]) -> None:
    """Only the last record can be a torn write."""
    data = _segment(path, -1).read_bytes()
    last = wal_sectors.sector_at(data, _used(data) - SECTOR_BYTES)
    assert last is not None
    newest = last.sequence
    for place in range(len(segment_sizes(path))):
        file = _segment(path, place)
        data = file.read_bytes()
        ends = _used(data)
        for offset in range(0, ends, SECTOR_BYTES):
            sector = wal_sectors.sector_at(data, offset)
            assert sector is not None
            if file == _segment(path, -1) and sector.sequence == newest:
                continue
            file.write_bytes(data[:offset] + bytes(SECTOR_BYTES) + data[offset + SECTOR_BYTES :])
            assert "is corrupt" in _refusal(path)
        file.write_bytes(data)
    assert _log(path) == expected


def test_a_truncated_file_is_refused_at_any_length(path: str, expected: list[LogEntry]) -> None:
    for place in range(len(segment_sizes(path))):
        file = _segment(path, place)
        data = file.read_bytes()
        for length in [*range(0, len(data), 3571), SECTOR_BYTES, len(data) - 1, len(data) - SECTOR_BYTES]:
            file.write_bytes(data[:length])
            assert "is corrupt in segment" in _refusal(path)
        file.write_bytes(data)
    assert _log(path) == expected


@pytest.mark.parametrize("place", [0, 1])
def test_detects_a_missing_segment(path: str, place: int) -> None:
    assert len(segment_sizes(path)) > 2
    _segment(path, place).unlink()
    assert "but 31 to 60 were written" in _refusal(path)


def test_detects_a_missing_last_segment(path: str) -> None:
    _segment(path, -1).unlink()
    assert "the next segment is missing" in _refusal(path)


@pytest.mark.parametrize("content", [bytes(SEGMENT), None])
def test_detects_a_zeroed_or_stale_last_segment(path: str, content: bytes | None) -> None:
    """The segment held a synced record, whether it now reads as zeros or as an older, recycled segment."""
    _segment(path, -1).write_bytes(_segment(path, 0).read_bytes() if content is None else content)
    assert "a synced record is missing" in _refusal(path)


def _write_segment(path: str, number: int, entries: list[LogEntry]) -> Path:
    """Write a WAL's only segment, with one record and no end marker."""
    head = SegmentHeader(number, IDENTITY.owner, IDENTITY, None)
    last = entries[-1][1]
    record = encode_record(Record(WalState(1, None, last, 1, last, 1), entries, True, None, head))
    sectors = wal_sectors.encode(IDENTITY.owner, 1, record)
    file = Path(path, f"log-{number}-{SEGMENT}")
    file.parent.mkdir()
    file.write_bytes(sectors + bytes(SEGMENT - len(sectors)))
    return file


def test_end_marker_never_overwrites_a_record(tmp_path: Path) -> None:
    """An earlier release reserved no space for the end marker."""
    path = str(tmp_path / "journal")
    file = _write_segment(path, 1, [(b"x" * (SEGMENT - SEGMENT // 10), 1, 1)])
    full = file.read_bytes()
    assert wal_sectors.sector_at(full, SEGMENT - SECTOR_BYTES) is not None
    journal = Wal(path, segment_bytes=SEGMENT)
    journal.add(b"y", 2, 1)
    journal.sync()
    journal.close()
    assert len(segment_sizes(path)) == 2
    assert file.read_bytes() == full
    assert len(_log(path)) == 2


def test_supports_large_segment_numbers(tmp_path: Path) -> None:
    """This segment number corresponds to 4 EiB of writes."""
    path = str(tmp_path / "journal")
    _write_segment(path, 1 << 39, [(b"one", 1, 1), (b"two", 2, 1)])
    journal = Wal(path, segment_bytes=SEGMENT, window_bytes=1)
    for index in range(3, 9):
        journal.add(b"more" * 500, index, 1)
        journal.sync()
    assert min(segment_sizes(path)) == 1 << 39
    assert max(segment_sizes(path)) > 1 << 39
    assert [index for _, index, _ in journal[:]] == list(range(1, 9))
    journal.close()
    assert len(_log(path)) == 8


def test_leftover_segments_before_a_gap_are_removed(path: str, expected: list[LogEntry]) -> None:
    """A crash may undo the removal of an older segment but not that of a newer one."""
    known = segment_sizes(path)
    assert min(known) > 2
    Path(path, f"log-{min(known) - 2}-{SEGMENT}").write_bytes(b"anything")
    assert _log(path) == expected
    assert segment_sizes(path) == known


def test_a_segment_under_another_name_is_refused(path: str) -> None:
    shutil.copy(_segment(path, 1), _segment(path, 2))
    assert "is corrupt" in _refusal(path)


def test_rejects_a_segment_of_another_wal(path: str, tmp_path: Path) -> None:
    other = _make(tmp_path / "other", WalIdentity("cluster-a", "n2", 4712))
    assert segment_sizes(other) == segment_sizes(path)
    for place in range(len(segment_sizes(path))):
        mine = _segment(path, place).read_bytes()
        shutil.copy(_segment(other, place), _segment(path, place))
        assert "journal" in _refusal(path)
        _segment(path, place).write_bytes(mine)
    _log(path)


def test_rejects_a_foreign_record_after_the_last_one(path: str) -> None:
    file = _segment(path, -1)
    data = file.read_bytes()
    foreign = wal_sectors.encode(99, 1, b"x")
    file.write_bytes(data[: -len(foreign)] + foreign)
    assert "a record of another WAL" in _refusal(path)


def test_read_detects_corruption_after_opening(path: str) -> None:
    journal = Wal(path, window_bytes=1, segment_bytes=SEGMENT)
    file = _segment(path, 0)
    data = file.read_bytes()
    file.write_bytes(bytes(len(data)))
    try:
        with pytest.raises(WalError, match="is corrupt in segment"):
            journal.entries(31, 3)
    finally:
        journal.close()


# ------------------------------------------------------------------ records that contradict each other


def _state(last_index: int, **fields: object) -> WalState:
    return msgspec.structs.replace(WalState(2, "n2", 31, 31, last_index, 2), **fields)


@pytest.mark.parametrize(
    ("said", "write"),
    [
        ("entries 31 to 60, but 31 to 61 were written", lambda store: store.commit(_state(61), [])),
        ("entries 31 to 61, but 31 to 60 were written", lambda store: store.commit(_state(60), [(b"", 61, 2)])),
        ("has term 1, after term 2", lambda store: store.commit(_state(61, last_term=1), [(b"", 61, 1)])),
        ("has term 3, after term 2", lambda store: store.commit(_state(61, last_term=3), [(b"", 61, 3)])),
        ("the last entry has term 2, not 1", lambda store: store.commit(_state(61, last_term=1), [(b"", 61, 2)])),
    ],
)
def test_rejects_inconsistent_records(path: str, said: str, write: Callable[[WalStore], None]) -> None:
    store = WalStore(path, segment_bytes=SEGMENT)
    write(store)
    store.close()
    assert said in _refusal(path)


def test_a_gap_is_never_written(path: str, expected: list[LogEntry]) -> None:
    store = WalStore(path, segment_bytes=SEGMENT)
    with pytest.raises(AssertionError, match="gap"):
        store.commit(_state(62), [(b"", 62, 2)])
    store.close()
    assert _log(path) == expected


def test_another_format_is_refused(tmp_path: Path) -> None:
    path = str(tmp_path / "journal")
    store = WalStore(path, create=True)
    store.commit(WalState(), [], identity=WalIdentity("cluster-a", "n1", 1, format=3))
    store.close()
    assert "has format 3, but this release reads 2: start the release that wrote it" in _refusal(path)


def test_corruption_error_gives_the_remedy(path: str) -> None:
    _segment(path, 0).unlink()
    assert "Move the data directory aside, start the node with an empty one and run `runstate node admit`" in _refusal(
        path
    )


@pytest.mark.parametrize("number", [errno.EIO, errno.EACCES, errno.EMFILE, errno.ENOENT])
def test_only_an_io_error_advises_replacing_the_directory(
    path: str, number: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Wrong permissions or too many open files are no reason to discard an intact WAL."""

    def refuse(name: object, *_: object) -> int:
        raise OSError(number, os.strerror(number), str(name))

    with monkeypatch.context() as patched:
        patched.setattr(os, "open", refuse)
        said = _refusal(path)
    assert os.strerror(number) in said
    assert ("Move the data directory aside" in said) is (number == errno.EIO)
    _log(path)
