"""`runstate.testing` runs an in-memory server for unit tests, with the real API and state machine.

    import pytest
    import runstate.testing

    @pytest.fixture
    def server():
        with runstate.testing.server() as server:
            yield server

    def test_research_is_done_once(server):
        first, second = server.client(worker="a"), server.client(worker="b")
        assert first.once(research)("acme") == second.once(research)("acme")

    def test_a_dead_worker_is_replaced(server):
        server.client().scopes.create().claim("report").acquire()
        server.advance("3m")  # expires the lease without waiting

Inside the `with` block, this server is the default for the functions of `runstate`, for clients created without
settings, and for child processes. The code under test needs no changes.

The test server needs the `runstate-cluster` distribution, with Python 3.15 or newer. Install it from a clone of the
repository, with `pip install /path/to/clone` or `uv add --dev /path/to/clone`. It runs on Linux, and should run on
macOS, which is tested only by simulation. On Windows, run the tests in WSL.

Servers run in one subprocess, which keeps their modules and threads apart from the tests. The first server takes about
half a second to start, and later ones a few milliseconds each.
"""

from __future__ import annotations

import atexit
import json
import os
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import count
from typing import Any

import runstate
from runstate._core.runtime.loop import run_sync
from runstate._core.session.session import Session, all_sessions
from runstate.config.units import Duration, parse_duration
from runstate.durable.fake_routine import EmittedEvent, FakeJob
from runstate.errors import ConfigError
from runstate.handles.clients import AsyncRunstate
from runstate.testing.fakes import failure, job
from runstate.testing.offline import MissingRequest, ReplayedJob, SentRequest, areplay, replay

__all__ = [
    "EmittedEvent",
    "FakeJob",
    "MissingRequest",
    "ReplayedJob",
    "SentRequest",
    "Server",
    "areplay",
    "failure",
    "job",
    "replay",
    "server",
]


class Server:
    """An in-memory, single-node cluster with one space. Create it with `server()`.

    Attributes:
        url: The base URL of its HTTP API.
        space_id: The ID of its space.
        api_key: An API key for that space, with all permissions.
    """

    def __init__(self, host: _ServerProcess) -> None:
        self._host = host
        opened = host.request("open")
        self._number: int = opened["server"]
        self.url: str = opened["url"]
        self.space_id: str = opened["space_id"]
        self.api_key: str = opened["api_key"]
        self._sessions: list[Session] = []

    def client(self, **options: Any) -> runstate.Runstate:
        """Return a new `Runstate` client for this server. It is closed with the server.

        Args:
            **options: Any arguments of `Runstate`, such as `worker` or `run`.
        """
        client = runstate.Runstate(**{**self._options(), **options})
        self._sessions.append(client._space.session)
        return client

    def async_client(self, **options: Any) -> AsyncRunstate:
        """Return a new `AsyncRunstate` client for this server. It is closed with the server.

        Args:
            **options: Any arguments of `AsyncRunstate`, such as `holder`.
        """
        client = AsyncRunstate(**{**self._options(), **options})
        self._sessions.append(client._space.session)
        return client

    def environ(self) -> dict[str, str]:
        """Return the environment variables that point a client at this server.

        They are already set in this process during the `with` block.
        """
        return {
            "RUNSTATE_API_KEY": self.api_key,
            "RUNSTATE_SPACE_ID": self.space_id,
            "RUNSTATE_ENDPOINTS": self.url,
            "RUNSTATE_BASE_URL": self.url,
            "RUNSTATE_PROXY": "none",
        }

    def advance(self, seconds: Duration) -> None:
        """Move the server's clock forward, so that leases and results expire, timers fire and deadlines pass, in order.

        No lease is renewed during the jump. When this returns, the clients in this process have detected the loss of
        their expired leases. The local clock does not move, so timestamps computed from it now lag behind the server's.

        Args:
            seconds: How far to advance, in seconds or as a string such as `"10m"`.
        """
        self._host.request("advance", server=self._number, seconds=parse_duration(seconds, "seconds"))
        for session in all_sessions():
            run_sync(session.resync())

    def _options(self) -> dict[str, Any]:
        return {"api_key": self.api_key, "space_id": self.space_id, "endpoints": self.url, "proxy": "none"}

    @contextmanager
    def _as_default(self) -> Iterator[None]:
        """Make this the server of all clients without explicit settings, including existing ones."""
        before = {name: os.environ.get(name) for name in self.environ()}
        default = runstate._default._space.session
        options = default.options
        _set_environ(self.environ())
        default.restore(options.changed(**self._options()))
        try:
            yield
        finally:
            run_sync(default.close())
            default.restore(options)
            _set_environ(before)

    def _close(self) -> None:
        for session in self._sessions:
            run_sync(session.close())
        self._host.request("close", server=self._number)


