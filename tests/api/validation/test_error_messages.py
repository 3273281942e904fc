"""Descriptions of constraints, and the rewording of msgspec's errors."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Literal

import msgspec
import pytest
from msgspec import Meta, Raw

from runstate_api.validation.error_messages import bounds, format_validation_error
from runstate_statemachine import registry
from runstate_statemachine.core.declarations import OPERATIONS, QUERIES
from runstate_statemachine.schema.types import Id, Key, LeaseSeconds, Limit, Payload, Request, Text, Time, Token, WaitMs

assert registry.PRIMITIVES


class Color(StrEnum):
    RED = "red"
    BLUE = "blue"


class Inner(Request, frozen=True):
    deep_count: Annotated[int, Meta(ge=1, le=3)]


class Sample(Request, frozen=True):
    key: Key
    scope_id: Id
    lease_seconds: LeaseSeconds | None = None
    wait_ms: WaitMs = 0
    limit: Limit = 1
    note: Text = ""
    token: Token = "t"
    at: Time | None = None
    flag: bool = False
    color: Color = Color.RED
    mode: Literal["WORK", "INBOX"] = "WORK"
    inner: Inner | None = None
    many: Annotated[list[Inner], Meta(min_length=1, max_length=4)] | None = None
    anything: Payload = Raw(b"null")
    table: dict[str, int] | None = None
    most: LeaseSeconds | Literal["none"] = 1


def test_constraints_are_described_from_the_types() -> None:
    time = "an RFC 3339 time with an offset or Z, such as 2026-01-31T12:00:00Z"
    assert bounds(Sample) == {
        "key": 'a string of 1 to 512 characters without U+0000 and other than "." and ".."',
        "scopeId": "a string of 1 to 64 characters of A-Z, a-z, 0-9, _ and -",
        "leaseSeconds": "an integer from 1 to 3600",
        "waitMs": "an integer of at least 0",
        "limit": "an integer from 1 to 1000",
        "note": "a string of at most 4096 characters",
        "token": "a string of 1 to 256 characters",
        "at": time,
        "flag": "true or false",
        "color": "one of red, blue",
        "mode": "one of INBOX, WORK",
        "inner": "a JSON object",
        "inner.deepCount": "an integer from 1 to 3",
        "many": "a list of 1 to 4 items, each a JSON object",
        "many[]": "a JSON object",
        "many[].deepCount": "an integer from 1 to 3",
        "anything": "any JSON value",
        "table": "a JSON object",
        "table[key]": "a string",
        "table[...]": "an integer",
        "most": 'an integer from 1 to 3600 or "none"',
    }


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (b'{"scopeId":"s"}', "key: required"),
        (b'{"key":"k","scopeId":"s","extra":1}', "extra: unknown field"),
        (b'{"key":"k","scopeId":"s","inner":{"extra":1}}', "inner.extra: unknown field"),
        (b'{"key":"k","scopeId":"s","inner":{}}', "inner.deepCount: required"),
        (b'{"key":"k","scopeId":"s","inner":{"deepCount":4}}', "inner.deepCount: must be an integer from 1 to 3"),
        (
            b'{"key":"k","scopeId":"s","many":[{"deepCount":1},{"deepCount":true}]}',
            "many[1].deepCount: must be an integer from 1 to 3",
        ),
        (b'{"key":"k","scopeId":"s","mode":"work"}', "mode: must be one of INBOX, WORK"),
        (b'{"key":"k","scopeId":"s","table":{"a":"b"}}', "table: each value must be an integer"),
        (b"[]", "body: must be a JSON object"),
        (b"null", "body: must be a JSON object"),
        (b'{"key":"k","scopeId":"s","' + b"x" * 300 + b'":1}', "x" * 100 + ": unknown field"),
    ],
)
def test_message_names_the_field_and_its_constraint(body: bytes, message: str) -> None:
    with pytest.raises(msgspec.ValidationError) as error:
        msgspec.json.decode(body, type=Sample)
    assert format_validation_error(str(error.value), bounds(Sample)) == message


@pytest.mark.parametrize(
    ("tags", "message"),
    [
        (dict.fromkeys("abcdefghi", "v"), "tags: must be a JSON object of at most 8 entries"),
        ({"a b": "v"}, "tags: each name must be a string of 1 to 64 characters of A-Z, a-z, 0-9, _, . and -"),
        ({"a": ""}, "tags: each value must be a string of 1 to 128 characters without U+0000"),
    ],
)
def test_message_names_the_limit_of_a_map(tags: dict[str, str], message: str) -> None:
    request = OPERATIONS["scopes.create"].request
    with pytest.raises(msgspec.ValidationError) as error:
        msgspec.json.decode(msgspec.json.encode({"tags": tags}), type=request)
    assert format_validation_error(str(error.value), bounds(request)) == message


def test_every_declared_constraint_has_a_description() -> None:
    for declared in (*OPERATIONS.values(), *QUERIES.values()):
        for name, words in bounds(declared.request).items():
            assert "of the right form" not in words, (declared.name, name)
