"""`runstate top` in a terminal and in a pipe."""

import os
import pty
import signal
import struct
import subprocess
import sys
import termios
from collections.abc import Iterator
from fcntl import ioctl

import pytest

from chaos.harness.builds import tree_environ
from chaos.harness.waiting import HANG_SECONDS, eventually
from runstate_api.cli.core.screen import CLOSE, OPEN
from tests.api.support.cli_space import Space


class Terminal:
    """A pseudo-terminal that runs `runstate top`."""

    def __init__(self, environ: dict[str, str]) -> None:
        self.ours, self.theirs = pty.openpty()
        ioctl(self.theirs, termios.TIOCSWINSZ, struct.pack("HHHH", 20, 60, 0, 0))
        os.set_blocking(self.ours, False)
        self.before = termios.tcgetattr(self.theirs)
        self.shown = ""
        command = [sys.executable, "-m", "runstate_api.cli", "top", "--every", "0.1"]
        self.process = subprocess.Popen(
            command, stdin=self.theirs, stdout=self.theirs, stderr=self.theirs, env=tree_environ() | environ
        )

    def shows(self, text: str) -> None:
        """Wait until the text appears after the previous match."""

        def look() -> bool:
            try:
                self.shown += os.read(self.ours, 1 << 16).decode(errors="replace")
            except BlockingIOError:
                return False
            return text in self.shown

        eventually(look, what=lambda: f"{text!r} in {self.shown[-2_000:]!r}")
        self.shown = self.shown.partition(text)[2]

    def ended(self) -> int:
        """Return the exit status, and check that the terminal settings were restored."""
        self.shows(CLOSE)
        status = self.process.wait(HANG_SECONDS)
        assert termios.tcgetattr(self.theirs) == self.before
        return status


@pytest.fixture
def terminal(space: Space) -> Iterator[Terminal]:
    opened = Terminal(space.server.environ())
    try:
        yield opened
    finally:
        opened.process.kill()
        opened.process.wait()
        os.close(opened.ours)
        os.close(opened.theirs)


def test_updates_live_and_quits_on_q(space: Space, terminal: Terminal) -> None:
    terminal.shows(OPEN)
    terminal.shows("no queues")
    space.submit(space.scope(), space.queue("review"))
    terminal.shows("review")
    os.write(terminal.ours, b"xq")
    assert terminal.ended() == 0


@pytest.mark.parametrize(("number", "status"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)])
def test_signals_leave_the_terminal_as_it_was(terminal: Terminal, number: signal.Signals, status: int) -> None:
    terminal.shows("Press q to quit")
    terminal.process.send_signal(number)
    assert terminal.ended() == status


def test_in_a_pipe_it_prints_once(space: Space) -> None:
    space.submit(space.scope(), space.queue("review"))
    shown = space.run("top")
    assert (shown.status, shown.err) == (0, "")
    assert "\x1b" not in shown.out
    assert "\nreview " in shown.out


def test_says_that_it_omits_queues(space: Space, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("runstate_api.cli.observe.top.QUEUES_MAX", 1)
    for name in ("crawl", "review"):
        space.queue(name)
    assert space.run("top").err.startswith("showing the first 1 queues; ")
