"""Restore values from JSON data. A shape is the compiled form of a type annotation.

Shapes form a graph, which has cycles for recursive types. They hold only classes and data, so they can be pickled.
"""

from __future__ import annotations

import base64
import enum
import json
import re
import sys
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import date, time, timedelta
from decimal import Decimal, InvalidOperation
from functools import cached_property
from pathlib import PurePath
from typing import Any
from uuid import UUID

from runstate._core.values import models

FACTORIES = (list, set, dict, int, float, str, Counter, deque)  # those of a `defaultdict` that can be restored

_SCALAR_TYPES = (date, time, timedelta, UUID, Decimal, PurePath, bytes, bytearray)
_DURATION = re.compile(r"(-?)P(?=.)(?:(\d+)Y)?(?:(\d+)D)?(?:T(?=.)(?:(\d+)H)?(?:(\d+)M)?(?:(\d+(?:\.\d+)?)S)?)?")
_UNIT_SECONDS = (365 * 86_400, 86_400, 3_600, 60, 1)  # pydantic writes 365 days as one year


class Mismatch(Exception):
    """A value or its JSON form does not fit. The message starts with the path of the part, such as `$.pages[0]`."""


@dataclass(frozen=True)
class Loader:
    """Restores one value.

    is_form: returns whether the second argument is exactly the JSON form of the first. A third selects the form
    without unset fields.
    choosing: whether a union is trying a member. Only then are JSON types checked.
    """

    is_form: Callable[..., bool]
    choosing: bool = False

    def load(self, shape: Shape, data: Any, path: str) -> Any:
        """Return the value that `data` stands for. Raises Mismatch."""
        if not self.choosing and not shape.restores:
            return data
        try:
            return shape.load(data, path, self)
        except (Mismatch, RecursionError) as error:
            problem = error
        except Exception as error:  # validators and constructors can raise anything
            problem = Mismatch(f"{path}: {data!r:.60} is not a valid {shape.name} ({error})")
            problem.__cause__ = error
        if not self.choosing and (data is None or not shape.validates):
            return data
        raise problem


class Shape:
    """The base class of shapes, which passes data through.

    kind: the class of restored values.
    """

    kind: Any = object

    @property
    def name(self) -> str:
        return str(self.kind.__name__)

    @cached_property
    def restores(self) -> bool:
        """Whether a restored value can differ from its JSON form."""
        return any(each.converts() for each in self.walk())

    @cached_property
    def validates(self) -> bool:
        """Whether data that does not fit is an error. It is not where `json.dumps` accepts the annotated type."""
        return any(isinstance(each, (Scalar, Choice, Model, Dataclass)) for each in self.walk())

    @cached_property
    def has_replies(self) -> bool:
        """Whether it has a provider's model, which the provider's client builds without validating it."""
        return any(isinstance(each, Model) and models.has_own_constructor(each.kind) for each in self.walk())

    def walk(self) -> Iterator[Shape]:
        seen, pending = {id(self)}, [self]
        while pending:
            yield (shape := pending.pop())
            for child in shape.children():
                if id(child) not in seen:
                    seen.add(id(child))
                    pending.append(child)

    def converts(self) -> bool:
        """Return whether this shape itself, apart from its children, changes the data."""
        return isinstance(self, (Scalar, Choice, Row, Dataclass, Model))

    def children(self) -> Iterable[Shape]:
        return ()

    def part(self, key: Any) -> Shape:
        """Return the shape of the item or field `key`."""
        return ANY

    def load(self, data: Any, path: str, loader: Loader) -> Any:
        return data


class _Anything(Shape):
    def __reduce__(self) -> str:
        return "ANY"


ANY: Shape = _Anything()


@dataclass(eq=False)
class Unknown(Shape):
    """A class that has no JSON form, or a name that is not defined at run time. Data passes through."""

    problem: str

    def load(self, data: Any, path: str, loader: Loader) -> Any:
        raise Mismatch(f"{path}: {self.problem}")


@dataclass(eq=False)
class Reference(Shape):
    """A forward reference or an alias, which may contain itself."""

    target: Shape = ANY

    def children(self) -> Iterable[Shape]:
        return (self.target,)

    def load(self, data: Any, path: str, loader: Loader) -> Any:
        return loader.load(self.target, data, path)


