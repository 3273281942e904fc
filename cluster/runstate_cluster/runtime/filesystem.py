"""File system helpers: durable writes, disk space, and detection of unsuitable file systems.

Make data durable only with these functions. On macOS, `os.fsync` leaves it in the drive's volatile cache.
"""

import errno
import fcntl
import os
from pathlib import Path
from typing import NamedTuple

# These do not give the fsync and locking guarantees of a local disk.
_NETWORK = frozenset(
    ("afs", "beegfs", "ceph", "cifs", "fuse.s3fs", "fuse.sshfs", "glusterfs", "lustre", "nfs", "nfs4", "smb3", "smbfs")
)
# Neither do these. Earlier releases accepted them, so an existing data directory must still open.
_NETWORK_FUSE = frozenset(
    f"fuse.{name}" for name in ("blobfuse", "blobfuse2", "ceph-fuse", "gcsfuse", "glusterfs", "juicefs", "rclone")
)
_IN_MEMORY = frozenset(("ramfs", "tmpfs"))
_SHARED_WITH_HOST = frozenset(("9p", "drvfs", "prl_fs", "vboxsf", "virtiofs"))
_MOUNTS = Path("/proc/self/mountinfo")  # only on Linux
_UNSUPPORTED = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL)
_FILL_CHUNK_BYTES = 1 << 20


def sync_file(descriptor: int) -> None:
    """Make the content and metadata of an open file or directory durable."""
    if hasattr(fcntl, "F_FULLFSYNC"):
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
            return
        except OSError as error:
            # Some network file systems lack it. After an I/O error, fsync could report success for lost data.
            if error.errno not in _UNSUPPORTED:
                raise
    os.fsync(descriptor)


def sync_data(descriptor: int) -> None:
    """Like `sync_file`, but skip metadata such as timestamps where the system can."""
    if hasattr(os, "fdatasync") and not hasattr(fcntl, "F_FULLFSYNC"):
        os.fdatasync(descriptor)
    else:
        sync_file(descriptor)


def flush_drive_cache(path: str) -> None:
    """Complete the sync of a file that a library has synced in the usual way. Only macOS needs this."""
    if hasattr(fcntl, "F_FULLFSYNC"):
        with open(path, "rb") as file:
            sync_file(file.fileno())


def sync_directory(path: Path) -> None:
    """Fsync a directory. Syncing a new file does not make its name durable."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_file(descriptor)
    finally:
        os.close(descriptor)


def write_durably(path: Path, content: bytes) -> None:
    """Replace a file atomically and durably. After a crash it has either the old or the new content."""
    temporary = path.with_name(path.name + ".new")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    with os.fdopen(descriptor, "wb") as file:
        file.write(content)
        file.flush()
        sync_file(file.fileno())
    temporary.rename(path)
    sync_directory(path.parent)


def make_directory(path: Path) -> None:
    """Durably create a directory and any missing parents, accessible only to the owner."""
    if path.is_dir():
        return
    if not path.parent.is_dir():
        make_directory(path.parent)
    path.mkdir(mode=0o700, exist_ok=True)
    sync_directory(path.parent)


def free_bytes(path: Path) -> int:
    """Return the space available to unprivileged users on the file system of `path`. Raises OSError."""
    found = os.statvfs(path)
    return found.f_bavail * found.f_frsize


def preallocate(path: Path, size_bytes: int) -> None:
    """Atomically create a file with all `size_bytes` allocated on disk.

    Raises OSError, and leaves no file, if there is not enough space.
    """
    temporary = path.with_name(path.name + ".new")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    try:
        if hasattr(os, "posix_fallocate"):
            os.posix_fallocate(descriptor, 0, size_bytes)
        else:
            while size_bytes > 0:
                size_bytes -= os.write(descriptor, bytes(min(size_bytes, _FILL_CHUNK_BYTES)))
            sync_file(descriptor)
        temporary.rename(path)
    except OSError:
        temporary.unlink(missing_ok=True)
        raise
    finally:
        os.close(descriptor)


class Unsuitable(NamedTuple):
    """Why a file system may lose acknowledged writes, and whether a node must refuse to start on it."""

    reason: str
    refused: bool


def check_file_system(kind: str | None, *, in_use: bool) -> Unsuitable | None:
    """Check a type of file system for a data directory. `in_use` is whether a node has already started there."""
    if kind is None:
        return None
    if kind in _NETWORK or kind in _NETWORK_FUSE:
        refused = kind in _NETWORK or not in_use
        return Unsuitable(f"is on {kind}, where fsync is unreliable: the WAL needs a local disk", refused)
    if kind in _IN_MEMORY:
        risk = "which is lost when the machine restarts"
    elif kind in _SHARED_WITH_HOST:
        risk = "where the host decides whether fsync reaches the disk"
    elif kind.partition(".")[0] in ("fuse", "fuseblk"):
        risk = "where a FUSE program decides whether fsync reaches a disk"
    else:
        return None
    return Unsuitable(f"is on {kind}, {risk}: in production, the WAL needs a local disk", refused=False)


def file_system_type(path: Path, mounts: Path = _MOUNTS) -> str | None:
    """Return the type of the file system that holds `path`, or None if it is unknown."""
    try:
        lines = mounts.read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:
        return None
    resolved = path.resolve()
    best, kind = -1, ""
    for line in lines:
        fields, _, rest = line.partition(" - ")
        words = fields.split()
        if len(words) < 5 or not rest:
            continue
        mounted = Path(words[4].replace("\\040", " "))
        # If several file systems share a mount point, the last one is visible.
        if resolved.is_relative_to(mounted) and len(mounted.parts) >= best:
            best, kind = len(mounted.parts), rest.split()[0]
    return kind or None
