"""A standalone replica that decodes and applies log entries as a node does, without HTTP, WAL or disk.

It measures thread CPU time, which other load on the machine barely affects.
"""

import json
import time
from base64 import b64encode
from collections.abc import Sequence
from hashlib import sha256
from itertools import count
from typing import Any

from runstate_statemachine.machine import Machine, Outcome
from runstate_statemachine.schema.log_entry import OPERATOR, decode_entry, encode_entry, encode_operation, genesis_entry

AT_ONCE = 32  # operations per log entry, typical under load
_WALL_MS = 1_767_225_600_000
_PRINT = bytes(16)  # request fingerprint, stored with the idempotency key


class Replica:
    """A state machine with a space and an API key. `seconds` is the CPU time of the last `apply`."""

    def __init__(self, **settings: Any) -> None:
        """Create the space with the given settings."""
        self.machine = Machine()
        self.machine.freeze()
        self.seconds = 0.0
        self._key, self._space = sha256(b"bench").digest(), ""
        self._keys = count()
        self._lease_ms = 1_000
        self.machine.apply(1, decode_entry(genesis_entry("cls_bench", {"n1": 1}, _WALL_MS, bytes(16))))
        (space,) = self.apply("spaces.create", [{"name": "bench", "settings": settings}], OPERATOR)
        key = {"spaceId": space["id"], "name": "bench", "permissions": ["work", "resource_config", "read"]}
        self.apply("spaces.create-key", [{**key, "hash": b64encode(self._key).decode()}], OPERATOR)
        self._space = space["id"]

    def one(self, operation: str, **request: Any) -> Any:
        """Apply one operation and return its response."""
        return self.apply(operation, [request])[0]

    def apply(
        self, name: str, requests: Sequence[dict[str, Any]], actor: bytes | None = None, *, keyed: bool = True
    ) -> list[Any]:
        """Apply one operation per request and return the responses. Raises RuntimeError if one fails.

        If `keyed` is set, each operation has an idempotency key, as the SDK's do.
        """
        answers = []
        self.seconds = 0.0
        for start in range(0, len(requests), AT_ONCE):
            operations = [
                encode_operation(name, self._space, actor or self._key, 0, self._again(keyed), json.dumps(one).encode())
                for one in requests[start : start + AT_ONCE]
            ]
            for outcome in self._entry(operations):
                if outcome.code:
                    raise RuntimeError(f"{name}: {outcome.body.decode()}")
                answers.append(json.loads(outcome.body or b"null"))
        return answers

    def pass_time(self, ms: int) -> None:
        """Advance both clocks and run all scheduled actions that become due."""
        self._lease_ms += ms
        while (due_ms := self.machine.due_lease_ms) is not None and due_ms <= self._lease_ms:
            self._entry([])

    def _entry(self, operations: Sequence[bytes]) -> list[Outcome]:
        self._lease_ms += 1
        origins = [("n1", 1, number) for number in range(len(operations))]
        entry = encode_entry(self._lease_ms, _WALL_MS + self._lease_ms, bytes(16), operations, origins)
        began = time.thread_time()
        outcomes = self.machine.apply(self.machine.index + 1, decode_entry(entry)).outcomes
        self.seconds += time.thread_time() - began
        return outcomes

    def _again(self, keyed: bool) -> tuple[str, bytes] | None:
        return (f"call-{next(self._keys)}", _PRINT) if keyed else None