@dataclass(eq=False)
class Primitive(Shape):
    """None, bool, int, float or str."""

    kind: Any = field()

    def load(self, data: Any, path: str, loader: Loader) -> Any:
        return _expect(data, (int, float) if self.kind is float else (self.kind,), path)


@dataclass(eq=False)
class Scalar(Shape):
    kind: Any = field()

    def load(self, data: Any, path: str, loader: Loader) -> Any:
        return parse_scalar(self.kind, data)


@dataclass(eq=False)
class Choice(Shape):
    """An enum."""

    kind: Any = field()

    def load(self, data: Any, path: str, loader: Loader) -> Any:
        try:
            return self.kind(data)
        except ValueError:
            for member in self.kind:  # its value may be a tuple or a date
                if loader.is_form(member, data):
                    return member
            raise ValueError(f"the values are {[member.value for member in self.kind]!r:.200}") from None


@dataclass(eq=False)
class Constants(Shape):
    """A `Literal`."""

    values: tuple[Any, ...]

    def converts(self) -> bool:
        return any(isinstance(value, (enum.Enum, bytes)) for value in self.values)

    def load(self, data: Any, path: str, loader: Loader) -> Any:
        for value in self.values:
            if loader.is_form(value, data):
                return value
        raise Mismatch(f"{path}: {data!r:.60} is not one of {self.values!r:.200}")


@dataclass(eq=False)
class Items(Shape):
    """A list, set, deque or tuple of any length."""

    kind: Any = field()
    item: Shape

    def converts(self) -> bool:
        return self.kind is not list

    def children(self) -> Iterable[Shape]:
        return (self.item,)

    def part(self, key: Any) -> Shape:
        return self.item

    def load(self, data: Any, path: str, loader: Loader) -> Any:
        items = enumerate(_expect(data, (list,), path))
        value = self.kind([loader.load(self.item, item, f"{path}[{index}]") for index, item in items])
        if len(value) != len(data) and not self.validates:
            raise Mismatch(f"{path}: a list with duplicates is not a set")
        return value


@dataclass(eq=False)
class Row(Shape):
    """A tuple of fixed length, or a named tuple."""

    kind: Any = field()
    items: list[Shape] = field(default_factory=list)

    def children(self) -> Iterable[Shape]:
        return self.items

    def part(self, key: Any) -> Shape:
        return self.items[key] if isinstance(key, int) and key < len(self.items) else ANY

    def load(self, data: Any, path: str, loader: Loader) -> Any:
        missing = len(self.items) - len(_expect(data, (list,), path))
        if not 0 <= missing <= len(getattr(self.kind, "_field_defaults", ())):
            raise Mismatch(f"{path}: expected {len(self.items)} items, not {len(data)}")
        items = [loader.load(self.items[index], item, f"{path}[{index}]") for index, item in enumerate(data)]
        return tuple(items) if self.kind is tuple else self.kind(*items)


@dataclass(eq=False)
class Entries(Shape):
    """A mapping. A key whose JSON form is not a string is written as JSON text."""

    kind: Any = field()
    key: Shape
    item: Shape

    def converts(self) -> bool:
        keys = (each for each in self.key.walk() if isinstance(each, (Primitive, Constants)))
        return self.kind is not dict or any(
            any(type(value) is not str for value in each.values)
            if isinstance(each, Constants)
            else each.kind is not str
            for each in keys
        )

    def children(self) -> Iterable[Shape]:
        return (self.key, self.item)

    def part(self, key: Any) -> Shape:
        return self.item

    def load(self, data: Any, path: str, loader: Loader) -> Any:
        entries = {
            self._load_key(name, path, loader): loader.load(self.item, item, f"{path}.{name}")
            for name, item in _expect(data, (dict,), path).items()
        }
        if len(entries) != len(data):
            raise Mismatch(f"{path}: two keys stand for the same value")
        if self.kind is not defaultdict:
            return self.kind(entries)
        factory = resolve(self.item).kind
        return defaultdict(factory if factory in FACTORIES else None, entries)

    def _load_key(self, name: str, path: str, loader: Loader) -> Any:
        exact = Loader(loader.is_form, choosing=True)
        try:
            return exact.load(self.key, name, path)
        except Mismatch:
            with suppress(Mismatch, ValueError):
                if key_text(parsed := json.loads(name)) == name:
                    return exact.load(self.key, parsed, path)
            if loader.choosing or self.key.validates:
                raise
            return name


