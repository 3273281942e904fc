"""A fatal error or a hung sync logs a reason and exits immediately."""

import contextlib
import subprocess
import sys
import threading
import time
from typing import NoReturn

import pytest

from runstate_cluster.runtime.fatal import EXIT_STATUS, SyncWatchdog, guarded


class _Ended(BaseException):
    pass


class End:
    def __init__(self) -> None:
        self.reasons: list[str] = []
        self.called = threading.Event()

    def __call__(self, reason: str, error: BaseException | None = None) -> NoReturn:
        self.reasons.append(reason)
        self.called.set()
        raise _Ended(reason) from error


@pytest.mark.parametrize("error", [ValueError("x"), KeyboardInterrupt(), SystemExit(0)])
def test_guarded_stops_the_node_on_any_exception(error: BaseException) -> None:
    def fail() -> None:
        raise error

    end = End()
    with pytest.raises(_Ended):
        guarded(end, "a turn", fail)()
    assert end.reasons[0].startswith(f"a turn failed: {type(error).__name__}")


def test_guarded_returns_the_result() -> None:
    def add(a: int, b: int) -> int:
        return a + b

    assert guarded(End(), "adding", add)(1, b=2) == 3


def test_fatal_logs_the_reason_and_exits_without_cleanup() -> None:
    program = (
        "import atexit, logging; from runstate_cluster.runtime.fatal import fatal\n"
        "logging.basicConfig(); atexit.register(print, 'cleaned up')\n"
        "try:\n  1 / 0\nexcept ZeroDivisionError as error:\n"
        "  try: fatal('the reason', error)\n"
        "  finally: print('went on')"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.returncode == EXIT_STATUS
    assert "this node stops: the reason" in done.stderr
    assert "ZeroDivisionError" in done.stderr
    assert done.stdout == ""


@pytest.mark.parametrize(
    "failure",
    [
        "hoard = []\n  while True: hoard.append(bytes(100))",
        "try: bytes(1 << 40)\n  except MemoryError: raise OSError('the disk')",
        "mmap.mmap(-1, 1 << 40, mmap.MAP_PRIVATE)",
    ],
    ids=["no memory is left", "wrapped", "ENOMEM"],
)
@pytest.mark.skipif(sys.platform != "linux", reason="needs RLIMIT_DATA")
def test_fatal_reports_a_failed_allocation_as_lack_of_memory(failure: str) -> None:
    program = (
        "import logging, mmap, resource; from runstate_cluster.runtime.fatal import fatal\n"
        "logging.basicConfig(); resource.setrlimit(resource.RLIMIT_DATA, (64 << 20, 64 << 20))\n"
        f"try:\n  {failure}\nexcept Exception as error:\n  fatal('replace the disk', error)"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.returncode == EXIT_STATUS
    assert "this node stops: out of memory. Raise the node's memory limit" in done.stderr
    assert "this node stops: replace the disk" not in done.stderr


def test_hung_sync_stops_the_node() -> None:
    end, hang = End(), threading.Event()
    watch = SyncWatchdog(end, hangs_s=0.05, look_s=0.01)
    watch._thread = threading.Thread(target=lambda: _quietly(watch), daemon=True)
    watch.start()
    stuck = threading.Thread(target=watch.run, args=(hang.wait,), daemon=True)
    stuck.start()
    assert end.called.wait(10)
    assert "the disk is not responding" in end.reasons[0]
    hang.set()
    stuck.join()


def _quietly(watch: SyncWatchdog) -> None:
    with contextlib.suppress(_Ended):
        watch._watch()


def test_completed_syncs_do_not_trigger_the_watchdog() -> None:
    end = End()
    watch = SyncWatchdog(end, hangs_s=0.05, look_s=0.005)
    watch.start()
    ends_at = time.monotonic() + 0.3
    while time.monotonic() < ends_at:
        assert watch.run(lambda: None) >= 0
    watch.stop()
    watch._thread.join()
    assert not end.reasons


def test_failed_sync_does_not_count_as_completed() -> None:
    def fail() -> None:
        raise OSError("full")

    watch = SyncWatchdog(End())
    with pytest.raises(OSError, match="full"):
        watch.run(fail)
    assert watch._ended != watch._begun
