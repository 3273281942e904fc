"""Give a test a small file system to fill, or skip the test if mounting is not allowed."""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.harness import tmpfs

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can mount the small file systems that fill up")


@contextlib.contextmanager
def small_disk(path: Path, size_bytes: int) -> Iterator[Path]:
    try:
        with tmpfs.small_disk(path, size_bytes):
            yield path
    except tmpfs.MountError as error:
        pytest.skip(str(error))
