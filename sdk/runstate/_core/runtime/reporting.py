"""Report a worker's failures: to the `runstate` logger, or to stderr if the program has not configured logging.

The SDK's other messages stay silent without logging. A worker has no caller to raise an error to, so its failures would
otherwise be invisible.
"""

from __future__ import annotations

import logging
import sys
import threading
import traceback
from collections.abc import Hashable, Mapping
from contextlib import suppress
from types import FrameType, TracebackType
from typing import NoReturn

from runstate._core.runtime.checking import is_checking
from runstate.errors import RunstateError, causes_of

_CALLERS = ("asyncio", "concurrent", "contextlib")  # packages through which the SDK calls a user's code
_LIBRARIES = sys.stdlib_module_names | {"aiohttp"}  # whose errors are the fault of their caller
_LAYOUT = "\n\t"  # of a traceback

logger = logging.getLogger("runstate")

_reported: set[Hashable] = set()
_is_exiting = False


def printable(text: str, keep: str = "") -> str:
    """Escape the characters that could control a terminal or forge a line, except for those in `keep`."""
    return "".join(each if each.isprintable() or each in keep else repr(each)[1:-1] for each in text)


def escape_record(record: logging.LogRecord) -> bool:
    """Filter a logger of the SDK, whose messages and tracebacks can quote a model or a user."""
    with suppress(Exception):  # from a faulty `__str__`, which the log's handler reports
        if not (message := record.getMessage()).isprintable():
            record.msg = printable(message)
            record.args = ()
    if record.exc_info:
        text = logging.Formatter().formatException(record.exc_info)
        if (escaped := printable(text, _LAYOUT)) != text:  # otherwise the program's formatter chooses the form
            record.exc_text = escaped
    return True


logger.addFilter(escape_record)


def note_exit() -> None:
    """Note that the exit of the process cancels its calls. Daemon threads then report nothing."""
    global _is_exiting
    _is_exiting = True


def report(
    message: str,
    error: BaseException | None = None,
    *,
    brief: bool = False,
    level: int = logging.WARNING,
    fields: Mapping[str, object] | None = None,
) -> None:
    """Log a message with the error's traceback. With `brief`, the traceback goes to log handlers but not to stderr.

    `fields` become attributes of the log record. A replay check logs nothing, because what it sees does not happen.
    """
    if is_checking() or (_is_exiting and threading.current_thread().daemon):
        return
    if error is not None:
        hide_sdk_frames(error)
    raised = None if error is None else (type(error), error, error.__traceback__)
    logger.log(level, "%s", message, exc_info=raised, extra=fields)
    if logger.isEnabledFor(level) and not _has_handler() and sys.stderr is not None:
        details = [] if raised is None or raised[2] is None or brief else traceback.format_exception(*raised)
        with suppress(OSError, ValueError):  # stderr is closed
            sys.stderr.write(f"runstate: {printable(message)}\n{printable(''.join(details), _LAYOUT)}")
            sys.stderr.flush()


def report_once(message: str, topic: Hashable = None) -> None:
    """Like `report`, unless this process has already reported the same topic, which defaults to the message."""
    if (topic := topic or message) not in _reported and not is_checking():
        _reported.add(topic)
        report(message)


def hide_sdk_frames(error: BaseException) -> None:
    """Remove the SDK's frames from the tracebacks of an error and all its causes. An internal fault keeps them.

    It changes the errors themselves, because log formatters and error trackers follow the causes on their own.
    """
    for each in causes_of(error, implicit=True):
        if _is_internal_fault(each):
            continue
        kept = []
        is_hidden = True
        entry = each.__traceback__
        while entry is not None:
            package = _package_of(entry.tb_frame)
            is_hidden = package == "runstate" or (is_hidden and package in _CALLERS)
            if not is_hidden:
                kept.append(entry)
            entry = entry.tb_next
        frames = None
        for entry in reversed(kept):
            frames = TracebackType(frames, entry.tb_frame, entry.tb_lasti, entry.tb_lineno)
        BaseException.with_traceback(each, frames)  # a frozen dataclass refuses an assignment


def raise_recorded(error: Exception, cause: Exception | None) -> NoReturn:
    """Raise a user's error that was rebuilt from a history. This frame tells it from an internal fault."""
    raise error from cause


def _is_internal_fault(error: BaseException) -> bool:
    """Return whether an error began in the SDK, which did not mean to raise it."""
    if isinstance(error, (RunstateError, ExceptionGroup)) or not isinstance(error, Exception):
        return False
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__) if _package_of(frame) not in _LIBRARIES]
    return bool(frames) and _package_of(frames[-1]) == "runstate" and frames[-1].f_code is not raise_recorded.__code__


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def _has_handler() -> bool:
    """Like `Logger.hasHandlers`, but ignore the SDK's own `NullHandler`."""
    current: logging.Logger | None = logger
    while current is not None:
        if any(not isinstance(handler, logging.NullHandler) for handler in current.handlers):
            return True
        current = current.parent if current.propagate else None
    return False
