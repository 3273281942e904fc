"""Turn the pages of a stream into server-sent events. `sdk/fixtures/streams.json` specifies both formats.

This module does no I/O. Its caller supplies the time, in seconds since the response began.
"""

from __future__ import annotations

import json
import math
import re
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Literal

from runstate._operations.streams.subscriptions import Page

Reason = Literal["not_found", "bad_cursor", "error"]
Chunk = Mapping[str, Any]  # of the AI SDK's UI message stream

COMMENT = ": keep-alive\n\n"
COMMENT_SECONDS = 15
# JSON allows these in a string, but some readers end a line at them, such as `iter_lines` of httpx.
_LINE_SEPARATORS = re.compile("[\x85\u2028\u2029]")
# EventSource reconnects whenever a response ends. This delay of 23 days stops a page that does not close it.
NEVER_MS = 2_000_000_000
# Each update of a data part repeats its text. Waiting until it has grown by an eighth keeps the total linear.
GROWTH = 1.125
QUIET_SECONDS = 1  # after which a data part is updated, however little it has grown

# A browser gets these instead of an error's own text, which is written for the application's developer.
MESSAGES: Mapping[Reason, str] = {
    "not_found": "The text of this job is not available.",
    "bad_cursor": "The text cannot be resumed. Reload the page.",
    "error": "The text of this job could not be read.",
}


class Encoder(ABC):
    """Encodes one response, after its first comment."""

    def __init__(self) -> None:
        self._written_at: float = 0

    @property
    def due_at(self) -> float:
        """When to call `encode`, even without a page."""
        return self._written_at + COMMENT_SECONDS

    def encode(self, page: Page | None, now: float) -> str:
        """Return what to write now, which may be nothing."""
        text = "".join(self._events(page, now))
        if not text and now < self._written_at + COMMENT_SECONDS:
            return ""
        self._written_at = now
        return text or COMMENT

    def fail(self, reason: Reason) -> str:
        """Return the end of a response whose stream cannot be read."""
        return "".join(self._end({"state": "unavailable", "reason": reason, "message": MESSAGES[reason]}))

    @abstractmethod
    def _events(self, page: Page | None, now: float) -> Iterator[str]: ...

    @abstractmethod
    def _end(self, ending: Mapping[str, str]) -> Iterator[str]: ...


class PiecesEncoder(Encoder):
    """One event for each piece, for `EventSource`."""

    def _events(self, page: Page | None, now: float) -> Iterator[str]:
        if page is None:
            return
        for piece in page["pieces"]:
            yield f"id: {piece['cursor']}\n{_event(piece)}"
        if "state" in page:
            yield from self._end({"state": page["state"].lower()})

    def _end(self, ending: Mapping[str, str]) -> Iterator[str]:
        yield f"retry: {NEVER_MS}\nevent: end\n{_event(ending)}"


@dataclass
class _Part:
    """A part of the stream, and what the browser has of it.

    Attributes:
        first: Its first piece.
        is_text: Whether it is a model call of the job itself. Any other part becomes a data part.
        sent: The length of the text that was sent last, or None if the message lacks the part.
        is_withdrawn: Whether a reset has discarded text that was sent.
    """

    first: Mapping[str, Any]
    is_text: bool
    text: str = ""
    changed_at: float = 0
    sent: int | None = None
    is_withdrawn: bool = False


