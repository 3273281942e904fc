"""Gemini's interactions, with a model or an agent."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from typing import Any

from runstate.llm.formats.base import Conversation, Format, Role, Shape, Stream, price_variant
from runstate.llm.formats.conversations import conversation, listed, parts_of, tool_name
from runstate.llm.formats.fields import Json, at, count_at, object_at, objects_at, text_at, unknown_quantities
from runstate.llm.formats.gemini import billed_searches, media_counts
from runstate.llm.usage import Outcome, Usage

# The caller runs these tools, or they cost only their tokens.
_NO_FEE = ("function", "code_execution", "url_context", "computer_use", "file_search", "mcp_server", "tool_search")
_SEARCH = "google_search"
_SEARCH_CALL = "google_search_call"
_STORED_CONTEXT = ("cached_content", "continuation_token", "agent", "environment")
_RUNNING = ("queued", "in_progress")
_ROLES = {"user_input": "user", "model_output": "model"}
_KEPT = ("id", "model", "agent", "service_tier", "steps", "usage")
_MEDIA = {"image": "image", "video": "video", "audio": "audio", "document": "image"}  # a document is billed as images
_KNOWN = re.compile(
    r"total_((input|output|thought|cached|tool_use)_)?tokens|initial_input_tokens|grounding_tool_count"
    r"|(input|output|cached|tool_use)_tokens_by_modality"
)


def model_of(interaction: Json) -> str:
    """Return the model that a request or response names, or else its agent."""
    return text_at(interaction, "model").removeprefix("models/") or text_at(interaction, "agent")


def _has_unknown_fee(tool: str) -> bool:
    return tool != _SEARCH and tool not in _NO_FEE


def describe(body: Json) -> Shape:
    """Read a request. An agent chooses its own models and tools."""
    blocks = list(_blocks(body.get("input")))
    tools = objects_at(body, "tools")
    kinds = [text_at(tool, "type") for tool in tools]
    unreported = [kind for kind in kinds if _has_unknown_fee(kind)]
    if any(isinstance(types := tool.get("search_types"), list) and "enterprise_web_search" in types for tool in tools):
        unreported.append("enterprise_web_search")
    return Shape(
        output_limit=count_at(body, "generation_config", "max_output_tokens") or None,
        media=[block for block in blocks if text_at(block, "type") in _MEDIA],
        opaque=any(body.get(name) is not None for name in _STORED_CONTEXT)
        or any(text_at(block, "signature") for block in blocks)  # it stands for earlier thoughts
        or any(kind != "function" for kind in kinds),
        instructed=bool(tools or body.get("response_format")),
        variant=price_variant(body),
        tools=["web_searches" for kind in kinds if kind == _SEARCH],
        unreported=[*unreported, *(["agent"] if text_at(body, "agent") else [])],
        continues=text_at(body, "previous_interaction_id"),
    )


def _blocks(value: Any) -> Iterator[Json]:
    """Yield the steps and contents of an input, at any depth."""
    for block in objects_at(value if isinstance(value, list) else [value]):
        yield block
        yield from _blocks(block.get("content") or block.get("result"))


def converse(body: Json) -> Conversation:
    """Read a request's conversation."""
    return conversation(
        body,
        listed(at(body, "input")),
        _message,
        tools=map(tool_name, objects_at(body, "tools")),
        structured=bool(objects_at(listed(at(body, "response_format")))),
        previous="previous_interaction_id",
        stored=("cached_content", "continuation_token"),
    )


def _message(item: Any) -> tuple[str, list[Json]]:
    """Return the role and parts of a turn, a step or a content block."""
    kind = text_at(item, "type")
    if role := text_at(item, "role") or _ROLES.get(kind):
        return role, parts_of(item.get("content"))
    return "model" if kind.endswith("_call") else "user", parts_of(item)


def read(response: Json) -> Outcome | None:
    """Read an interaction that has ended. Thoughts are output, and the results of the provider's tools are input."""
    reported = object_at(response, "usage")
    inputs = count_at(reported, "total_input_tokens") + count_at(reported, "total_tool_use_tokens")
    outputs = count_at(reported, "total_output_tokens") + count_at(reported, "total_thought_tokens")
    if not (inputs or outputs) or response.get("status") in _RUNNING:
        return None
    model = model_of(response)
    grounding = [each for each in objects_at(reported, "grounding_tool_count") if count_at(each, "count")]
    queries = sum(count_at(each, "count") for each in grounding if each.get("type") == _SEARCH) or _queries(response)
    tools = filter(_has_unknown_fee, (text_at(each, "type") for each in grounding))
    given = _by_medium(reported, "input", "tool_use")
    cached = _by_medium(reported, "cached")
    return Outcome(
        Usage(
            input_tokens=inputs,
            output_tokens=max(outputs, count_at(reported, "total_tokens") - inputs),
            cache_read_tokens=min(inputs, count_at(reported, "total_cached_tokens")),
            web_searches=billed_searches(model, queries),
            model=model or None,
            variant=price_variant(response),
            unpriced=(*tools, *unknown_quantities(reported, _KNOWN)),
            reference=text_at(response, "id"),
            **media_counts(given, cached, _by_medium(reported, "output")),
        )
    )


def _by_medium(usage: Json, *kinds: str) -> Counter[str]:
    counts: Counter[str] = Counter()
    for detail in (detail for kind in kinds for detail in objects_at(usage, f"{kind}_tokens_by_modality")):
        if medium := _MEDIA.get(text_at(detail, "modality")):
            counts[medium] += count_at(detail, "tokens")
    return counts


def _queries(response: Json) -> int:
    """Count the distinct queries of each kind of search. If the calls show none, there was at least one."""
    calls = [step for step in objects_at(response, "steps") if step.get("type") == _SEARCH_CALL]
    found: set[tuple[bool, str]] = set()
    for call in calls:
        if isinstance(queries := at(call, "arguments", "queries"), list):
            images = call.get("search_type") == "image_search"
            found.update((images, query) for query in queries if query and isinstance(query, str))
    return len(found) or min(len(calls), 1)


class _Events(Stream):
    """The last event may omit the model and the steps, so they are kept from earlier ones."""

    counts_output = True

    def add(self, event: Json) -> Role:
        if self.done:
            return "pass"
        kind = text_at(event, "event_type")
        if kind == "error" or event.get("error"):
            self._fail(event.get("error") or event)
        elif kind.startswith("step."):
            self._generating = True
            delta = object_at(event, "delta")
            self._count(delta.get("text"), delta.get("arguments"), at(delta, "content", "text"))
            self._add_search(object_at(event, "step"), delta)
            if running := object_at(event, "metadata", "total_usage"):
                self._response["usage"] = running
        elif kind.startswith("interaction."):
            self.done = kind == "interaction.completed"
            changes = object_at(event, "interaction") or event  # a status update has its fields at the top
            self._response.update({key: changes[key] for key in _KEPT if changes.get(key)})
            self.failed |= changes.get("status") == "failed"
            if self.done:
                self._finish()
            if changes.get("usage") and changes.get("status") not in _RUNNING:
                self._accept()
        return "pass"

    def _add_search(self, step: Json, delta: Json) -> None:
        """A search starts as a step, and its queries follow in deltas."""
        if _SEARCH_CALL in (step.get("type"), delta.get("type")):
            steps = objects_at(self._response, "steps")
            self._response["steps"] = [*steps, step or {**(steps[-1] if steps else {}), **delta}]


FORMAT = Format(describe, converse, read, _Events, re.compile(r"/interactions/([^/]+)(?:/cancel)?/?$"))
