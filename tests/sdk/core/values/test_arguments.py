"""Typed arguments of `once`: equal calls share a result, and different calls do not."""

import dataclasses
import enum
import itertools
from collections import deque
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from pathlib import Path, PurePosixPath
from typing import Any
from uuid import UUID

import pydantic
import pytest

from runstate import ConfigError
from runstate._core.identity.definitions import define
from runstate._core.identity.fingerprints import Fingerprint, fingerprint
from runstate._core.identity.keys import canonical_json, work_key

ID = UUID("12345678-1234-5678-1234-567812345678")
NOON = datetime(2026, 3, 1, 12, tzinfo=UTC)
Color, Size = enum.Enum("Color", {"A": "a", "B": "b"}), enum.Enum("Size", {"A": "a"})
OtherColor = enum.Enum("Color", {"A": "a"}, module="elsewhere")
Low, First = enum.IntEnum("Low", {"A": 7}), enum.IntEnum("First", {"A": 7})


class Cat(pydantic.BaseModel, frozen=True):
    value: Any = None


class Dog(pydantic.BaseModel, frozen=True):
    value: Any = None


class Hidden(pydantic.BaseModel):
    value: Any = pydantic.Field(exclude=True)


def work(value): ...


def identify(value, named=False):
    return work_key("work", [value]), fingerprint("work", None if named else define(work), [value], {})


def shares(one, other):
    return one[0] == other[0] and one[1].matches(Fingerprint.parse(other[1].text))


DIFFERENT = [
    ID, str(ID), NOON, NOON.isoformat(), NOON.replace(tzinfo=None), NOON.astimezone(timezone(timedelta(hours=1))),
    date(2026, 3, 1), datetime(2026, 3, 1), time(12), timedelta(seconds=1), timedelta(days=1), Decimal(1), Decimal(10),
    Decimal(-1), Decimal("1." + "0" * 40 + "1"), 1, "1", Color.A, Color.B, Size.A, OtherColor.A, Low.A, First.A, "a",
    Path("a"), b"a", {1}, [1], deque([1]), {"1"}, {1: 2}, {"1": 2}, {(1, 2)}, {ID: Cat()}, {ID: Dog()}, {Cat()},
    {Dog()}, {Low.A: 1}, {First.A: 1}, pydantic.RootModel[list[int]]([1]),
    pydantic.HttpUrl("https://example.com"),
]  # fmt: skip


@pytest.mark.parametrize("wrap", [lambda v: v, lambda v: [{"a": v}], lambda v: Cat(value=v), lambda v: Hidden(value=v)])
def test_different_arguments_do_not_share_a_result(wrap):
    calls = [(value, identify(wrap(value))) for value in DIFFERENT]
    shared = [(a, b) for (a, one), (b, other) in itertools.combinations(calls, 2) if shares(one, other)]
    assert not shared


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (Decimal("1.0"), Decimal("1.00")),
        (Decimal("1E+2"), Decimal(100)),
        (Decimal("-0.0"), Decimal(0)),
        ({0, 8}, frozenset([8, 0])),
        ({ID: 1, 2: Color.A}, {2: Color.A, ID: 1}),
        (Path("a/./b"), PurePosixPath("a/b")),
        (timedelta(hours=24), timedelta(days=1)),
        (Cat(value={Dog(value=1), Dog(value=2)}), Cat(value={Dog(value=2), Dog(value=1)})),
        (Low.A, 7),
    ],
)
def test_equal_arguments_share_a_result(one, other):
    assert shares(identify(one), identify(other))
    assert shares(identify(one, named=True), identify(other))
    assert not identify(one)[1].has_other_state(identify(other)[1])


def test_a_result_stored_without_the_digests_of_typed_values_is_still_found():
    _, call = identify(Low.A)
    assert call._replace(state=call.state.partition(",")[0]) == identify(7)[1]


def test_tagged_forms_match_a_fixed_vector():
    values = [ID, NOON, NOON.date(), time(1), timedelta(1, 2, 3), Decimal("-1.50"), Color.A, Path("a"), b"a", {2, 1}]
    assert canonical_json([*values, {1: None}]) == (
        f'[uuid("{ID}"),datetime("2026-03-01T12:00:00+00:00"),date("2026-03-01"),time("01:00:00"),timedelta([1,2,3]),'
        'decimal("-15e-1"),enum(["Color","A"]),path("a"),bytes("61"),set(1,2),dict([1,null])]'
    )


def test_the_error_for_self_shows_a_key_function():
    class Agent: ...

    with pytest.raises(ConfigError, match=r"type Agent.*key=lambda self, url: url"):
        work_key("fetch", [Agent(), "https://example.com"])


def test_a_cycle_through_tagged_values_is_refused():
    @dataclasses.dataclass
    class Node:
        edges: dict

    node = Node({})
    node.edges[1] = deque([node])
    with pytest.raises(ConfigError, match="deep"):
        canonical_json(node)
