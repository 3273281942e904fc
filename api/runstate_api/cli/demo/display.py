"""Print the demo's progress and its final report."""

import os
import time
from collections.abc import Sequence
from typing import TextIO

from runstate_api.cli.demo.checks import Check

_BAR_WIDTH = 30
_JOBS_PER_LINE = 20  # when the output is not a terminal
_ERASE_LINE = "\r\x1b[K"
_GREEN, _RED, _RESET = "\x1b[32m", "\x1b[31m", "\x1b[0m"


class Display:
    """Writes timestamped lines. A terminal also gets a progress bar and color; a pipe gets plain lines only."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._terminal = stream.isatty() and os.environ.get("TERM") != "dumb"
        self._color = self._terminal and not os.environ.get("NO_COLOR")
        self._started_at = time.monotonic()
        self._bar = ""
        self._done = 0

    def step(self, text: str) -> None:
        """Print something that just happened."""
        self._print(f"{time.monotonic() - self._started_at:5.1f} s  {text}")

    def progress(self, done: int, total: int) -> None:
        """Show how many jobs have a result."""
        before, self._done = self._done, done
        text = f"{done}/{total} jobs done"
        if done >= total > before or (not self._terminal and done // _JOBS_PER_LINE > before // _JOBS_PER_LINE):
            self._bar = ""
            self.step(text)
        elif self._terminal and done < total:
            self._bar = f"{'':9}[{'#' * (_BAR_WIDTH * done // total):.<{_BAR_WIDTH}}] {text}"
            self._print()

    def clear_progress(self) -> None:
        if self._bar:
            self._bar = ""
            self._print()

    def report(self, checks: Sequence[Check]) -> None:
        """Print each check with its measurements, then what to try next."""
        self._print("")
        for check in checks:
            verdict, color = ("PASS", _GREEN) if check.passed else ("FAIL", _RED)
            self._print(f"{color}{verdict}{_RESET}  {check.name}" if self._color else f"{verdict}  {check.name}")
            self._print(*(f"      {line}" for line in check.lines))
        failed = sum(not check.passed for check in checks)
        self._print(
            "",
            f"{failed} of {len(checks)} checks failed." if failed else f"All {len(checks)} checks passed.",
            "Next: start your own cluster with `runstate up`, and follow the quickstart",
            "(ops/docs/quickstart.md in the repository).",
        )

    def _print(self, *lines: str) -> None:
        """Print lines above the progress bar."""
        self._stream.write((_ERASE_LINE if self._terminal else "") + "".join(f"{line}\n" for line in lines) + self._bar)
        self._stream.flush()
