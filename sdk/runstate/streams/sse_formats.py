"""Turn the pages of a stream into server-sent events. `sdk/fixtures/streams.json` specifies all formats.

Encoders do no I/O. Their caller supplies the time, in seconds since the response began.
"""

from __future__ import annotations

import json
import math
import re
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Literal

from runstate.streams.subscriptions import Page

Reason = Literal["not_found", "bad_cursor", "error"]
Chunk = Mapping[str, Any]  # the data of one event

COMMENT = ": keep-alive\n\n"
COMMENT_SECONDS = 15
# JSON allows these in a string, but some readers end a line at the first three, such as `iter_lines` of httpx. A tool's
# arguments can decode to a lone surrogate, which UTF-8 cannot encode.
_ESCAPED = re.compile("[\x85\u2028\u2029\ud800-\udfff]")
# EventSource reconnects whenever a response ends. This delay of 23 days stops a page that does not close it.
NEVER_MS = 2_000_000_000

# A browser gets these instead of an error's own text, which is written for the application's developer.
MESSAGES: Mapping[Reason, str] = {
    "not_found": "The text of this job is not available.",
    "bad_cursor": "The text cannot be resumed. Reload the page.",
    "error": "The text of this job could not be read.",
}

NATIVE_KINDS = ("model", "reasoning", "tool", "tool-result")
# A data part is updated once it has grown by an eighth, or else after a delay that limits its characters per second.
GROWTH = 1.125
DELAY_SECONDS = 0.5
CHARACTERS_PER_SECOND = 50_000


class Encoder(ABC):
    """Encodes one response, after its first comment.

    Attributes:
        needs: The extras of a stream without which it cannot work.
        wants: Those that it reads by default, if the cluster has them.
    """

    needs: tuple[str, ...] = ()
    wants: tuple[str, ...] = ()

    def __init__(self) -> None:
        self._written_at: float = 0
        self.has_ended = False

    @property
    def due_at(self) -> float:
        """When to call `encode`, even without a page."""
        return self._written_at + COMMENT_SECONDS

    def encode(self, page: Page | None, now: float) -> str:
        """Return what to write now, which may be nothing."""
        text = "".join(self._events(page, now))
        self.has_ended |= page is not None and "state" in page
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
            yield f"id: {piece['cursor']}\n{event(piece)}"
        if "state" in page:
            yield from self._end(_ending_of(page))

    def _end(self, ending: Mapping[str, str]) -> Iterator[str]:
        yield f"retry: {NEVER_MS}\nevent: end\n{event(ending)}"


def _ending_of(page: Page) -> Mapping[str, str]:
    """Return the data of the last event. Only a reader of the status learns the cause of a failure."""
    has_status = any(piece["kind"] == "status" for piece in page["pieces"])
    cause = page["status"].get("cause") if has_status else None
    return {"state": page["state"].lower(), **({"cause": cause} if cause else {})}


def error_text(ending: Mapping[str, str]) -> str:
    return ending.get("message", f"The job has {ending['state']}.")


def event(data: Mapping[str, Any]) -> str:
    """JSON escapes line breaks, so an agent's text cannot forge an event."""
    text = json.dumps(data, ensure_ascii=False, separators=(",", ":"))
    escaped = _ESCAPED.sub(lambda found: f"\\u{ord(found[0]):04x}", text)
    return f"data: {escaped}\n\n"


# ------------------------------------------------------------------ chat libraries


class ChatEncoder(Encoder):
    """What the formats for chat libraries share: the whole text of each part, and how much of it the page has.

    The job's own model calls become the library's *native* content. Any other part becomes *data*, of which each update
    repeats the whole text.

    It sends nothing until the stored pieces have been read, so that a new response omits all withdrawn text.
    """

    def __init__(self) -> None:
        super().__init__()
        self._parts: dict[str, ChatPart] = {}
        self._unsent: dict[ChatPart, None] = {}  # an ordered set
        self._has_started = False
        self._is_behind = False

    @property
    def due_at(self) -> float:
        if self._is_behind:
            return super().due_at
        return min([super().due_at, *(self._due_at(part) for part in self._unsent)])

    def _due_at(self, part: ChatPart) -> float:
        return part.due_at

    def _events(self, page: Page | None, now: float) -> Iterator[str]:
        if page is not None:
            self._is_behind = page["more"]
            for piece in page["pieces"]:
                self._apply(piece, page["jobId"], now)
        if self._is_behind:
            return
        if page is not None and not self._has_started:
            self._has_started = True
            yield from self._start(page["jobId"])
        if page is not None and "state" in page:
            yield from self._update(math.inf)
            yield from self._end(_ending_of(page))
        else:
            yield from self._update(now)

    def _apply(self, piece: Mapping[str, Any], job_id: str, now: float) -> None:
        is_native = piece["kind"] in NATIVE_KINDS and piece["jobId"] == job_id
        part = self._parts.setdefault(piece["part"], ChatPart(piece, is_native))
        if piece["reset"]:
            part.text = ""
            part.is_withdrawn = part.sent > 0
        part.text += piece["text"]
        part.has_ended = "end" in piece
        part.changed_at = now
        if part not in self._unsent:
            part.unsent_at = now
            self._unsent[part] = None

    @abstractmethod
    def _start(self, job_id: str) -> Iterator[str]: ...

    @abstractmethod
    def _update(self, now: float) -> Iterator[str]:
        """Yield the events for the parts that are due."""


@dataclass(eq=False)
class ChatPart:
    """A part of the stream, and what the page has of it.

    Attributes:
        first: Its first piece.
        unsent_at: When it got the first text that the page lacks.
        changed_at: When it got the last.
        sent: The length of the text that the page has.
        is_withdrawn: Whether a reset has discarded that text.
    """

    first: Mapping[str, Any]
    is_native: bool
    text: str = ""
    has_ended: bool = False
    unsent_at: float = 0
    changed_at: float = 0
    sent: int = 0
    is_withdrawn: bool = False

    @property
    def id(self) -> str:
        return str(self.first["part"])

    @property
    def kind(self) -> str:
        return str(self.first["kind"])

    @property
    def due_at(self) -> float:
        """When the page must get the new text of a data part."""
        if self.is_withdrawn or self.has_ended or len(self.text) >= GROWTH * self.sent:
            return self.unsent_at
        return self.unsent_at + max(DELAY_SECONDS, len(self.text) / CHARACTERS_PER_SECOND)

    def take(self) -> str | None:
        """Note that the page gets its text. Return what is new, or None if the page is up to date."""
        new = self.text if self.is_withdrawn else self.text[self.sent :] or None
        self.sent = len(self.text)
        self.is_withdrawn = False
        return new

    def as_data(self) -> Chunk:
        if self.kind == "status":
            return dict(json.loads(self.text))
        origin = {
            field: self.first[field] for field in ("jobId", "queue", "name", "step", "stepId") if field in self.first
        }
        return {**origin, "text": self.text}
