"""The TypeScript worker as a simulated process. Its code runs in a real Node process, but only while it has the turn.

sdk/typescript/test/simulation/host.js describes the protocol.
"""

import atexit
import json
import math
import subprocess
import sys
from functools import partial
from pathlib import Path

from chaos.harness import node_sdk
from tests.sdk_simulation.world.kernel import EPOCH, KERNEL
from tests.sdk_simulation.world.network import Response
from tests.sdk_simulation.world.waiting import POLL_RESOLUTION_SECONDS
from tests.sdk_simulation.world.workers import Worker

HOST = node_sdk.PACKAGE / "test" / "simulation" / "host.js"


class NodeHost:
    """The Node process of one `Runner`. Call `begin_run` before the fork, which inherits the pipes."""

    def __init__(self):
        self._process = None
        atexit.register(self.stop)

    def begin_run(self):
        if self._process is None or self._process.poll() is not None:
            self.stop()
            pipe = subprocess.PIPE
            self._process = subprocess.Popen(["node", HOST], stdin=pipe, stdout=pipe, encoding="utf-8")
            self.call({"end": True})  # so that its start does not count as the cost of a run

    def end_run(self, *, is_complete):
        """Drop the run's workers, and return their CPU seconds.

        A fork that has died may have left the host in a busy loop, or a reply in the pipe. The next run then gets a
        new host.
        """
        if is_complete:
            try:
                return self.call({"end": True})["cpuSeconds"]
            except ConnectionError:
                pass  # a worker's thread has reported that
        self.stop()
        return 0.0

    def call(self, command):
        """Return the reply to a command. This blocks in real time, so no other simulated thread runs meanwhile."""
        self._process.stdin.write(f"{json.dumps(command)}\n")
        self._process.stdin.flush()
        line = self._process.stdout.readline()
        if not line:
            raise ConnectionError("the Node process has ended; its standard error may say why")
        return json.loads(line)

    def stop(self):
        if self._process is not None:
            self._process.kill()
            self._process.communicate()
            self._process = None


class NodeWorker(Worker):
    """Runs one pass of the worker's event loop at each turn, as `waiting.Loop` does for Python."""

    def __init__(self, settings, server, provider, host):
        super().__init__(settings, server, provider)
        self._host = host
        self._inputs = []
        self._exchanges = {}  # by the worker's ID of the request
        self._is_idle = False

    def main(self):
        command = {"start": self._describe()}
        while True:
            reply = self._host.call(command | {"worker": self.number, "nowMs": 1000 * KERNEL.now})
            for output in reply["outputs"]:
                if output["kind"] == "exit":
                    return
                self._carry_out(output)
            self._wait(reply["dueMs"])
            command = {"inputs": self._inputs}
            self._inputs = []

    def terminate(self):
        self._arrive({"kind": "signal", "name": "SIGTERM"})

    def _describe(self):
        options = self.server.options()
        connection = {
            "apiKey": options["api_key"],
            "spaceId": options["space_id"],
            "endpoints": options["endpoints"],
            "worker": f"worker-{self.number}",
        }
        return {
            "argument": {"connection": connection, "settings": self.settings},
            "folder": str(Path.cwd()),
            "seed": KERNEL.rng.getrandbits(48),
            "epochMs": 1000 * EPOCH,
        }

    def _wait(self, due_ms):
        """Return when an input has arrived or a timer is due."""
        left_ms = math.inf if due_ms is None else due_ms - 1000 * KERNEL.now
        if self._inputs or left_ms <= 0:
            KERNEL.turn()
            return
        self._is_idle = True
        KERNEL.block(left_ms / 1000 + KERNEL.rng.random() * POLL_RESOLUTION_SECONDS)
        self._is_idle = False

    def _arrive(self, message):
        self._inputs.append(message)
        if self._is_idle:
            KERNEL.wake(self.thread)

    def _carry_out(self, output):
        match output["kind"]:
            case "request":
                self._request(output)
            case "close":
                if exchange := self._exchanges.pop(output["id"], None):
                    exchange.close()
            case "call":
                deliver = partial(self._on_provider_item, output["id"])
                self.provider.request(output["path"], output["description"], output["body"], deliver)
            case "log":
                sys.stderr.write(output["text"])
            case "crash":
                raise RuntimeError(f"the worker has not handled an error: {output['text']}")

    def _request(self, output):
        number = output["id"]
        headers = {name: str(value) for name, value in output["headers"].items()}
        on_end = partial(self._on_reply, number)
        exchange = self.server.request(output["method"], output["path"], headers, output["body"].encode(), on_end)
        self._exchanges[number] = exchange
        if exchange.loss != "refusal":  # without a connection, the SDK knows that it has sent nothing
            self._arrive({"kind": "connect", "id": number})

    def _on_reply(self, number, outcome):
        self._exchanges.pop(number, None)
        if isinstance(outcome, Response):
            headers = {name.lower(): value for name, value in outcome.headers.items()}
            message = {"kind": "response", "status": outcome.status, "headers": headers, "body": outcome.body.decode()}
        else:
            message = {"kind": "error", "reason": outcome}
        self._arrive(message | {"id": number})

    def _on_provider_item(self, number, item):
        match item:
            case (status, content_type):
                message = {"kind": "head", "status": status, "headers": {"content-type": content_type}}
            case bytes():
                message = {"kind": "chunk", "text": item.decode()}
            case None:
                message = {"kind": "end"}
        self._arrive(message | {"id": number})
