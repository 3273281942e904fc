"""What the formats for chat libraries share: the whole text of each part, and how much of it the page has.

The job's own model calls become the library's *native* content. Any other part becomes *data*, of which each update
repeats the whole text.
"""

from __future__ import annotations

import json
import math
from abc import abstractmethod
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from runstate.streams.sse_formats import Encoder, ending_of
from runstate.streams.subscriptions import Page

Chunk = Mapping[str, Any]  # the data of one event

NATIVE_KINDS = ("model", "reasoning", "tool", "tool-result")
# A data part is updated once it has grown by an eighth, or else after a delay that limits its characters per second.
GROWTH = 1.125
DELAY_SECONDS = 0.5
CHARACTERS_PER_SECOND = 50_000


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


class ChatEncoder(Encoder):
    """Sends nothing until the stored pieces have been read, so that a new response omits all withdrawn text."""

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
            yield from self._end(ending_of(page))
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
