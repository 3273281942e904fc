"""One part of a job's stream, which sends only the text that differs from what the stream already has."""

from __future__ import annotations

import io

from runstate._core.runtime import native
from runstate.streams.outbox import STREAM_CHARACTERS_MAX, Outbox, PartId


class Part:
    """It is thread-safe. `stored` is the text that it already has, and `has_ended` whether that is complete."""

    def __init__(self, outbox: Outbox, id: PartId, stored: str = "", *, has_ended: bool = False) -> None:
        self.id = id
        self._outbox = outbox
        self._lock = native.Lock()
        self._text = io.StringIO(stored, newline="")  # its position is the end of what this pass has written
        self._high_surrogate = ""
        self._has_ended = has_ended

    def write(self, text: str) -> None:
        with self._lock:
            if self._high_surrogate or not text.isascii():
                text = self._whole_characters(self._high_surrogate + text)
            position = self._text.tell()
            if position > STREAM_CHARACTERS_MAX:
                return
            stored = self._text.read(len(text))
            if not text.startswith(stored):
                self._text.seek(position)
                self._text.write(text)
                self._replace()
            elif new := text[len(stored) :]:
                self._text.write(new)
                self._has_ended = False
                self._outbox.add(self.id, new)

    def rewind(self) -> None:
        """Begin a new pass, which sends nothing for as long as it repeats the text."""
        with self._lock:
            self._text.seek(0)
            self._high_surrogate = ""

    def end(self) -> bool:
        """Discard the text that this pass has not repeated, and mark the end. Return whether any text is left."""
        with self._lock:
            position = self._text.tell()
            if self._text.read(1):
                self._text.seek(position)
                self._replace()
            if position > 0 and not self._has_ended:
                self._has_ended = True
                self._outbox.add(self.id, "", end=True)
            return position > 0

    def set(self, text: str) -> None:
        """Make this its whole text."""
        self.rewind()
        self.write(text)
        self.end()

    def _replace(self) -> None:
        self._text.truncate()
        self._has_ended = False
        self._outbox.add(self.id, self._text.getvalue(), reset=True)

    def _whole_characters(self, text: str) -> str:
        """A provider can split a surrogate pair between two events, and the cluster accepts only whole characters."""
        self._high_surrogate = text[-1:] if "\ud800" <= text[-1:] <= "\udbff" else ""
        return well_formed(text.removesuffix(self._high_surrogate))


def well_formed(text: str) -> str:
    """Join the surrogate pairs of a text, and replace its other surrogates."""
    return text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
