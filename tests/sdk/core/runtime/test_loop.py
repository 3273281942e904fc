"""The private event loop: sync and async callers, cancellation, forks and process exit."""

import asyncio
import contextlib
import os
import signal
import socket
import subprocess
import sys
import threading
import time
import traceback
import warnings
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from types import FrameType
from typing import Any
from unittest import mock

import pytest

from chaos.harness.waiting import HANG_SECONDS, eventually
from runstate import UnavailableError
from runstate._core.runtime.loop import private_loop, run_async, run_sync

pytestmark = pytest.mark.slow


async def where() -> threading.Thread:
    await asyncio.sleep(0)
    return threading.current_thread()


def test_sync_and_async_calls_run_on_one_thread() -> None:
    home = run_sync(where())
    assert home.ident == private_loop().thread_id
    assert asyncio.run(run_async(where())) is home
    assert home.daemon


def test_errors_propagate_unchanged() -> None:
    async def fail() -> None:
        raise LookupError("here")

    with pytest.raises(LookupError, match="here"):
        run_sync(fail())
    with pytest.raises(LookupError, match="here"):
        asyncio.run(run_async(fail()))


def test_many_threads_and_loops_at_once() -> None:
    async def double(number: int) -> int:
        await asyncio.sleep(0.001)
        return 2 * number

    async def several(first: int) -> list[int]:
        return await asyncio.gather(*[run_async(double(first + step)) for step in range(20)])

    with ThreadPoolExecutor(16) as pool:
        plain = [pool.submit(run_sync, double(number)) for number in range(100)]
        loops = [pool.submit(asyncio.run, several(number)) for number in range(16)]
        assert [future.result() for future in plain] == [2 * number for number in range(100)]
        for number, future in enumerate(loops):
            assert future.result() == [2 * (number + step) for step in range(20)]


def test_blocking_call_works_in_any_loop_but_the_private_one() -> None:
    async def blocking() -> threading.Thread:
        return run_sync(where())

    assert asyncio.run(blocking()).ident == private_loop().thread_id
    with pytest.raises(RuntimeError, match="wait for itself"):
        run_sync(blocking())


def test_cancelling_the_caller_cancels_the_call_and_waits_for_its_end() -> None:
    said: list[str] = []

    async def call() -> None:
        said.append("began")
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.02)
            said.append("ended")

    async def caller() -> None:
        task = asyncio.ensure_future(run_async(call()))
        while not said:
            await asyncio.sleep(0.001)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        said.append("told")

    asyncio.run(caller())
    assert said == ["began", "ended", "told"]


def test_result_is_delivered_or_discarded_when_the_caller_is_cancelled() -> None:
    """Whether cancelled before, during or after its arrival, a result is delivered or discarded, never both."""
    given_up: list[int] = []
    delivered: list[int] = []
    brought: list[int] = []

    async def bring(number: int) -> int:
        try:
            await asyncio.sleep(number % 7 * 0.0005)
        except asyncio.CancelledError:
            if number % 2:
                raise
        brought.append(number)
        return number

    async def caller() -> None:
        for number in range(300):
            task = asyncio.ensure_future(run_async(bring(number), given_up.append))
            await asyncio.sleep(number % 5 * 0.0007)
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                delivered.append(await task)

    asyncio.run(caller())
    run_sync(asyncio.sleep(0.01))
    assert sorted(delivered + given_up) == brought
    assert delivered
    assert given_up


def test_shielded_call_survives_cancellation_at_any_time() -> None:
    done: list[int] = []

    async def tell(number: int) -> None:
        await asyncio.sleep(0.002)
        done.append(number)

    async def caller() -> None:
        for number in range(10):
            task = asyncio.ensure_future(run_async(tell(number), shield=True))
            await asyncio.sleep(0)  # until the call has been submitted
            await asyncio.sleep(number * 0.0005)
            task.cancel()
            await asyncio.wait([task])

    asyncio.run(caller())
    eventually(lambda: sorted(done) == [*range(10)], what="told")


def test_result_is_discarded_when_the_callers_loop_is_closed() -> None:
    given_up: list[str] = []
    own = asyncio.new_event_loop()
    closed = asyncio.Event()

    async def bring() -> str:
        await closed.wait()
        return "late"

    task = own.create_task(run_async(bring(), given_up.append))
    own.run_until_complete(asyncio.sleep(0.01))
    task._log_destroy_pending = False  # type: ignore[attr-defined]  # the caller is thrown away with its loop
    own.close()
    private_loop().post(closed.set)
    eventually(lambda: given_up == ["late"], what="given up")


