"""The LMDB file of one snapshot: durable write transactions and consistent readers.

Every commit is synced (`sync` and `metasync` on, `writemap` off). The exception is a draft, a snapshot that is still
being filled: it is synced once at the end and is unreliable until then. Only the snapshot thread writes.

A reader sees a consistent view during writes. LMDB retains every page that an open reader can see, so close readers
promptly.

Pages are verified before LMDB opens the file. LMDB trusts its pages, so a corrupt or missing one would kill the process
with SIGABRT or SIGBUS and no message.
"""

import mmap
import os
import re
import resource
import shutil
from collections.abc import Iterator
from contextlib import contextmanager

import lmdb
from lmdb.verify import VerifyError, verify

from runstate_cluster.runtime.fatal import AddressSpaceError, is_out_of_memory
from runstate_cluster.runtime.filesystem import flush_drive_cache
from runstate_cluster.runtime.interfaces import SnapshotReader, SnapshotTransaction
from runstate_cluster.storage.snapshot_format import FIRST_NAME, META_KEY, SnapshotError

DATA_FILE = "data.mdb"

# The map limits the file's size. It reserves only address space, and the file grows with its content.
MAP_MIN_BYTES = 64 << 30
MAP_DISK_MAX_BYTES = 4 << 40
_MAPS_THAT_MUST_FIT = 8  # a node has up to three snapshots open, and its heap needs room too

# `verify` reports problems only as text, so pyproject.toml pins lmdb's minor version. If the text changes, a file with
# a leak is refused; a corrupt one is never accepted.
_LEAK = re.compile(r"\d+ page\(s\) are neither reachable nor in the freeDB -- a leak \(first: page \d+\)")


def choose_map_bytes(path: str) -> int:
    """Return a map size that lets the file in the directory `path` fill its disk, if the address space allows.

    A map cannot grow while a reader is open, and a node always has one. The size is at least twice the file's, so a
    restart always makes room.
    """
    try:
        disk_bytes = shutil.disk_usage(path).total
        data_file = os.path.join(path, DATA_FILE)
        least = max(MAP_MIN_BYTES, 2 * os.path.getsize(data_file) if os.path.exists(data_file) else 0)
    except OSError:
        return MAP_MIN_BYTES  # `lmdb.open` creates the directory or reports the error
    if resource.getrlimit(resource.RLIMIT_AS)[0] != resource.RLIM_INFINITY:
        return least  # a larger map would take the heap's share of the limit
    size = min(((disk_bytes >> 30) + 1) << 30, MAP_DISK_MAX_BYTES)
    while size > least and not _has_address_space(size * _MAPS_THAT_MUST_FIT):  # some ARM kernels offer only 512 GiB
        size //= 2
    return max(size, least)


def _has_address_space(size_bytes: int) -> bool:
    try:
        mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE, prot=0).close()  # inaccessible, so it commits no memory
    except OSError:
        return False
    return True


def first_problem(path: str) -> str | None:
    """Verify all pages of the file, and return the first problem or None."""
    try:
        # A leaked page wastes space but loses no data.
        problems = [text for text in verify(path) if not _LEAK.fullmatch(text)]  # type: ignore[no-untyped-call]
    except (VerifyError, OSError) as error:
        if is_out_of_memory(error):
            raise MemoryError(f"failed to verify {path}") from error
        return str(error)
    return problems[0] if problems else None


def _failure(error: Exception, message: str) -> Exception:
    """Return the exception for a failed LMDB call. A lack of memory is no SnapshotError, whose remedies are drastic."""
    if isinstance(error, lmdb.MemoryError) or is_out_of_memory(error):
        return MemoryError(str(error))
    return SnapshotError(message)


