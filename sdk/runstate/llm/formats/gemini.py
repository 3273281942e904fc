"""Gemini's generateContent, on its own API and on Vertex."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from typing import Any

from runstate.llm.formats.base import Conversation, Format, Role, Shape, Stream, price_variant
from runstate.llm.formats.conversations import block_part, call_part, conversation, listed, text_part
from runstate.llm.formats.fields import Json, at, count_at, object_at, objects_at, text_at, unknown_quantities
from runstate.llm.usage import Outcome, Usage

_SEARCH_TOOLS = ("googleSearch", "googleSearchRetrieval")
_NO_FEE = ("functionDeclarations", "codeExecution", "urlContext", "computerUse", "fileSearch", "mcpServers")
_SCHEMAS = ("responseSchema", "responseJsonSchema", "responseFormat")
_KNOWN = re.compile(
    r"(prompt|candidates|thoughts|toolUsePrompt|cachedContent|total)TokenCount"
    r"|(prompt|candidates|toolUsePrompt|cache)Tokens?Details|trafficType|serviceTier"
)
# Google's older clients ask for enums as numbers. A document is billed as images.
_MEDIA = {"IMAGE": "image", "VIDEO": "video", "AUDIO": "audio", "DOCUMENT": "image"}
_MEDIA |= {"2": "image", "3": "video", "4": "audio", "5": "image"}
_FEE_PER_PROMPT = re.compile(r"gemini-[12]\b")  # later models have a fee per query


def _fields(value: Any) -> dict[str, Any]:
    """Return the fields of an object by their names in camel case. Requests may also use snake case."""
    fields = object_at(value).items()
    return {re.sub("_(.)", lambda found: found[1].upper(), name): each for name, each in fields if each is not None}


def _each(value: Any) -> list[dict[str, Any]]:
    """Return the objects of a repeated field, which a request may also give as one object."""
    return [_fields(item) for item in objects_at(value if isinstance(value, list) else [value])]


def media_in(contents: Any) -> Iterator[Any]:
    """Yield the files in a list of contents."""
    for content in _each(contents):
        for part in _each(content.get("parts")):
            yield from (part[name] for name in ("inlineData", "fileData") if name in part)
            yield from media_in(part.get("functionResponse"))


def describe(body: Json) -> Shape:
    """Read a request."""
    body = _fields(body)
    config = _fields(body.get("generationConfig"))
    contents = _each(body.get("contents"))
    tools = [name for tool in _each(body.get("tools")) for name in tool]
    thoughts = any("thoughtSignature" in part for content in contents for part in _each(content.get("parts")))
    return Shape(
        output_limit=count_at(config, "maxOutputTokens") or None,
        choices=max(1, count_at(config, "candidateCount")),
        media=[*media_in(contents), *media_in(body.get("systemInstruction"))],
        opaque=thoughts or "cachedContent" in body or any(name != "functionDeclarations" for name in tools),
        instructed=bool(tools) or any(name in config for name in _SCHEMAS),
        variant=price_variant({"service_tier": body.get("serviceTier")}),
        tools=["web_searches" for name in tools if name in _SEARCH_TOOLS],
        unreported=[name for name in tools if name not in _SEARCH_TOOLS + _NO_FEE],
        continues=text_at(body, "continuationToken"),
    )


def converse(body: Json) -> Conversation:
    """Read a request's conversation."""
    body = _fields(body)
    config = _fields(body.get("generationConfig"))
    tools = _each(body.get("tools"))
    functions = [text_at(each, "name") for tool in tools for each in _each(tool.get("functionDeclarations"))]
    return conversation(
        body,
        listed(body.get("contents")),
        _message,
        tools=functions + [name for tool in tools for name in tool if name != "functionDeclarations"],
        structured=any(name in config for name in _SCHEMAS) or config.get("responseMimeType") == "application/json",
        stored=("cachedContent",),
    )


def _message(item: Any) -> tuple[str, list[Json]]:
    content = _fields(item)
    return text_at(content, "role") or "user", [said for part in _each(content.get("parts")) for said in _parts(part)]


