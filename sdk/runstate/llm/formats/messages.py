"""Anthropic's messages, also through Bedrock's InvokeModel and Vertex's rawPredict."""

from __future__ import annotations

import re
from dataclasses import replace

from runstate.llm.formats.base import Conversation, Format, Role, Shape, Stream, opaque_blocks, price_variant
from runstate.llm.formats.conversations import conversation, parts_of, tool_name
from runstate.llm.formats.fields import Json, at, count_at, object_at, objects_at, text_at, unknown_quantities
from runstate.llm.formats.openai_usage import reported_cost
from runstate.llm.usage import Outcome, Usage

# The caller runs these tools, or they cost only their tokens. A tool's type ends with the date of its version.
_NO_FEE = re.compile(
    r"(|custom|bash|text_editor|memory|computer|web_fetch|advisor|tool_search_tool_\w+?|(mcp|computer|browser)_toolset"
    r"|wait)(_[0-9]{8})?"
)
_KNOWN = re.compile(
    r"(input|output|total|cache_read_input|cache_creation_input)_tokens|cache_creation\.ephemeral_(5m|1h)_input_tokens"
    r"|output_tokens_details|server_tool_use\.web_(search|fetch)_requests|iterations|cost(_details)?"
)
_STORED_CONTEXT = ("container", "mcp_servers", "context_management", "fallbacks")


def describe(body: Json) -> Shape:
    """Read a request."""
    media, stored = opaque_blocks(body.get("messages"), body.get("system"))
    tools = objects_at(body, "tools")
    kinds = [text_at(tool, "type") for tool in tools]
    fallbacks = objects_at(body, "fallbacks")
    searches = [count_at(tool, "max_uses") for tool in tools if text_at(tool, "type").startswith("web_search")]
    return Shape(
        output_limit=max(count_at(each, "max_tokens") for each in (body, *fallbacks)) or None,
        media=media,
        opaque=stored
        or any(body.get(name) is not None for name in _STORED_CONTEXT)
        or any(kind not in ("", "custom") for kind in kinds),
        instructed=any(body.get(name) for name in ("tools", "output_config", "output_format")),
        variant=price_variant(body),
        tools=[fee for fee in map(_fee, kinds) if fee],
        tool_models=[text_at(tool, "model") for tool in tools if text_at(tool, "type").startswith("advisor")],
        searches=sum(searches) or 1,
        fallbacks=[text_at(each, "model") for each in fallbacks],
        continues=text_at(body, "thread", "previous_message_id"),
    )


def _fee(tool: str) -> str | None:
    return "web_searches" if tool.startswith("web_search") else None if _NO_FEE.fullmatch(tool) else tool


def converse(body: Json) -> Conversation:
    """Read a request's conversation."""
    return conversation(
        body,
        objects_at(body, "messages"),
        _message,
        tools=map(tool_name, objects_at(body, "tools")),
        structured=bool(object_at(body, "output_config", "format") or object_at(body, "output_format")),
    )


def _message(message: Json) -> tuple[str, list[Json]]:
    return text_at(message, "role"), parts_of(message.get("content"))


def read(response: Json) -> Outcome | None:
    """Read a response. Its counts cover the iterations of the model that answered, and no others."""
    reported = object_at(response, "usage")
    model = text_at(response, "model") or None
    iterations = objects_at(reported, "iterations")
    used = [
        text_at(block, "name") for block in objects_at(response, "content") if block.get("type") == "server_tool_use"
    ]
    unpriced = [fee for fee in map(_fee, used) if fee and fee != "web_searches"]
    parts = []
    fallback = next((text_at(each, "model") for each in iterations if each.get("type") == "fallback_message"), "")
    for each in iterations:
        kind = text_at(each, "type")
        own = text_at(each, "model")
        if kind == "fallback_message" or (kind == "message" and (not fallback or own in ("", fallback))):
            continue
        parts.append(_tokens(each))
        if kind not in ("compaction", "advisor_message"):  # a model that declined, for example, is not always billed
            unpriced.append(f"iterations.{kind}")
    usage = replace(
        _tokens(reported),
        web_searches=count_at(reported, "server_tool_use", "web_search_requests"),
        model=fallback or model,
        variant=price_variant(response, reported),
        parts=tuple(parts),
        unpriced=(*unpriced, *unknown_quantities(reported, _KNOWN)),
        reference=text_at(response, "id"),
    )
    return Outcome(usage, reported_cost(reported)) if usage.total().counts() else None


def _tokens(usage: Json) -> Usage:
    read = count_at(usage, "cache_read_input_tokens")
    written = count_at(usage, "cache_creation_input_tokens")
    return Usage(
        input_tokens=count_at(usage, "input_tokens") + read + written,
        output_tokens=count_at(usage, "output_tokens"),
        cache_read_tokens=read,
        cache_write_tokens=written,
        cache_write_1h_tokens=min(written, count_at(usage, "cache_creation", "ephemeral_1h_input_tokens")),
        model=text_at(usage, "model") or None,
    )


class _Events(Stream):
    counts_output = True

    def add(self, event: Json) -> Role:
        if self.done:
            return "pass"
        kind = event.get("type")
        if kind == "message_start":
            self._response = object_at(event, "message")
        elif kind == "content_block_delta":
            delta = object_at(event, "delta")
            self._count(delta.get("text"), delta.get("thinking"), delta.get("partial_json"))
        elif (block := object_at(event, "content_block")).get("type") == "server_tool_use":
            self._response["content"] = [*objects_at(self._response, "content"), block]
        elif kind == "message_delta":
            usage = object_at(event, "usage")
            # Some compatible servers send 0 for "unchanged". With iterations, a 0 moves the count to one of them.
            moved = bool(usage.get("iterations"))
            changes = {key: value for key, value in usage.items() if value or (moved and value == 0)}
            self._response["usage"] = {**object_at(self._response, "usage"), **changes}
            if changes:
                self._accept()
        elif kind == "error" or event.get("error"):
            self._fail(event.get("error") or event)
        if kind == "message_stop" or (kind == "message_delta" and at(event, "delta", "stop_reason")):
            self._finish()
        self.done |= kind == "message_stop"
        self._generating |= kind not in ("message_start", "ping")
        return "pass"


FORMAT = Format(describe, converse, read, _Events)
