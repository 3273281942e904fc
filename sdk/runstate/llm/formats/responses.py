"""OpenAI's responses, and their compaction."""

from __future__ import annotations

import re
from typing import Any

from runstate.llm.formats.base import Conversation, Format, Role, Shape, Stream, opaque_blocks, price_variant
from runstate.llm.formats.conversations import conversation, listed, parts_of, tool_name
from runstate.llm.formats.fields import Json, at, count_at, object_at, objects_at, text_at, unknown_quantities
from runstate.llm.formats.openai_usage import read_outcome, read_usage
from runstate.llm.usage import Outcome

# The caller runs these tools, or they cost only their tokens.
_NO_FEE = re.compile(
    r"|function|custom(_tool)?|namespace|computer(_use_preview)?|local_shell|apply_patch|mcp|tool_search|clock"
    r"|programmatic_tool_calling"
)
_KNOWN_TOOL_USAGE = re.compile(r"image_gen|web_search\.num_requests")
_STORED_CONTEXT = ("conversation", "prompt", "context_management")
_RUNNING = ("queued", "in_progress")
_PREAMBLE = ("response.created", "response.queued", "response.in_progress", "keepalive", "ping")
_LAST_EVENTS = ("response.completed", "response.incomplete", "response.failed")


def describe(body: Json) -> Shape:
    """Read a request."""
    media, stored = opaque_blocks(body.get("input"))
    tools = objects_at(body, "tools")
    fees = [_fee(text_at(tool, "type"), tool) for tool in tools]
    return Shape(
        output_limit=count_at(body, "max_output_tokens") or None,
        media=media,
        opaque=stored
        or any(body.get(name) is not None for name in _STORED_CONTEXT)
        or any(tool.get("type") not in (None, "function", "custom") for tool in tools)
        or at(body, "reasoning", "mode") == "pro"  # it bills the input of several passes
        or bool(at(body, "multi_agent", "enabled")),
        instructed=bool(tools or body.get("text")),
        variant=price_variant(body),
        tools=[fee for fee in fees if fee and fee != "image_generation"],
        tool_models=[_image_model(body)] if "image_generation" in fees else [],
        searches=count_at(body, "max_tool_calls") or 1,
        continues=text_at(body, "previous_response_id"),
    )


def _fee(kind: str, tool: Json) -> str | None:
    """Return the name of the fee for a tool, or for a call of it, or None if it has none."""
    if kind.startswith("web_search"):
        return "web_searches"
    if kind == "file_search":
        return "storage_searches"
    if kind == "shell":
        return kind if text_at(tool, "environment", "type").startswith("container") else None
    if kind in ("video_read", "video_metadata"):
        return kind if tool.get("execution") == "server" else None
    return None if _NO_FEE.fullmatch(kind) else kind


def _image_model(body: Json) -> str:
    """Return the image tool's model. The provider's default changes, so it gets a name that no list has."""
    named = (text_at(tool, "model") for tool in objects_at(body, "tools") if tool.get("type") == "image_generation")
    return next(named, "") or "image_generation"


def converse(body: Json) -> Conversation:
    """Read a request's conversation. The variables of a stored prompt can hold the user's words."""
    tools = objects_at(body, "tools")
    grouped = [f"{tool_name(group)}.{tool_name(tool)}" for group in tools for tool in objects_at(group, "tools")]
    return conversation(
        body,
        listed(at(body, "input")),
        _message,
        tools=[*map(tool_name, tools), *grouped],
        structured=text_at(body, "text", "format", "type") not in ("", "text"),
        previous="previous_response_id",
        stored=("conversation", "prompt"),
    )


def _message(item: Any) -> tuple[str, list[Json]]:
    """Return the role and parts of an input item. Calls and references are items of their own, without a role."""
    role = text_at(item, "role")
    if role and text_at(item, "type") in ("", "message"):
        return role, parts_of(item.get("content"))
    return role or ("user" if isinstance(item, str) else "assistant"), parts_of(item)


def read(response: Json) -> Outcome | None:
    """Read a response that has ended."""
    if response.get("background") and response.get("status") in _RUNNING:
        return None
    calls = [item for item in objects_at(response, "output") if text_at(item, "type").endswith("_call")]
    # Opening a page or looking in it is free.
    billed = [call for call in calls if at(call, "action", "type") not in ("open_page", "find_in_page", "find")]
    fees = [_fee(call["type"].removesuffix("_call"), call) for call in billed]
    tool_usage = object_at(response, "tool_usage")
    image = read_usage(object_at(tool_usage, "image_gen"), model=_image_model(response))
    counted = ("web_searches", "storage_searches", "image_generation" if image.counts() else None)
    return read_outcome(
        response,
        web_searches=count_at(tool_usage, "web_search", "num_requests") or fees.count("web_searches"),
        storage_searches=fees.count("storage_searches"),
        parts=(image,) if image.counts() else (),
        reference=text_at(response, "id"),
        unpriced=[
            *(fee for fee in fees if fee and fee not in counted),
            *unknown_quantities(tool_usage, _KNOWN_TOOL_USAGE),
        ],
    )


class _Events(Stream):
    counts_output = True

    def add(self, event: Json) -> Role:
        if self.done:
            return "pass"
        kind = event.get("type")
        self._response = object_at(event, "response") or self._response
        if kind != "response.audio.delta":
            self._count(event.get("delta"))
        if kind in _LAST_EVENTS:
            self._accept()
        if kind in ("error", "response.failed") or event.get("error"):
            self._fail(event.get("error") or self._response.get("error") or event)
        if kind in _LAST_EVENTS:
            self._finish()
        self.done |= kind in _LAST_EVENTS
        self._generating |= kind not in _PREAMBLE
        return "pass"


FORMAT = Format(describe, converse, read, _Events, re.compile(r"/responses/([^/]+)(?:/cancel)?/?$"))
