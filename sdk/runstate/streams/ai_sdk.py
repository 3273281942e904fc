"""The AI SDK's UI message stream: one message with one step, from the start of the job's stream."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any

from runstate.streams.sse_formats import ChatEncoder, ChatPart, Chunk, error_text, event

_BLOCKS = {"model": "text", "reasoning": "reasoning"}


class AiSdkEncoder(ChatEncoder):
    """Only `reset-step` takes native content back. It empties the step, so the remaining parts follow it again.

    Version 6 rejects that chunk with an error, and the page then asks for a new response, which needs no `reset-step`.
    """

    wants = ("reasoning", "tools", "ends")

    def __init__(self) -> None:
        super().__init__()
        self._open: dict[ChatPart, None] = {}  # the blocks of text and reasoning that have not ended

    def _start(self, job_id: str) -> Iterator[str]:
        # With the same ID in each response, a resumed message replaces the one that the page has.
        yield event({"type": "start", "messageId": job_id})
        yield event({"type": "start-step"})

    def _update(self, now: float) -> Iterator[str]:
        if any(_must_be_taken_back(part) for part in self._unsent):
            yield event({"type": "reset-step"})
            for part in self._parts.values():
                part.sent = 0
                part.is_withdrawn = False
            self._unsent = dict.fromkeys(self._parts.values())
            self._open.clear()
        for part in [each for each in self._unsent if each.is_native or now >= each.due_at]:
            del self._unsent[part]
            yield from map(event, self._chunks(part))

    def _chunks(self, part: ChatPart) -> Iterator[Chunk]:
        """Yield the chunks that bring the page's copy of a part up to date."""
        new = part.take()
        if part.is_native and part.kind in _BLOCKS:
            yield from self._block_chunks(part, new)
        elif new is not None and part.is_native:
            yield _tool_chunk(part)
        elif new is not None:
            yield {"type": f"data-{part.kind}", "id": part.id, "data": part.as_data()}

    def _block_chunks(self, part: ChatPart, new: str | None) -> Iterator[Chunk]:
        block = _BLOCKS[part.kind]
        if new and part not in self._open:
            self._open[part] = None
            yield {"type": f"{block}-start", "id": part.id, **_metadata(_step_of(part))}
        if new:
            yield {"type": f"{block}-delta", "id": part.id, "delta": new}
        if part.has_ended and part in self._open:
            del self._open[part]
            yield {"type": f"{block}-end", "id": part.id}

    def _end(self, ending: Mapping[str, str]) -> Iterator[str]:
        for part in self._open:
            yield event({"type": f"{_BLOCKS[part.kind]}-end", "id": part.id})
        # `useChat` shows no difference between `finish`, `abort` and a response that a proxy has cut short.
        yield event({"type": "data-end", "id": "end", "data": ending})
        if self._has_started:
            yield event({"type": "finish-step"})
        if ending["state"] == "succeeded":
            yield event({"type": "finish", "finishReason": "stop"})
        elif ending["state"] == "cancelled":
            yield event({"type": "abort"})
        else:
            yield event({"type": "error", "errorText": error_text(ending)})
            yield event({"type": "finish", "finishReason": "error"})
        yield "data: [DONE]\n\n"


def _must_be_taken_back(part: ChatPart) -> bool:
    """A new result simply replaces the old one."""
    return part.is_native and part.is_withdrawn and not (part.kind == "tool-result" and part.text)


def _tool_chunk(part: ChatPart) -> Chunk:
    data = json.loads(part.text)
    marks = {"shortened": True} if data.get("shortened") else {}
    if part.kind == "tool":
        call = {"toolCallId": data["id"], "toolName": part.first["name"], "input": _decoded(data["arguments"])}
        return {"type": "tool-input-available", **call, **_metadata(_step_of(part) | marks)}
    result = {"toolCallId": data["id"], **_metadata(marks)}
    if data.get("isError"):
        return {"type": "tool-output-error", **result, "errorText": data["result"]}
    return {"type": "tool-output-available", **result, "output": _decoded(data["result"])}


def _decoded(text: str) -> Any:
    """Return the object or array that a text encodes, or else the text."""
    try:
        value = json.loads(text)
        json.dumps(value, allow_nan=False)  # which a browser could not decode
    except (ValueError, RecursionError):
        return text
    return value if isinstance(value, (dict, list)) else text


def _step_of(part: ChatPart) -> dict[str, Any]:
    return {field: part.first[field] for field in ("step", "stepId") if field in part.first}


def _metadata(fields: Chunk) -> Chunk:
    return {"providerMetadata": {"runstate": fields}} if fields else {}
