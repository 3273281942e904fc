"""Bedrock's Converse and ConverseStream."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

from runstate.llm.formats.base import Conversation, Format, Role, Shape, Stream, price_variant
from runstate.llm.formats.conversations import call_part, conversation, text_part
from runstate.llm.formats.fields import Json, at, count_at, object_at, objects_at, text_at, unknown_quantities
from runstate.llm.usage import Outcome, Usage

_KNOWN = re.compile(r"(input|output|total)Tokens|cache(Read|Write)InputToken(s|Count)|cacheDetails")


def describe(body: Json) -> Shape:
    """Read a request."""
    blocks = [block for message in objects_at(body, "messages") for block in objects_at(message, "content")]
    extra = object_at(body, "additionalModelRequestFields")
    tools = objects_at(body, "toolConfig", "tools")
    hosted = [text_at(tool, "systemTool", "name") for tool in tools if "systemTool" in tool]
    return Shape(
        output_limit=max(count_at(body, "inferenceConfig", "maxTokens"), count_at(extra, "max_tokens")) or None,
        media=list(_media(blocks)),
        opaque=bool(hosted or extra.get("tools")) or "promptVariables" in body,
        instructed=bool(tools or body.get("outputConfig")),
        variant=_variant(body),
        unreported=hosted + (["guardrailConfig"] if body.get("guardrailConfig") else []),
    )


def _media(blocks: list[dict[str, Any]]) -> Iterator[Any]:
    for block in blocks:
        yield from (block[kind] for kind in ("image", "document", "video", "audio") if kind in block)
        yield from _media(objects_at(block, "toolResult", "content"))


def _variant(body: Json) -> dict[str, str]:
    tier = at(body, "serviceTier", "type")
    speed = at(body, "performanceConfig", "latency")
    return price_variant({"service_tier": tier, "speed": speed})


def converse(body: Json) -> Conversation:
    """Read a request's conversation. The variables of a stored prompt can hold the user's words."""
    tools = objects_at(body, "toolConfig", "tools")
    return conversation(
        body,
        objects_at(body, "messages"),
        _message,
        tools=(text_at(tool, "toolSpec", "name") or text_at(tool, "systemTool", "name") for tool in tools),
        structured=bool(object_at(body, "outputConfig", "textFormat")),
        stored=("promptVariables",),
    )


def _message(message: Json) -> tuple[str, list[Json]]:
    return text_at(message, "role"), [part for block in objects_at(message, "content") for part in _parts(block)]


def _parts(block: Json) -> list[Json]:
    if "toolResult" in block or "reasoningContent" in block or "cachePoint" in block:
        return []
    if "toolUse" in block:
        return call_part(at(block, "toolUse", "name"), at(block, "toolUse", "input"))
    return text_part(block["text"]) if "text" in block else [{"block": block}]


def read(response: Json) -> Outcome | None:
    """Read a response, or the metadata event of a stream."""
    reported = object_at(response, "usage")
    read = count_at(reported, "cacheReadInputTokens")
    written = count_at(reported, "cacheWriteInputTokens")
    long = sum(
        count_at(each, "inputTokens") for each in objects_at(reported, "cacheDetails") if each.get("ttl") == "1h"
    )
    usage = Usage(
        input_tokens=count_at(reported, "inputTokens") + read + written,
        output_tokens=count_at(reported, "outputTokens"),
        cache_read_tokens=read,
        cache_write_tokens=written,
        cache_write_1h_tokens=min(written, long),
        variant=_variant(response),
        unpriced=tuple(unknown_quantities(reported, _KNOWN)),
    )
    return Outcome(usage) if usage.counts() else None


class _Events(Stream):
    counts_output = True

    def add(self, event: Json) -> Role:
        kind = event.get("type")
        if kind == "error":
            self._fail(event.get("error"))
        elif delta := object_at(event, "delta"):
            self._count(delta.get("text"), at(delta, "reasoningContent", "text"), at(delta, "toolUse", "input"))
        elif kind == "metadata" and event.get("usage"):
            self._response = dict(event)
            self._accept()
            self.done = True
        elif kind == "messageStop":
            self._finish()
        self._generating |= kind != "messageStart"
        return "wait" if kind == "messageStop" and not self.done else "pass"


FORMAT = Format(describe, converse, read, _Events)
