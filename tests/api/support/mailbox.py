"""A queue fixture for HTTP tests: send, receive and wait for messages and tasks."""

from __future__ import annotations

import asyncio
import json
from hashlib import sha256
from typing import Any

from runstate_api.core.shared_rounds import ROUND_SECONDS
from runstate_statemachine.schema.log_entry import decode_operation, encode_operation
from tests.api.dispatch.test_operations import eventually
from tests.api.support.server import Api, Reply

WAIT_MS = 25_000
ME = {"holder": "h", "holderSession": "s"}


class Box:
    """A queue and a run, with helpers to use them."""

    def __init__(self, api: Api, run: str, mailbox: str) -> None:
        self.api = api
        self.run = run
        self.mailbox = mailbox

    @classmethod
    async def made(cls, api: Api, **settings: Any) -> Box:
        mailbox = await api.call("POST", "/mailboxes", {"name": "work", **settings})
        return cls(api, await api.run(), str(mailbox["id"]))

    async def receive(self, wait_ms: int = 0, **options: Any) -> Reply:
        body = {"scopeId": self.run, **ME, "waitMs": wait_ms}
        return await self.api.call("POST", f"/mailboxes/{self.mailbox}/recv", body, **options)

    async def park(self, count: int = 1, wait_ms: int = WAIT_MS, **options: Any) -> list[asyncio.Task[Reply]]:
        """Start `count` waiting receives, in order, and return once all are parked."""
        tasks = []
        for _ in range(count):
            before = self.parked
            tasks.append(asyncio.create_task(self.receive(wait_ms, **options)))
            await eventually(lambda before=before: self.parked == before + 1)
        return tasks

    async def wait_for_round(self) -> None:
        """Let the parked requests be authorized. A round that starts with a wakeup would reorder their proposals."""
        await asyncio.sleep(ROUND_SECONDS)  # the round's timer is due first
        await settled(self.api)

    async def admit(self, wait_ms: int = 0, **fields: Any) -> Reply:
        body = {"scopeId": self.run, "mailboxId": self.mailbox, **ME, "waitMs": wait_ms, **fields}
        return await self.api.call("POST", "/tasks/admit", {**body, "includeDescendants": True})

    async def admit_many(self, max_tasks: int, wait_ms: int = 0, **options: Any) -> Reply:
        body = {"scopeId": self.run, "mailboxId": self.mailbox, **ME, "maxTasks": max_tasks, "waitMs": wait_ms}
        return await self.api.call("POST", "/tasks/admit-many", {**body, "includeDescendants": True}, **options)

    async def submit_many(self, tasks: list[Any]) -> Reply:
        body = {"scopeId": self.run, "mailboxId": self.mailbox, "tasks": tasks}
        return await self.api.call("POST", "/tasks/submit-many", body)

    async def send(self, payload: Any) -> Reply:
        """Send a message. `payload` is a JSON value, or its text as bytes."""
        text = payload if isinstance(payload, bytes) else json.dumps(payload).encode()
        body = b'{"scopeId": "%b", "payload": %b}' % (self.run.encode(), text)
        return await self.api.call("POST", f"/mailboxes/{self.mailbox}/messages", body)

    async def send_all(self, payloads: list[int]) -> None:
        """Send several messages in one log entry."""
        items = [
            {
                "method": "POST",
                "path": f"/mailboxes/{self.mailbox}/messages",
                "body": {"scopeId": self.run, "payload": payload},
            }
            for payload in payloads
        ]
        before = self.api.replica.machine.index
        results = (await self.api.call("POST", "/batch", {"operations": items}))["results"]
        assert {result["status"] for result in results} == {201}
        assert {result["index"] for result in results} == {before + 1}

    async def submit(self, key: str, **fields: Any) -> Reply:
        body = {"scopeId": self.run, "mailboxId": self.mailbox, "taskKey": key, "input": key, **fields}
        return await self.api.call("POST", "/tasks", body)

    def take_elsewhere(self) -> int:
        """Simulate a receive through another node, and return its status."""
        return self._elsewhere("messages.receive", **ME)

    def send_elsewhere(self, payload: Any) -> int:
        """Simulate a send through another node, and return its status."""
        return self._elsewhere("messages.send", payload=payload)

    def _elsewhere(self, name: str, **fields: Any) -> int:
        arguments = json.dumps({"mailboxId": self.mailbox, "scopeId": self.run, **fields}).encode()
        actor = sha256(self.api.key.encode()).digest()
        command = encode_operation(name, self.api.space, actor, 0, None, arguments)
        return self.api.replica.apply([command])[0].status

    @property
    def parked(self) -> int:
        return len(self.api.server._registry)

    def written(self, name: str = "messages.receive") -> int:
        """Count the operations with this name in the log."""
        return [decode_operation(data).name for entry in self.api.replica.entries for data in entry].count(name)


def payloads(replies: list[Reply]) -> list[Any]:
    assert {reply.status for reply in replies} <= {200}, replies
    return [reply["message"]["payload"] for reply in replies]


async def settled(api: Api) -> None:
    """Wait until no more entries are being applied."""
    for _ in range(20):
        await asyncio.sleep(0)
    index = -1
    while index != api.replica.machine.index:
        index = api.replica.machine.index
        await asyncio.sleep(0.01)
