"""Mount a small file system and fill it. Mounting requires root."""

import contextlib
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

MIB = 1 << 20


class MountError(Exception):
    """This process may not mount a file system."""


@contextlib.contextmanager
def small_disk(path: Path, size_bytes: int) -> Iterator[Path]:
    """Create the directory and mount a tmpfs on it for the duration of the block. Raises MountError."""
    path.mkdir(parents=True)
    options = ["-t", "tmpfs", "-o", f"size={size_bytes}", "tmpfs", str(path)]
    done = subprocess.run(["mount", *options], capture_output=True, text=True, check=False)
    if done.returncode:
        raise MountError(f"failed to mount a tmpfs: {done.stderr.strip()}")
    try:
        yield path
    finally:
        subprocess.run(["umount", str(path)], check=True)


def free_bytes(path: Path) -> int:
    found = os.statvfs(path)
    return found.f_bavail * found.f_frsize


def fill(path: Path, leave_bytes: int) -> None:
    """Grow a filler file until only `leave_bytes` are free."""
    with (path / "stranger").open("ab") as file:
        while (wanted := free_bytes(path) - leave_bytes) > 0:
            with contextlib.suppress(OSError):  # another process took the space first
                os.posix_fallocate(file.fileno(), file.seek(0, os.SEEK_END), wanted)


def clear(path: Path) -> None:
    (path / "stranger").unlink(missing_ok=True)
