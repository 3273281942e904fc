"""Records of which nothing is expected any more, kept as bytes: a third of the memory, and a few microseconds a look.

Most of what a machine keeps has ended: it is there in case somebody asks. A record is an object with an object for each
of its fields; packed, it is one. Nobody sees the difference: whoever asks gets an equal record.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache
from types import NoneType, UnionType
from typing import Any, get_args, get_type_hints

import msgspec
from msgspec import UNSET, UnsetType
from msgspec.structs import astuple

from runstate_statemachine.schema.types import Record


def _absent(value: Any) -> None:
    """A field of a later release is unset until the cluster is at its level; nothing else is unknown to the encoder."""
    assert value is UNSET, value


_encode = msgspec.msgpack.Encoder(enc_hook=_absent).encode


class Packing:
    """A type of record as bytes and back: the values of its fields alone, and those of a record in one of them.

    settled: whether nothing is expected of a record any more.
    """

    def __init__(self, record: type[Record], settled: Callable[[Any], bool]) -> None:
        self.settled = settled
        self._record, self._optional = record, _optional_positions(record)
        self._inner: list[tuple[int, type[Record], list[int]]] = []  # fields that are records, by place
        types = _types(record)
        for place, declared in enumerate(types):
            inner = _record_in(declared)
            if inner is not None:
                self._inner.append((place, inner, _optional_positions(inner)))
                types[place] = tuple[tuple(_types(inner))] | None  # type: ignore[misc]
        self._decode = msgspec.msgpack.Decoder(tuple[tuple(types)]).decode  # type: ignore[misc]

    def stored_form(self, record: Any) -> Any:
        """The record as `PackedRecords` has it. Raises OverflowError or ValueError for what no image could hold."""
        return self.pack(record) if self.settled(record) else record

    def pack(self, record: Any) -> bytes:
        values = list(astuple(record))
        for place, _, _ in self._inner:
            if values[place] is not None:
                values[place] = astuple(values[place])
        return _encode(values)

    def unpack(self, data: bytes) -> Any:
        values = list(self._decode(data))
        for place, inner, later in self._inner:
            if values[place] is not None:
                values[place] = inner(*(_unset(values[place], later) if later else values[place]))
        return self._record(*(_unset(values, self._optional) if self._optional else values))


@cache
def packing(record: type[Record], settled: Callable[[Any], bool]) -> Packing:
    """One for all stores: to make it takes milliseconds."""
    return Packing(record, settled)


def _types(record: type[Record]) -> list[Any]:
    hints = get_type_hints(record, include_extras=True)
    assert len(record.__struct_fields__) > 1, record
    return [hints[name] | None if _may_be_unset(hints[name]) else hints[name] for name in record.__struct_fields__]


def _may_be_unset(declared: Any) -> bool:
    return UnsetType in get_args(declared)


def _optional_positions(record: type[Record]) -> list[int]:
    """The places of fields that may be unset."""
    hints = get_type_hints(record, include_extras=True)
    return [place for place, name in enumerate(record.__struct_fields__) if _may_be_unset(hints[name])]


def _unset(values: Sequence[Any], later: list[int]) -> list[Any]:
    return [UNSET if value is None and place in later else value for place, value in enumerate(values)]


def _record_in(declared: Any) -> type[Record] | None:
    """The type of record that a field has, alone or beside None."""
    options = get_args(declared) if isinstance(declared, UnionType) else (declared,)
    options = tuple(option for option in options if option is not NoneType)
    return options[0] if len(options) == 1 and isinstance(options[0], type) and issubclass(options[0], Record) else None


class PackedRecords(dict[Any, Any]):
    """Records by key as `Packing.kept` has them; `get` and brackets give records."""

    def __init__(self, packing: Packing) -> None:
        super().__init__()
        self._unpack = packing.unpack

    def get(self, key: Any, default: Any = None) -> Any:
        found = _get(self, key, default)
        return self._unpack(found) if type(found) is bytes else found

    def __getitem__(self, key: Any) -> Any:
        found = _getitem(self, key)
        return self._unpack(found) if type(found) is bytes else found


_get, _getitem = dict.get, dict.__getitem__
