"""Log lines about the same trouble, once a minute and not for each attempt.

What others say gets into these lines, and whoever reaches a port may say anything, as often as it likes. So a line is
one line, and the lines of a minute are bounded: about each of them, and in all.

What a node says of the machine's defects. Whoever made the call gets one line; what happened stands here alone.

Work that is due is tried again and again, so the same defect is told once a minute.
"""

import logging
import time
from collections.abc import Callable

WINDOW_S = 60.0
MAX_LINES_PER_PEER = 10  # in a minute about one node or host
MAX_LINES = 100  # in a minute about all of them
MAX_CHARACTERS = 500


class ConnectionWarnings:
    """log: where the lines go. clock: monotonic seconds."""

    def __init__(self, log: logging.Logger, clock: Callable[[], float] = time.monotonic) -> None:
        self._log = log
        self._clock = clock
        self._logged_at: dict[tuple[str, str], float] = {}

    def warn(self, who: str, reason: str) -> None:
        now, reason = self._clock(), one_line(reason)
        last = self._logged_at.get((who, reason))
        if last is not None and now - last < WINDOW_S:
            return
        self._logged_at = {key: at for key, at in self._logged_at.items() if now - at < WINDOW_S}
        about = sum(key[0] == who for key in self._logged_at)
        if about >= MAX_LINES_PER_PEER or len(self._logged_at) >= MAX_LINES:
            return
        self._logged_at[who, reason] = now
        more = "; more about it is not told for a while" if about == MAX_LINES_PER_PEER - 1 else ""
        self._log.warning("no connection with %s: %s%s", who, reason, more)

    def reset(self, who: str) -> None:
        """All is well with them now; the next trouble is news."""
        self._logged_at = {key: at for key, at in self._logged_at.items() if key[0] != who}


def one_line(text: str) -> str:
    """A stranger's text as it may be logged: cut, and without what would begin a line or speak to a terminal."""
    return "".join(character if character.isprintable() else "?" for character in text[:MAX_CHARACTERS])


class InternalErrorLog:
    """log: where they are told. clock: monotonic seconds."""

    def __init__(self, log: logging.Logger, clock: Callable[[], float] = time.monotonic) -> None:
        self._log = log
        self._clock = clock
        self._logged_at: dict[tuple[str, int], float] = {}

    def report(self, defect: Exception) -> None:
        """Log it, with where it came from."""
        trace = defect.__traceback__
        while trace is not None and trace.tb_next is not None:
            trace = trace.tb_next
        place = ("", 0) if trace is None else (trace.tb_frame.f_code.co_filename, trace.tb_lineno)
        now = self._clock()
        if now - self._logged_at.get(place, float("-inf")) >= WINDOW_S:
            self._logged_at[place] = now
            self._log.error("a defect of the machine; what was about to change was undone", exc_info=defect)
