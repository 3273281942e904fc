"""Files that a node goes by while it runs, such as certificates and keys: replaced ones are taken up without a restart.

Invariant: what is in use was read whole and could be used. Files that cannot be used are complained of and change
nothing, so a half-done replacement shuts nobody out.
"""

import logging
from collections.abc import Callable, Sequence
from pathlib import Path

POLL_INTERVAL_S = 2.0

log = logging.getLogger("cluster.watched_files")

_Stamp = tuple[tuple[int, int, int] | None, ...]


class FileWatcher:
    """Files that are used together."""

    def __init__(
        self, what: str, files: Sequence[Path], read: Callable[[], None], refused: type[Exception] = ValueError
    ) -> None:
        """Read them. what: their plural, for people. read: takes them up, or raises `refused` and changes nothing."""
        self._what = what
        self._files = files
        self._load = read
        self._error_type = refused
        self._stamp = self._polled_stamp = self._logged_stamp = self._stamp_now()
        read()

    def poll(self) -> bool:
        """Take up files that have changed. Returns whether that was done.

        Files that cannot be used are complained of once they have stood like that from one look to the next: they are
        replaced one after the other, and between two of them they do not fit.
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
                log.error("the new %s are not used, the old ones stay: %s", self._what, error)
            return False
        self._stamp = stamp
        return True

    def _stamp_now(self) -> _Stamp:
        """What tells replaced files from the ones before: also when a link was turned to another file."""
        stamp: list[tuple[int, int, int] | None] = []
        for path in self._files:
            try:
                found = path.stat()
            except OSError:
                stamp.append(None)
            else:
                stamp.append((found.st_ino, found.st_mtime_ns, found.st_size))
        return tuple(stamp)
