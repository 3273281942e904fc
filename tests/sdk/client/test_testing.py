"""The in-memory test server, `runstate.testing`."""

import asyncio
import os
import subprocess
import sys
import threading
from collections.abc import Iterator

import pytest

import runstate
import runstate.testing
from chaos.harness.waiting import eventually
from runstate import ConfigError, LeaseLostError


@pytest.fixture
def server() -> Iterator[runstate.testing.Server]:
    with runstate.testing.server() as made:
        yield made


def test_clients_of_both_colours_meet_in_it(server: runstate.testing.Server) -> None:
    client = server.client(worker="a")
    run = client.scopes.join("r")

    async def main() -> None:
        async with server.async_client(holder="b") as other:
            claim = (await other.scopes.join("r")).claim("k")
            assert await claim.try_acquire() == {"kind": "busy"}

    with run.claim("k"):
        asyncio.run(main())
    assert client.space_id == server.space_id


def test_time_passes_at_once_and_who_lost_something_knows_it(server: runstate.testing.Server) -> None:
    lease = server.client().scopes.join("r").claim("k").acquire(lease_seconds=600)
    server.advance("9m")
    assert not lease.is_lost
    server.advance(601)
    assert lease.signal.is_set()
    with pytest.raises(LeaseLostError):
        lease.raise_if_lost()
    assert server.client().scopes.join("r").claim("k").acquire().generation == 2


def test_who_waits_is_served_when_time_has_passed(server: runstate.testing.Server) -> None:
    dead = server.client(worker="dead")
    run = dead.scopes.join("r")
    run.claim("k").acquire(lease_seconds=10)
    generations: list[int] = []

    def wait() -> None:
        claim = server.client(worker="next").scope(run.id).claim("k")
        generations.append(claim.acquire(wait=True, timeout_ms=60_000).generation)

    waiting = threading.Thread(target=wait)
    waiting.start()
    eventually(lambda: dead.diagnostics.waits()["waitingClaims"], within_seconds=20, what="in line")
    server.advance(11)
    waiting.join(20)
    assert generations == [2]


def test_code_that_knows_nothing_of_it_uses_it(server: runstate.testing.Server) -> None:
    @runstate.once
    def work(number: int) -> str:
        return runstate.run_id()

    here = server.client().run_id()
    assert work(1) == here
    assert runstate.Runstate().once(work, name="again")(1) == here
    program = "import runstate; print(runstate.run_id())"
    assert subprocess.run([sys.executable, "-c", program], capture_output=True, text=True).stdout == f"{here}\n"


def test_a_run_that_one_test_stopped_is_a_fresh_one_in_the_next(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RUNSTATE_API_KEY", "of-the-developer")
    monkeypatch.delenv("RUNSTATE_ENDPOINTS", raising=False)
    calls: list[int] = []

    @runstate.once
    def work() -> None:
        calls.append(1)

    old = runstate.Runstate(worker="made before")
    for _ in range(2):
        with runstate.testing.server():
            work()
            work()
            assert old.run_id() == runstate.run_id()
            runstate.stop()
            with pytest.raises(runstate.StoppedError):
                work()
    assert len(calls) == 2
    assert os.environ["RUNSTATE_API_KEY"] == "of-the-developer"
    assert "RUNSTATE_ENDPOINTS" not in os.environ
    assert runstate._default._space.session.options == runstate.config.Options()


def test_the_process_ends_with_the_one_that_started_it() -> None:
    """The server exits however its parent exits."""
    program = """
import os, runstate.testing
with runstate.testing.server() as server:
    print(runstate.testing._started._process.pid, flush=True)
    os.kill(os.getpid(), 9)
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (-9, "")
    pid = int(done.stdout)
    eventually(lambda: not _runs(pid), within_seconds=20, what="its end")


def _runs(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    try:
        with open(f"/proc/{pid}/stat") as stat:
            return stat.read().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError:
        return False


def test_without_the_server_it_says_what_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "executable", "/bin/true")
    monkeypatch.setattr(runstate.testing, "_started", None)
    with pytest.raises(ConfigError, match="needs the runstate-cluster distribution"), runstate.testing.server():
        pass
