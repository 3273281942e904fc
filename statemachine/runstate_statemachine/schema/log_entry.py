"""Encoding of log entries and of the operations in them.

An entry holds the operations that the leader batched in one iteration of the Raft loop. It is the MessagePack array
`[format, lease_now_ms, wall_now_ms, entropy, operations, origins]`. Each operation is encoded when its request arrives,
so the leader only concatenates byte strings.

An origin identifies the process that proposed an operation. The proposing node uses it to find the waiting request. The
state machine ignores origins.
"""

import json
from collections.abc import Mapping, Sequence
from typing import TypeAlias

import msgspec

FORMAT = 1
FEATURE_LEVEL = 9
LOWEST_SERVED_LEVEL = 8  # the rules of lower levels only replay the logs of older releases
OPERATOR = b"operator"  # the actor of requests made with the operator key
SYSTEM = b"system"  # the actor of operations that the cluster proposes itself
UNNUMBERED, FIRST_ATTEMPT = 0, 1  # values of `Command.attempt`

Origin: TypeAlias = tuple[str, int, int]  # node ID, process session, sequence number in that session
Idempotency: TypeAlias = tuple[str, bytes]  # idempotency key, fingerprint of method, path and raw body


class Entry(msgspec.Struct, array_like=True, frozen=True):
    """One log entry. The leader supplies both timestamps and 16 random bytes of entropy."""

    format: int
    lease_now_ms: int
    wall_now_ms: int
    entropy: bytes
    operations: list[bytes]
    origins: list[Origin]


class Command(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One operation in an entry.

    Attributes:
        name: The declared name of the operation.
        space: The space ID, or "" for operator and system operations.
        actor: The SHA-256 hash of an API key's secret, OPERATOR or SYSTEM.
        deadline_ms: The lease time after which the operation must not be applied, or 0 for no deadline.
        idempotency: The idempotency key and the request's fingerprint, if the client sent a key.
        arguments: The request as JSON.
        attempt: The client's number for this attempt with the idempotency key. See `idempotency.late_copies`.
        seen_entry: For an unnumbered attempt, the last entry number that its node had applied when it arrived.
    """

    name: str
    space: str
    actor: bytes
    deadline_ms: int
    idempotency: Idempotency | None
    arguments: bytes
    attempt: int = FIRST_ATTEMPT
    seen_entry: int = 0


class FormatError(Exception):
    """This build cannot read an entry. Other builds might apply it, so the process must stop without responding."""


_encoder = msgspec.msgpack.Encoder()
_entry_decoder = msgspec.msgpack.Decoder(Entry)
_command_decoder = msgspec.msgpack.Decoder(Command)


def encode_operation(
    name: str,
    space: str,
    actor: bytes,
    deadline_ms: int,
    idempotency: Idempotency | None,
    arguments: bytes,
    attempt: int = FIRST_ATTEMPT,
    seen_entry: int = 0,
) -> bytes:
    """Encode one operation. `Command` describes the arguments."""
    fields = name, space, actor, deadline_ms, idempotency, arguments
    return _encoder.encode(fields if attempt == FIRST_ATTEMPT else (*fields, attempt, seen_entry))


def name_prefixes(*names: str) -> tuple[bytes, ...]:
    """Return the byte strings with one of which every encoded operation of these names starts."""
    headers = [encode_operation("", "", SYSTEM, 0, None, b"", attempt)[:1] for attempt in (FIRST_ATTEMPT, UNNUMBERED)]
    return tuple(header + _encoder.encode(name) for name in names for header in headers)


def encode_entry(
    lease_now_ms: int, wall_now_ms: int, entropy: bytes, operations: Sequence[bytes], origins: Sequence[Origin]
) -> bytes:
    """Encode one entry. `origins` has one item per operation, in the same order."""
    assert len(operations) == len(origins), (len(operations), len(origins))
    return _encoder.encode((FORMAT, lease_now_ms, wall_now_ms, entropy, operations, origins))


def decode_entry(data: bytes | memoryview) -> Entry:
    """Decode an entry. Raises FormatError if it is malformed or has an unsupported format."""
    try:
        entry = _entry_decoder.decode(data)
    except (msgspec.DecodeError, msgspec.ValidationError) as error:
        raise FormatError(f"failed to decode a log entry: {error}") from error
    if entry.format != FORMAT:
        raise FormatError(f"a log entry has format {entry.format}, this build reads {FORMAT}: start a newer build")
    return entry


def decode_operation(data: bytes) -> Command:
    """Decode an operation. Raises FormatError if it is malformed."""
    try:
        return _command_decoder.decode(data)
    except (msgspec.DecodeError, msgspec.ValidationError) as error:
        raise FormatError(f"failed to decode an operation in a log entry: {error}") from error


def genesis_entry(
    cluster_id: str, members: Mapping[str, int], wall_now_ms: int, entropy: bytes, feature_level: int | None = None
) -> bytes:
    """Encode entry 1 of a new cluster.

    Args:
        cluster_id: The ID of the new cluster.
        members: Node ID to the random incarnation of its WAL.
        wall_now_ms: The time of the bootstrap.
        entropy: 16 random bytes.
        feature_level: The initial feature level. Defaults to the highest that this build supports.
    """
    level = feature_level or FEATURE_LEVEL
    arguments = {"clusterId": cluster_id, "members": dict(sorted(members.items())), "featureLevel": level}
    operation = encode_operation(
        "cluster.genesis", "", SYSTEM, 0, None, json.dumps(arguments, separators=(",", ":")).encode()
    )
    return encode_entry(0, wall_now_ms, entropy, [operation], [("", 0, 0)])
