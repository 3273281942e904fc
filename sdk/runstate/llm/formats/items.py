"""Parse the requests of a conversation, each of which repeats the messages of the one before.

A repeated message is the same `Item` in all of them, so it is parsed, interpreted and serialized once. Items are
compared as text, because parsed values would confuse `true` with `1`.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from functools import cached_property
from typing import Any

from runstate._core.identity.keys import canonical_json
from runstate.llm.formats.fields import Json

REQUESTS_KEPT = 8  # a parser starts afresh once its items are this many times as long as its longest request

_MARK = re.compile(r"[ \t\n\r]*([{}\[\],:]|\Z)[ \t\n\r]*")
_OBJECTS = re.compile(r"\[[ \t\n\r]*\{")
_decode = json.JSONDecoder().raw_decode


class Item(dict[str, Any]):
    """An object that several requests share. Nothing may change it.

    Attributes:
        source: Its text, from the end of the item before it.
        successor: The item that followed it last time.
        readings: What each format's function for a message has made of it.
    """

    def __init__(self, fields: Json, source: str = "") -> None:
        super().__init__(fields)
        self.source = source
        self.successor: Item | None = None
        self.readings: dict[Callable[[Any], object], Item | None] = {}

    @cached_property
    def canonical(self) -> str:
        return canonical_json(dict(self))


def canonical_pieces(fields: Json) -> list[str]:
    """Return texts that give an object's canonical JSON if commas join them. Each item of an array is one."""
    pieces = []
    for name in sorted(fields, key=lambda name: name.encode("utf-16-be", "surrogatepass")):
        value = fields[name]
        if isinstance(value, list) and value and isinstance(value[0], Item):
            texts = [each.canonical if type(each) is Item else canonical_json(each) for each in value]
            pieces += _enclose(f"{canonical_json(name)}:[", texts, "]")
        else:
            pieces.append(f"{canonical_json(name)}:{canonical_json(value)}")
    return _enclose("{", pieces or [""], "}")


def _enclose(before: str, pieces: list[str], after: str) -> list[str]:
    pieces[0] = before + pieces[0]
    pieces[-1] += after
    return pieces


class RequestParser:
    """Parses the requests of one attempt. Threads may share it, because it checks each successor against the text."""

    def __init__(self) -> None:
        self._items: dict[str, Item] = {}  # by their source
        self._characters = 0
        self._longest = 0

    def parse(self, content: bytes) -> dict[str, Any]:
        """Return the JSON object in `content`, or {}. The objects in its arrays are items."""
        self._longest = max(self._longest, len(content))
        if self._characters > REQUESTS_KEPT * self._longest:
            self._items = {}
            self._characters = 0
        try:
            return self._object(content.decode(json.detect_encoding(content), "surrogatepass"))
        except ValueError:
            return {}

    def _object(self, text: str) -> dict[str, Any]:
        fields = {}
        mark, at = _expect(text, 0, "{")
        while mark != "}":
            name, at = _decode(text, at)
            if not isinstance(name, str):
                raise ValueError(name)
            _, at = _expect(text, at, ":")
            fields[name], at = self._array(text, at) if _OBJECTS.match(text, at) else _decode(text, at)
            mark, at = _expect(text, at, ",", "}")
        _expect(text, at, "")
        return fields

    def _array(self, text: str, at: int) -> tuple[list[Any], int]:
        values: list[Any] = []
        last: Item | None = None
        while True:
            while last is not None and (item := last.successor) is not None and text.startswith(item.source, at):
                values.append(last := item)
                at += len(item.source)
            mark, start = _expect(text, at, ",", "]") if values else _expect(text, at, "[")
            if mark == "]":
                return values, start
            value, end = _decode(text, start)
            item = self._item(value, text[at:end]) if isinstance(value, dict) else None
            if last is not None:
                last.successor = item
            values.append(value if item is None else item)
            last = item
            at = end

    def _item(self, fields: Json, source: str) -> Item:
        if (item := self._items.get(source)) is None:
            item = self._items[source] = Item(fields, source)
            self._characters += len(source)
        return item


def _expect(text: str, at: int, *marks: str) -> tuple[str, int]:
    """Return the next punctuation mark, or "" at the end, and where the value after it starts. Raises ValueError."""
    if (found := _MARK.match(text, at)) is None or found[1] not in marks:
        raise ValueError(marks)
    return found[1], found.end()
