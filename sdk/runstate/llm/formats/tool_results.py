"""Find the results that a request returns for the model's latest tool calls. It accepts any JSON, and omits media."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

from runstate.llm.formats.conversations import listed
from runstate.llm.formats.fields import Json, at, object_at, objects_at, text_at
from runstate.streams.call_parts import StreamedCall, ToolResult

Item = StreamedCall | ToolResult


def latest_results(body: Json) -> list[ToolResult]:
    """Return the results after the last call. Frameworks may shorten earlier ones, which must not change the stream."""
    results: list[ToolResult] = []
    calls: list[StreamedCall] = []
    for item in _items_backwards(body):
        if isinstance(item, StreamedCall):
            calls.append(item)
        elif calls:
            break
        else:
            results.append(item)
    return [_with_call(result, calls) for result in results][::-1]


def _with_call(result: ToolResult, calls: list[StreamedCall]) -> ToolResult:
    """Complete a result with its call, and remove that from `calls`. Both are visited from the last to the first."""
    for call in calls:
        if call.id == result.call.id and result.call.name in ("", call.name):
            calls.remove(call)
            return result._replace(call=call)
    return result


def _items_backwards(body: Json) -> Iterator[Item]:
    """The shapes of the formats do not overlap, so one walk reads them all."""
    for message in reversed(objects_at(body, "messages") or objects_at(body, "contents") or _inputs(body)):
        blocks = objects_at(message, "content") or objects_at(message, "parts")
        items = [item for each in (message, *blocks) for item in _items_of(each)]
        yield from reversed(items)


def _inputs(body: Json) -> list[dict[str, Any]]:
    return [item for item in listed(body.get("input")) if isinstance(item, dict)]


def _items_of(block: Json) -> Iterator[Item]:
    kind = text_at(block, "type")
    if block.get("role") in ("tool", "function"):
        yield _result(text_at(block, "tool_call_id"), text_at(block, "name"), block.get("content"))
    elif kind == "tool_result":
        yield _result(text_at(block, "tool_use_id"), "", block.get("content"), is_error=block.get("is_error") is True)
    elif kind.endswith("_call_output"):
        yield _result(text_at(block, "call_id"), "", block.get("output"))
    elif kind == "function_result":
        is_error = block.get("is_error") is True
        yield _result(text_at(block, "call_id"), text_at(block, "name"), block.get("result"), is_error=is_error)
    elif response := object_at(block, "functionResponse") or object_at(block, "function_response"):
        yield _result(text_at(response, "id"), text_at(response, "name"), response.get("response"))
    elif result := object_at(block, "toolResult"):
        yield _result(text_at(result, "toolUseId"), "", result.get("content"), is_error=result.get("status") == "error")
    elif kind == "tool_use" or kind.endswith("_call"):
        yield _call(text_at(block, "call_id") or text_at(block, "id"), block, kind)
    for call in objects_at(block, "tool_calls"):
        yield _call(text_at(call, "id"), object_at(call, "function") or object_at(call, "custom"))
    for field in ("functionCall", "function_call", "toolUse"):
        if call := object_at(block, field):
            yield _call(text_at(call, "id") or text_at(call, "toolUseId"), call)


def _call(id: str, call: Json, kind: str = "") -> StreamedCall:
    arguments = call.get("arguments") or call.get("input") or call.get("args") or {}
    return StreamedCall(id, text_at(call, "name") or kind, as_text(arguments))


def _result(id: str, name: str, content: Any, *, is_error: bool = False) -> ToolResult:
    if isinstance(content, list):
        texts = (as_text(at(block, "json")) if at(block, "json") else text_at(block, "text") for block in content)
        content = "\n".join(filter(None, texts))
    return ToolResult(StreamedCall(id, name, ""), "" if content is None else as_text(content), is_error)


def as_text(value: Any) -> str:
    """Return a string itself, and any other value as JSON."""
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, separators=(",", ":"))
