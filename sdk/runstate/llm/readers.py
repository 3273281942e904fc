"""Split a response's body into events for its format, while the body passes through. This module does no I/O."""

from __future__ import annotations

import base64
import codecs
import re
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from runstate.llm.formats import FORMATS
from runstate.llm.formats.fields import Json, object_at, objects_at, parse, text_at
from runstate.llm.formats.rate_limits import failure
from runstate.llm.usage import Api, Outcome, PartialUsage

_LINE_END = rb"(?:\r\n|\n|\r(?!\n))"
_EVENT_END = re.compile(_LINE_END + _LINE_END)  # with `{2}`, a search would not skip ahead to the next line break
_JSON_MARK = re.compile(rb'\\.?|["{}]', re.DOTALL)
_ARRAY_START = re.compile(rb"(?:\xef\xbb\xbf)?\s*\[")  # after an optional byte order mark
_PRELUDE_BYTES = 12
_CHECKSUM_BYTES = 4
_LARGEST_FRAME_BYTES = 2**25
_HEADER_VALUE_BYTES = {0: 0, 1: 0, 2: 1, 3: 2, 4: 4, 5: 8, 8: 8, 9: 16}  # by type; the others start with their length


def reader_for(api: Api, content_type: str, *, streams: bool, hide_usage: bool) -> BodyReader:
    """Return the reader for a response. `streams` says whether the request asked for a stream."""
    content_type = content_type.lower()
    if "amazon.eventstream" in content_type:
        return FrameReader(api)
    if "event-stream" in content_type or (streams and "json" not in content_type):
        return EventReader(api, hide_usage=hide_usage)
    return BodyReader(api)


class BodyReader:
    """Reads a JSON response, or a JSON array of events, as Gemini streams them.

    Attributes:
        streams: The body consists of server-sent events or frames.
        on_event: If set, it gets each event, or the whole response if that is one JSON object.
    """

    streams = False

    def __init__(self, api: Api) -> None:
        self._format = FORMATS[api]
        self._stream = self._format.stream(self._format.read)
        self._buffer = bytearray()
        self._id = ""
        self.on_event: Callable[[Json], None] | None = None
        # An array is charged only when it is whole, so its end is found with a stream of its own.
        self._ending = self._stream if self.streams else self._format.stream(self._format.read)
        self._elements = _ArraySplitter()

    @property
    def outcome(self) -> Outcome:
        """What the call is charged if the response ends here."""
        return self._stream.outcome

    @property
    def done(self) -> bool:
        """Whether nothing that follows can change `outcome`."""
        return self._stream.done

    @property
    def finished(self) -> bool:
        """Whether a caller may take the reply as whole and stop reading. One JSON object is whole after `finish`."""
        return self._ending.finished

    @property
    def failed(self) -> bool:
        """Whether an event or the body has reported an error."""
        return self._ending.failed

    @property
    def response_id(self) -> str:
        """The ID by which a later request can retrieve the response, or "" if none is known."""
        return (self._id or self._stream.response_id) if self._format.retrieval else ""

    def partial(self) -> PartialUsage | None:
        """Return what a stream has shown if it ends early here. None leaves a call without usage at its reservation."""
        return None

    def feed(self, chunk: bytes) -> bytes:
        """Read a decompressed part of the body, and return the bytes to pass on."""
        self._buffer += chunk
        if _ARRAY_START.match(self._buffer):
            for element in self._elements.split(self._buffer):
                self._ending.add(self._observed(object_at(parse(element))))
        return chunk

    def finish(self) -> bytes:
        """Read the end of the body, and return the remaining bytes to pass on."""
        body = parse(self._take(len(self._buffer)))
        for event in objects_at(body):
            self._stream.add(event)
        response = self._observed(object_at(body))
        self._id = text_at(response, "id")
        if isinstance(body, dict):
            self._ending.failed = _reports_error(body)
            self._ending.finished = not self.failed
        if outcome := self._format.read(response):
            self._stream.outcome = outcome
        elif response.get("error") and not any(map(response.get, ("choices", "output", "candidates"))):
            self._stream.outcome = failure(response["error"])
        return b""

    def _observed(self, event: dict[str, Any]) -> dict[str, Any]:
        if self.on_event is not None:
            self.on_event(event)
        return event

    def _take(self, size: int) -> bytes:
        taken = bytes(self._buffer[:size])
        del self._buffer[:size]
        return taken


def _reports_error(response: dict[str, Any]) -> bool:
    reasons = [choice.get("finish_reason") for choice in objects_at(response, "choices")]
    return bool(response.get("error")) or response.get("status") == "failed" or "error" in reasons


