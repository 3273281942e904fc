"""Write the data directory of a node that has served many requests, by replaying a recorded one in virtual time."""

import gc
import re
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import psutil
from msgspec.structs import replace

from ops.bench.framework.offline_node import OfflineNode
from ops.bench.service.deployment import customer_of, id_of
from ops.bench.service.recording import Recording
from runstate_statemachine.machine import Machine, Outcome
from runstate_statemachine.schema.log_entry import (
    FORMAT,
    Command,
    Entry,
    decode_entry,
    decode_operation,
    encode_operation,
    genesis_entry,
)
from runstate_statemachine.store.tables import TABLES

_REQUESTS_PER_SNAPSHOT = 10
_DRAIN_MS = 30 * 60_000  # idempotency records and settled reservations have expired after this
_ISSUED = re.compile(rb"[a-z]{3}_[0-9a-f]{20}(?:\.\d+\.[0-9a-f]{32})?")  # an ID or a token
_DIGEST = re.compile(rb'(?<=[:"])[0-9a-f]{32,64}(?=")')  # of a function's arguments


@dataclass(frozen=True)
class Replayed:
    """The process's anonymous memory after the last request, and the records that outlast `_DRAIN_MS`, by table."""

    memory_bytes: int
    records: Mapping[str, int]


def write_ended_requests(path: Path, node_id: str, recording: Recording, requests: int, pace_ms: int) -> Replayed:
    """Create the directory. This disables garbage collection, so call it in a process of its own.

    The requests start `pace_ms` apart, and so long ago that the state is not ahead of the real clock.
    """
    gc.disable()
    ago_ms = requests * pace_ms + _DRAIN_MS
    node = OfflineNode(path, node_id, min(entry.wall_now_ms for entry in recording.setup.values()) - ago_ms)
    machine, template = node.machine, _Template(recording)
    for index, entry in recording.setup.items():
        machine.apply(index, replace(entry, wall_now_ms=entry.wall_now_ms - ago_ms))
    for copy in range(requests):
        template.apply(machine, recording.number + copy, pace_ms)
        if copy % _REQUESTS_PER_SNAPSHOT == 0:
            node.write_snapshot()
    node.write_snapshot()
    memory = psutil.Process().memory_info()
    for _ in range(_DRAIN_MS // 1000):  # one entry deletes only so many records
        _apply(machine, [], 1000)
    records = {name: len(machine.store.rows(table)) for name, table in TABLES.items()}
    node.close()
    return Replayed(memory.rss - memory.shared, records)


class _Template:
    """The operations of the recorded request, with their original outcomes."""

    def __init__(self, recording: Recording) -> None:
        original = Machine()
        original.apply(1, decode_entry(genesis_entry("cls_bench", {"n1": 1}, 0, bytes(16))))
        for index, entry in recording.setup.items():
            original.apply(index, entry)
        self._entries = [
            (list(map(decode_operation, entry.operations)), original.apply(index, entry).outcomes)
            for index, entry in recording.request.items()
        ]
        self._customer, self._id = customer_of(0).encode(), id_of(recording.number).encode()
        self._own_digests = _digests(recording.request) - _digests(recording.setup)

    def apply(self, machine: Machine, number: int, duration_ms: int) -> None:
        """Apply a copy with its own IDs and keys. Raises RuntimeError if an outcome differs from the original."""
        names = {digest: secrets.token_hex(len(digest) // 2).encode() for digest in self._own_digests}
        customer, request_id = customer_of(number).encode(), id_of(number).encode()

        def rename(found: re.Match[bytes]) -> bytes:
            return names.get(found[0], found[0])

        def encode(command: Command) -> bytes:
            arguments = command.arguments.replace(self._customer, customer).replace(self._id, request_id)
            arguments = _DIGEST.sub(rename, _ISSUED.sub(rename, arguments))
            keyed = command.idempotency and (secrets.token_hex(16), command.idempotency[1])
            return encode_operation(command.name, command.space, command.actor, 0, keyed, arguments)

        for commands, originals in self._entries:
            outcomes = _apply(machine, list(map(encode, commands)), duration_ms // len(self._entries))
            for command, original, outcome in zip(commands, originals, outcomes, strict=True):
                recorded, issued = _ISSUED.findall(original.body), _ISSUED.findall(outcome.body)
                if (outcome.status, len(issued)) != (original.status, len(recorded)):
                    raise RuntimeError(f"the replay of {command.name} returned {outcome}, not {original}")
                names.update(zip(recorded, issued, strict=True))


def _digests(entries: Mapping[int, Entry]) -> set[bytes]:
    commands = (decode_operation(data) for entry in entries.values() for data in entry.operations)
    return {digest for command in commands for digest in _DIGEST.findall(command.arguments)}


def _apply(machine: Machine, operations: list[bytes], after_ms: int) -> Sequence[Outcome]:
    clocks = machine.lease_now_ms + after_ms, machine.wall_now_ms + after_ms
    return machine.apply(machine.index + 1, Entry(FORMAT, *clocks, bytes(16), operations, [])).outcomes