class AiSdkEncoder(Encoder):
    """The AI SDK's UI message stream: one message with one step, from the start of the job's stream.

    Only `reset-step` takes text back. It empties the step, so the remaining parts follow it again. Version 6 rejects
    that chunk with an error, and the page then asks for a new response. Nothing is sent until the stored pieces have
    been read, so that the new response omits the withdrawn text and needs no `reset-step`.
    """

    def __init__(self) -> None:
        super().__init__()
        self._parts: dict[str, _Part] = {}
        self._unsent: dict[str, _Part] = {}
        self._has_started = False
        self._is_behind = False

    @property
    def due_at(self) -> float:
        changed_at = min((part.changed_at for part in self._unsent.values()), default=math.inf)
        return super().due_at if self._is_behind else min(super().due_at, changed_at + QUIET_SECONDS)

    def _events(self, page: Page | None, now: float) -> Iterator[str]:
        if page is not None:
            self._apply(page, now)
        if self._is_behind:
            return
        if page is not None and not self._has_started:
            self._has_started = True
            # With the same ID in each response, a resumed message replaces the one that the page has.
            yield _event({"type": "start", "messageId": page["jobId"]})
            yield _event({"type": "start-step"})
        if page is not None and "state" in page:
            yield from map(_event, self._updates(math.inf))
            yield from self._end({"state": page["state"].lower()})
        else:
            yield from map(_event, self._updates(now))

    def _apply(self, page: Page, now: float) -> None:
        self._is_behind = page["more"]
        for piece in page["pieces"]:
            is_text = piece["kind"] == "model" and piece["jobId"] == page["jobId"]
            part = self._parts.setdefault(piece["part"], _Part(piece, is_text))
            if piece["reset"]:
                part.text = ""
                part.is_withdrawn = bool(part.sent)
            part.text += piece["text"]
            part.changed_at = now
            self._unsent[piece["part"]] = part

    def _updates(self, now: float) -> Iterator[Chunk]:
        if any(part.is_text and part.is_withdrawn for part in self._unsent.values()):
            yield {"type": "reset-step"}
            for part in self._parts.values():
                part.sent = None
                part.is_withdrawn = False
            self._unsent = dict(self._parts)
        for id, part in list(self._unsent.items()):
            has_grown = len(part.text) >= GROWTH * (part.sent or 0)
            if part.is_text or part.is_withdrawn or has_grown or now >= part.changed_at + QUIET_SECONDS:
                del self._unsent[id]
                yield from _update(id, part)

    def _end(self, ending: Mapping[str, str]) -> Iterator[str]:
        for id, part in self._parts.items():
            if part.is_text and part.sent is not None:
                yield _event({"type": "text-end", "id": id})
        # `useChat` shows no difference between `finish`, `abort` and a response that a proxy has cut short.
        yield _event({"type": "data-end", "id": "end", "data": ending})
        if self._has_started:
            yield _event({"type": "finish-step"})
        if ending["state"] == "succeeded":
            yield _event({"type": "finish", "finishReason": "stop"})
        elif ending["state"] == "cancelled":
            yield _event({"type": "abort"})
        else:
            yield _event({"type": "error", "errorText": ending.get("message", f"The job has {ending['state']}.")})
            yield _event({"type": "finish", "finishReason": "error"})
        yield "data: [DONE]\n\n"


def _update(id: str, part: _Part) -> Iterator[Chunk]:
    """Yield the chunks that bring the browser's copy of a part up to date."""
    if len(part.text) == (part.sent or 0) and not part.is_withdrawn:
        return
    if part.is_text:
        if part.sent is None:
            yield {"type": "text-start", "id": id}
        yield {"type": "text-delta", "id": id, "delta": part.text[part.sent or 0 :]}
    else:
        origin = {field: part.first[field] for field in ("jobId", "queue", "name") if field in part.first}
        yield {"type": f"data-{part.first['kind']}", "id": id, "data": {**origin, "text": part.text}}
    part.sent = len(part.text)
    part.is_withdrawn = False


def _event(data: Mapping[str, Any]) -> str:
    """JSON escapes line breaks, so an agent's text cannot forge an event."""
    text = json.dumps(data, ensure_ascii=False, separators=(",", ":"))
    escaped = _LINE_SEPARATORS.sub(lambda found: f"\\u{ord(found[0]):04x}", text)
    return f"data: {escaped}\n\n"


ENCODERS: Mapping[str, type[PiecesEncoder | AiSdkEncoder]] = {"pieces": PiecesEncoder, "ai-sdk": AiSdkEncoder}
