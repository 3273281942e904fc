"""The real request handler and state machine, as a simulated process."""

import json
import threading
from hashlib import sha256
from types import SimpleNamespace

from aiohttp import HttpVersion11
from multidict import CIMultiDict

from chaos.harness.http import Reply
from runstate_api.app import HttpServer
from runstate_api.auth.credentials import Credentials
from runstate_api.testing.replica import Clocks, MemoryReplica
from tests.sdk_simulation.world.kernel import KERNEL, Process
from tests.sdk_simulation.world.network import URL, Exchange, Response, Weather
from tests.sdk_simulation.world.waiting import Loop

OPERATOR_KEY = "the key of the simulated operator"
PERMISSIONS = ["work", "resource_config", "read", "admin"]


class _Clocks(Clocks):
    """Lease time stands still in an outage, as it does while a cluster has no leader."""

    outage_ms = 0

    def read(self):
        lease_ms, wall_ms = super().read()
        return lease_ms, wall_ms + self.outage_ms


class Server:
    """Create it before the fork, and `start` it in each run.

    Attributes:
        space_id: The space that `call` and new clients use.
        exchanges: The open ones, as the keys and values of a dict.
        on_worker_request: Gets each `Exchange` of a worker, and must `send` it.
    """

    def __init__(self):
        self.loop = Loop()
        self.process = Process("server")
        self.weather = Weather()
        self.exchanges = {}
        self.on_worker_request = Exchange.send
        self.space_id = None
        self.api_key = None
        self._serving = set()
        self.loop.run_until_complete(self._build())

    async def _build(self):
        self.replica = MemoryReplica(URL, _Clocks())
        self._http = HttpServer(self.replica, Credentials(frozenset([sha256(OPERATOR_KEY.encode()).digest()])))
        self._http._http.pause_detector.close()  # its frequent timer would be most of a run's work
        self.replica.start()

    def start(self):
        self.process.main = threading.Thread(name="server")
        KERNEL.spawn(self.loop.run_forever, self.process.main, self.process)
        self.enter_space(self.send("POST", "/admin/v1/spaces", {"name": "tests"}, OPERATOR_KEY).body["id"])

    def enter_space(self, space_id):
        key = {"name": "tests", "permissions": PERMISSIONS}
        self.api_key = self.send("POST", f"/admin/v1/spaces/{space_id}/keys", key, OPERATOR_KEY).body["key"]
        self.space_id = space_id

    def options(self):
        """Return the arguments with which a client of the SDK connects."""
        return {"api_key": self.api_key, "space_id": self.space_id, "endpoints": URL, "proxy": "none"}

    # ------------------------------------------------------------------ requests

    def request(self, method, target, headers, data, on_end):
        """Begin an `Exchange` for the current process."""
        exchange = Exchange(self, method, target, headers, data, on_end)
        self.exchanges[exchange] = exchange
        if exchange.process.is_worker:
            self.on_worker_request(exchange)
        else:
            exchange.send()
        return exchange

    def fetch(self, method, target, headers, data):
        """Block until a request has its `Response`."""
        responses = []
        thread = KERNEL.current
        self.request(method, target, headers, data, lambda response: (responses.append(response), KERNEL.wake(thread)))
        while not responses:
            KERNEL.block()
        return responses[0]

    def send(self, method, target, body, key):
        headers = {"Content-Type": "application/json", "Authorization": f"Bearer {key}"}
        response = self.fetch(method, target, headers, None if body is None else json.dumps(body).encode())
        return Reply(response.status, json.loads(response.body or "{}"), response.headers)

    def call(self, method, path, body=None):
        """Call a route of the space."""
        reply = self.send(method, f"/v1/spaces/{self.space_id}{path}", body, self.api_key)
        if method != "GET":
            KERNEL.on_event("operator", method, path, body, reply.status)
        return reply

    def receive(self, exchange):
        self.loop.arrive(self._begin, exchange)

    def _begin(self, exchange):
        task = self.loop.create_task(self._serve(exchange))
        self._serving.add(task)
        task.add_done_callback(self._serving.discard)

    async def _serve(self, exchange):
        request = SimpleNamespace(
            method=exchange.method,
            raw_path=exchange.target,
            headers=exchange.headers,
            keep_alive=True,
            version=HttpVersion11,
            content=SimpleNamespace(is_eof=lambda: True),
        )
        rendered = await self._http.handler.handle(exchange, request, exchange.data)
        if rendered is None:
            exchange.reply(None)
            return
        head, _, body = rendered.data.partition(b"\r\n\r\n")
        headers = CIMultiDict(line.split(": ", 1) for line in head.decode().split("\r\n")[1:])
        exchange.reply(Response(rendered.status, headers, body))

    # ------------------------------------------------------------------ faults

    def cut_off(self, process, seconds):
        """Break a process's connections, and refuse new ones for a time."""
        process.cut_off_until = max(process.cut_off_until, KERNEL.now + seconds)
        for exchange in list(self.exchanges):
            if exchange.process is process:
                exchange.cut()

    def freeze(self, seconds):
        """Serve nothing for a time, during which no lease expires."""
        clocks = self.replica.clocks
        self.process.frozen_until = KERNEL.now + seconds
        clocks.advance(-round(1000 * seconds))
        clocks.outage_ms += round(1000 * seconds)
