"""OpenAI's chat completions and legacy completions."""

from __future__ import annotations

from typing import Any

from runstate.llm.formats.base import Conversation, Format, Role, Shape, Stream, opaque_blocks, price_variant
from runstate.llm.formats.conversations import call_part, conversation, listed, parts_of, text_part, tool_name
from runstate.llm.formats.fields import Json, at, count_at, object_at, objects_at, text_at
from runstate.llm.formats.openai_usage import read_outcome
from runstate.llm.usage import Outcome

_SEARCH_FIELDS = ("web_search_options", "search_parameters")


def describe(body: Json) -> Shape:
    """Read a request. A chat completion does not count the searches and other tools that the provider runs."""
    media, stored = opaque_blocks(body.get("messages"))
    kinds = [text_at(tool, "type") for tool in objects_at(body, "tools")]
    hosted = [kind for kind in kinds if kind not in ("", "function", "custom")]
    if any(body.get(name) is not None for name in _SEARCH_FIELDS) or "-search-" in text_at(body, "model"):
        hosted.append("web_search")
    return Shape(
        output_limit=max(count_at(body, "max_tokens"), count_at(body, "max_completion_tokens")) or None,
        choices=max(1, count_at(body, "n"), count_at(body, "best_of")) * _prompts(body.get("prompt")),
        media=media,
        opaque=stored or bool(hosted) or any(body.get(name) for name in ("audio", "plugins", "context_management")),
        instructed=any(body.get(name) for name in ("tools", "functions", "response_format")),
        variant=price_variant(body),
        unreported=hosted,
        fallbacks=[model for model in listed(body.get("models")) if isinstance(model, str)],  # OpenRouter
    )


def _prompts(prompt: Any) -> int:
    """Count the prompts of a legacy completion. A list of integers is one prompt of tokens."""
    return len(prompt) if isinstance(prompt, list) and prompt and not isinstance(prompt[0], int) else 1


def converse(body: Json) -> Conversation:
    """Read a request's conversation."""
    return conversation(
        body,
        objects_at(body, "messages"),
        _message,
        tools=map(tool_name, objects_at(body, "tools") + objects_at(body, "functions")),
        structured=text_at(body, "response_format", "type") not in ("", "text"),
    )


def _message(message: Json) -> tuple[str, list[Json]]:
    parts = parts_of(message.get("content")) + text_part(message.get("refusal")) + parts_of(message.get("audio"))
    for call in listed(message.get("tool_calls")) + listed(message.get("function_call")):
        called = object_at(call, "function") or object_at(call, "custom") or object_at(call)
        name = called.get("name")
        parts += call_part(name, called.get("arguments", called.get("input"))) if name else [{"block": call}]
    return text_at(message, "role"), parts


def read(response: Json) -> Outcome | None:
    """Read a response. Groq's compound systems list several models, and bill their tools too."""
    return read_outcome(
        response, unpriced=["usage_breakdown"] * bool(objects_at(response, "usage_breakdown", "models"))
    )


class _Chunks(Stream):
    counts_output = True
    _any_finished = False

    def add(self, event: Json) -> Role:
        choices = objects_at(event, "choices")
        reasons = [choice.get("finish_reason") for choice in choices]
        finishes = any(reasons)
        self._any_finished |= finishes
        for key in ("model", "service_tier", "usage", "usage_breakdown"):
            if value := event.get(key):
                self._response[key] = value
        if event.get("error"):
            self._fail(event["error"])
            return "pass"
        self.failed |= "error" in reasons
        if self._choices_finished(choices, "finish_reason"):
            self._finish()
        self._generating |= bool(choices)
        for choice in choices:
            delta = object_at(choice, "delta")
            text = delta.get("content") if delta else choice.get("text")  # some servers repeat a delta in `text`
            self._count(text, delta.get("reasoning_content") or delta.get("reasoning"))
            for call in objects_at(delta, "tool_calls"):
                self._count(at(call, "function", "arguments"))
        if not event.get("usage"):
            return "wait" if finishes else "pass"
        if self._any_finished:  # some servers send running totals
            self._accept()
            self.done |= not choices
        return "pass" if choices else "usage"

    def end(self) -> None:
        if not self.done:
            self._accept()
        super().end()


FORMAT = Format(describe, converse, read, _Chunks)
