"""Recognize a provider request, and measure it without a tokenizer."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from functools import lru_cache
from typing import Any
from urllib.parse import unquote

from runstate.llm.estimates import context_tokens
from runstate.llm.formats import FORMATS, interactions
from runstate.llm.formats.base import BYTES_PER_TOKEN, price_variant
from runstate.llm.formats.fields import Json, at, object_at, parse, text_at
from runstate.llm.usage import Api, Demand

TEMPLATE_TOKENS = 256  # the most that a chat template adds, beyond what the JSON syntax of each message covers
TOOL_PROMPT_TOKENS = 1024  # the most that a provider's instructions for tools or structured output add

_INVOKE = r"/model/(.+)/invoke(?:-with-response-stream)?"
# The end of a path, its API, and its cloud. A group in the path is the model.
_ROUTES: list[tuple[str, Api, str | None]] = [
    (r"/completions", "chat", None),
    (r"/responses(?:/compact)?", "responses", None),
    (r"/embeddings", "embeddings", None),
    (r"/messages", "messages", None),
    (r"/model/(.+)/converse(?:-stream)?", "converse", "aws"),
    (_INVOKE, "messages", "aws"),
    (r"/publishers/anthropic/models/([^/]+):(?:rawPredict|streamRawPredict)", "messages", "google"),
    (r"/([^/]+):(?:generateContent|streamGenerateContent)", "gemini", "google"),
    (r"/([^/]+):(?:embedContent|batchEmbedContents)", "gemini_embeddings", "google"),
    (r"/interactions", "interactions", "google"),
    (r"/models/([^/]*embedding[^/]*):predict", "gemini_embeddings", "google"),
]
_HARMLESS = re.compile(
    r"/(count_tokens|input_tokens|tokenize|moderations|token|traces/ingest)$"
    r"|(/count-tokens(:rawPredict)?|:countTokens|:computeTokens)$"
)
_FREE = re.compile(
    _HARMLESS.pattern + r"|/(cancel|threads|threads/[^/]+/messages)$|:cancel$"
    # A deployment or a gateway's prefix can have one of these names.
    r"|/(files|uploads|conversations|assistants|vector_stores)"
    r"(?!.*/(completions|responses|compact|embeddings|interactions|v1/messages)/?$|.*/models?/)(/|$)"
)
# The meter does not understand these model APIs. Those of Vercel's gateway, images, audio and Bedrock's batches have
# paths that no other service has, unlike those of Ollama and Cohere.
_UNMISTAKABLY_FOREIGN = re.compile(
    r"/(ai/(language|embedding|image|video|reranking)-model|v1/images/(generations|edits)"
    r"|v1/audio/(speech|transcriptions|translations)|model-invocation-job)/?$"
)
_FOREIGN = re.compile(r"/(api/(chat|generate|embed)|v[12]/(chat|generate|embed|rerank))/?$")
_UNMISTAKABLE = re.compile(r"/(chat/completions|v1/(responses|embeddings))/?$")
_MISTRAL_CONVERSATION = re.compile(r"mistral.*/conversations(/|$)")  # which runs a model, unlike OpenAI's
_ID = re.compile(r"(?<=/)(?=[^/]*[0-9])[^/:]{12,}")
_CACHE_SETTING = re.compile("cache|caching", re.IGNORECASE)
_DEPLOYMENT = re.compile(r"/deployments/([^/]+)/")
_MODEL_ARN = re.compile(r"^arn:[^/]*:(foundation-model|inference-profile)/")
_INPUT_FIELDS = ("messages", "input", "prompt", "contents", "content", "requests", "instances")
_FOREIGN_INPUT_FIELDS = (*_INPUT_FIELDS, "message", "texts", "query")
_TIER_HEADERS = ("x-vertex-ai-llm-shared-request-type", "x-amzn-bedrock-service-tier")

# These requests are known to cost money, among those that the meter does not understand. A meter with a budget refuses
# them, and only warns of other unknown requests. Ollama's API is not among them, because it is usually local.
# `sdk/fixtures/llm_paid.json` specifies them for both SDKs.
_BATCH = re.compile(
    r"(/(batches(/[^/]+/requests)?|batch/jobs|batch(Prediction|Inference)Jobs|model-invocation-job)"
    r"|:(batchGenerateContent|asyncBatchEmbedContent))/?$"
)
_PAID = re.compile(
    r"/(images/(generations|edits|variations)|audio/(speech|transcriptions|translations)"
    r"|videos(/(generations|edits|extensions|[^/]+/remix))?|ocr|rerank|fine_tuning/jobs"
    r"|threads(/[^/]+)?/runs|submit_tool_outputs|realtime/calls|live/sessions|(agents|v1)/sessions/[^/]+/events"
    r"|ai/[a-z]+-model|v[12]/(chat|generate|embed)|model/.+/invoke(-with-[a-z-]+)?|async-invoke)/?$"
    r"|:(predict|predictLongRunning|rawPredict|streamRawPredict)$|mistral.*/conversations(/|$)"
    rf"|{_BATCH.pattern}"
)
_PAID_HOST = re.compile(r"ai-gateway\.vercel\.sh|api\.cohere\.(com|ai)|bedrock\.[\w-]+\.amazonaws\.com")
_MODEL_SOCKET = re.compile(r"/v1/(responses|realtime)/?$|BidiGenerate")


def api_of(path: str, content: bytes | None = None) -> Api | None:
    """Return the API of a POST to this path, or None if it is not metered.

    Bedrock's InvokeModel takes each model's own format, so its API is certain only with the `content` of the body.
    """
    if content is not None and re.search(_INVOKE + "/?$", path) and b'"anthropic_version"' not in content:
        return None
    return None if _FREE.search(path) else _route(path)[0]


@lru_cache(maxsize=256)
def _route(path: str) -> tuple[Api | None, str | None, str]:
    """Return the API, the cloud and the model that a path names."""
    for pattern, api, cloud in _ROUTES:
        if found := re.search(pattern + "/?$", path):
            return api, cloud, _MODEL_ARN.sub("", unquote(found[1])) if found.lastindex else ""
    return None, None, ""


def is_model_call(path: str, content: bytes | None) -> bool:
    """Return whether a POST to an unknown server calls a model. Other services have paths such as `/messages` too.

    If the `content` cannot be seen, only a path that no other service has counts.
    """
    if api_of(path) is None:
        return False
    _, _, model = _route(path)
    if content is None:
        return bool(model or _UNMISTAKABLE.search(path))
    body = object_at(parse(content))
    names_model = bool(model or deployment_of(path) or text_at(body, "model"))
    return names_model and not body.keys().isdisjoint(_INPUT_FIELDS)


def is_model_path(path: str) -> bool:
    """Return whether a POST to a provider's server calls a supported API, and not a chat service on that server."""
    return api_of(path) is not None and not re.search(r"(?<!/v1)/messages/?$", path)


