"""A server for unit tests: the real API and the real rules, in memory, for as long as a `with` block lasts.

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
        server.advance(60)  # nobody has to wait for leases, timers and deadlines

Within the block everything in this process that is not told otherwise uses this server too: the functions of `runstate`
itself, clients that are made without settings, and child processes. So the code under test runs as it is.

It needs the server's package, `pip install 'runstate-cluster-sdk[testing]'`, and runs it in a process of its own, where
neither its modules nor its threads meet those of the tests. The first server takes about half a second, further ones a
few milliseconds each.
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
from runstate._runtime.loop import run_sync
from runstate._session.session import Session, all_sessions
from runstate.errors import ConfigError
from runstate.handles.clients import AsyncRunstate
from runstate.units import Duration, check_count, parse_duration

__all__ = ["Server", "server"]


class Server:
    """A cluster of one, empty at first. url: of its API. space_id, api_key: of its one space, with all permissions."""

    def __init__(self, host: _ServerProcess, feature_level: int | None = None) -> None:
        self._host = host
        opened = host.request("open", feature_level=feature_level)
        self._number: int = opened["server"]
        self.url: str = opened["url"]
        self.space_id: str = opened["space_id"]
        self.api_key: str = opened["api_key"]
        self._sessions: list[Session] = []

    def client(self, **options: Any) -> runstate.Runstate:
        """A client of its own, with the options of `Runstate`. It is closed with the server."""
        client = runstate.Runstate(**{**self._options(), **options})
        self._sessions.append(client._space.session)
        return client

    def async_client(self, **options: Any) -> AsyncRunstate:
        """As `client`, for asynchronous code."""
        client = AsyncRunstate(**{**self._options(), **options})
        self._sessions.append(client._space.session)
        return client

    def environ(self) -> dict[str, str]:
        """The environment variables that lead a process here. Within the block this process has them."""
        return {
            "RUNSTATE_API_KEY": self.api_key,
            "RUNSTATE_SPACE_ID": self.space_id,
            "RUNSTATE_ENDPOINTS": self.url,
            "RUNSTATE_BASE_URL": self.url,
        }

    def advance(self, seconds: Duration) -> None:
        """Let time pass at once, for the server alone: leases lapse, timers fire and deadlines pass, each in its turn.

        Nobody renewed anything meanwhile. What the clients of this process held for less than that is lost, and they
        know it when this returns. Moments that code tells by this machine's clock are that much too early from now on.
        """
        self._host.request("advance", server=self._number, seconds=parse_duration(seconds, "seconds"))
        for core in all_sessions():
            run_sync(core.resync())

    def _options(self) -> dict[str, Any]:
        return {"api_key": self.api_key, "space_id": self.space_id, "endpoints": self.url}

    @contextmanager
    def _as_default(self) -> Iterator[None]:
        """What is not told otherwise uses it, also clients that were made before."""
        before, default = {name: os.environ.get(name) for name in self.environ()}, runstate._default._space.session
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
        for core in self._sessions:
            run_sync(core.close())
        self._host.request("close", server=self._number)


@contextmanager
def server(*, feature_level: int | None = None) -> Iterator[Server]:
    """An empty server of its own, which ends with the block, and with it the clients that it made.

    feature_level: 1 imitates a cluster whose feature level has not been raised; by default the highest, 2.
    Raises ConfigError when the server's package is not installed.
    """
    if feature_level is not None:
        check_count(feature_level, "feature_level", 1, 2)
    opened = Server(_host(), feature_level)
    try:
        with opened._as_default():
            yield opened
    finally:
        opened._close()


def _set_environ(values: Mapping[str, str | None]) -> None:
    """And have clients that live by them read them anew."""
    living = [core for core in all_sessions() if core.options.api_key is None]
    for core in living:
        run_sync(core.close())
    for name, value in values.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
    for core in living:
        core.restore(core.options)


class _ServerProcess:
    """The process that all servers of this one live in. See `runstate_api.testing.server` for what is said to it."""

    def __init__(self) -> None:
        self.owner = os.getpid()
        self._lock = threading.Lock()
        self._numbers = count(1)
        # It finds what is installed and nothing of the project, which may well have a package named `api` too.
        command = [sys.executable, "-E", "-P", "-m", "runstate_api.testing.server"]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        atexit.register(self._end)

    def request(self, what: str, **arguments: Any) -> dict[str, Any]:
        """Say it, and wait for the answer. Raises ConfigError when there is none."""
        process = self._process
        assert process.stdin is not None
        assert process.stdout is not None
        with self._lock:
            number = next(self._numbers)
            with suppress(BrokenPipeError):  # it has ended, and answers no more
                process.stdin.write(json.dumps({"do": what, "number": number, **arguments}).encode() + b"\n")
                process.stdin.flush()
            while answer := process.stdout.readline():
                said: dict[str, Any] = json.loads(answer)
                if said["number"] == number:  # else for one whom Ctrl-C kept from reading it
                    return said
        raise ConfigError(
            f"the server for tests has ended (status {process.wait()}), and said why on the standard error output; "
            "if its package is missing: pip install 'runstate-cluster-sdk[testing]', with Python 3.11 or newer"
        )

    @property
    def alive(self) -> bool:
        """Whether it can be talked to from here."""
        return self.owner == os.getpid() and self._process.poll() is None

    def _end(self) -> None:
        if self.owner == os.getpid():
            with suppress(BrokenPipeError), self._process:  # something may not have reached it
                self._process.kill()  # it has nothing to lose


_starting = threading.Lock()
_started: _ServerProcess | None = None


def _host() -> _ServerProcess:
    global _started
    with _starting:
        if _started is None or not _started.alive:
            _started = _ServerProcess()
        return _started
