"""Python 3.14 evaluates annotations lazily. They work as they do with `from __future__ import annotations`."""

import asyncio
import sys
import typing
from dataclasses import dataclass
from datetime import date
from typing import TYPE_CHECKING, Annotated, NamedTuple, TypedDict

import pytest

from runstate._core.identity.keys import work_key
from runstate._core.values.codec import input_codec, result_codec
from runstate.limits.calls.wrapper import Returns, declared_result
from runstate.limits.once.call_keys import KeyMaker

if TYPE_CHECKING:
    from collections.abc import Awaitable, Sequence
    from decimal import Decimal as Money
    from typing import Literal, NotRequired

    from pydantic_ai import RunContext

pytestmark = pytest.mark.skipif(sys.version_info < (3, 14), reason="added in Python 3.14")

DAY, TEXT = date(2026, 3, 1), "2026-03-01"


def test_a_class_that_is_imported_for_type_checking_is_restored():
    def work(prices: list[Money]) -> None: ...

    assert repr(input_codec(work).decode(["1.50"])) == "[Decimal('1.50')]"


def test_names_that_are_imported_for_type_checking_do_not_hide_the_others():
    @dataclass
    class Report:
        lines: Sequence[date]
        context: RunContext | None = None

    class Row(NamedTuple):
        reports: Sequence[Report]

    class Base(TypedDict):
        rows: Sequence[Row]

    class Table(Base):
        day: NotRequired[date]

    def work(days: Sequence[date], context: RunContext = None) -> Table | Sequence[date]: ...

    assert input_codec(work).decode([TEXT]) == [DAY]
    assert result_codec(work).decode({"rows": [[[{"lines": [TEXT]}]]]}) == {"rows": [Row([Report([DAY])])]}


def test_classes_can_be_defined_after_the_function():
    def work(kind: Literal[Later.KIND]) -> Annotated[Later, lambda: None]: ...  # noqa: F821

    inputs, results = input_codec(work), result_codec(work)

    @dataclass
    class Later:
        KIND = b"a"
        day: date

    assert (inputs.decode("YQ=="), results.decode({"day": TEXT})) == (b"a", Later(DAY))


def test_undefined_bound_of_a_type_parameter_is_ignored():
    names = {}
    exec("def work[T: Missing]() -> tuple[T]: ...", names)
    assert result_codec(names["work"]).decode([1]) == (1,)


def test_once_binds_keywords_and_recognizes_contexts():
    def count(words: Sequence[str], context: RunContext[None], limit: typing.OnlyInStubs = 0): ...

    keys = KeyMaker(count, None, None)
    assert keys.key((), {"words": ["a"], "context": 1}).text == work_key("count", (["a"], 1))
    assert keys.key_to_forget((), {"words": ["a"]}).text == work_key("count", (["a"],))


def test_once_keeps_the_keys_of_a_function_whose_annotation_raises_type_error():
    def count(words: int | "Page", db=None): ...  # noqa: F821

    assert KeyMaker(count, None, None).key((), {"words": 1}).text == work_key("count", (), None, {"words": 1})
    assert KeyMaker(count, None, None, "db").key((), {"words": 1, "db": 2}).text == work_key("count", (1,))


def test_return_annotation_declares_an_async_result():
    def hidden(delay: typing.OnlyInStubs) -> Awaitable[int]:
        return [asyncio.sleep][0](delay)

    assert declared_result(hidden) is Returns.COROUTINE
