"""Vary a log, so that its operations also meet conditions that the test which wrote it did not set up.

IDs and tokens derive from an operation's index and position. A variation therefore adds operations only at the end of
existing entries, which keeps the rest of the log meaningful.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from random import Random

import msgspec
from msgspec.structs import astuple, replace

from runstate_statemachine.schema.log_entry import (
    OPERATOR,
    Command,
    Entry,
    decode_entry,
    decode_operation,
    encode_operation,
)

RUN_ID = re.compile(rb"scp_[0-9a-f]{20}")
DELAYS_MS = [0, 31_000, 600_000, 4_000_000]  # up to and beyond leases, idempotency records and late settlements


def retried(log: list[Entry], random: Random) -> None:
    """Give every request an idempotency key, and send it again after a later one, whether or not it was rejected."""
    requests = list(_requests(log))
    for number, (index, position, command) in enumerate(requests):
        keyed = replace(command, idempotency=command.idempotency or (f"retried:{number}", bytes(16)))
        # A retry can overtake the first attempt. Builds before level 3 ignore the number.
        first, second = (encode_operation(*astuple(replace(keyed, attempt=n))) for n in random.sample((1, 2), 2))
        log[index].operations[position] = first
        later, _, _ = random.choice(requests[number : number + 4])
        _append(log[later], second)


def briefly_full(log: list[Entry], random: Random) -> None:
    """Try every request in a full space first."""
    for index, _, command in list(_requests(log)):
        limit = random.choice(["maxRecords", "maxBytes"])
        full, emptied = (_limit(command.space, limit, value) for value in (1, 5_000_000))
        _append(log[index - 1], full, encode_operation(*astuple(command)), emptied)


def filled(log: list[Entry], random: Random) -> None:
    """Make a space full for the rest of the log, which also starts automatic purges."""
    if requests := list(_requests(log)):
        index, _, command = random.choice(requests)
        _append(log[index], _limit(command.space, "maxRecords", 1))


def delayed(log: list[Entry], random: Random) -> None:
    """Let time pass before a request, so that its lease or wait may have expired."""
    if requests := list(_requests(log)):
        _delay(log, random.choice(requests)[0], random.choice(DELAYS_MS[1:]))


def purged(log: list[Entry], random: Random) -> None:
    """Cancel a run while it is in use, let time pass, and purge it."""
    in_runs = [(index, one, run) for index, _, one in _requests(log) for run in RUN_ID.findall(one.arguments)]
    if not in_runs:
        return
    index, command, run = random.choice(in_runs)
    arguments = b'{"scopeId":"%b"}' % run
    _append(log[index], encode_operation("scopes.cancel", command.space, command.actor, 0, None, arguments))
    _delay(log, index + 1, random.choice(DELAYS_MS))
    for entry in log[index + 1 : index + 3]:
        _append(entry, _as_operator("spaces.purge", spaceId=command.space, olderThanSeconds=0))


VARIATIONS = (retried, briefly_full, filled, delayed, purged)


def variations_of(name: str, log: list[bytes]) -> Iterator[tuple[str, list[bytes]]]:
    """Yield the name and the entries of each variation. They are the same on every run."""
    for vary in VARIATIONS:
        entries = [decode_entry(data) for data in log]
        vary(entries, Random(f"{name} {vary.__name__}"))
        yield f"{name} ({vary.__name__})", [msgspec.msgpack.encode(entry) for entry in entries]


def _requests(log: list[Entry]) -> Iterator[tuple[int, int, Command]]:
    """Yield the index, position and content of each operation in a space."""
    for index, entry in enumerate(log):
        for position, command in enumerate(map(decode_operation, entry.operations)):
            if command.space:
                yield index, position, command


def _append(entry: Entry, *operations: bytes) -> None:
    entry.operations.extend(operations)
    entry.origins.extend([("n1", 1, 0)] * len(operations))


def _delay(log: list[Entry], start: int, ms: int) -> None:
    log[start:] = [
        replace(entry, lease_now_ms=entry.lease_now_ms + ms, wall_now_ms=entry.wall_now_ms + ms)
        for entry in log[start:]
    ]


def _limit(space: str, name: str, value: int) -> bytes:
    return _as_operator("spaces.change", spaceId=space, settings={name: value})


def _as_operator(name: str, /, **arguments: object) -> bytes:
    return encode_operation(name, "", OPERATOR, 0, None, msgspec.json.encode(arguments))
