"""Decode and validate requests against their declarations.

The path and body of an operation, or the path and query string of a query, are decoded into types derived from the
declaration. An operation's arguments come out as canonical JSON: absent fields are omitted, waits are clamped and
payloads are compact. A failure is VALIDATION_FAILED, with a message that names the field and its constraint.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from typing import Any

import msgspec
from msgspec import UNSET, Raw

from runstate_api.core.limits import BODY_BYTES
from runstate_api.http.urls import parameters
from runstate_api.validation.error_messages import bounds, decode_body, format_validation_error
from runstate_api.validation.payloads import compact_payload
from runstate_api.validation.request_types import WAITS, Path, base_types, partial_struct, payload_paths
from runstate_statemachine.core.declarations import Operation, Query
from runstate_statemachine.schema.errors import VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.types import NULL, PAYLOAD_BYTES_MAX

_INTEGER = re.compile(r"-?[0-9]{1,4000}", re.ASCII)
_BOOLEANS = {"true": True, "false": False}

_encode = msgspec.json.Encoder().encode


class DecodedOperation(msgspec.Struct, frozen=True, dict=True):
    """A validated call of an operation.

    Attributes:
        idempotency: The idempotency key and the request's fingerprint, or None.
        arguments: The arguments as canonical JSON.
        wait_ms: How long the client is willing to wait.
    """

    idempotency: tuple[str, bytes] | None
    arguments: bytes
    wait_ms: int
    decoder: OperationDecoder

    @cached_property
    def request(self) -> Any:
        """The arguments as the declared type. Most operations are proposed without it. Raises VALIDATION_FAILED."""
        return self.decoder.request(self.arguments)


class OperationDecoder:
    """Decodes the arguments of an operation or a POST query. `fields` names the path fields, in order."""

    def __init__(self, declared: Operation | Query, fields: Sequence[str]) -> None:
        title = _title(declared.name)
        names = [field.encode_name for field in msgspec.structs.fields(declared.request)]
        server_fields = declared.server_fields if isinstance(declared, Operation) else ()
        generated = [
            field.encode_name for field in msgspec.structs.fields(declared.request) if field.name in server_fields
        ]
        self._fields = list(fields)
        self._bounds = bounds(declared.request)
        self.body_names = [name for name in names if name not in fields and name not in generated]
        self.body_type = partial_struct(declared.request, self.body_names, title)
        self._path_type = partial_struct(declared.request, fields, title + "Path") if fields else None
        self._decode = msgspec.json.Decoder(self.body_type).decode
        self._decode_request = msgspec.json.Decoder(declared.request).decode
        self._payloads = payload_paths(self.body_type)
        self._check_payload = declared.check_payload if isinstance(declared, Operation) else None
        self.has_payload = bool(self._payloads)
        self._waits = [(name, most) for name, most in WAITS.items() if name in self.body_type.__struct_fields__]
        optional = {field.encode_name for field in msgspec.structs.fields(declared.request) if not field.required}
        self._needs_payload = {name for name in self.body_names if name not in optional}

    def read(
        self, values: Sequence[str], query: str, body: bytes, payload_bytes_max: int = PAYLOAD_BYTES_MAX
    ) -> tuple[bytes, int]:
        """Return the arguments as JSON and the requested wait in milliseconds.

        `values` holds the decoded path fields. Raises VALIDATION_FAILED.
        """
        if query:
            _reject_parameters(query)
        decoded: Any = decode_body(self._decode, body, self._bounds)
        if not body.isascii():
            _require_utf_8(body)
        if self._check_payload is not None and decoded.payload is not UNSET:
            self._compact(decoded, BODY_BYTES)
            self._check_payload(bytes(decoded.payload))
        elif self._payloads:
            self._compact(decoded, payload_bytes_max)
        wait_ms = self._clamp(decoded) if self._waits else 0
        arguments = _encode(decoded)
        if self._path_type is not None:
            in_path = _encode(
                _convert(dict(zip(self._fields, values, strict=True)), self._path_type, self._bounds, "path")
            )
            arguments = in_path if arguments == b"{}" else in_path[:-1] + b"," + arguments[1:]
        return arguments, wait_ms

    def request(self, arguments: bytes) -> Any:
        """Return the request object for the result of `read`.

        Raises VALIDATION_FAILED, because only the declared types check rules that span fields, in `__post_init__`.
        """
        return decode_body(self._decode_request, arguments, self._bounds)

    def _compact(self, decoded: Any, bytes_max: int) -> None:
        for path in self._payloads:
            if len(path) == 1 and path[0] in self._needs_payload and getattr(decoded, path[0]) is UNSET:
                setattr(decoded, path[0], NULL)
            else:
                _compact_at(decoded, path, "", bytes_max)

    def _clamp(self, decoded: Any) -> int:
        for name, most in self._waits:
            wanted: int | None = getattr(decoded, name)
            if wanted is not None:
                clamped = min(wanted, most)
                setattr(decoded, name, clamped)
                return clamped if name == "wait_ms" else clamped * 1000
        return 0


class QueryDecoder:
    """Decodes the request of a query. `fields` names the path fields, in order.

    Attributes:
        body: The body decoder of a POST query, or None for a GET.
    """

    def __init__(self, declared: Query, fields: Sequence[str]) -> None:
        self.request = declared.request
        self.body = OperationDecoder(declared, fields) if declared.method == "POST" else None
        self._fields = list(fields)
        self._bounds = bounds(declared.request)
        self._coercions: dict[str, Callable[[str], Any]] = {}
        self._waits = {}
        for field in msgspec.structs.fields(declared.request):
            types = base_types(field.type)
            self._coercions[field.encode_name] = _integer if types == {int} else _boolean if types == {bool} else str
            if field.name in WAITS:
                self._waits[field.encode_name] = WAITS[field.name]

    def read(self, values: Sequence[str], query: str, body: bytes = b"") -> Any:
        """Return the request object. `values` holds the decoded path fields. Raises VALIDATION_FAILED."""
        if self.body is not None:
            return self.body.request(self.body.read(values, query, body)[0])
        given: dict[str, Any] = dict(zip(self._fields, values, strict=True))
        if query:
            for name, text in parameters(query).items():
                if name in self._fields or name not in self._coercions:
                    raise ApiError(VALIDATION_FAILED, f"{name[:100]}: unknown query parameter")
                given[name] = self._coercions[name](text)
            for name, most in self._waits.items():
                if isinstance(given.get(name), int):
                    given[name] = min(given[name], most)
        return _convert(given, self.request, self._bounds, "query")


def _compact_at(holder: Any, path: Path, prefix: str, bytes_max: int) -> None:
    """Compact the payloads at a path below `holder`. `prefix` names `holder` in errors, as in `tasks[3].`."""
    name = path[0]
    value = getattr(holder, name)
    if value is None or value is UNSET:
        return
    shown = prefix + holder.__struct_encode_fields__[holder.__struct_fields__.index(name)]
    if len(path) == 1:
        setattr(holder, name, Raw(compact_payload(shown, bytes(value), bytes_max)))
    elif isinstance(value, list | tuple):
        for position, item in enumerate(value):
            _compact_at(item, path[1:], f"{shown}[{position}].", bytes_max)
    else:
        _compact_at(value, path[1:], f"{shown}.", bytes_max)


def _convert(values: Mapping[str, Any], into: type[Any], bounds: Mapping[str, str], whole: str) -> Any:
    try:
        return msgspec.convert(values, into)
    except msgspec.ValidationError as error:
        raise ApiError(VALIDATION_FAILED, format_validation_error(str(error), bounds, whole)) from None


def _integer(text: str) -> Any:
    """Parse an integer. Other text is returned unchanged, for the type check to reject."""
    return int(text) if _INTEGER.fullmatch(text) else text


def _boolean(text: str) -> Any:
    return _BOOLEANS.get(text, text)


def _reject_parameters(query: str) -> None:
    for name in parameters(query):
        raise ApiError(VALIDATION_FAILED, f"{name[:100]}: unknown query parameter; this endpoint takes none")


def _require_utf_8(body: bytes) -> None:
    try:
        body.decode("utf-8")
    except UnicodeDecodeError as error:
        raise ApiError(VALIDATION_FAILED, f"body: is not UTF-8 at byte {error.start}") from None


def _title(name: str) -> str:
    return "".join(word.capitalize() for word in re.split(r"[.\-_]", name))