@dataclass(eq=False)
class Fields(Shape):
    """A `TypedDict`, whose full name is `typed_dict`, and the base class of other shapes with named fields."""

    kind: Any = field()
    fields: dict[str, Shape] = field(default_factory=dict)
    required: frozenset[str] = frozenset()
    typed_dict: str = ""

    def children(self) -> Iterable[Shape]:
        return self.fields.values()

    def part(self, key: Any) -> Shape:
        return self.fields.get(key, ANY)

    def load(self, data: Any, path: str, loader: Loader) -> Any:
        _expect(data, (dict,), path)
        if loader.choosing and (not self.required <= data.keys() or not data.keys() <= self.fields.keys()):
            raise Mismatch(f"{path}: expected the keys {', '.join(self.fields)}")
        return {name: loader.load(self.part(name), item, f"{path}.{name}") for name, item in data.items()}


@dataclass(eq=False)
class Dataclass(Fields):
    """A dataclass. `assigned` names the fields that its constructor does not take."""

    assigned: frozenset[str] = frozenset()

    def load(self, data: Any, path: str, loader: Loader) -> Any:
        if missing := self.required - _expect(data, (dict,), path).keys():
            raise Mismatch(f"{path}: {self.name} requires the field {', '.join(sorted(missing))}")
        values = {
            name: loader.load(shape, data[name], f"{path}.{name}")
            for name, shape in self.fields.items()
            if name in data
        }
        value = self.kind(**{name: item for name, item in values.items() if name not in self.assigned})
        for name in self.assigned & values.keys():
            object.__setattr__(value, name, values[name])
        return value


@dataclass(eq=False)
class Model(Fields):
    """A pydantic model. pydantic restores it, so the shapes of its fields serve only to check a round trip."""

    def load(self, data: Any, path: str, loader: Loader) -> Any:
        try:
            return models.load_model(self.kind, data)
        except ValueError:
            if loader.choosing or not (self.has_replies and isinstance(data, dict) and data.keys() & self.fields):
                raise
        if models.has_own_constructor(self.kind):
            return self.kind.model_construct(**data)
        replies = (name for name in data if self.part(name).has_replies)
        parts = {name: loader.load(self.part(name), data[name], f"{path}.{name}") for name in replies}
        return models.build_model(self.kind, data | parts)


@dataclass(eq=False)
class Union(Shape):
    """A union. JSON has no type tags, so the data selects the member.

    A member that is a JSON type wins, because a JSON value must come back unchanged. Next is the first member whose
    value has exactly this JSON form, with or else without its unset fields, and then the first that accepts the data.
    """

    members: list[Shape]

    def children(self) -> Iterable[Shape]:
        return self.members

    @cached_property
    def options(self) -> list[Shape]:
        """The members other than None."""
        return [member for member in self.members if member.kind is not type(None)]

    def load(self, data: Any, path: str, loader: Loader) -> Any:
        if data is None and len(self.options) < len(self.members):
            return None
        if len(self.options) == 1:
            return loader.load(self.options[0], data, path)
        accepted = []
        # Outside another union, a second pass tolerates JSON types that differ from the annotations of fields.
        for each in dict.fromkeys([Loader(loader.is_form, choosing=True), loader]):
            problems: list[str] = []
            for member in sorted(self.options, key=lambda member: member.restores):
                if not each.choosing and not member.validates:
                    continue
                try:
                    value = each.load(member, data, path)
                except Mismatch as problem:
                    problems.append(str(problem).removeprefix(f"{path}: "))
                    continue
                if not member.restores or loader.is_form(value, data):
                    return value
                accepted.append(value)
            if accepted:
                return next((value for value in accepted if loader.is_form(value, data, True)), accepted[0])
        if not loader.choosing and any(_may_hold(member, data) for member in self.options):
            return data
        raise Mismatch(f"{path}: no member of the union fits: {'; '.join(problems):.600}")