def is_foreign_call(path: str, content: bytes | None) -> bool:
    """Return whether a POST calls a model through an API that the meter does not understand."""
    if content is None or not _FOREIGN.search(path):
        return _UNMISTAKABLY_FOREIGN.search(path) is not None
    body = object_at(parse(content))
    return bool(text_at(body, "model")) and not body.keys().isdisjoint(_FOREIGN_INPUT_FIELDS)


def is_model_socket(path: str) -> bool:
    """Return whether a WebSocket leads to a model, whatever its server."""
    return _MODEL_SOCKET.search(path) is not None


def paid_endpoint(host: str, path: str) -> str | None:
    """Return an unmetered path without its IDs, or None if a POST to it is known to be free."""
    is_free = _FREE.search(path) and not _MISTRAL_CONVERSATION.search(host + path)
    return None if is_free else _ID.sub("{id}", path)


def is_paid_post(host: str, path: str) -> bool:
    """Return whether a POST to a provider is known to cost money."""
    return _PAID.search(host + path) is not None and paid_endpoint(host, path) is not None


def how_to_charge(path: str) -> str:
    """Return the remedy for a POST that the meter cannot charge, as a sentence without its full stop."""
    if _BATCH.search(path):  # its cost is known only long after the block has ended
        return (
            "Reserve the batch's cost with scope.budget(name).reserve(...), and submit it inside "
            "meter.call(model, input_tokens=0, max_output_tokens=0)"
        )
    return "Wrap each call in meter.call(...)"


def is_paid_host(host: str) -> bool:
    """Return whether a server that `instrument` does not cover is known to bill its model calls."""
    return _PAID_HOST.fullmatch(host) is not None