def _parts(part: Json) -> list[Json]:
    if part.get("thought") is True or "functionResponse" in part or "codeExecutionResult" in part:
        return []
    if "functionCall" in part:
        return call_part(at(part, "functionCall", "name"), at(part, "functionCall", "args"))
    return text_part(part["text"]) if "text" in part else block_part(part, ["thoughtSignature"])


def read(response: Json) -> Outcome | None:
    """Read a response. Thoughts are output, and the results of the provider's tools are input."""
    reported = object_at(response, "usageMetadata")
    inputs = count_at(reported, "promptTokenCount") + count_at(reported, "toolUsePromptTokenCount")
    outputs = count_at(reported, "candidatesTokenCount") + count_at(reported, "thoughtsTokenCount")
    if not (inputs or outputs):
        return None
    model = text_at(response, "modelVersion").removeprefix("models/")
    tier = text_at(reported, "serviceTier") or text_at(reported, "trafficType").removeprefix("ON_DEMAND_")
    given = _by_medium(reported, "promptTokensDetails", "promptTokenDetails", "toolUsePromptTokensDetails")
    cached = _by_medium(reported, "cacheTokensDetails")
    made = _by_medium(reported, "candidatesTokensDetails")
    continuations = (text_at(candidate, "continuationToken") for candidate in objects_at(response, "candidates"))
    return Outcome(
        Usage(
            input_tokens=inputs,
            output_tokens=max(outputs, count_at(reported, "totalTokenCount") - inputs),
            cache_read_tokens=min(inputs, count_at(reported, "cachedContentTokenCount")),
            web_searches=billed_searches(model, len(_queries(response))),
            model=model or None,
            variant=price_variant({"service_tier": tier}),
            unpriced=tuple(unknown_quantities(reported, _KNOWN)),
            reference=next(filter(None, continuations), ""),
            **media_counts(given, cached, made),
        )
    )


def billed_searches(model: str, queries: int) -> int:
    """Return the number of fees for a call's search queries."""
    return min(queries, 1) if _FEE_PER_PROMPT.match(model) else queries


def media_counts(given: Counter[str], cached: Counter[str], made: Counter[str]) -> dict[str, Any]:
    """Return the fields of `Usage` for the input, cached and output tokens of each medium."""
    counts = {f"input_{medium}_tokens": count for medium, count in (given | cached).items()}
    counts |= {f"cache_{medium}_read_tokens": count for medium, count in cached.items()}
    return counts | {f"output_{medium}_tokens": count for medium, count in made.items()}


def _by_medium(usage: Json, *names: str) -> Counter[str]:
    counts: Counter[str] = Counter()
    for detail in (detail for name in names for detail in objects_at(usage, name)):
        if medium := _MEDIA.get(str(detail.get("modality"))):
            counts[medium] += count_at(detail, "tokenCount")
    return counts


def _queries(response: Json) -> set[tuple[str, str]]:
    found: set[tuple[str, str]] = set()
    for candidate in objects_at(response, "candidates"):
        for name in ("webSearchQueries", "imageSearchQueries"):
            if isinstance(queries := at(candidate, "groundingMetadata", name), list):
                found.update((name, query) for query in queries if query and isinstance(query, str))
    return found


class _Chunks(Stream):
    """Chunks have running totals, and no event marks the end."""

    counts_output = True

    def add(self, event: Json) -> Role:
        if event.get("error"):
            self._fail(event["error"])
            return "pass"
        self._response.update({key: event[key] for key in ("modelVersion", "usageMetadata") if event.get(key)})
        candidates = objects_at(event, "candidates")
        for candidate in candidates:
            self._generating = True
            for part in objects_at(candidate, "content", "parts"):
                self._count(part.get("text"))
            if candidate.get("groundingMetadata") or candidate.get("continuationToken"):
                self._response.setdefault("candidates", []).append(candidate)
        if self._choices_finished(candidates, "finishReason") or at(event, "promptFeedback", "blockReason"):
            self._accept()
            self._finish()
        return "pass"


FORMAT = Format(describe, converse, read, _Chunks)
