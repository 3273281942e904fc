"""Compute the keys of shared work. The same name and arguments give the same key in every process and language.

A key is `name:` followed by the first 32 hex digits of the SHA-256 of the arguments as canonical JSON. Canonical JSON
is the output of JavaScript's `JSON.stringify`, without whitespace and with object keys sorted by UTF-16 code unit. An
integer that a double cannot represent is written with all its digits.

Python values that JSON lacks are written as `tag(...)`, such as `uuid("...")`. That is not valid JSON, so it cannot
collide with a JSON argument. For arguments of any other type, the caller supplies the key.

`runstate._core.identity.fingerprints` distinguishes different calls that have the same key.
"""

from __future__ import annotations

import builtins
import dataclasses
import enum
import functools
import hashlib
import json
import math
import sys
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from json.encoder import encode_basestring
from pathlib import PurePath, PureWindowsPath
from typing import Any
from uuid import UUID

from runstate.errors import ConfigError

NAME_CHARACTERS = 256
KEY_CHARACTERS = 255  # limit on the string that a `key=` function returns
# Metadata for a field of the SDK's dataclasses that is part of a key only if it is set. Stored keys depend on this.
OMIT_NONE = "runstate_omit_none"
DICTS: tuple[type[dict[Any, Any]], ...] = (dict, getattr(builtins, "frozendict", dict))  # from Python 3.15

_REMEDY = "pass key= to identify the call"
_EXACT_MAX = 2**53
_NESTING = 900  # close to the depth that Python's own JSON encoder supports
_TAG_DEPTH = 8  # a tagged value counts as this many levels, because it takes more stack frames
_NUMPY_KINDS = {"b": bool, "i": int, "u": int, "f": float}
_SURROGATES = {code: f"\\u{code:04x}" for code in range(0xD800, 0xE000)}
_PLAIN = frozenset((str, int, float, bool, type(None), list, dict))
_CONSTANTS = {None: "null", True: "true", False: "false"}
_ROW_NAMES = 64
_PLAIN_DEPTH = 16  # bounds how often `_is_plain` visits a value
_PLAIN_FLOAT_MIN = 1e-4  # Python writes a smaller float with an exponent, and JavaScript may not
_write_plain = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"), sort_keys=True, check_circular=False).encode


def work_key(
    name: str,
    args: Sequence[Any],
    custom: Callable[..., Any] | None = None,
    kwargs: Mapping[str, Any] | None = None,
) -> str:
    """Return the key of one call.

    Args:
        name: The name of the work.
        args: The positional arguments.
        custom: A function of the same arguments. Its result replaces the hash in the key.
        kwargs: The keyword arguments. If there are any, they are hashed as one more argument, an object.

    Raises:
        ConfigError: An argument has an unsupported type, or `custom` did not return a string of 1 to 255 characters.
    """
    named = dict(kwargs or {})
    if custom is not None:
        key = custom(*args, **named)
        if not isinstance(key, str) or not 1 <= len(key) <= KEY_CHARACTERS:
            raise ConfigError(f"key: must return a string of 1 to {KEY_CHARACTERS} characters, not {key!r:.80}")
        return f"{name}:{key}"
    return f"{name}:{hash_args([*args, named] if named else args)}"


def hash_args(args: Sequence[Any]) -> str:
    """Return the 32-digit hex hash of a list of arguments. Raises ConfigError if one has an unsupported type."""
    return _hash(canonical_json(list(args)))


def _hash(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:32]


def check_name(name: object, what: str) -> str:
    """Return `name` if it is a string of 1 to 256 characters. Otherwise raise ConfigError, naming it as `what`."""
    if not isinstance(name, str) or not 1 <= len(name) <= NAME_CHARACTERS:
        raise ConfigError(f"{what}: must be a name of 1 to {NAME_CHARACTERS} characters, not {name!r:.80}")
    return name


def canonical_json(value: Any) -> str:
    """Serialize a value as canonical JSON.

    Tuples become arrays. Dataclasses and pydantic models become objects. Other supported values are tagged.

    Raises:
        ConfigError: Part of the value has an unsupported type. The message gives its path, such as `$[0].when`.
    """
    return _encode(value, "$", 0)


