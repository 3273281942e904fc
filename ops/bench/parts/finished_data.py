"""Write the data directory of a one-node cluster that has finished many tasks.

The first task of each run goes through the state machine's ordinary operations. The others are copies of its record,
which is many times faster.
"""

import gc
import secrets
from base64 import b64encode
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from ops.bench.framework.offline_node import OfflineNode, wall_ms
from ops.bench.workloads import LEASE_SECONDS, PAYLOAD
from runstate_statemachine.machine import Machine
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import Message, id_of
from runstate_statemachine.schema.log_entry import OPERATOR, decode_entry, encode_entry, encode_operation

API_KEY = "rs_benchmark-of-finished-tasks"
_TASKS_PER_RUN = 1_000


@dataclass(frozen=True)
class Written:
    """The URL paths of the oldest and the newest task, and of the list of the newest run's tasks."""

    task_paths: Sequence[str]
    list_path: str


def write_finished_tasks(path: Path, node_id: str, tasks: int) -> Written:
    """Create the directory. This disables garbage collection, so call it in a process of its own."""
    gc.disable()
    node = OfflineNode(path, node_id, wall_ms())
    space = _Space(node.machine)
    task_ids: list[str] = []
    for first in range(0, tasks, _TASKS_PER_RUN):
        run_id, finished = space.finish_run(range(first, min(first + _TASKS_PER_RUN, tasks)))
        task_ids = [task_ids[0] if task_ids else finished[0], finished[-1]]
    node.close()
    prefix = f"/v1/spaces/{space.id}/tasks"
    return Written([f"{prefix}/{task_id}" for task_id in task_ids], f"{prefix}?scopeId={run_id}")


class _Space:
    """A state machine with one space and one queue."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.id, self._actor = "", OPERATOR
        key_hash = sha256(API_KEY.encode()).digest()
        space = self._apply("spaces.create", {"name": "bench"})
        key = {
            "name": "bench",
            "permissions": ["work", "resource_config", "read"],
            "hash": b64encode(key_hash).decode(),
        }
        self._apply("spaces.create-key", {"spaceId": space["id"], **key})
        self.id, self._actor = space["id"], key_hash
        self._mailbox_id = self._apply("mailboxes.declare", {"name": "bench"})["id"]

    def finish_run(self, numbers: range) -> tuple[str, list[str]]:
        """Create a run with these finished tasks. Return the IDs of the run and the tasks."""
        run_id = self._apply("scopes.create", {})["id"]
        queue = {"scopeId": run_id, "mailboxId": self._mailbox_id}
        self._apply("tasks.submit", {**queue, "taskKey": _task_key(numbers[0]), "input": PAYLOAD})
        lease = {"holder": "worker-1", "holderSession": "worker-1-1", "leaseSeconds": LEASE_SECONDS}
        admitted = self._apply("tasks.admit", {**queue, **lease})
        message_id = admitted["messageId"]
        self._apply(
            "messages.complete", {"messageId": message_id, "token": admitted["token"], "result": {"payload": PAYLOAD}}
        )
        messages = self.machine.store.rows(MESSAGES)
        original = messages.get(message_id)
        assert original is not None
        tasks = [
            original,
            *(_copy(original, offset, _task_key(number)) for offset, number in enumerate(numbers[1:], 1)),
        ]
        for task in tasks[1:]:
            messages.put(task)
        self.machine.store.commit()
        return run_id, [task.id.replace("msg_", "tsk_") for task in tasks]

    def _apply(self, name: str, request: Mapping[str, object]) -> Any:
        """Apply an operation and return its response. Raises RuntimeError if it fails."""
        index = self.machine.index + 1
        operation = encode_operation(name, self.id, self._actor, 0, None, msgspec.json.encode(request))
        entry = encode_entry(index, wall_ms(), bytes(16), [operation], [("n1", 1, index)])
        (outcome,) = self.machine.apply(index, decode_entry(entry)).outcomes
        if outcome.code:
            raise RuntimeError(f"{name} failed: {outcome.body.decode()}")
        return msgspec.json.decode(outcome.body)


def _copy(task: Message, offset: int, key: str) -> Message:
    """Return the task that would have resulted if the same log entry had submitted it `offset` places later."""
    assert task.lease is not None
    assert task.ended_at_ms is not None
    number = task.number + offset
    lease = replace(task.lease, token=f"{id_of(number)}.1.{secrets.token_hex(16)}")
    return replace(task, id=id_of(number), number=number, key=key, lease=lease, ended_at_ms=task.ended_at_ms + offset)


def _task_key(number: int) -> str:
    return f"task-{number:09d}"
