"""Claude binds a thinking block to the instructions and tools that produced it, and rejects it once they have changed.

A replay returns such blocks to a handler whose prompt may have another date. Anthropic's remedy is to send the request
again with `drop_block`, which drops the blocks that no longer apply.
"""

from __future__ import annotations

from typing import Any

from runstate.llm import requests
from runstate.llm.adapters.bodies import without
from runstate.llm.formats.fields import object_at, parse

BETA = "thinking-binding-controls-2026-08-01"

_REJECTION = b"bound to a different conversation"


def without_stale_thinking(http: Any, request: Any, rejection: bytes) -> Any:
    """Return the request to send after a 400 with this body, or None if `drop_block` is no remedy.

    Bedrock is left out, because a signature covers its requests.
    """
    if _REJECTION not in rejection:
        return None
    body = object_at(parse(request.content))
    thinking = {"type": "adaptive", **object_at(body, "thinking")}
    is_signed = requests.is_signed(request.headers, request.url.query.decode("latin-1"))
    if is_signed or thinking["type"] not in ("adaptive", "enabled") or "block_binding" in thinking:
        return None
    changed = {**body, "thinking": {**thinking, "block_binding": {"prefix_mismatch_behavior": "drop_block"}}}
    betas = ",".join(dict.fromkeys([*request.headers.get_list("anthropic-beta", split_commas=True), BETA]))
    headers = without(request.headers, b"anthropic-beta", b"content-length", b"transfer-encoding")
    headers.append((b"anthropic-beta", betas.encode()))
    content = requests.encode(changed)
    return http.Request("POST", request.url, headers=headers, content=content, extensions=request.extensions)
