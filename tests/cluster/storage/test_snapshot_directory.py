"""The snapshot directory switches snapshots with one rename and ignores unrelated files."""

from __future__ import annotations

from pathlib import Path

import pytest

from runstate_cluster.storage.snapshot_directory import CURRENT_FILE, SnapshotDirectory
from runstate_cluster.storage.snapshot_format import SnapshotError


def test_switch_sets_the_current_snapshot(tmp_path: Path) -> None:
    folder = SnapshotDirectory(tmp_path / "image")
    assert folder.current() is None
    assert folder.names() == []
    for name in ("image-1", "image-2"):
        folder.open(name).close()
        folder.switch(name)
        assert folder.current() == name
    assert sorted(folder.names()) == ["image-1", "image-2"]
    folder.remove("image-1")
    assert SnapshotDirectory(tmp_path / "image").current() == "image-2"
    assert folder.names() == ["image-2"]


def test_current_syncs_the_directory_after_a_restart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A process may be killed between the rename and the sync of the directory."""
    folder = SnapshotDirectory(tmp_path / "image")
    folder.open("image-1").close()
    folder.switch("image-1")
    synced = list[Path]()
    monkeypatch.setattr("runstate_cluster.storage.snapshot_directory.sync_directory", synced.append)
    assert SnapshotDirectory(tmp_path / "image").current() == "image-1"
    assert synced == [tmp_path / "image"]


def test_ignores_unrelated_directories(tmp_path: Path) -> None:
    folder = SnapshotDirectory(tmp_path / "image")
    for name in ("image-0", "image-x", "images-1", "lost+found"):
        (tmp_path / "image" / name).mkdir()
    assert folder.names() == []


@pytest.mark.parametrize(
    ("content", "said"),
    [
        (b"image-7\n", "names image-7, which does not exist"),
        (b"../n2/image-1\n", "is corrupt: it contains"),
        (b"", "is corrupt: it contains ''"),
        (b"\xff\xfe", "failed to read"),
    ],
)
def test_rejects_an_invalid_current_file(tmp_path: Path, content: bytes, said: str) -> None:
    folder = SnapshotDirectory(tmp_path / "image")
    folder.open("image-1").close()
    (tmp_path / "image" / CURRENT_FILE).write_bytes(content)
    with pytest.raises(SnapshotError, match=said):
        folder.current()


def test_reports_file_system_errors(tmp_path: Path) -> None:
    (tmp_path / "image").write_bytes(b"a file is in the way")
    with pytest.raises(SnapshotError, match="failed to create"):
        SnapshotDirectory(tmp_path / "image")
    folder = SnapshotDirectory(tmp_path / "other")
    with pytest.raises(SnapshotError, match=r"failed to remove .*: No such file"):
        folder.remove("image-3")
    (tmp_path / "other" / "image-4").write_bytes(b"")
    with pytest.raises(SnapshotError, match="failed to create"):
        folder.open("image-4")
