"""Full-screen terminal output and unbuffered key input for live views.

Ctrl-C still ends the program. Ctrl-Z is disabled, because it would leave the shell on the alternate screen.
"""

import os
import select
import shutil
import signal
import sys
import termios
import tty
from collections.abc import Sequence
from types import FrameType, TracebackType

from runstate_api.cli.core.table import truncate

OPEN = "\x1b[?1049h\x1b[?25l"  # switch to the alternate screen and hide the cursor
CLOSE = "\x1b[?25h\x1b[?1049l"
HOME, REST_OF_LINE, REST_OF_SCREEN, PLAIN = "\x1b[H", "\x1b[K", "\x1b[J", "\x1b[m"
STYLES = {"": "", "strong": "\x1b[1m", "quiet": "\x1b[2m", "warn": "\x1b[33m", "bad": "\x1b[1;31m"}

Line = tuple[str, str]  # (key of STYLES, text)


class Screen:
    """A context manager that takes over the terminal and restores it on exit, even after SIGTERM or SIGHUP."""

    def __enter__(self) -> Screen:
        self._stdin_fd = sys.stdin.fileno()
        self._saved_mode = termios.tcgetattr(self._stdin_fd)
        self._handlers = {number: signal.signal(number, _exit_on_signal) for number in (signal.SIGTERM, signal.SIGHUP)}
        tty.setcbreak(self._stdin_fd)
        mode = termios.tcgetattr(self._stdin_fd)
        mode[6][termios.VSUSP] = b"\0"  # disables Ctrl-Z
        termios.tcsetattr(self._stdin_fd, termios.TCSANOW, mode)
        self._write(OPEN)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        termios.tcsetattr(self._stdin_fd, termios.TCSAFLUSH, self._saved_mode)
        for number, handler in self._handlers.items():
            signal.signal(number, handler)
        self._write(CLOSE)

    @property
    def size(self) -> tuple[int, int]:
        """The terminal's current size as (columns, lines)."""
        return shutil.get_terminal_size()

    def show(self, lines: Sequence[Line]) -> None:
        """Redraw the screen without flicker, truncating what does not fit."""
        width, height = self.size
        colours = "NO_COLOR" not in os.environ
        shown = (
            f"{STYLES.get(style, '') if colours else ''}{truncate(text, width)}{PLAIN}{REST_OF_LINE}"
            for style, text in lines[:height]
        )
        self._write(HOME + "\r\n".join(shown) + REST_OF_SCREEN)

    def key(self, seconds: float) -> str:
        """Return the next key, or "" on timeout or if the terminal has closed."""
        readable, _, _ = select.select([self._stdin_fd], [], [], seconds)
        return os.read(self._stdin_fd, 1).decode("latin-1") if readable else ""

    def _write(self, text: str) -> None:
        sys.stdout.write(text)
        sys.stdout.flush()


def _exit_on_signal(number: int, frame: FrameType | None) -> None:
    raise SystemExit(128 + number)
