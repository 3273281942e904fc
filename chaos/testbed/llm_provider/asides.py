"""Reasoning and tool calls for any reply, by which a test checks what a stream shows besides the text."""

from typing import Any

SHOWN_TOOL = "look_up"
CALL_ID = "call_1"
PRIVATE = "PRIVATE"  # marks what no stream may have


def reasoning_of(text: str) -> str:
    return f"on {text}"


def asides(text: str, *, has_tools: bool = True) -> dict[str, Any]:
    """Return the `message_fields` of a reply. The request offers neither tool, so the worker expects no step."""
    calls = [
        {"index": 0, "id": CALL_ID, "type": "function", "function": {"name": SHOWN_TOOL, "arguments": text}},
        {"index": 1, "id": "call_2", "type": "function", "function": {"name": PRIVATE, "arguments": PRIVATE}},
    ]
    return {"reasoning_content": reasoning_of(text), **({"tool_calls": calls} if has_tools else {})}


def results(text: str) -> list[dict[str, str]]:
    """Return the messages with the results of those tools."""
    return [
        {"role": "tool", "tool_call_id": CALL_ID, "content": text},
        {"role": "tool", "tool_call_id": "call_2", "content": PRIVATE},
    ]