def effect_of(method: str, path: str) -> str | None:
    """Return a request without its IDs, or None if it is known to change nothing at the provider."""
    is_safe = method in ("GET", "HEAD", "OPTIONS") or _HARMLESS.search(path)
    return None if is_safe else f"{method} {_ID.sub('{id}', path)}"


def measure(api: Api, url: str, body: Json, content: bytes, headers: Mapping[str, str] | None = None) -> Demand:
    """Return the demand of a request. `url` has no query, and `content` is the encoded `body`."""
    shape = FORMATS[api].describe(body)
    _, cloud, model = _route(url)
    named = interactions.model_of(body) if api == "interactions" else text_at(body, "model")
    text_bytes = max(0, len(content) - _characters(list(shape.media)))
    added = 0 if shape.output_limit == 0 else TEMPLATE_TOKENS + (TOOL_PROMPT_TOKENS if shape.instructed else 0)
    tiers = [{"service_tier": (headers or {}).get(name)} for name in _TIER_HEADERS]
    stored = context_tokens(shape.continues) if shape.continues else 0
    return Demand(
        model=model or named or deployment_of(url) or "",
        input_tokens=-(-text_bytes // BYTES_PER_TOKEN) + (stored or 0),
        input_bound=text_bytes + added + (stored or 0),
        output_limit=shape.output_limit,
        choices=shape.choices,
        opaque=shape.opaque or bool(shape.media) or stored is None,
        long_cache=b'"1h"' in content and _asks_for_long_cache(body),
        cache_12h=at(body, "prompt_cache_options", "ttl") == "12h",
        marks_cache=b'"cache_control"' in content or b'"cachePoint"' in content,
        variant={**price_variant(*tiers), **shape.variant},
        tools=tuple(shape.tools),
        tool_models=tuple(shape.tool_models),
        unreported=tuple(shape.unreported),
        api=api,
        url=url,
        cloud=cloud,
        files=len(shape.media),
        searches=shape.searches,
        fallbacks=tuple(shape.fallbacks),
    )


def deployment_of(url: str) -> str | None:
    """Return the name of the Azure deployment that a URL addresses, or None."""
    deployment = _DEPLOYMENT.search(url)
    return deployment[1] if deployment else None


def _asks_for_long_cache(body: Json) -> bool:
    """Return whether a cache setting has the value "1h". Providers and gateways differ in its name and position."""
    pending: list[tuple[Any, bool]] = [(dict(body), False)]
    while pending:
        value, is_setting = pending.pop()
        if isinstance(value, dict):
            pending += [(item, is_setting or bool(_CACHE_SETTING.search(name))) for name, item in value.items()]
        elif isinstance(value, list):
            pending += [(item, is_setting) for item in value]
        elif is_setting and value == "1h":
            return True
    return False


def _characters(value: Any) -> int:
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, list):
        return sum(map(_characters, value))
    return len(value) if isinstance(value, str) else 0


def is_signed(headers: Mapping[str, str], query: str = "") -> bool:
    """Return whether a request has an AWS signature, which covers its body and expires."""
    return headers.get("authorization", "").startswith("AWS4-") or "X-Amz-Signature=" in query


def lacks_stream_usage(api: Api, body: Json) -> bool:
    """Return whether a request is for a chat stream, and does not ask for its usage."""
    return api == "chat" and bool(body.get("stream")) and not at(body, "stream_options", "include_usage")


def with_stream_usage(api: Api, body: Json) -> bytes | None:
    """Return a body that asks for the usage of a chat stream, or None if the request needs no change."""
    options = body.get("stream_options") or {}
    if not lacks_stream_usage(api, body) or not isinstance(options, dict):
        return None
    return encode({**body, "stream_options": {**options, "include_usage": True}})


def rejects_stream_usage(content: bytes) -> bool:
    """Return whether the body of an error blames the field that `with_stream_usage` has added."""
    return b"stream_options" in content or b"include_usage" in content


def encode(body: Json) -> bytes:
    """Return the content of a request."""
    # A lone surrogate has no UTF-8 form, and `backslashreplace` writes it as JSON would.
    return json.dumps(body, ensure_ascii=False, separators=(",", ":")).encode(errors="backslashreplace")
