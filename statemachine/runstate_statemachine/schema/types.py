"""Base classes for requests, responses and records, bounded field types, and time formatting.

Bounds are part of each type, so validation, OpenAPI and error messages agree. JSON field names are camelCase, and
requests reject unknown fields. In a response, `UNSET` omits a field and `None` is `null`.
"""

from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import Annotated, TypeAlias

import msgspec
from msgspec import UNSET, Meta, Raw, UnsetType

from runstate_statemachine.schema.errors import VALIDATION_FAILED, ApiError

_PLAIN = r"\A(?!\.\.?\Z)[^\x00]+\Z"  # excludes U+0000, and "." and "..", which HTTP clients remove from URLs

NAME_LENGTH_MAX = 256

Name: TypeAlias = Annotated[str, Meta(min_length=1, max_length=NAME_LENGTH_MAX, pattern=_PLAIN)]
ShortName: TypeAlias = Annotated[str, Meta(min_length=1, max_length=64, pattern=_PLAIN)]
Key: TypeAlias = Annotated[str, Meta(min_length=1, max_length=512, pattern=_PLAIN)]
LimitKey: TypeAlias = Annotated[
    Key, Meta(description="Use a separate limit of the same size for this key, such as a tenant, host or model.")
]
Id: TypeAlias = Annotated[str, Meta(min_length=1, max_length=64, pattern=r"\A[A-Za-z0-9_-]+\Z")]
NodeId: TypeAlias = Annotated[str, Meta(min_length=1, max_length=63, pattern=r"\A[A-Za-z0-9][A-Za-z0-9_-]*\Z")]
# The type of an application event. The types of the cluster's events have a dot.
EventType: TypeAlias = Annotated[str, Meta(min_length=1, max_length=64, pattern=r"\A[A-Za-z][A-Za-z0-9_:-]*\Z")]
Token: TypeAlias = Annotated[str, Meta(min_length=1, max_length=256)]
Text: TypeAlias = Annotated[str, Meta(max_length=4096)]
LeaseSeconds: TypeAlias = Annotated[int, Meta(ge=1, le=3600)]
# Larger values are capped at WAIT_MS_MAX instead of rejected. The value is never stored in a record.
WaitMs: TypeAlias = Annotated[int, Meta(ge=0, description="How long to wait, in milliseconds. Capped at 30,000.")]
Priority: TypeAlias = Annotated[int, Meta(ge=-1_000_000, le=1_000_000)]  # higher values go first
DelaySeconds: TypeAlias = Annotated[int, Meta(ge=0, le=31_536_000)]  # time until the item is ready
DelayMs: TypeAlias = Annotated[int, Meta(ge=0, le=31_536_000_000, description="Overrides `delaySeconds`.")]
TtlMs: TypeAlias = Annotated[int, Meta(ge=0, le=31_536_000_000)]  # lifetime of an outcome, in wall time
Limit: TypeAlias = Annotated[int, Meta(ge=1, le=1000)]
Cursor: TypeAlias = Annotated[str, Meta(max_length=1024)]
Time: TypeAlias = Annotated[datetime, Meta(tz=True)]  # requires a UTC offset
Minor: TypeAlias = Annotated[str, Meta(min_length=1, max_length=64, pattern=r"\A[0-9]+\Z")]  # parse with `minor`
# An amount in major units, such as "0.0004". Parse it with `amounts.parse`.
Exact: TypeAlias = Annotated[str, Meta(min_length=1, max_length=64, pattern=r"\A[0-9]+(\.[0-9]{1,12})?\Z")]
SignedExact: TypeAlias = Annotated[str, Meta(min_length=1, max_length=64, pattern=r"\A-?[0-9]+(\.[0-9]{1,12})?\Z")]
Currency: TypeAlias = Annotated[str, Meta(min_length=3, max_length=3, pattern=r"\A[A-Za-z]+\Z")]
Incarnation: TypeAlias = Annotated[int, Meta(ge=0, le=2**63 - 1)]  # identifies a node's WAL; 0 means none
Payload: TypeAlias = Raw  # undecoded JSON; the API layer checks the limits of the fields in PAYLOAD_FIELDS