class LmdbFile:
    """`SnapshotFile` on disk."""

    def __init__(self, path: str, *, draft: bool = False, map_size_bytes: int | None = None) -> None:
        """Verify and open the file in the directory `path`, or create it.

        Raises SnapshotError if it is corrupt or cannot be opened.
        """
        self.path = path
        self._draft = draft
        self._data_file = data_file = os.path.join(path, DATA_FILE)
        if os.path.exists(data_file) and (problem := first_problem(data_file)) is not None:
            raise SnapshotError(f"the snapshot in {path} is corrupt: {problem}")
        map_size_bytes = map_size_bytes or choose_map_bytes(path)
        try:
            self._env = lmdb.open(path, map_size=map_size_bytes, mode=0o700, sync=not draft, max_spare_txns=1)
        except lmdb.MemoryError as error:
            raise AddressSpaceError(
                f"failed to map the snapshot in {path}: each snapshot needs {map_size_bytes >> 30} GiB of address "
                "space, so limit memory with a cgroup or RLIMIT_DATA (`ulimit -d`) instead of RLIMIT_AS (`ulimit -v`)"
            ) from error
        except (lmdb.Error, OSError) as error:
            raise _failure(error, f"failed to open the snapshot in {path}: {error}") from error
        flags = dict(self._env.flags())
        expected = {"sync": not draft, "metasync": True, "writemap": False, "map_async": False, "lock": True}
        if wrong := {name: flags[name] for name, value in expected.items() if flags[name] is not value}:
            self._env.close()
            raise SnapshotError(f"the snapshot in {path} was opened with flags {wrong}, which could lose writes")

    @contextmanager
    def transaction(self) -> Iterator[SnapshotTransaction]:
        """Open an atomic write transaction. It is durable on exit, unless the file is a draft."""
        try:
            with self._env.begin(write=True) as transaction:
                yield _Transaction(transaction)
            if not self._draft:  # LMDB writes the commit's meta page with O_DSYNC, which on macOS stops at the cache
                flush_drive_cache(self._data_file)
        except lmdb.MapFullError as error:
            raise SnapshotError(
                f"the snapshot in {self.path} has reached its maximum size (the LMDB map is full). Restart the node, "
                "which enlarges the map"
            ) from error
        except (lmdb.Error, OSError) as error:
            raise _failure(
                error,
                f"failed to write the snapshot in {self.path}: {str(error) or type(error).__name__}. "
                "Free some space or replace the disk, then restart the node",
            ) from error

    def reader(self) -> SnapshotReader:
        return _Reader(self.path, self._env)

    def flush(self) -> None:
        """Make a draft durable."""
        try:
            self._env.sync(True)
            flush_drive_cache(self._data_file)
        except (lmdb.Error, OSError) as error:
            raise _failure(error, f"failed to sync the snapshot in {self.path}: {error}") from error

    def release_pages(self) -> None:
        """Map the file anew, so that the pages read so far no longer count as resident memory."""
        try:
            self._env.set_mapsize(self._env.info()["map_size"])
        except lmdb.Error as error:
            raise _failure(error, f"failed to map the snapshot in {self.path}: {error}") from error

    def close(self) -> None:
        """Close the file. Close all readers first."""
        self._env.close()


class _Transaction:
    def __init__(self, transaction: lmdb.Transaction[bytes]) -> None:
        self.get = transaction.get
        self.replace = transaction.replace
        self.pop = transaction.pop
        self.delete = transaction.delete


class _Reader:
    def __init__(self, path: str, env: lmdb.Environment) -> None:
        self._path = path
        try:
            self._transaction = env.begin(buffers=True)  # the buffers point into the map, so none may escape
        except lmdb.Error as error:
            raise _failure(error, f"failed to read the snapshot in {path}: {error}") from error

    def meta(self) -> bytes | None:
        return self.get(META_KEY)

    def get(self, key: bytes, start: int = 0, end: int | None = None) -> bytes | None:
        try:
            value = self._transaction.get(key)
        except lmdb.Error as error:
            raise _failure(error, f"failed to read the snapshot in {self._path}: {error}") from error
        return None if value is None else bytes(value[start:end])

    def after(self, name: bytes | None, max_bytes: int) -> list[tuple[bytes, bytes]]:
        records: list[tuple[bytes, bytes]] = []
        try:
            cursor = self._transaction.cursor()
            if cursor.set_range(FIRST_NAME if name is None else name + b"\x00"):
                for key, value in cursor.iternext():
                    records.append((bytes(key), bytes(value)))
                    max_bytes -= len(key) + len(value)
                    if max_bytes <= 0:
                        break
        except lmdb.Error as error:
            raise _failure(error, f"failed to read the snapshot in {self._path}: {error}") from error
        return records

    def close(self) -> None:
        self._transaction.abort()
