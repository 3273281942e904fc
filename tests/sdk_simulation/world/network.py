"""Carry requests from simulated processes to the server and back, with seeded delays and losses."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace

import aiohttp
from multidict import CIMultiDict

from tests.sdk_simulation.world.kernel import KERNEL

URL = "http://127.0.0.1:1"  # only a name, because nothing opens a socket
SILENCE_SECONDS = 6  # at most, until a client notices that its connection is dead
REFUSED = "refused"  # the request was not sent
RESET = "reset"  # it may have been served


@dataclass(frozen=True)
class Weather:
    """The network of a run, between the workers and the server.

    Attributes:
        delay_seconds: The longest usual delay, each way.
        slow: The chance that a request or a reply takes up to `slow_seconds` instead.
        loss: The chance that an exchange meets one of the `LOSSES`.
    """

    delay_seconds: float = 0.002
    slow: float = 0.0
    slow_seconds: float = 0.5
    loss: float = 0.0


# A late copy is delivered after its retry, as by a proxy that has given up on it.
LOSSES = ["refusal", "lost request", "lost reply", "lost reply", "late copy"]


@dataclass(frozen=True)
class Response:
    status: int
    headers: CIMultiDict
    body: bytes


class Exchange:
    """One request on a connection of its own. It also implements the `Connection` of the server's handler.

    Attributes:
        on_end: Gets the `Response`, `REFUSED` or `RESET`, outside any thread.
        loss: One of the `LOSSES`, or None. Set it before `send`.
        lost: Whether the server has noticed that the client is gone.
    """

    address = "client"
    authenticated = False

    def __init__(self, server, method, target, headers, data, on_end):
        self.process = KERNEL.current.process
        self.number = next(KERNEL.numbers)
        self.method = method
        self.target = target
        self.headers = CIMultiDict(headers)
        self.data = data or b""
        self.on_end = on_end
        self.loss = None
        self.lost = False
        self._server = server
        self._watchers = []
        self._arrives_at = None
        self._is_closed = False
        if self.process.is_worker:
            KERNEL.on_event(f"request #{self.number} of {self.process.name}", method, target, self.data)
            if KERNEL.rng.random() < server.weather.loss:
                self.loss = KERNEL.rng.choice(LOSSES)

    def __hash__(self):
        return self.number

    def send(self):
        """Put the request on the wire."""
        delay = self._delay()
        if self.process.cut_off_until > KERNEL.now:
            self.loss = KERNEL.rng.choice(["refusal", "lost request"])
            delay = KERNEL.between(0.1, SILENCE_SECONDS)
        if self.loss in ("refusal", "lost request", "late copy"):
            KERNEL.later(delay, self._end, REFUSED if self.loss == "refusal" else RESET)
        if self.loss == "late copy":
            delay += KERNEL.between(0.01, 2)
        self._arrives_at = KERNEL.now + delay
        if self.loss not in ("refusal", "lost request"):
            KERNEL.later(delay, self._server.receive, self)
        if self.loss == "late copy" or self._is_closed:
            self.close()

    def reply(self, response):
        """Send the server's `Response` back. With None, the server closes the connection instead."""
        if not self.lost:
            KERNEL.later(self._delay(), self._end, RESET if response is None or self.loss else response)

    def close(self):
        """Close the client's end. As in TCP, the server learns that only after the request."""
        self._is_closed = True
        if self._arrives_at is not None:
            seconds = max(self._arrives_at - KERNEL.now, 0) + KERNEL.between(1e-5, 1e-3)
            KERNEL.later(seconds, self._server.loop.arrive, self._lose)

    def cut(self):
        """Break the connection, so that each end notices after a while."""
        self.close()
        KERNEL.later(KERNEL.between(0.1, SILENCE_SECONDS), self._end, RESET)

    def _delay(self):
        weather = self._server.weather
        if not self.process.is_worker:
            return KERNEL.between(1e-4, 1e-3)
        if KERNEL.rng.random() < weather.slow:
            return KERNEL.between(0.005, weather.slow_seconds)
        return KERNEL.between(1e-4, weather.delay_seconds)

    def _end(self, outcome):
        if isinstance(outcome, Response) and self.process.cut_off_until > KERNEL.now:
            return  # `cut` ends it
        if self._server.exchanges.pop(self, None) is not None:
            if self.process.is_worker:
                KERNEL.on_event(f"reply #{self.number}", *_shown(outcome))
            self.on_end(outcome)

    def _lose(self):
        self.lost = True
        while self._watchers:
            self._watchers.pop(0)()

    # ------------------------------------------------------------------ the rest of `Connection`

    def watch(self, callback):
        self._watchers.append(callback)

    def unwatch(self, callback):
        self._watchers.remove(callback)

    def set_optional(self, optional):
        pass

    def ms_since_last_data(self):
        return 0


def _shown(outcome):
    return (outcome.status, outcome.body) if isinstance(outcome, Response) else (outcome,)


def connect_sdk(http, server):
    """Make the `HttpClient` of the SDK's module `http` use the simulated network."""

    def open_pool(client, url):
        pool = http._Pool(_Session(server), None)
        client._pools.add(pool)
        return pool

    http.HttpClient._open = open_pool


class _Session:
    """Stands in for `aiohttp.ClientSession`."""

    def __init__(self, server):
        self._server = server

    @asynccontextmanager
    async def request(self, method, url, *, headers, data, timeout, **_):
        loop = asyncio.get_running_loop()
        ended = loop.create_future()
        on_end = partial(loop.arrive, lambda outcome: ended.done() or ended.set_result(outcome))
        exchange = self._server.request(method, url.raw_path_qs, headers, data, on_end)
        try:
            async with asyncio.timeout(timeout.total):
                outcome = await ended
        except asyncio.CancelledError, TimeoutError:
            exchange.close()
            raise
        if outcome == REFUSED:
            raise aiohttp.ConnectionTimeoutError("the connection was refused")
        if outcome == RESET:
            raise aiohttp.ServerDisconnectedError

        async def read():
            return outcome.body

        yield SimpleNamespace(status=outcome.status, headers=outcome.headers, read=read)

    async def close(self):
        pass
