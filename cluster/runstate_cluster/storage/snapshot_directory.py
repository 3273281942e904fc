"""The snapshot directory: `image-1`, `image-2`, … and the file `CURRENT`, which names the active snapshot.

A new snapshot is filled next to the current one and activated by one atomic rename. After a crash there is always a
complete current snapshot. Any other is incomplete or obsolete and can be removed.
"""

import os
import re
import shutil
from pathlib import Path

from runstate_cluster.runtime.filesystem import make_directory, sync_directory, write_durably
from runstate_cluster.storage.lmdb_file import LmdbFile
from runstate_cluster.storage.snapshot_format import SnapshotError

CURRENT_FILE = "CURRENT"
_NAME = re.compile(r"image-[1-9][0-9]{0,17}")


def current_name(path: Path) -> str | None:
    """Return the name of the current snapshot in `path`, or None if there is none. Writes nothing."""
    file = path / CURRENT_FILE
    try:
        name = file.read_text(encoding="ascii").strip()
    except FileNotFoundError:
        return None
    except (OSError, UnicodeDecodeError) as error:
        raise SnapshotError(f"failed to read {file}: {error}") from error
    if not _NAME.fullmatch(name):
        raise SnapshotError(f"{file} is corrupt: it contains {name[:40]!r}")
    if not (path / name).is_dir():
        raise SnapshotError(f"{file} names {name}, which does not exist")
    return name


class SnapshotDirectory:
    """`SnapshotStore` on disk. Creates the directory if necessary."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._current = path / CURRENT_FILE
        try:
            make_directory(path)
            sync_directory(path)  # a killed process may have left its switch of CURRENT unsynced
        except OSError as error:
            raise SnapshotError(f"failed to create {path}: {error.strerror}") from error

    def current(self) -> str | None:
        return current_name(self.path)

    def names(self) -> list[str]:
        return [entry.name for entry in os.scandir(self.path) if _NAME.fullmatch(entry.name)]

    def open(self, name: str, *, draft: bool = False) -> LmdbFile:
        path = self.path / name
        try:
            make_directory(path)
            file = LmdbFile(str(path), draft=draft)
            sync_directory(path)
        except OSError as error:
            raise SnapshotError(f"failed to create {path}: {error.strerror}") from error
        return file

    def switch(self, name: str) -> None:
        try:
            write_durably(self._current, name.encode() + b"\n")
        except OSError as error:
            raise SnapshotError(f"failed to write {self._current}: {error.strerror}") from error

    def remove(self, name: str) -> None:
        try:
            shutil.rmtree(self.path / name)
        except OSError as error:
            raise SnapshotError(f"failed to remove {self.path / name}: {error.strerror}") from error
