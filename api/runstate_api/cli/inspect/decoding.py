"""Convert WAL entries and snapshot records to JSON values with secrets masked.

Records are decoded with msgpack and no schema, so the output shows what is stored, including the tables and fields of
other releases. A value of an unexpected shape is masked.
"""

import re
from base64 import b64encode
from dataclasses import dataclass
from typing import Any

import msgpack  # type: ignore[import-untyped]
import msgspec

from runstate_api.cli.inspect.fields import Kind, classify
from runstate_cluster.raft.state import NO_OP
from runstate_cluster.wal.records import ENTRY_COMMAND
from runstate_statemachine.schema.log_entry import OPERATOR, SYSTEM, FormatError, decode_entry, decode_operation
from runstate_statemachine.schema.types import COUNT_MAX, time_text

MASKED = "<masked>"
HIDDEN = "<payload>"
UNDECODABLE = "<undecodable>"

_FIELD_NAME = re.compile(r"[a-z][A-Za-z_]{0,30}[0-9]{0,3}")  # a map with other keys may be keyed by secrets
_EVENT_FIELDS = ("number", "type", "aggregate_type", "aggregate_id", "scope_id")
_MALFORMED = (ValueError, TypeError, RecursionError, msgspec.DecodeError)

_decode_json = msgspec.json.Decoder(float_hook=msgspec.Raw).decode  # keeps every digit


def describe_entry(command: bytes, payloads: bool) -> dict[str, Any]:
    """Describe a log entry. Its entropy is left out, because lease tokens derive from it."""
    if command[:1] != ENTRY_COMMAND:
        return {"type": "no-op" if command[:1] == bytes([NO_OP]) else "unknown", "operations": []}
    try:
        entry = decode_entry(command[1:])
        operations = [decode_operation(data) for data in entry.operations]
    except FormatError:
        return {"type": "unknown", "operations": []}
    return {
        "type": "normal",
        "time": time_text(entry.wall_now_ms),
        "lease_now_ms": entry.lease_now_ms,
        "operations": [
            {
                "position": position,
                "name": operation.name,
                "space": operation.space,
                "node": origin[0],
                "actor": operation.actor.decode() if operation.actor in (OPERATOR, SYSTEM) else MASKED,
                "deadline_ms": operation.deadline_ms,
                "idempotency": operation.idempotency and MASKED,
                "arguments": _Masker(operation.name, payloads).apply(Kind.JSON, operation.arguments),
            }
            for position, (operation, origin) in enumerate(zip(operations, entry.origins, strict=True))
        ],
    }


def describe_record(table: str, data: bytes, payloads: bool) -> Any:
    """Describe a snapshot record."""
    try:
        return _Masker(table, payloads).fields(msgpack.unpackb(data, strict_map_key=False))
    except _MALFORMED:
        return UNDECODABLE


@dataclass(frozen=True)
class _Masker:
    source: str
    payloads: bool

    def fields(self, value: Any) -> Any:
        if isinstance(value, dict) and all(isinstance(name, str) and _FIELD_NAME.fullmatch(name) for name in value):
            return {name: self.apply(classify(self.source, name), item) for name, item in value.items()}
        return None if value is None else MASKED

    def apply(self, kind: Kind, value: Any) -> Any:
        if value is None or value in ("", b""):
            return None if value is None else ""
        try:
            return self._convert(kind, value)
        except _MALFORMED:
            return UNDECODABLE

    def _convert(self, kind: Kind, value: Any) -> Any:
        match kind, value:
            case Kind.PAYLOAD, _:
                return _payload(value) if self.payloads else HIDDEN
            case Kind.JSON, bytes():
                return self.fields(_decode_json(value))
            case Kind.EVENTS, bytes():
                return [
                    self.fields(dict(zip(_EVENT_FIELDS, head, strict=True))) | {"data": self.apply(Kind.JSON, data)}
                    for *head, data in msgpack.unpackb(value)
                ]
            case Kind.BY_NODE, dict():
                return {node: self.apply(Kind.PUBLIC, item) for node, item in value.items()}
            case Kind.PUBLIC, dict():
                return self.fields(value)
            case Kind.PUBLIC | Kind.BY_NODE, list():
                return [self.apply(Kind.PUBLIC, item) for item in value]
            case (Kind.PUBLIC | Kind.BY_NODE, str() | int() | float() | msgspec.Raw()) | (Kind.BINARY, bytes()):
                return _lossless(value)
        return MASKED


def _payload(value: Any) -> Any:
    try:
        return _lossless(_decode_json(value) if isinstance(value, bytes) else value)
    except _MALFORMED:
        return _lossless(value)


def _lossless(value: Any) -> Any:
    """Represent bytes as base64, and integers that jq would round as strings."""
    match value:
        case bytes():
            return {"base64": b64encode(value).decode()}
        case int() if abs(value) > COUNT_MAX:
            return str(value)
        case list():
            return [_lossless(item) for item in value]
        case dict():
            return {name: _lossless(item) for name, item in value.items()}
    return value
