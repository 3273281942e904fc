"""Recognize the requests that are known to cost money, among those that the meter does not understand.

A meter with a budget refuses these, and only warns of other unknown requests. Batches are not among them, because a
program reserves their cost itself. Neither is Ollama's API, which is usually local.
`sdk/fixtures/llm_paid.json` specifies this module for both SDKs.
"""

from __future__ import annotations

import re

from runstate.llm.requests import paid_endpoint

_PAID = re.compile(
    r"/(images/(generations|edits|variations)|audio/(speech|transcriptions|translations)"
    r"|videos(/(generations|edits|extensions|[^/]+/remix))?|ocr|rerank|fine_tuning/jobs"
    r"|threads(/[^/]+)?/runs|submit_tool_outputs|realtime/calls|live/sessions|(agents|v1)/sessions/[^/]+/events"
    r"|ai/[a-z]+-model|v[12]/(chat|generate|embed)|model/.+/invoke(-with-[a-z-]+)?|async-invoke)/?$"
    r"|:(predict|predictLongRunning|rawPredict|streamRawPredict)$|mistral.*/conversations(/|$)"
)
_PAID_HOST = re.compile(r"ai-gateway\.vercel\.sh|api\.cohere\.(com|ai)")
_MODEL_SOCKET = re.compile(r"/v1/(responses|realtime)/?$|BidiGenerate")


def is_paid_post(host: str, path: str) -> bool:
    """Return whether a POST to a provider is known to cost money."""
    return _PAID.search(host + path) is not None and paid_endpoint(host, path) is not None


def is_paid_host(host: str) -> bool:
    """Return whether a server that `instrument` does not cover is known to bill its model calls."""
    return _PAID_HOST.fullmatch(host) is not None


def is_model_socket(path: str) -> bool:
    """Return whether a WebSocket leads to a model, whatever its server."""
    return _MODEL_SOCKET.search(path) is not None
