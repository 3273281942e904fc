"""Servers for users' tests: the real HTTP API and state machine, in the memory of one process.

`runstate.testing` starts this process and exchanges JSON lines with it, one response per command:

    {"number": 1, "do": "open"}
    {"number": 1, "server": 1, "url": …, "space_id": …, "api_key": …}
    {"number": 2, "do": "advance", "server": 1, "seconds": 60}
    {"number": 2}
    {"number": 3, "do": "close", "server": 1}
    {"number": 3}

Each server has its own state and clock. The process exits when its standard input closes, so it never outlives the
tests.
"""

import asyncio
import gc
import json
import os
import secrets
import signal
import socket
import sys
from base64 import b64encode
from hashlib import sha256
from itertools import count
from typing import Any

import uvloop

from runstate_api.app import HttpServer
from runstate_api.testing.replica import Clocks, MemoryReplica
from runstate_statemachine.schema.log_entry import OPERATOR, encode_operation

SECRET_BYTES = 32
_PORT_TRIES = 100
_used_ports: set[int] = set()


def _listen_on_new_port() -> socket.socket:
    """Avoid the ports of earlier servers. All have the same space ID, so a client would reuse what it cached there."""
    for _ in range(_PORT_TRIES):
        listening = socket.create_server(("127.0.0.1", 0), backlog=1024)
        if (port := listening.getsockname()[1]) not in _used_ports:
            _used_ports.add(port)
            return listening
        listening.close()
    _used_ports.clear()  # thousands of servers have used almost all ports
    return _listen_on_new_port()


class MemoryServer:
    """One server on a free port, with a space and an API key that has all permissions."""

    def __init__(self, feature_level: int | None = None) -> None:
        self._listening = _listen_on_new_port()
        self.url = f"http://127.0.0.1:{self._listening.getsockname()[1]}"
        self.replica = MemoryReplica(self.url, Clocks(), feature_level=feature_level)
        self.space_id = self._operate("spaces.create", {"name": "tests"})["id"]
        self.api_key = f"rsk_{secrets.token_urlsafe(SECRET_BYTES)}"
        self._operate(
            "spaces.create-key",
            {
                "spaceId": self.space_id,
                "name": "tests",
                "permissions": ["work", "resource_config", "read", "admin"],
                "hash": b64encode(sha256(self.api_key.encode()).digest()).decode(),
            },
        )
        self._http = HttpServer(self.replica)

    async def start(self) -> None:
        """Start serving requests and processing scheduled actions."""
        self.replica.start()
        await self._http.listen(self._listening, "", 0)

    def advance(self, ms: int) -> None:
        """Advance the server's clocks by `ms`."""
        self.replica.advance(ms)
        self._http.responder.refresh()

    async def stop(self) -> None:
        """Stop without a drain period. Long polls end early."""
        self.replica.stop()
        await self._http.stop(0.0)

    def _operate(self, name: str, arguments: dict[str, Any]) -> Any:
        operation = encode_operation(name, "", OPERATOR, 0, None, json.dumps(arguments).encode())
        (outcome,) = self.replica.append([operation])
        assert outcome.status == 201, outcome
        return json.loads(outcome.body)


class Servers:
    """The servers of this process, by number."""

    def __init__(self) -> None:
        self._servers: dict[int, MemoryServer] = {}
        self._numbers = count(1)

    async def execute(self, command: dict[str, Any]) -> dict[str, Any]:
        """Execute one command and return its response."""
        if command["do"] == "open":
            server, number = MemoryServer(command.get("feature_level")), next(self._numbers)
            await server.start()
            self._servers[number] = server
            return {"server": number, "url": server.url, "space_id": server.space_id, "api_key": server.api_key}
        if command["do"] == "advance":
            self._servers[command["server"]].advance(round(command["seconds"] * 1000))
        elif command["do"] == "raise":  # for the SDKs' own tests, which can open a server at a lower `feature_level`
            self._servers[command["server"]].replica.raise_level()
        else:
            await self._servers.pop(command["server"]).stop()
        return {}


async def serve(commands: asyncio.StreamReader) -> None:
    """Execute commands until the input ends."""
    servers = Servers()
    while line := await commands.readline():
        command = json.loads(line)
        print(json.dumps({"number": command["number"], **await servers.execute(command)}), flush=True)


async def _main() -> None:
    commands = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(commands), sys.stdin)
    await serve(commands)


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # on Ctrl-C, keep serving until the tests have exited
    # By default, collections take a seventh of the CPU time. Unlike a node, this process needs the full ones, because
    # a closed server is a reference cycle.
    gc.freeze()
    gc.set_threshold(20_000)
    uvloop.run(_main())
    os._exit(0)  # skip interpreter cleanup; there is no state to save
