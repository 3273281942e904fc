"""Build a request's conversation from the parts that several formats share.

Histories store hashes of these forms, so a change makes the jobs in progress diverge.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Container, Iterable
from contextlib import suppress
from typing import Any

from runstate._core.identity.keys import canonical_json
from runstate.errors import ConfigError
from runstate.llm.formats.base import Conversation
from runstate.llm.formats.fields import Json, at, text_at
from runstate.llm.formats.items import Item

ReadMessage = Callable[[Any], tuple[str, list[Json]]]

_SILENT_ROLES = ("system", "developer", "tool", "function")
_TEXTS = ("text", "input_text", "output_text")
_CALLS = ("function_call", "custom_tool_call", "tool_use", "server_tool_use", "mcp_tool_use")
_REASONING = ("reasoning", "thinking", "redacted_thinking", "thought")
_RESULT_ENDINGS = ("tool_result", "function_result", "_call_output", "tool_search_output")
_CACHE_MARKERS = ("cache_control", "prompt_cache_breakpoint")
_SHALLOW_BRACKETS = 200  # so few cannot nest too deeply for a hash


def conversation(
    body: Json,
    messages: Iterable[Any],
    read: ReadMessage,
    *,
    tools: Iterable[str] = (),
    structured: bool = False,
    previous: str = "",
    stored: Iterable[str] = (),
) -> Conversation:
    """Return the conversation of a request.

    Args:
        body: The request.
        messages: Its messages.
        read: Returns the role and the parts of a message, which depend on nothing else.
        tools: The names of the tools that are offered.
        structured: Whether the reply must be JSON.
        previous: The field that names the previous response. It identifies a turn even without messages.
        stored: The fields that name other stored context, which can be the same in every turn.
    """
    spoken = [each for message in messages if (each := _spoken(message, read)) is not None]
    context = {name: body[name] for name in (previous, *stored) if name and at(body, name) is not None}
    said = {"messages": spoken, **context} if spoken or previous in context else body
    return Conversation(said, tuple(sorted(set(tools) - {""})), structured)


def _spoken(message: Any, read: ReadMessage) -> Item | None:
    """Return what a message adds to the conversation, if anything."""
    readings = message.readings if type(message) is Item else {}
    if read not in readings:
        role, parts = read(message)
        readings[read] = Item({"role": role, "content": parts}) if parts and role not in _SILENT_ROLES else None
    return readings[read]


def listed(value: Any) -> list[Any]:
    """Return the items of a field that holds an array, one item or nothing."""
    return value if isinstance(value, list) else [] if value is None else [value]


def text_part(text: Any) -> list[Json]:
    """Return the part for a text, or none if it is empty."""
    return [] if text in (None, "") else [{"text": text}]


def call_part(name: Any, arguments: Any) -> list[Json]:
    """Return the part for a tool call. Arguments stay text if they are not JSON, or too deep for a hash."""
    if isinstance(arguments, str):
        with suppress(ValueError, RecursionError, ConfigError):
            parts: list[Json] = [{"tool": name, "arguments": _DECODER.decode(arguments)}]
            if arguments.count("[") + arguments.count("{") > _SHALLOW_BRACKETS:
                canonical_json({"messages": [{"content": parts}]})
            return parts
    return [{"tool": name, "arguments": arguments}]


def _finite(text: str) -> float:
    if not math.isfinite(number := float(text)):
        raise ValueError(text)
    return number


_DECODER = json.JSONDecoder(parse_float=_finite, parse_constant=_finite)  # canonical JSON has no NaN or infinity


def block_part(block: Json, omitted: Container[str]) -> list[Json]:
    """Return the part for media or an unknown block, which is whole except for the fields in `omitted`."""
    fields = {name: value for name, value in block.items() if name not in omitted}
    return [{"block": fields}] if fields else []


def parts_of(content: Any) -> list[Json]:
    """Return the parts of a string, or of content blocks that have a `type`."""
    return [part for block in listed(content) for part in _block_parts(block)]


def _block_parts(block: Any) -> list[Json]:
    if not isinstance(block, dict):
        return text_part(block)
    kind = text_at(block, "type")
    if kind in _TEXTS:
        return text_part(block.get("text"))
    if kind in _CALLS:
        return call_part(block.get("name"), block.get("arguments", block.get("input")))
    if kind in _REASONING or kind.endswith(_RESULT_ENDINGS):
        return []
    return block_part(block, _CACHE_MARKERS)


def tool_name(tool: Json) -> str:
    """Return the name of a tool that has a `type`, or that type if it has no name."""
    kind = text_at(tool, "type")
    return text_at(tool, "name") or text_at(tool, kind or "function", "name") or kind