NULL = Raw(b"null")
LEASE_SECONDS_DEFAULT = 30
LIST_LIMIT_DEFAULT = 100
PAYLOAD_BYTES_MAX = 65_536
PAYLOAD_FIELDS = frozenset({"payload", "input", "result", "observation", "data", "question"})
WAIT_MS_MAX = 30_000
COUNT_MAX = 2**53 - 1  # the largest integer that all JSON libraries represent exactly
MINOR_MAX = 2**63 - 1  # the largest amount of money, in minor units


class Request(
    msgspec.Struct, rename="camel", forbid_unknown_fields=True, omit_defaults=True, frozen=True, kw_only=True, gc=False
):
    """Base class for the arguments of an operation or query: path, query string and body in one flat object."""


class Response(msgspec.Struct, rename="camel", frozen=True, gc=False):
    """Base class for the body of a successful response."""


class WaitingResponse(Response, frozen=True):
    """Base class for the 202 response of an operation that put the client in a wait queue.

    The node normally consumes it. A client receives it only if it asked to keep its position (see `wait_timeout`).
    """


class Record(msgspec.Struct, frozen=True, gc=False):
    """Base class for immutable table rows. To change a record, replace it.

    An immutable record cannot be part of a reference cycle, so the garbage collector does not track it.
    """


def minor(field: str, digits: str) -> int:
    """Parse a field of type Minor. Raises VALIDATION_FAILED above MINOR_MAX."""
    amount = int(digits)
    if amount > MINOR_MAX:
        raise ApiError(VALIDATION_FAILED, f"{field}: must be at most {MINOR_MAX}")
    return amount


_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND = timedelta(milliseconds=1)


TIME_MS_MAX = 253_402_300_799_999  # the end of the year 9999, in UTC


@lru_cache(maxsize=1024)  # concurrent responses mostly format the same few times
def time_text(wall_ms: int) -> str:
    """Format Unix milliseconds as RFC 3339 in UTC, with milliseconds. Later times are clamped to the year 9999."""
    seconds, milliseconds = divmod(min(wall_ms, TIME_MS_MAX), 1000)
    return f"{_second_text(seconds)}.{milliseconds:03d}Z"


@lru_cache(maxsize=1024)
def _second_text(seconds: int) -> str:
    return (_EPOCH + timedelta(seconds=seconds)).strftime("%Y-%m-%dT%H:%M:%S")


def time_ms(time: datetime) -> int:
    """Convert an aware time to Unix milliseconds, rounding down.

    The result is clamped to the years 1970 to 9999, because a UTC offset can push a valid time out of that range.
    """
    return min(max((time - _EPOCH) // _MILLISECOND, 0), TIME_MS_MAX)


__all__ = [
    "COUNT_MAX",
    "LEASE_SECONDS_DEFAULT",
    "LIST_LIMIT_DEFAULT",
    "MINOR_MAX",
    "NULL",
    "PAYLOAD_BYTES_MAX",
    "PAYLOAD_FIELDS",
    "UNSET",
    "WAIT_MS_MAX",
    "Currency",
    "Cursor",
    "DelayMs",
    "DelaySeconds",
    "EventType",
    "Exact",
    "Id",
    "Incarnation",
    "Key",
    "LeaseSeconds",
    "Limit",
    "LimitKey",
    "Minor",
    "Name",
    "Payload",
    "Priority",
    "Raw",
    "Record",
    "Request",
    "Response",
    "ShortName",
    "SignedExact",
    "Text",
    "Time",
    "Token",
    "TtlMs",
    "UnsetType",
    "WaitMs",
    "WaitingResponse",
    "minor",
    "time_ms",
    "time_text",
]
