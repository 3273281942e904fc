"""Turn the pages of a stream into server-sent events. `sdk/fixtures/streams.json` specifies all formats.

Encoders do no I/O. Their caller supplies the time, in seconds since the response began.
"""

from __future__ import annotations

import json
import re
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from typing import Any, Literal

from runstate.streams.subscriptions import Page

Reason = Literal["not_found", "bad_cursor", "error"]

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
            yield from self._end(ending_of(page))

    def _end(self, ending: Mapping[str, str]) -> Iterator[str]:
        yield f"retry: {NEVER_MS}\nevent: end\n{event(ending)}"


def ending_of(page: Page) -> Mapping[str, str]:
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
