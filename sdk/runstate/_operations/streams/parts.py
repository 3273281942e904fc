"""Keep the parts of a job's stream in step with its history, through replays, failures and retries.

The record of a model call names its part, and any other model part is reset. A part of the program's own belongs to a
routine, and is compared with what is stored whenever that routine runs again.
"""

from __future__ import annotations

import io
import secrets
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import Any

from runstate import _native
from runstate._operations.streams.outbox import STREAM_CHARACTERS_MAX, Outbox, PartId


class Part:
    """Passes on the text that differs from what its part already has. It is thread-safe."""

    def __init__(self, outbox: Outbox, id: PartId, stored: str = "") -> None:
        self.id = id
        self._outbox = outbox
        self._lock = _native.Lock()
        self._text = io.StringIO(stored, newline="")  # its position is the end of what this pass has written
        self._high_surrogate = ""

    def write(self, text: str) -> None:
        with self._lock:
            text = self._well_formed(self._high_surrogate + text)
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
                self._outbox.add(self.id, new)

    def rewind(self) -> None:
        """Begin a new pass, which sends nothing for as long as it repeats the text."""
        with self._lock:
            self._text.seek(0)
            self._high_surrogate = ""

    def end(self) -> bool:
        """Discard the text that this pass has not repeated. Return whether any is left."""
        with self._lock:
            position = self._text.tell()
            if self._text.read(1):
                self._text.seek(position)
                self._replace()
            return position > 0

    def clear(self) -> None:
        self.rewind()
        self.end()

    def _replace(self) -> None:
        self._text.truncate()
        self._outbox.add(self.id, self._text.getvalue(), reset=True)

    def _well_formed(self, text: str) -> str:
        """A provider can split a surrogate pair between two events, and the cluster accepts only whole characters."""
        self._high_surrogate = text[-1:] if "\ud800" <= text[-1:] <= "\udbff" else ""
        text = text.removesuffix(self._high_surrogate)
        return text if text.isascii() else text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")


class JobStream:
    """The parts of one delivery. Hold the lock of the history's store to call its methods.

    A call that the program has cut off keeps its text only while it is the job's latest. That serves a Stop button,
    but does not leave the call of a timeout beside its repetition.
    """

    def __init__(self, outbox: Outbox) -> None:
        self.outbox = outbox
        self._named: defaultdict[int, dict[tuple[str, int], Part]] = defaultdict(dict)  # by routine, name and count
        self._latest: Part | None = None  # of the model call that began last
        self._cut_off: list[Part] = []

    def resume(
        self, pieces: Iterable[Mapping[str, Any]], recorded: Mapping[str, bool], routines: Collection[int]
    ) -> None:
        """Take over the job's stored pieces. Reset the parts that belong to no record or routine.

        `recorded` has the keys that records name, and for each whether the program has cut its call off.
        """
        texts: dict[PartId, list[str]] = {}
        for piece in pieces:
            if piece["kind"] in ("model", "text"):
                part = PartId(piece["part"].removeprefix(f"{piece['jobId']}."), piece.get("name"))
                if piece["reset"] or part not in texts:
                    texts[part] = []
                texts[part].append(piece["text"])
        for part, added in texts.items():
            text = "".join(added)
            is_kept = part.key in recorded
            if part.name is not None:
                routine, count, _ = part.key.split(".", 2)
                if is_kept := int(routine) in routines:
                    self._named[int(routine)][part.name, int(count)] = Part(self.outbox, part, text)
            elif recorded.get(part.key):
                self._cut_off.append(Part(self.outbox, part, text))
            if text and not is_kept:
                self.outbox.add(part, "", reset=True)

    def model_part(self) -> Part:
        """Return the part of a live model call. Its key is random, so that no earlier record can name it."""
        return Part(self.outbox, PartId(secrets.token_hex(6)))

    def begin_call(self, part: Part) -> None:
        """Note that a model call is being sent."""
        self._latest = part
        while self._cut_off:
            self._cut_off.pop().clear()

    def keep_cut_off(self, part: Part) -> bool:
        """Return whether a call that the program has cut off keeps its text for now."""
        if part is self._latest:
            self._cut_off.append(part)
        return part is self._latest

    def reset_model_part(self, key: str) -> None:
        self.outbox.add(PartId(key), "", reset=True)

    def named_part(self, routine: int, name: str, count: int) -> Part:
        """Return the part of the `count`th block with this name in a routine."""
        parts = self._named[routine]
        if (name, count) not in parts:
            parts[name, count] = Part(self.outbox, PartId(f"{routine}.{count}.{name}", name))
        parts[name, count].rewind()
        return parts[name, count]

    def end_routine(self, routine: int, counts: Counter[str]) -> None:
        """Reset the text that only an earlier pass through a routine has written. `counts` are those of this pass."""
        for (name, count), part in self._named.get(routine, {}).items():
            if count > counts[name]:
                part.rewind()
            part.end()
