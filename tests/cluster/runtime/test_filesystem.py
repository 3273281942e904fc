"""Durable file writes, and detection of unsuitable file systems."""

import errno
import fcntl
import os
from contextlib import nullcontext
from pathlib import Path

import pytest

from runstate_cluster.runtime.filesystem import (
    check_file_system,
    file_system_type,
    make_directory,
    preallocate,
    sync_data,
    write_durably,
)

MOUNTS = """\
22 28 0:20 / /proc rw,nosuid - proc proc rw
28 1 254:0 / / rw,relatime - ext4 /dev/vda rw
40 28 0:35 / /net rw - nfs4 server:/export rw
41 40 0:36 / /net/local rw - xfs /dev/vdb rw
42 28 0:37 / /with\\040space rw - cifs //server/share rw
43 28 0:38 / /twice rw - ext4 /dev/vdc rw
44 28 0:39 / /twice rw - fuse.sshfs host: rw
a line of another kernel
"""


@pytest.mark.parametrize(
    ("path", "kind"),
    [
        ("/data", "ext4"),
        ("/net", "nfs4"),
        ("/net/data", "nfs4"),
        ("/network", "ext4"),
        ("/net/local/data", "xfs"),
        ("/with space/data", "cifs"),
        ("/twice/data", "fuse.sshfs"),
    ],
)
def test_file_system_type_comes_from_the_closest_mount(tmp_path: Path, path: str, kind: str | None) -> None:
    mounts = tmp_path / "mountinfo"
    mounts.write_text(MOUNTS)
    assert file_system_type(Path(path), mounts) == kind


def test_file_system_type_is_unknown_without_mountinfo(tmp_path: Path) -> None:
    assert file_system_type(tmp_path, tmp_path / "none") is None


@pytest.mark.parametrize(
    ("kinds", "when_new", "when_in_use"),
    [
        ("ext4 xfs zfs overlay", "accepted", "accepted"),
        ("nfs4 cifs fuse.sshfs", "refused", "refused"),
        ("fuse.glusterfs fuse.ceph-fuse fuse.gcsfuse fuse.juicefs", "refused", "warning"),
        ("tmpfs 9p virtiofs fuse fuseblk fuse.unheard-of", "warning", "warning"),
    ],
)
def test_an_unsuitable_file_system_is_refused_or_gets_a_warning(kinds: str, when_new: str, when_in_use: str) -> None:
    for kind in kinds.split():
        for in_use, expected in ((False, when_new), (True, when_in_use)):
            found = check_file_system(kind, in_use=in_use)
            assert ("accepted" if found is None else "refused" if found.refused else "warning") == expected, kind


def test_write_durably_replaces_the_file(tmp_path: Path) -> None:
    file = tmp_path / "file"
    write_durably(file, b"one")
    write_durably(file, b"two")
    assert file.read_bytes() == b"two"
    assert file.stat().st_mode & 0o777 == 0o600
    assert list(tmp_path.iterdir()) == [file]


def test_new_directories_are_private(tmp_path: Path) -> None:
    make_directory(tmp_path / "a" / "b" / "c")
    make_directory(tmp_path / "a" / "b" / "c")
    assert (tmp_path / "a" / "b").stat().st_mode & 0o777 == 0o700


@pytest.mark.parametrize(("number", "falls_back"), [(errno.ENOTSUP, True), (errno.EIO, False)])
def test_only_an_unsupported_full_sync_falls_back_to_fsync(
    monkeypatch: pytest.MonkeyPatch, number: int, falls_back: bool
) -> None:
    def fail(descriptor: int, command: int) -> None:
        raise OSError(number, os.strerror(number))

    synced: list[int] = []
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", fail)
    monkeypatch.setattr(os, "fsync", synced.append)
    with nullcontext() if falls_back else pytest.raises(OSError, match="Input/output"):
        sync_data(7)
    assert synced == [7] * falls_back


def test_preallocation_without_fallocate_occupies_the_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "posix_fallocate")
    preallocate(tmp_path / "ballast", 1_500_000)
    found = (tmp_path / "ballast").stat()
    assert found.st_size == 1_500_000 <= found.st_blocks * 512
