"""The commands that read a space, run in this process before a server in memory."""

from typing import Any

import pytest

import runstate.testing
from chaos.harness.cli import Ran
from chaos.harness.http import call
from runstate_api.cli import main


class Space:
    """A space of its own with the keys in the environment, and commands that find it there."""

    def __init__(self, server: runstate.testing.Server, capsys: pytest.CaptureFixture[str]) -> None:
        self.server = server
        self._capsys = capsys

    def run(self, *arguments: str) -> Ran:
        """One command line. An exception that reaches the terminal fails the test."""
        status = main(arguments)
        said = self._capsys.readouterr()
        return Ran(status, said.out, said.err)

    def do(self, method: str, path: str, body: object = None) -> Any:
        """A call of the API that must succeed."""
        path = f"/v1/spaces/{self.server.space_id}{path}"
        reply = call(self.server.url, method, path, body, key=self.server.api_key)
        assert reply.status < 400, reply.body
        return reply.body

    def scope(self, name: str = "r") -> str:
        """The id of the run of that name."""
        return str(self.do("PUT", f"/runs/{name}", {})["id"])

    def queue(self, name: str = "q", **settings: object) -> str:
        """The id of the queue of that name."""
        return str(self.do("PUT", f"/mailboxes/by-name/{name}", settings)["id"])

    def submit(self, scope_id: str, queue_id: str, key: str = "t", **more: object) -> str:
        """The id of a new task."""
        body = {"scopeId": scope_id, "mailboxId": queue_id, "taskKey": key, **more}
        return str(self.do("POST", "/tasks", body)["taskId"])

    def admit(self, scope_id: str, queue_id: str, holder: str = "w") -> Any:
        """The next task for a worker."""
        body = {"scopeId": scope_id, "mailboxId": queue_id, "holder": holder, "holderSession": "s"}
        return self.do("POST", "/tasks/admit", body)

    def claim(self, scope_id: str, key: str, holder: str) -> Any:
        """A key for a holder."""
        body = {"scopeId": scope_id, "key": key, "holder": holder, "holderSession": holder}
        return self.do("POST", "/claims", body)
