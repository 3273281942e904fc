"""Codecs find the annotations of any callable, and resolve their names on first use."""

from __future__ import annotations

import functools
import subprocess
import sys
from dataclasses import dataclass
from datetime import date

import pydantic
import pytest

from runstate import ConfigError
from runstate._core.values.codec import input_codec, result_codec

DAY = date(2026, 3, 1)


def forwarding(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


def injecting(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, db="db", **kwargs)

    return wrapper


def narrowing(function):
    return functools.wraps(function)(lambda day: function("db", day))


async def one(day: date, retries: int = 3) -> date: ...


def two(db: str, day: date) -> date: ...


class Agent:
    def __call__(self, day: date) -> date: ...

    @forwarding
    def date(self, day: date) -> date: ...


@pytest.mark.parametrize(
    "handler",
    [
        one,
        forwarding(one),
        functools.partial(forwarding(two), "db"),
        narrowing(two),
        Agent(),
        Agent().date,
        functools.cache(one),
    ],
)
def test_annotations_are_found_through_wrappers(handler):
    assert input_codec(handler).decode("2026-03-01") == result_codec(handler).decode("2026-03-01") == DAY


@pytest.mark.parametrize(
    "handler", [two, forwarding(two), Agent.date, lambda: 0, lambda *, day: 0, lambda day, *, db: 0]
)
def test_a_handler_that_cannot_take_one_argument_is_refused(handler):
    with pytest.raises(ConfigError, match="exactly one positional argument"):
        input_codec(handler)


@pytest.mark.parametrize("handler", [injecting(lambda day, db: 0), lambda *args: 0, len, int, print])
def test_a_handler_that_may_take_one_argument_is_accepted(handler):
    assert input_codec(handler).decode("a") == "a"


def test_local_classes_resolve_even_if_defined_later_by_a_function_that_has_returned():
    def define():
        def work() -> list[Outer]: ...

        codec = result_codec(work)

        @dataclass
        class Outer:
            model: Model

        class Model(pydantic.BaseModel):
            inner: Inner

        class Inner(pydantic.BaseModel):
            day: date

        return codec

    assert define().decode([{"model": {"inner": {"day": "2026-03-01"}}}])[0].model.inner.day == DAY


PROGRAM = """
from __future__ import annotations
import dataclasses, datetime, enum, sys, typing
from runstate._core.values.codec import result_codec

class Event(typing.TypedDict):
    at: datetime.datetime

class Pair(typing.NamedTuple):
    event: Event
    empty: typing.Tuple[()]

@dataclasses.dataclass(slots=True)
class Node:
    pairs: dict[int, typing.Annotated[Pair, ""]]
    next: typing.Optional[Node] = None

type Many[T] = list[Many[T]] | T

def work() -> Many[Node]: ...

value = [Node({1: Pair({"at": datetime.datetime.now(datetime.timezone.utc)}, ())}, Node({}))]
codec = result_codec(work)
assert repr(codec.decode(codec.encode(value))) == repr(value)
assert not {"pydantic", "fsspec"} & set(sys.modules)
"""


@pytest.mark.slow
def test_values_are_restored_without_importing_pydantic():
    subprocess.run([sys.executable, "-W", "error", "-c", PROGRAM], check=True)