def resolve(shape: Shape) -> Shape:
    """Look through references and `Optional`."""
    while True:
        if isinstance(shape, Reference):
            shape = shape.target
        elif isinstance(shape, Union) and len(shape.options) == 1:
            shape = shape.options[0]
        else:
            return shape


def select(shape: Shape, value: Any) -> Shape:
    """Like `resolve`, but also select the first member of a union that has the value's class."""
    shape = resolve(shape)
    options = map(resolve, shape.options) if isinstance(shape, Union) else ()
    return next((each for each in options if each is not ANY and isinstance(value, each.kind)), shape)


def key_text(data: Any) -> str:
    """Return the JSON object key that stands for a mapping key with this JSON form."""
    return data if isinstance(data, str) else json.dumps(data, separators=(",", ":"), ensure_ascii=False)


def _may_hold(member: Shape, data: Any) -> bool:
    """Return whether `data` can be meant for a member that never rejects data."""
    member = resolve(member)
    if isinstance(member, Constants):
        return type(data) in map(type, member.values)
    return not member.validates and isinstance(data, list if isinstance(member, (Items, Row)) else member.kind)


def _expect(data: Any, kinds: tuple[type, ...], path: str) -> Any:
    if type(data) not in kinds:
        raise Mismatch(f"{path}: expected {kinds[-1].__name__}, not {data!r:.60}")
    return data


# ---------------------------------------------------------------------- scalars, whose JSON form is a string


def is_scalar(kind: type) -> bool:
    """Return whether a class is a date, time, duration, UUID, decimal, path, URL or bytes."""
    return issubclass(kind, _SCALAR_TYPES) or issubclass(
        kind, getattr(sys.modules.get("pydantic.networks"), "AnyUrl", ())
    )


def format_scalar(value: Any) -> str:
    """Return the JSON form of a scalar."""
    if isinstance(value, (date, time)):
        return re.sub(r"\+00:00$", "Z", value.isoformat())
    if isinstance(value, timedelta):
        return _format_duration(value)
    if isinstance(value, (bytes, bytearray)):
        return base64.b64encode(value).decode()
    return str(value)


def parse_scalar(kind: Any, data: Any) -> Any:
    """Return the instance of `kind` that has this JSON form. Raises ValueError or ArithmeticError if there is none."""
    if type(data) in (int, float):
        if issubclass(kind, Decimal):
            return kind(repr(data))
        if issubclass(kind, timedelta):
            return kind(seconds=data)
    if not isinstance(data, str):
        raise ValueError("it is not a string")
    if issubclass(kind, (date, time)):
        return kind.fromisoformat(data)
    if issubclass(kind, timedelta):
        return kind(microseconds=_parse_duration(data))
    if issubclass(kind, (bytes, bytearray)):
        return kind(base64.b64decode(data, validate=True))
    try:
        return kind(data)
    except InvalidOperation:
        raise ValueError("it is not a number") from None


def _format_duration(value: timedelta) -> str:
    size = abs(value)
    minutes, seconds = divmod(size.seconds, 60)
    fraction = f"{seconds}.{size.microseconds:06}".rstrip("0").rstrip(".")
    amounts = zip((str(minutes // 60), str(minutes % 60), fraction), "HMS", strict=True)
    clock = "".join(amount + unit for amount, unit in amounts if amount != "0")
    text = (f"{size.days}D" if size.days else "") + (f"T{clock}" if clock else "")
    return f"{'-' if value.days < 0 else ''}P{text or 'T0S'}"


def _parse_duration(text: str) -> int:
    """Return an ISO 8601 duration in microseconds."""
    found = _DURATION.fullmatch(text)
    if found is None:
        raise ValueError('it is not an ISO 8601 duration such as "PT1H30M"')
    sign, *amounts = found.groups()
    total = 0
    for amount, unit in zip(amounts, _UNIT_SECONDS, strict=True):
        whole, _, fraction = (amount or "0").partition(".")
        total += int(f"{whole}{fraction:0<6.6}") * unit
    return -total if sign else total