@contextmanager
def server() -> Iterator[Server]:
    """Start an empty server for the duration of a `with` block.

    At the end of the block, the server and the clients that it created are closed.

    Yields:
        The `Server`.

    Raises:
        ConfigError: The `runstate-cluster` distribution is not installed.
    """
    opened = Server(_host())
    try:
        with opened._as_default():
            yield opened
    finally:
        opened._close()


def _set_environ(values: Mapping[str, str | None]) -> None:
    """Set or unset environment variables, and make the clients that depend on them reload their settings."""
    affected = [session for session in all_sessions() if session.options.api_key is None]
    for session in affected:
        run_sync(session.close())
    for name, value in values.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
    for session in affected:
        session.restore(session.options)


class _ServerProcess:
    """The subprocess that hosts all test servers. `runstate_api.testing.server` defines its protocol."""

    def __init__(self) -> None:
        if sys.platform == "win32":
            raise ConfigError("the test server does not run on Windows; run the tests in WSL (`wsl --install`)")
        self.owner = os.getpid()
        self._lock = threading.Lock()
        self._numbers = count(1)
        # -E and -P keep the modules of the project under test from shadowing the server's imports.
        command = [sys.executable, "-E", "-P", "-m", "runstate_api.testing.server"]
        environ = {**os.environ, "SSL_CERT_FILE": os.devnull}  # aiohttp would load the system's CAs twice
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environ)
        atexit.register(self._end)

    def request(self, what: str, **arguments: Any) -> dict[str, Any]:
        """Send a command and return its response. Raises ConfigError if the subprocess has exited."""
        process = self._process
        assert process.stdin is not None
        assert process.stdout is not None
        with self._lock:
            number = next(self._numbers)
            with suppress(BrokenPipeError):  # the subprocess has exited, which is reported below
                process.stdin.write(json.dumps({"do": what, "number": number, **arguments}).encode() + b"\n")
                process.stdin.flush()
            while line := process.stdout.readline():
                response: dict[str, Any] = json.loads(line)
                if response["number"] == number:  # skip responses left unread after Ctrl-C
                    return response
        raise ConfigError(
            f"the test server exited with status {process.wait()}; see stderr for the cause. runstate.testing needs "
            "the runstate-cluster distribution, with Python 3.15 or newer. It is not on PyPI, so install it from a "
            "clone of the repository: `pip install /path/to/clone` or `uv add --dev /path/to/clone`."
        )

    @property
    def alive(self) -> bool:
        """Whether the subprocess is running and belongs to this process, not to a parent that forked it."""
        return self.owner == os.getpid() and self._process.poll() is None

    def _end(self) -> None:
        if self.owner == os.getpid():
            with suppress(BrokenPipeError), self._process:  # closing stdin may fail to flush
                self._process.kill()  # it has no persistent state


_starting = threading.Lock()
_started: _ServerProcess | None = None


def _host() -> _ServerProcess:
    global _started
    with _starting:
        if _started is None or not _started.alive:
            _started = _ServerProcess()
        return _started
