"""The supervisor, with real processes."""

import asyncio
import signal
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from chaos.harness.waiting import HANG_SECONDS
from runstate_api.cli.local import supervisor
from runstate_api.cli.local.supervisor import Program, Supervisor, describe_exit, last_log_line

FOREVER = "import signal; print('up', flush=True); signal.pause()"
STUBBORN = (
    "import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN); print('up', flush=True)\nwhile 1: signal.pause()"
)


def program(tmp_path: Path, code: str, name: str = "n1") -> Program:
    return Program(name, (sys.executable, "-c", code), tmp_path / f"{name}.log")


def pids(supervised):
    return {name: process.pid for name, process in supervised._processes.items()}


class Reports:
    """Collects a supervisor's messages. `matching` waits for a line."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self._changed = asyncio.Event()

    def __call__(self, line: str) -> None:
        self.lines.append(line)
        self._changed.set()

    async def matching(self, found: Callable[[str], bool], number: int = 1) -> list[str]:
        async with asyncio.timeout(HANG_SECONDS):
            while len(matching := [line for line in self.lines if found(line)]) < number:
                self._changed.clear()
                await self._changed.wait()
        return matching


async def until_says(path: Path, text: str) -> None:
    async with asyncio.timeout(HANG_SECONDS):
        while not path.exists() or text not in path.read_text():
            await asyncio.sleep(0.01)


KILLED = "n1 died: SIGKILL (signal 9), sent by the out-of-memory killer or another process; restarting"


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(supervisor, "INITIAL_BACKOFF_SECONDS", 0.02)
    monkeypatch.setattr(supervisor, "MAX_BACKOFF_SECONDS", 0.08)


def test_restarts_with_backoff_and_reports_the_cause(tmp_path: Path) -> None:
    async def run() -> None:
        reports = Reports()
        dying = program(tmp_path, "import sys; print('first', flush=True); sys.exit('the disk is full')")
        supervised = Supervisor([dying], reports)
        supervised.start()
        died = await reports.matching(lambda line: "died" in line, number=5)
        await supervised.stop(HANG_SECONDS)
        said = "n1 died: exit status 1; last log line: the disk is full; restarting in {} s"
        assert died[:5] == [said.format(pause) for pause in ("0.02", "0.04", "0.08", "0.08", "0.08")]
        assert pids(supervised) == {}

    asyncio.run(run())


def test_killed_process_is_reported_by_signal_and_restarted(tmp_path: Path) -> None:
    async def run() -> None:
        reports = Reports()
        supervised = Supervisor([program(tmp_path, FOREVER)], reports)
        supervised.start()
        await until_says(tmp_path / "n1.log", "up\n")
        first = pids(supervised)["n1"]
        supervised._processes["n1"].send_signal(signal.SIGKILL)
        await reports.matching(lambda line: line.startswith(KILLED))
        async with asyncio.timeout(HANG_SECONDS):
            while pids(supervised).get("n1", first) == first:
                await asyncio.sleep(0.01)
        await supervised.stop(HANG_SECONDS)

    asyncio.run(run())


def test_ignores_log_lines_of_an_earlier_process(tmp_path: Path) -> None:
    async def run() -> None:
        (tmp_path / "n1.log").write_text("words of an earlier one\n")
        reports = Reports()
        supervised = Supervisor([program(tmp_path, "")], reports)
        supervised.start()
        (line, *_) = await reports.matching(lambda line: "died" in line)
        await supervised.stop(HANG_SECONDS)
        assert line.startswith("n1 died: exit status 0; no log output; ")

    asyncio.run(run())


def test_reports_a_command_that_fails_to_start(tmp_path: Path) -> None:
    async def run() -> None:
        reports = Reports()
        supervised = Supervisor([Program("n1", (str(tmp_path / "none"),), tmp_path / "log")], reports)
        supervised.start()
        await reports.matching(lambda line: "failed to start: [Errno 2]" in line)
        await supervised.stop(HANG_SECONDS)

    asyncio.run(run())


def test_stop_terminates_every_process(tmp_path: Path) -> None:
    async def run() -> None:
        reports = Reports()
        supervised = Supervisor([program(tmp_path, FOREVER, name) for name in ("n1", "n2", "n3")], reports)
        supervised.start()
        for name in ("n1", "n2", "n3"):
            await until_says(tmp_path / f"{name}.log", "up")
        assert len(set(pids(supervised).values())) == 3
        await supervised.stop(HANG_SECONDS)
        assert pids(supervised) == {}
        assert reports.lines == []

    asyncio.run(run())


def test_stop_kills_a_process_that_ignores_sigterm(tmp_path: Path) -> None:
    async def run() -> None:
        reports = Reports()
        supervised = Supervisor([program(tmp_path, STUBBORN)], reports)
        supervised.start()
        await until_says(tmp_path / "n1.log", "up\n")
        await supervised.stop(0.1)
        assert reports.lines == ["n1 did not stop within 0.1 s; sending SIGKILL"]
        assert pids(supervised) == {}

    asyncio.run(run())


def test_stop_interrupts_the_backoff(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(supervisor, "INITIAL_BACKOFF_SECONDS", 3600.0)

    async def run() -> None:
        reports = Reports()
        supervised = Supervisor([program(tmp_path, "")], reports)
        supervised.start()
        await reports.matching(lambda line: "died" in line)
        await supervised.stop(HANG_SECONDS)

    asyncio.run(run())


def test_large_log_is_rotated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(supervisor, "LOG_BYTES", 10)
    (tmp_path / "n1.log").write_text("more than ten bytes\n")

    async def run() -> None:
        supervised = Supervisor([program(tmp_path, FOREVER)], Reports())
        supervised.start()
        await until_says(tmp_path / "n1.log", "up\n")
        await supervised.stop(HANG_SECONDS)

    asyncio.run(run())
    assert (tmp_path / "n1.log").read_text() == "up\n"
    assert (tmp_path / "n1.log.1").read_text() == "more than ten bytes\n"


@pytest.mark.parametrize(
    ("status", "said"),
    [(0, "exit status 0"), (70, "exit status 70"), (-9, "SIGKILL (signal 9)"), (-99, "an unknown signal (signal 99)")],
)
def test_describes_exit_statuses(status: int, said: str) -> None:
    assert describe_exit(status) == said


def test_last_log_line_finds_the_last_message(tmp_path: Path) -> None:
    path = tmp_path / "log"
    assert last_log_line(path) == ""
    path.write_bytes(b"one\ntwo \xff\n  \n\n")
    assert last_log_line(path) == "two \N{REPLACEMENT CHARACTER}"
    assert last_log_line(path, path.stat().st_size) == ""
    path.write_bytes(b"x" * 50_000)
    assert last_log_line(path) == "x" * 500
    path.write_text("T CRITICAL cluster.fatal: this node stops\nTraceback:\nKeyError\n")
    assert last_log_line(path) == "T CRITICAL cluster.fatal: this node stops"
