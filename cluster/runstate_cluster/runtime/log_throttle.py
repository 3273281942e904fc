"""Rate-limited logging of connection failures and internal errors."""

import logging
import time
from collections.abc import Callable

WINDOW_S = 60.0
MAX_LINES_PER_PEER = 10  # per window, for one node or host
MAX_LINES = 100  # per window, in total
MAX_CHARACTERS = 500


class ConnectionWarnings:
    """Logs each distinct connection failure at most once per window.

    Reasons can contain text from any host that reaches the peer port. Each message is therefore sanitized to one line,
    and the number of lines is limited per peer and in total.
    """

    def __init__(self, log: logging.Logger, clock: Callable[[], float] = time.monotonic) -> None:
        self._log = log
        self._clock = clock
        self._logged_at: dict[tuple[str, str], float] = {}

    def warn(self, peer: str, reason: str) -> None:
        now, reason = self._clock(), one_line(reason)
        last = self._logged_at.get((peer, reason))
        if last is not None and now - last < WINDOW_S:
            return
        self._logged_at = {key: at for key, at in self._logged_at.items() if now - at < WINDOW_S}
        count = sum(key[0] == peer for key in self._logged_at)
        if count >= MAX_LINES_PER_PEER or len(self._logged_at) >= MAX_LINES:
            return
        self._logged_at[peer, reason] = now
        suffix = (
            "; suppressing further warnings about this peer for up to a minute"
            if count == MAX_LINES_PER_PEER - 1
            else ""
        )
        self._log.warning("no connection with %s: %s%s", peer, reason, suffix)

    def reset(self, peer: str) -> None:
        """Clear a peer's history after it connects, so that its next failure is logged."""
        self._logged_at = {key: at for key, at in self._logged_at.items() if key[0] != peer}


def one_line(text: str) -> str:
    """Make untrusted text safe to log: truncate it, and replace line breaks and control characters."""
    return "".join(character if character.isprintable() else "?" for character in text[:MAX_CHARACTERS])


class InternalErrorLog:
    """Logs unexpected exceptions in the state machine. The client gets only a one-line INTERNAL error.

    A failed scheduled action is retried continually, so each source location is logged at most once per window.
    """

    def __init__(self, log: logging.Logger, clock: Callable[[], float] = time.monotonic) -> None:
        self._log = log
        self._clock = clock
        self._logged_at: dict[tuple[str, int], float] = {}

    def report(self, error: Exception) -> None:
        """Log an exception with its traceback."""
        trace = error.__traceback__
        while trace is not None and trace.tb_next is not None:
            trace = trace.tb_next
        location = ("", 0) if trace is None else (trace.tb_frame.f_code.co_filename, trace.tb_lineno)
        now = self._clock()
        if now - self._logged_at.get(location, float("-inf")) >= WINDOW_S:
            self._logged_at[location] = now
            self._log.error("internal error in the state machine; the operation was rolled back", exc_info=error)