def _encode(value: Any, path: str, depth: int) -> str:
    if depth > _NESTING:
        raise ConfigError(
            f"{path[:80]}…: cannot compute a key from a value nested over {_NESTING} levels deep; {_REMEDY}"
        )
    kind = type(value)
    if kind is str and value.isascii():
        return encode_basestring(value)
    if (kind is int or kind is float) and _is_plain(value, 0):
        return repr(value)
    if value is None or kind is bool:
        return _CONSTANTS[value]
    if kind is datetime and depth + _TAG_DEPTH <= _NESTING:  # rows often have one, and `_tagged` is slower
        return f'datetime("{value.isoformat()}")'
    if isinstance(value, str) or _is_plain(value, min(_PLAIN_DEPTH, _NESTING - depth)):
        return _text(value)
    if isinstance(value, (int, float)):
        return _number(value, path)
    if isinstance(value, (list, tuple)):
        items = [_encode(item, f"{path}[{index}]", depth + 1) for index, item in enumerate(value)]
        return f"[{','.join(items)}]"
    fields = _fields(value)
    if fields is None:
        return _tagged(value, path, depth)
    if (names := _names(*fields)) is None:
        return _unordered("dict", fields.items(), path, depth)
    items = [prefix + _encode(fields[name], f"{path}.{name}", depth + 1) for name, prefix in names]
    return f"{{{','.join(items)}}}"


def _is_plain(value: Any, levels: int) -> bool:
    """Return whether Python's own encoder, which is much faster, writes a value in canonical form."""
    kind = type(value)
    if kind is dict:
        if not _PLAIN.issuperset(map(type, value.values())):  # the quickest way to find most others
            return False
        for name in value:
            if type(name) is not str or not name.isascii():  # other names may sort differently in UTF-16
                return False
        value = value.values()
    elif kind is float:
        return not value.is_integer() and _PLAIN_FLOAT_MIN <= abs(value) <= _EXACT_MAX
    elif kind is not list:
        return value is None or kind is bool or (kind is int and abs(value) <= _EXACT_MAX)
    for each in value:
        if type(each) is not str and not (levels > 0 and _is_plain(each, levels - 1)):
            return False
    return levels > 0


def from_numpy(value: Any) -> Any:
    """Return a number or a boolean of NumPy as Python's own, and any other value unchanged."""
    numpy = sys.modules.get("numpy")
    is_scalar = numpy is not None and isinstance(value, getattr(numpy, "generic", ()))
    if is_scalar and value.dtype.kind in _NUMPY_KINDS:
        return _NUMPY_KINDS[value.dtype.kind](value)
    return value


def stored_fields(value: Any) -> list[dataclasses.Field[Any]]:
    """Return the fields of a dataclass instance that are part of its key and of its JSON form."""
    fields = dataclasses.fields(value)
    return [each for each in fields if not (OMIT_NONE in each.metadata and getattr(value, each.name) is None)]


def _fields(value: Any) -> Mapping[Any, Any] | None:
    if isinstance(value, DICTS):
        return value
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {field.name: getattr(value, field.name) for field in stored_fields(value)}
    dump = getattr(value, "model_dump", None)
    if hasattr(type(value), "model_fields") and callable(dump) and not isinstance(value, type):
        try:
            dumped = dump()
        except TypeError:  # pydantic cannot put the dicts of models into a set
            return dict(value)
        return dumped if isinstance(dumped, dict) else {"root": dumped}
    return None


def _tagged(value: Any, path: str, depth: int) -> str:
    """Write a value that JSON lacks. These forms are part of stored keys, so they cannot change."""
    content: object
    match value:
        case set() | frozenset():
            return _unordered("set", value, path, depth)
        case deque():
            tag = "deque"
            content = list(value)
        case enum.Enum():
            tag = "enum"
            content = [type(value).__name__, value.value if isinstance(value, enum.Flag) else value.name]
        case datetime():  # with its UTC offset, because a function may depend on the local time
            tag = "datetime"
            content = value.isoformat()
        case date():
            tag = "date"
            content = value.isoformat()
        case time():
            tag = "time"
            content = value.isoformat()
        case timedelta():
            tag = "timedelta"
            content = [value.days, value.seconds, value.microseconds]
        case UUID():
            tag = "uuid"
            content = str(value)
        case Decimal():
            tag = "decimal"
            content = _decimal(value)
        case PurePath():
            tag = "windows-path" if isinstance(value, PureWindowsPath) else "path"
            content = str(value)
        case bytes() | bytearray():
            tag = "bytes"
            content = value.hex()
        case _ if isinstance(value, getattr(sys.modules.get("pydantic.networks"), "AnyUrl", ())):
            tag = "url"
            content = str(value)
        case _ if (number := from_numpy(value)) is not value:
            return canonical_json(number)
        case _:
            example = "for a method, key=lambda self, url: url" if path == "$[0]" else "such as key=lambda db, url: url"
            raise ConfigError(
                f"{path}: cannot compute a key from an argument of type {type(value).__name__}; {_REMEDY} ({example}). "
                "It takes the same arguments and returns a string that covers everything the result depends on. "
                'If the result does not depend on this argument, name its parameter instead, such as ignore=["db"]'
            )
    return f"{tag}({_encode(content, path, depth + _TAG_DEPTH)})"


