"""Store finished records as bytes, which takes a fraction of the memory and a few microseconds per read.

Most records describe finished work and are rarely read. An unpacked record has one Python object per field; a packed
record is a single object. Packing is transparent: a read returns an equal record. A node later replaces the
bytes with a locator (see `locators`).
"""

from collections.abc import Callable, Sequence
from functools import cache
from types import NoneType, UnionType
from typing import Any, get_args, get_type_hints

import msgspec
from msgspec import UNSET, UnsetType
from msgspec.structs import astuple

from runstate_statemachine.schema.types import Record

SETTLED_FORMS = frozenset({bytes, int})  # the types of a packed record and of a locator

# Encodes UNSET as null. A record has many unset fields, and a dict lookup is faster than a Python function.
_encode = msgspec.msgpack.Encoder(enc_hook={UNSET: None}.__getitem__).encode


class Packing:
    """Converts one record type to and from an array of field values. Nested records become nested arrays.

    Attributes:
        settled: Returns whether a record is finished and should be packed.
    """

    def __init__(self, record: type[Record], settled: Callable[[Any], bool]) -> None:
        self.settled = settled
        self._record, self._optional = record, _optional_positions(record)
        self._inner: list[tuple[int, type[Record], list[int]]] = []  # fields that hold records, by position
        types = _types(record)
        for position, declared in enumerate(types):
            inner = _record_in(declared)
            if inner is not None:
                self._inner.append((position, inner, _optional_positions(inner)))
                types[position] = tuple[tuple(_types(inner))] | None  # type: ignore[misc]
        self._decode = msgspec.msgpack.Decoder(tuple[tuple(types)]).decode  # type: ignore[misc]

    def stored_form(self, record: Any) -> Any:
        """Pack the record if it is finished. Raises OverflowError or ValueError if no snapshot could encode it."""
        return self.pack(record) if self.settled(record) else record

    def pack(self, record: Any) -> bytes:
        values = list(astuple(record))
        for position, _, _ in self._inner:
            if values[position] is not None:
                values[position] = astuple(values[position])
        return _encode(values)

    def unpack(self, data: bytes) -> Any:
        values = list(self._decode(data))
        for position, inner, optional in self._inner:
            if values[position] is not None:
                values[position] = inner(*(_unset(values[position], optional) if optional else values[position]))
        return self._record(*(_unset(values, self._optional) if self._optional else values))


@cache
def packing(record: type[Record], settled: Callable[[Any], bool]) -> Packing:
    """Return the shared `Packing` for a record type. Creating one takes milliseconds."""
    return Packing(record, settled)


def _types(record: type[Record]) -> list[Any]:
    hints = get_type_hints(record, include_extras=True)
    assert len(record.__struct_fields__) > 1, record
    return [hints[name] | None if _may_be_unset(hints[name]) else hints[name] for name in record.__struct_fields__]


def _may_be_unset(declared: Any) -> bool:
    return UnsetType in get_args(declared)


def _optional_positions(record: type[Record]) -> list[int]:
    """Return the positions of the fields that can be UNSET."""
    hints = get_type_hints(record, include_extras=True)
    return [position for position, name in enumerate(record.__struct_fields__) if _may_be_unset(hints[name])]


def _unset(values: Sequence[Any], optional: list[int]) -> list[Any]:
    found = list(values)
    for position in optional:
        if found[position] is None:
            found[position] = UNSET
    return found


def _record_in(declared: Any) -> type[Record] | None:
    """Return the record type of a field declared as `R` or `R | None`, otherwise None."""
    options = get_args(declared) if isinstance(declared, UnionType) else (declared,)
    options = tuple(option for option in options if option is not NoneType)
    return options[0] if len(options) == 1 and isinstance(options[0], type) and issubclass(options[0], Record) else None


class PackedRecords(dict[Any, Any]):
    """A dict of records in stored form: as they are, packed, or as a locator. `get` and indexing return the record.

    Up to `cached` decoded records are kept, because an operation reads the same record several times.

    Attributes:
        read: Returns the record with this key and locator. See `locators.attach`.
        displaced: The locators that changes have replaced, by key.
    """

    def __init__(self, packing: Packing, cached: int = 1) -> None:
        super().__init__()
        self._packing, self._unpack = packing, packing.unpack
        self.read: Callable[[Any, int], Any] = _unattached
        self.displaced: dict[Any, int] = {}
        self._cached = cached
        self._decoded: dict[Any, Any] = {}  # by stored form, which never stands for another record

    def get(self, key: Any, default: Any = None) -> Any:
        found = _get(self, key)
        if found is None:
            return default
        form = type(found)
        return (self._decoded.get(found) or self._decode(key, found)) if form is int or form is bytes else found

    def __getitem__(self, key: Any) -> Any:
        found = _getitem(self, key)
        form = type(found)
        return (self._decoded.get(found) or self._decode(key, found)) if form is int or form is bytes else found

    def _decode(self, key: Any, stored: Any) -> Any:
        if len(self._decoded) == self._cached:
            self._decoded.clear()
        record = self._decoded[stored] = self._unpack(stored) if type(stored) is bytes else self.read(key, stored)
        return record

    def __setitem__(self, key: Any, stored: Any) -> None:
        if type(old := _get(self, key)) is int:
            self.displaced[key] = old
        _setitem(self, key, stored)

    def __delitem__(self, key: Any) -> None:
        if type(old := self.pop(key)) is int:
            self.displaced[key] = old

    def is_settled(self, key: Any) -> bool:
        """Return whether the record exists and is finished, without decoding it."""
        return type(_get(self, key)) in SETTLED_FORMS

    def relocate(self, key: Any, target: int | Record) -> None:
        """Keep an unchanged record as this locator, or in memory."""
        assert key in self, key
        _setitem(self, key, target if type(target) is int else self._packing.stored_form(target))


def _unattached(key: Any, locator: int) -> Any:
    raise RuntimeError("the store has locators, but no segments to read from")


_get, _getitem, _setitem = dict.get, dict.__getitem__, dict.__setitem__
