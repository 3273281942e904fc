"""Reload files such as certificates and keys when they are replaced, without a restart.

Invariant: the contents in use were read completely and are valid. Invalid files are logged and ignored, so a partial
replacement locks out no client or peer.
"""

import logging
from collections.abc import Callable, Sequence
from pathlib import Path

POLL_INTERVAL_S = 2.0

log = logging.getLogger("cluster.watched_files")

_Stamp = tuple[tuple[int, int, int] | None, ...]


class FileWatcher:
    """Watches a set of files that are loaded together."""

    def __init__(
        self, what: str, files: Sequence[Path], load: Callable[[], None], error_type: type[Exception] = ValueError
    ) -> None:
        """Load the files for the first time.

        Args:
            what: A plural noun for the files, used in log messages.
            load: Loads the files, or raises `error_type` and changes nothing.
        """
        self._what = what
        self._files = files
        self._load = load
        self._error_type = error_type
        self._stamp = self._polled_stamp = self._logged_stamp = self._stamp_now()
        load()

    def poll(self) -> bool:
        """Reload the files if they have changed, and return whether they were reloaded.

        A failure is logged only if the files are unchanged since the previous poll. Files are replaced one at a time,
        so a brief mismatch is normal.
        """
        stamp, before = self._stamp_now(), self._polled_stamp
        self._polled_stamp = stamp
        if stamp == self._stamp:
            return False
        try:
            self._load()
        except self._error_type as error:
            if stamp == before and stamp != self._logged_stamp:
                self._logged_stamp = stamp
                log.error("failed to reload the %s, keeping the previous ones: %s", self._what, error)
            return False
        self._stamp = stamp
        return True

    def _stamp_now(self) -> _Stamp:
        """Return the inode, modification time and size of each file. This also detects a changed symlink target."""
        stamp: list[tuple[int, int, int] | None] = []
        for path in self._files:
            try:
                found = path.stat()
            except OSError:
                stamp.append(None)
            else:
                stamp.append((found.st_ino, found.st_mtime_ns, found.st_size))
        return tuple(stamp)
