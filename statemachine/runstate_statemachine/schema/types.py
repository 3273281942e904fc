"""Bounded types of the fields of requests, shared by every primitive, and the rendering of times.

A bound stands in the type, so that validation, OpenAPI and the message of a refusal all say the same. Requests are
`Request` structs (unknown fields refused, camel case on the wire), answers are `Answer` structs: a field that is absent
from an answer is `UNSET`, one that is `null` is `None`.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import Annotated, TypeAlias

import msgspec
from msgspec import UNSET, Meta, Raw, UnsetType

from runstate_statemachine.schema.errors import VALIDATION_FAILED, ApiError

_PLAIN = (
    r"\A(?!\.\.?\Z)[^\x00]+\Z"  # any character but U+0000; "." and ".." alone vanish from URLs in clients' libraries
)

Name: TypeAlias = Annotated[str, Meta(min_length=1, max_length=256, pattern=_PLAIN)]
Key: TypeAlias = Annotated[str, Meta(min_length=1, max_length=512, pattern=_PLAIN)]
Id: TypeAlias = Annotated[str, Meta(min_length=1, max_length=64, pattern=r"\A[A-Za-z0-9_-]+\Z")]
Token: TypeAlias = Annotated[str, Meta(min_length=1, max_length=256)]
Text: TypeAlias = Annotated[str, Meta(max_length=4096)]
LeaseSeconds: TypeAlias = Annotated[int, Meta(ge=1, le=3600)]
# Cut to WAIT_MS_MAX, never refused and in no record.
WaitMs: TypeAlias = Annotated[int, Meta(ge=0, description="for how long to wait; above 30,000 it is 30,000")]
Priority: TypeAlias = Annotated[int, Meta(ge=-1_000_000, le=1_000_000)]  # the highest goes first
DelaySeconds: TypeAlias = Annotated[int, Meta(ge=0, le=31_536_000)]  # until something is ready
Limit: TypeAlias = Annotated[int, Meta(ge=1, le=1000)]
Cursor: TypeAlias = Annotated[str, Meta(max_length=1024)]
Time: TypeAlias = Annotated[datetime, Meta(tz=True)]  # any offset; a naive time is refused
Minor: TypeAlias = Annotated[str, Meta(min_length=1, max_length=64, pattern=r"\A[0-9]+\Z")]  # read it with `minor`
# Major units, such as "0.0004"; read it with `amounts.parse`.
Exact: TypeAlias = Annotated[str, Meta(min_length=1, max_length=64, pattern=r"\A[0-9]+(\.[0-9]{1,12})?\Z")]
Currency: TypeAlias = Annotated[str, Meta(min_length=3, max_length=3, pattern=r"\A[A-Za-z]+\Z")]
Incarnation: TypeAlias = Annotated[int, Meta(ge=0, le=2**63 - 1)]  # of a node's journal; 0 is of none
Payload: TypeAlias = Raw  # any JSON value as its text; bounds are checked at the door by its name, see PAYLOAD_FIELDS

NULL = Raw(b"null")
LEASE_SECONDS_DEFAULT = 30
LIST_LIMIT_DEFAULT = 100
PAYLOAD_BYTES_MAX = 65_536
PAYLOAD_FIELDS = frozenset({"payload", "input", "result", "observation"})
WAIT_MS_MAX = 30_000
COUNT_MAX = 2**53 - 1  # the largest integer that every client's JSON library keeps exactly
MINOR_MAX = 2**63 - 1  # of an amount of money in minor units


class Request(
    msgspec.Struct, rename="camel", forbid_unknown_fields=True, omit_defaults=True, frozen=True, kw_only=True, gc=False
):
    """The arguments of one operation or query: path, query and body in one flat object."""


class Response(msgspec.Struct, rename="camel", frozen=True, gc=False):
    """What a successful operation or query answers."""


class WaitingResponse(Response, frozen=True):
    """The 202 of an operation whose caller stands in a line now. It is for the node, and reaches only those clients
    who mean to go on in their place (`patience`)."""


class Record(msgspec.Struct, frozen=True, gc=False):
    """One immutable row of a table. Changing one means putting another in its place.

    The collector need not look at records: what cannot change after it was made cannot be part of a cycle.
    """


def minor(field: str, digits: str) -> int:
    """The amount that a field of type Minor names. Raises VALIDATION_FAILED above MINOR_MAX."""
    amount = int(digits)
    if amount > MINOR_MAX:
        raise ApiError(VALIDATION_FAILED, f"{field}: must be at most {MINOR_MAX}")
    return amount


_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND = timedelta(milliseconds=1)


TIME_MS_MAX = 253_402_300_799_999  # the end of the year 9999, in UTC


@lru_cache(maxsize=1024)  # most answers of one moment name the same few times
def time_text(wall_ms: int) -> str:
    """RFC 3339, UTC, with milliseconds and Z, of a wall time in milliseconds since 1970; at most the year 9999."""
    seconds, milliseconds = divmod(min(wall_ms, TIME_MS_MAX), 1000)
    return f"{_second_text(seconds)}.{milliseconds:03d}Z"


@lru_cache(maxsize=1024)
def _second_text(seconds: int) -> str:
    return (_EPOCH + timedelta(seconds=seconds)).strftime("%Y-%m-%dT%H:%M:%S")


def time_ms(time: datetime) -> int:
    """Milliseconds since 1970 of an aware time, rounded down.

    An offset can carry a time out of the years that UTC can be written in; it counts as the nearest one that can be,
    and all of what is before 1970 as its first moment.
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
    "DelaySeconds",
    "Exact",
    "Id",
    "Incarnation",
    "Key",
    "LeaseSeconds",
    "Limit",
    "Minor",
    "Name",
    "Payload",
    "Priority",
    "Raw",
    "Record",
    "Request",
    "Response",
    "Text",
    "Time",
    "Token",
    "UnsetType",
    "WaitMs",
    "WaitingResponse",
    "minor",
    "time_ms",
    "time_text",
]
