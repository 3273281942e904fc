"""Signals can be set at any time, including by an OS signal handler that interrupts their use."""

import asyncio
import signal
import sys
import threading
from types import FrameType
from typing import Any

import pytest

from chaos.harness.waiting import HANG_SECONDS
from runstate import StoppedError
from runstate._core.runtime.shutdown import handle_shutdown_signals
from runstate._core.runtime.signals import Flag
from runstate._core.runtime.threads import run_coroutine


def test_flag_can_be_set_by_a_signal_handler_at_any_line() -> None:
    """Interrupt at each line in turn, and check that every callback runs once."""

    def use(line: int) -> bool:
        """Return whether execution reached that many lines."""
        flag, told, left = Flag(), list[str](), line

        def trace(frame: FrameType, event: str, argument: object) -> Any:
            nonlocal left
            left -= event == "line"
            if left == -1:
                sys.settrace(None)
                flag.set()
            return trace

        flag.add_callback(lambda: told.append("before"))
        before = sys.gettrace()
        sys.settrace(trace)
        try:
            flag.add_callback(lambda: told.append("taken off"))()
            flag.add_callback(lambda: told.append("meanwhile"))
            flag.set()
        finally:
            sys.settrace(before)
        assert sorted(told) in (["before", "meanwhile"], ["before", "meanwhile", "taken off"])
        return left < 0

    lines: list[int] = []

    def run() -> None:
        while use(len(lines)):
            lines.append(1)

    thread = threading.Thread(target=run, daemon=True)  # a daemon, so that a deadlock cannot block exit
    thread.start()
    thread.join(HANG_SECONDS)
    assert not thread.is_alive()
    assert len(lines) > 10


def test_sigterm_requests_shutdown_and_a_later_ctrl_c_raises() -> None:
    with handle_shutdown_signals(asked := Flag(), replace=True):
        told: list[bool] = []
        asked.add_callback(lambda: told.append(True))
        signal.raise_signal(signal.SIGTERM)
        signal.raise_signal(signal.SIGTERM)
        assert told == [True]
        assert isinstance(asked.reason, StoppedError)
        with pytest.raises(KeyboardInterrupt):
            signal.raise_signal(signal.SIGINT)


def test_ctrl_c_cancels_only_the_main_coroutine() -> None:
    said: list[str] = []

    async def other() -> None:
        signal.raise_signal(signal.SIGINT)
        said.append("went on")

    async def work() -> None:
        others = asyncio.ensure_future(other())
        try:
            await asyncio.Event().wait()
        finally:
            await others
            said.append("tidied up")

    with pytest.raises(KeyboardInterrupt):
        run_coroutine(work())
    assert said == ["went on", "tidied up"]
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler


def test_a_second_ctrl_c_is_raised_at_once() -> None:
    async def work() -> None:
        signal.raise_signal(signal.SIGINT)
        signal.raise_signal(signal.SIGINT)
        pytest.fail("it went on")

    with pytest.raises(KeyboardInterrupt):
        run_coroutine(work())


def test_synchronous_code_inside_a_loop_gets_the_real_outcome_of_a_wait() -> None:
    async def notebook_cell() -> None:
        flag = Flag()
        assert not flag.wait("10ms")
        threading.Timer(0.05, flag.set).start()
        assert flag.wait(HANG_SECONDS)
        assert flag.is_set()

    asyncio.run(notebook_cell())


def test_wait_can_be_awaited_and_cancelled_as_a_task() -> None:
    async def main() -> None:
        flag = Flag()
        assert await flag.wait(0.01) is False
        waiting, cancelled = asyncio.create_task(flag.wait()), asyncio.create_task(flag.wait())
        await asyncio.sleep(0)
        cancelled.cancel()
        with pytest.raises(asyncio.CancelledError):
            await cancelled
        flag.set()
        assert await asyncio.gather(waiting, asyncio.wait_for(flag.wait(), HANG_SECONDS)) == [True, True]

    asyncio.run(main())