def test_ctrl_c_ends_a_blocking_call_and_cancels_it() -> None:
    ended: list[bool] = []
    given_up: list[int] = []

    async def call() -> int:
        timer.start()
        try:
            await asyncio.sleep(600)
        except asyncio.CancelledError:
            ended.append(True)
        return 7

    timer = threading.Timer(0.1, signal.pthread_kill, [threading.main_thread().ident, signal.SIGINT])
    with pytest.raises(KeyboardInterrupt):
        run_sync(call(), given_up.append)
    timer.join()
    eventually(lambda: ended and given_up == [7], what="cancelled, and the result given up")


class Interrupted:
    """Calls a function and raises KeyboardInterrupt at each line of the SDK or asyncio in turn."""

    def __init__(self) -> None:
        private_loop()  # create the loop now, so that the calls do not
        self.line = 0

    def call(self, function: Callable[[], object]) -> bool:
        """Return whether the call was interrupted, which is False once all lines have been tried."""
        self.line, left = self.line + 1, self.line

        def trace(frame: FrameType, event: str, argument: object) -> Any:
            nonlocal left
            ours = any(part in frame.f_code.co_filename for part in ("runstate", "asyncio"))
            left -= ours and event == "line"
            if left < 0:
                raise KeyboardInterrupt
            return trace

        before = sys.gettrace()
        sys.settrace(trace)
        try:
            function()
        except KeyboardInterrupt:
            return True
        finally:
            sys.settrace(before)
        return False


@pytest.mark.filterwarnings("ignore:coroutine.*was never awaited")  # if interrupted before the call starts
def test_result_is_delivered_or_discarded_after_ctrl_c_at_any_line() -> None:
    interrupted = Interrupted()
    brought: list[int] = []
    taken: list[int] = []

    async def bring() -> int:
        brought.append(interrupted.line)
        return interrupted.line

    while interrupted.call(lambda: taken.append(run_sync(bring(), taken.append))):
        eventually(lambda: taken == brought, what=lambda: f"{brought[-1]} is taken or given up")
    assert brought[-1] == interrupted.line > 10


@pytest.mark.filterwarnings("ignore:coroutine.*was never awaited")
def test_shielded_call_survives_ctrl_c_while_it_starts() -> None:
    interrupted = Interrupted()
    done: list[int] = []

    async def tell() -> None:
        done.append(interrupted.line)

    while interrupted.call(lambda: run_sync(tell(), shield=True)):
        run_sync(asyncio.sleep(0))
    # An interrupt in the first few lines comes before the call has started.
    assert done == [*range(done[0], interrupted.line + 1)]
    assert len(done) > 10


def test_result_is_discarded_when_the_calling_coroutine_is_closed() -> None:
    """This happens to coroutines whose event loop ends before they do."""
    given_up: list[str] = []
    brought = threading.Event()
    own = asyncio.new_event_loop()

    async def bring() -> str:
        brought.set()
        return "late"

    caller = run_async(bring(), given_up.append)
    task = own.create_task(caller)
    own.call_soon(own.stop)  # after one iteration, in which the result cannot arrive
    own.run_forever()
    assert brought.wait(HANG_SECONDS)
    run_sync(asyncio.sleep(0))
    caller.close()
    eventually(lambda: given_up == ["late"], what="given up")
    task._log_destroy_pending = False  # type: ignore[attr-defined]
    own.close()


def test_shielded_call_runs_even_if_the_caller_cannot_wait() -> None:
    """As during garbage collection: without an event loop, and on the SDK's own thread."""
    done: list[str] = []

    async def tell(what: str) -> None:
        done.append(what)

    async def in_its_own_thread() -> None:
        run_sync(tell("own thread"), shield=True)

    with pytest.raises(RuntimeError, match="trio is not supported"):
        run_async(tell("no loop"), shield=True).send(None)
    with pytest.raises(RuntimeError, match="wait for itself"):
        run_sync(in_its_own_thread())
    eventually(lambda: done == ["no loop", "own thread"], what="told")


def test_waiting_calls_use_no_cpu() -> None:
    async def caller() -> None:
        task = asyncio.ensure_future(run_async(asyncio.sleep(600)))
        await asyncio.sleep(0.05)
        before = time.process_time()
        await asyncio.sleep(1.0)
        assert time.process_time() - before < 0.05
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    asyncio.run(caller())


