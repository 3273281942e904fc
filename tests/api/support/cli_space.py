"""Run CLI commands in this process against an in-memory server."""

from typing import Any

import pytest

import runstate.testing
from chaos.harness.cli import CommandResult
from chaos.harness.http import call
from runstate_api.cli import main

LEASE_SECONDS = 600


class Space:
    """A private space with its keys in the environment, where commands find it."""

    def __init__(self, server: runstate.testing.Server, capsys: pytest.CaptureFixture[str]) -> None:
        self.server = server
        self._capsys = capsys

    def run(self, *arguments: str) -> CommandResult:
        """Run one command line. An uncaught exception fails the test."""
        status = main(arguments)
        output = self._capsys.readouterr()
        return CommandResult(status, output.out, output.err)

    def do(self, method: str, path: str, body: object = None) -> Any:
        """Make an API call that must succeed."""
        path = f"/v1/spaces/{self.server.space_id}{path}"
        reply = call(self.server.url, method, path, body, key=self.server.api_key)
        assert reply.status < 400, reply.body
        return reply.body

    def scope(self, name: str = "r") -> str:
        """Create or join a run and return its ID."""
        return str(self.do("PUT", f"/runs/{name}", {})["id"])

    def child(self, parent_id: str, key: str | None = None, name: str = "research", **tags: str) -> str:
        """Create a child run and return its ID."""
        return str(self.do("POST", "/scopes", {"parentId": parent_id, "name": name, "key": key, "tags": tags})["id"])

    def queue(self, name: str = "q", **settings: object) -> str:
        """Create or find a queue and return its ID."""
        return str(self.do("PUT", f"/mailboxes/by-name/{name}", settings)["id"])

    def submit(self, scope_id: str, queue_id: str, key: str = "t", **more: object) -> str:
        """Submit a task and return its ID."""
        body = {"scopeId": scope_id, "mailboxId": queue_id, "taskKey": key, **more}
        return str(self.do("POST", "/tasks", body)["taskId"])

    def admit(self, scope_id: str, queue_id: str, holder: str = "w") -> Any:
        """Admit the next task for a worker."""
        body = {"scopeId": scope_id, "mailboxId": queue_id, "holder": holder, "holderSession": "s"}
        return self.do("POST", "/tasks/admit", body | {"leaseSeconds": LEASE_SECONDS})

    def fail_next(self, scope_id: str, queue_id: str, holder: str = "w", **nack: object) -> str:
        """Admit the next task and fail it, by default for good. Return its ID."""
        work = self.admit(scope_id, queue_id, holder)
        body = {"token": work["token"], "retry": False, "error": "no", **nack}
        return str(self.do("POST", f"/messages/{work['messageId']}/nack", body)["taskId"])

    def claim(self, scope_id: str, key: str, holder: str) -> Any:
        """Acquire a claim for a holder."""
        body = {"scopeId": scope_id, "key": key, "holder": holder, "holderSession": holder}
        return self.do("POST", "/claims", body | {"leaseSeconds": LEASE_SECONDS})
