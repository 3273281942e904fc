"""The archive contains every entry exactly once, across restarts and torn writes."""

from pathlib import Path

from runstate_cluster.wal.archive import Archive, read_archive

ENTRIES = [(b"\x20entry %d" % index, index, 1 + index // 4) for index in range(1, 11)]


def kept(tmp_path: Path, first: int, last: int) -> None:
    archive = Archive(tmp_path, "n1")
    for command, index, term in ENTRIES[first - 1 : last]:
        archive.add(index, term, command)
    archive.close()


def test_replay_after_a_restart_adds_no_duplicates(tmp_path: Path) -> None:
    kept(tmp_path, 1, 6)
    kept(tmp_path, 1, 10)
    assert list(read_archive(tmp_path / "n1.log")) == ENTRIES


def test_torn_tail_is_dropped_and_rewritten(tmp_path: Path) -> None:
    kept(tmp_path, 1, 10)
    path = tmp_path / "n1.log"
    whole = path.read_bytes()
    for cut in range(1, 60):
        path.write_bytes(whole[:-cut])
        assert list(read_archive(path)) == ENTRIES[: len(list(read_archive(path)))]
        kept(tmp_path, 1, 10)
        assert path.read_bytes() == whole


def test_an_archive_that_was_never_written_is_empty(tmp_path: Path) -> None:
    assert list(read_archive(tmp_path / "n1.log")) == []