def _unordered(tag: str, members: Iterable[Any], path: str, depth: int) -> str:
    return f"{tag}({','.join(sorted(_encode(each, f'{path}[]', depth + _TAG_DEPTH) for each in members))})"


def _decimal(value: Decimal) -> str:
    """Write equal decimals alike. `Decimal.normalize` would round to the context's precision."""
    sign, digits, exponent = value.as_tuple()
    if not isinstance(exponent, int):
        return str(value)
    significant = "".join(map(str, digits)).rstrip("0")
    return f"{'-' * sign}{significant}e{exponent + len(digits) - len(significant)}" if significant else "0"


def cached_for_rows[T](function: Callable[..., T]) -> Callable[..., T]:
    """Cache a function of an object's names, because the rows of a list share them. Large objects are not kept."""
    cached = functools.lru_cache(maxsize=64, typed=True)(function)
    return lambda *names: cached(*names) if len(names) <= _ROW_NAMES else function(*names)


@cached_for_rows
def _names(*keys: Any) -> list[tuple[str, str]] | None:
    """Return an object's names in order, each with the text before its value, or None if a key is no string."""
    if not all(isinstance(key, str) for key in keys):
        return None
    return [(name, f"{_text(name)}:") for name in sorted(keys, key=_code_units)]


def _code_units(text: str) -> bytes:
    """Return a sort key that orders strings by UTF-16 code unit, as JavaScript does."""
    return text.encode("utf-16-be", "surrogatepass")


def _text(value: Any) -> str:
    """Write a string or plain data as `JSON.stringify` does: join surrogate pairs and escape lone surrogates."""
    written = _write_plain(value)
    try:
        written.encode()
    except UnicodeEncodeError:
        return _code_units(written).decode("utf-16-be", "surrogatepass").translate(_SURROGATES)
    return written


def _number(value: float, path: str) -> str:
    if isinstance(value, int):
        return _integer(value, path)
    if not math.isfinite(value):
        raise ConfigError(f"{path}: cannot compute a key from {value}, which JSON cannot represent; {_REMEDY}")
    return js_number(float(value))


def _integer(value: int, path: str) -> str:
    """Write an integer like the double that equals it, or with all its digits if there is none."""
    try:
        digits = int.__repr__(value)
    except ValueError:
        raise ConfigError(f"{path}: cannot compute a key from an integer with too many digits; {_REMEDY}") from None
    if not _EXACT_MAX < abs(value) <= sys.float_info.max:
        return digits
    nearest = js_number(float(value))
    if float(value) == value:
        return nearest
    # JavaScript pads with zeros: it writes 2**60 as 1152921504606847000, which is also another integer's digits.
    return f"{digits}.0" if digits == nearest else digits


def js_number(value: float) -> str:
    """Format a finite float as JavaScript does (ECMAScript, Number::toString).

    The result has the fewest digits that round-trip. It has an exponent unless the magnitude is from 1e-6 to below
    1e21.
    """
    if value == 0:
        return "0"
    sign = "-" if value < 0 else ""
    mantissa, _, exponent = float.__repr__(abs(value)).partition("e")
    whole, _, fraction = mantissa.partition(".")
    digits = (whole + fraction).lstrip("0")
    # The value is 0.DIGITS times ten to the power of `point`.
    point = len(digits) - len(fraction) + int(exponent or 0)
    digits = digits.rstrip("0")
    if 0 < point <= 21:
        padded = digits.ljust(point, "0")
        return sign + (padded if len(padded) == point else f"{padded[:point]}.{padded[point:]}")
    if -6 < point <= 0:
        return f"{sign}0.{'0' * -point}{digits}"
    rest = f".{digits[1:]}" if len(digits) > 1 else ""
    return f"{sign}{digits[0]}{rest}e{point - 1:+d}"
