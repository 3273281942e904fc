"""Decide what the model says in reply to a request, independently of the wire format."""

import itertools
import json
import re
import uuid
from dataclasses import dataclass
from typing import Any

from chaos.testbed.llm_provider.behavior import Behavior
from chaos.testbed.llm_provider.billing import Usage, count_tokens

Json = dict[str, Any]

_PROMPT_FIELDS = ("system", "instructions", "messages", "input", "tools")
_OUTPUT_LIMIT_FIELDS = ("max_tokens", "max_completion_tokens", "max_output_tokens")
_WORDS = ("the", "café", "opens", "at", "nine")  # one has a two-byte character, for `split_bytes`
_SAMPLE_VALUES = {"string": "acme", "integer": 1, "number": 1.5, "boolean": True, "array": [], "object": {}}


@dataclass(frozen=True)
class Reply:
    """Text, or a call of `tool`. `chunks` make up the text, or the call's arguments as JSON."""

    id: str
    model: str
    tool: str | None
    chunks: list[str]
    truncated: bool
    usage: Usage
    reports_usage: bool
    message_fields: Json

    @property
    def content(self) -> str:
        return "".join(self.chunks)


def compose_reply(body: Json, behavior: Behavior, *, has_output: bool) -> Reply:
    limit = next((body[field] for field in _OUTPUT_LIMIT_FIELDS if body.get(field)), behavior.output_tokens)
    output_tokens = min(behavior.output_tokens, limit) if has_output else 0
    input_tokens = behavior.input_tokens
    if input_tokens is None:
        input_tokens = sum(count_tokens(body.get(field)) for field in _PROMPT_FIELDS)
    usage = Usage(input_tokens, output_tokens, behavior.cached_tokens, behavior.cache_write_tokens)
    if usage.uncached < 0:
        raise ValueError(f"the request has only {input_tokens} input tokens, fewer than the cached tokens")

    tool, result = None, _last_tool_result(body)
    if body.get("tools") and (result is None or behavior.repeat_tool):
        tool, content = _call_tool(body["tools"], behavior)
    else:
        content = behavior.text or result or " ".join(itertools.islice(itertools.cycle(_WORDS), output_tokens))
    words, step = re.findall(r"\s*\S+\s*", content), behavior.tokens_per_chunk
    chunks = ["".join(words[start : start + step]) for start in range(0, len(words), step)]
    truncated = limit < behavior.output_tokens
    fields = behavior.message_fields or {}
    return Reply(uuid.uuid4().hex, body["model"], tool, chunks, truncated, usage, not behavior.omit_usage, fields)


def _call_tool(tools: list[Json], behavior: Behavior) -> tuple[str, str]:
    functions = {function["name"]: function for function in (tool.get("function", tool) for tool in tools)}
    function = functions[behavior.tool or next(iter(functions))]
    arguments = behavior.tool_arguments
    if arguments is None:
        schema = function.get("parameters") or function.get("input_schema") or {}
        types = {name: str(schema["properties"][name].get("type")) for name in schema.get("required", ())}
        arguments = {name: _SAMPLE_VALUES.get(kind) for name, kind in types.items()}
    return function["name"], json.dumps(arguments)


def _last_tool_result(body: Json) -> str | None:
    items = body.get("messages") or body.get("input") or []
    for item in reversed([item for item in items if isinstance(item, dict)]):
        blocks = item["content"] if isinstance(item.get("content"), list) else []
        for part in (item, *blocks):
            if part.get("role") == "tool" or part.get("type") in ("function_call_output", "tool_result"):
                result = part.get("output") or part.get("content") or ""
                return result if isinstance(result, str) else "".join(block.get("text", "") for block in result)
    return None