class _ArraySplitter:
    """Finds the objects of a JSON array while it arrives, and reads each byte once."""

    _at = _start = _depth = 0
    _in_string = False

    def split(self, body: bytearray) -> list[bytes]:
        """Return the objects that have ended since the last call. `body` is all that has arrived."""
        elements = []
        start = self._at
        self._at = len(body)
        for found in _JSON_MARK.finditer(body, start):
            mark = found[0]
            if mark == b"\\":  # the escaped character has not arrived
                self._at = found.start()
            elif mark == b'"':
                self._in_string = not self._in_string
            elif mark == b"{" and not self._in_string:
                self._start = self._start if self._depth else found.start()
                self._depth += 1
            elif mark == b"}" and not self._in_string:
                self._depth -= 1
                if not self._depth:
                    elements.append(bytes(body[self._start : found.end()]))
        return elements


class _StreamReader(BodyReader):
    """Passes on whole events, unchanged."""

    streams = True
    _hide_usage = False
    _waiting = b""
    _has_events = _ended = False

    def partial(self) -> PartialUsage | None:
        # A whole body without events may be an answer in another form.
        return None if self._ended and not self._has_events else self._stream.partial()

    def _pass(self, raw: bytes, event: dict[str, Any]) -> bytes:
        self._has_events |= bool(event)
        role = self._stream.add(self._observed(event)) if event else "pass"
        earlier = self._waiting
        self._waiting = raw if role == "wait" else b""
        return earlier if role == "wait" or (role == "usage" and self._hide_usage) else earlier + raw


class EventReader(_StreamReader):
    """Reads server-sent events."""

    def __init__(self, api: Api, *, hide_usage: bool) -> None:
        """`hide_usage` drops the usage chunk of a chat stream, for a caller that did not ask for it."""
        super().__init__(api)
        self._hide_usage = hide_usage

    def feed(self, chunk: bytes) -> bytes:
        searched = max(0, len(self._buffer) - 3)
        self._buffer += chunk
        passed = []
        while end := _EVENT_END.search(self._buffer, searched):
            passed.append(self._read_event(self._take(end.end())))
            searched = 0
        return b"".join(passed)

    def finish(self) -> bytes:
        self._ended = True
        return self._read_event(self._take(len(self._buffer))) + self._pass(b"", {})

    def _read_event(self, raw: bytes) -> bytes:
        lines = raw.removeprefix(codecs.BOM_UTF8).splitlines()
        text = b"\n".join(line[5:] for line in lines if line.startswith(b"data:")).strip()
        if text == b"[DONE]":
            self._stream.end()
        return self._pass(raw, object_at(parse(text)))


class FrameReader(_StreamReader):
    """Reads the binary event stream of AWS. The caller's client checks its checksums."""

    _malformed = False

    def feed(self, chunk: bytes) -> bytes:
        self._buffer += chunk
        passed = []
        while not self._malformed and len(self._buffer) >= _PRELUDE_BYTES:
            size = int.from_bytes(self._buffer[:4], "big")
            self._malformed = not _PRELUDE_BYTES + _CHECKSUM_BYTES <= size <= _LARGEST_FRAME_BYTES
            if self._malformed or len(self._buffer) < size:
                break
            frame = self._take(size)
            passed.append(self._pass(frame, _event_of(frame)))
        return b"".join(passed) + (self.finish() if self._malformed else b"")

    def finish(self) -> bytes:
        self._ended = True
        return self._pass(self._take(len(self._buffer)), {})


def _event_of(frame: bytes) -> dict[str, Any]:
    """Return a frame as an event with a `type`. A frame of InvokeModel wraps an event of the model's own format."""
    end = _PRELUDE_BYTES + int.from_bytes(frame[4:8], "big")
    headers = _frame_headers(frame[_PRELUDE_BYTES:end])
    payload = object_at(parse(frame[end:-_CHECKSUM_BYTES]))
    if headers.get(":message-type") in ("exception", "error"):
        return {"type": "error", "error": {"type": headers.get(":exception-type") or headers.get(":error-code")}}
    if headers.get(":event-type") != "chunk":
        return {**payload, "type": headers.get(":event-type")}
    with suppress(ValueError):
        return object_at(parse(base64.b64decode(text_at(payload, "bytes"))))
    return {}


def _frame_headers(block: bytes) -> dict[str, str]:
    headers = {}
    at = 0
    while at < len(block) and (type_at := at + 1 + block[at]) < len(block):
        name = block[at + 1 : type_at]
        at = type_at + 1
        size = _HEADER_VALUE_BYTES.get(block[type_at])
        if size is None:
            size = int.from_bytes(block[at : at + 2], "big")
            at = at + 2
        headers[name.decode("latin-1")] = block[at : at + size].decode("latin-1")
        at += size
    return headers
