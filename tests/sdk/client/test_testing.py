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
from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, HANG_SECONDS, eventually
from runstate import ConfigError, LeaseLostError

pytestmark = pytest.mark.slow


@pytest.fixture
def server() -> Iterator[runstate.testing.Server]:
    with runstate.testing.server() as made:
        yield made


def test_sync_and_async_clients_share_the_server(server: runstate.testing.Server) -> None:
    client = server.client(worker="a")
    run = client.scopes.join("r")

    async def main() -> None:
        async with server.async_client(holder="b") as other:
            claim = (await other.scopes.join("r")).claim("k")
            assert await claim.try_acquire() == {"kind": "busy"}

    with run.claim("k"):
        asyncio.run(main())
    assert client.space_id == server.space_id


def test_advance_expires_leases_and_signals_their_holders(server: runstate.testing.Server) -> None:
    lease = server.client().scopes.join("r").claim("k").acquire(lease_seconds=600)
    server.advance("9m")
    assert not lease.is_lost
    server.advance(601)
    assert lease.signal.is_set()
    with pytest.raises(LeaseLostError):
        lease.raise_if_lost()
    assert server.client().scopes.join("r").claim("k").acquire().generation == 2


def test_advance_grants_an_expired_claim_to_its_waiter(server: runstate.testing.Server) -> None:
    dead = server.client(worker="dead")
    run = dead.scopes.join("r")
    run.claim("k").acquire(lease_seconds=20)
    generations: list[int] = []

    def wait() -> None:
        claim = server.client(worker="next").scope(run.id).claim("k")
        generations.append(claim.acquire(wait=True, timeout_ms=60_000).generation)

    waiting = threading.Thread(target=wait)
    waiting.start()
    eventually(lambda: dead.diagnostics.waits()["waitingClaims"], what="in line")
    server.advance(21)
    waiting.join(BEFORE_EXPIRY_SECONDS)
    assert generations == [2]


def test_unconfigured_clients_and_subprocesses_use_the_server(server: runstate.testing.Server) -> None:
    @runstate.once
    def work(number: int) -> str:
        return runstate.run_id()

    here = server.client().run_id()
    assert work(1) == here
    assert runstate.Runstate().once(work, name="again")(1) == here
    program = "import runstate; print(runstate.run_id())"
    assert subprocess.run([sys.executable, "-c", program], capture_output=True, text=True).stdout == f"{here}\n"


def test_each_server_starts_empty_and_restores_the_settings(monkeypatch: pytest.MonkeyPatch) -> None:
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


def test_server_process_exits_with_its_parent() -> None:
    """The server exits however its parent exits."""
    program = """
import os, runstate.testing
with runstate.testing.server() as server:
    print(runstate.testing._started._process.pid, flush=True)
    os.kill(os.getpid(), 9)
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=HANG_SECONDS)
    assert (done.returncode, done.stderr) == (-9, "")
    pid = int(done.stdout)
    eventually(lambda: not _runs(pid), what="its end")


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


def test_missing_server_package_gets_an_installation_hint(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "executable", "/bin/true")
    monkeypatch.setattr(runstate.testing, "_started", None)
    with pytest.raises(ConfigError, match="needs the runstate-cluster distribution"), runstate.testing.server():
        pass