def test_context_variables_reach_the_call() -> None:
    variable: ContextVar[str] = ContextVar("variable")

    async def read() -> str:
        return variable.get()

    variable.set("here")
    assert run_sync(read()) == "here"
    assert asyncio.run(run_async(read())) == "here"


def test_a_forked_process_has_a_loop_of_its_own() -> None:
    parents = private_loop()
    run_sync(where())
    reading, writing = os.pipe()
    child = forked(lambda: os.write(writing, str(run_sync(where()).name).encode()) and private_loop() is not parents)
    os.close(writing)
    assert os.read(reading, 100) == b"runstate"
    os.close(reading)
    assert child == 0
    assert run_sync(where()).ident == parents.thread_id


def forked(work: Any) -> int:
    """Run the function in a forked child and return the exit status, which is 0 if the result is true."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # Python 3.12 warns about forking with threads
        pid = os.fork()
    if pid == 0:
        status = 1
        try:
            status = 0 if work() else 2
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(status)
    _, status = os.waitpid(pid, 0)
    return os.waitstatus_to_exitcode(status)


PROGRAM = """
import asyncio, contextlib, threading
from runstate import UnavailableError
from runstate._core.runtime import loop
from runstate._core.runtime.loop import private_loop, run_sync

loop.EXIT_SECONDS = 600
waiting = threading.Event()

async def begin():
    private_loop().spawn(work())

async def work():
    await asyncio.sleep(0.2)
    print("told", flush=True)

async def endless():
    waiting.set()
    try:
        await asyncio.Event().wait()
    finally:
        print("cancelled", flush=True)

def wait():
    with contextlib.suppress(UnavailableError):
        run_sync(endless())

threading.Thread(target=wait, daemon=True).start()
waiting.wait()
run_sync(begin())
"""


def test_exit_waits_for_background_tasks_and_cancels_other_calls() -> None:
    done = subprocess.run(
        [sys.executable, "-W", "error", "-c", PROGRAM],
        env=environ(),
        capture_output=True,
        text=True,
        timeout=HANG_SECONDS,
        check=False,
    )
    assert (done.returncode, done.stdout.split(), done.stderr) == (0, ["told", "cancelled"], "")


AFTER_MAIN = """
import asyncio, atexit, threading
from runstate._core.runtime.loop import run_sync

async def resolve():
    print(bool(await asyncio.get_running_loop().getaddrinfo("localhost", 80)), flush=True)

run_sync(asyncio.sleep(0))
atexit.register(lambda: run_sync(resolve()))
threading.Thread(target=lambda: (threading.main_thread().join(), run_sync(resolve()))).start()
"""


def test_host_names_resolve_after_the_main_thread_has_ended() -> None:
    command = [sys.executable, "-W", "error", "-c", AFTER_MAIN]
    done = subprocess.run(command, env=environ(), capture_output=True, text=True, timeout=HANG_SECONDS, check=False)
    assert (done.stdout.split(), done.stderr) == (["True", "True"], "")


@pytest.mark.parametrize("threads", ["allowed", "refused"])
def test_slow_lookup_does_not_block_the_loop(monkeypatch: pytest.MonkeyPatch, threads: str) -> None:
    answer = threading.Event()

    def look_up(*_: object) -> None:
        raise socket.gaierror("unknown name" if answer.wait(HANG_SECONDS) else "the loop was blocked")

    async def resolve() -> None:
        private_loop().loop.call_later(0.01, answer.set)
        await private_loop().loop.getaddrinfo("localhost", 80)

    private_loop()
    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    if threads == "refused":
        monkeypatch.setattr(threading.Thread, "start", mock.Mock(side_effect=RuntimeError))
    with pytest.raises(socket.gaierror, match="unknown name"):
        run_sync(resolve())


def test_call_cancelled_by_loop_shutdown_has_an_unknown_outcome() -> None:
    async def cut() -> None:
        task = asyncio.current_task()
        assert task is not None
        task.cancel()
        await asyncio.sleep(1)

    with pytest.raises(UnavailableError, match="closed") as caught:
        run_sync(cut())
    assert caught.value.outcome_unknown


def test_only_the_first_use_starts_the_thread() -> None:
    code = (
        "import threading, runstate; runstate.Runstate(); assert threading.active_count() == 1, threading.enumerate()"
    )
    subprocess.run([sys.executable, "-c", code], env=environ(), check=True)


def environ() -> dict[str, str]:
    """Return an environment with this process's import path."""
    return {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
