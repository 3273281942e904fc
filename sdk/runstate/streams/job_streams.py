"""Keep the parts of a job's stream in step with its history, through replays, failures and retries.

The record of a model call names its parts, and those of any other call are reset. A part of the program's own belongs
to a routine, and is compared with what is stored whenever that routine runs again.
"""

from __future__ import annotations

import secrets
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

from runstate._core.identity.keys import hash_args
from runstate.streams.choices import Choice
from runstate.streams.outbox import Outbox, PartId
from runstate.streams.parts import CallParts, Part, ShownTool, short_name


class JobStream:
    """The parts of one delivery. Hold the lock of the history's store to call its methods.

    A call that the program has cut off keeps its text only while it is the job's latest. That serves a Stop button,
    but does not leave the call of a timeout beside its repetition.
    """

    def __init__(self, outbox: Outbox, choice: Choice) -> None:
        self.outbox = outbox
        self.choice = choice
        self.shows_every_call = False  # even those that ask for no stream, if the job has begun that way
        self._named: defaultdict[int, dict[tuple[str, int], Part]] = defaultdict(dict)  # by routine, name and count
        self._calls: dict[str, CallParts] = {}  # those that records name, by their keys
        self._latest: CallParts | None = None  # of the model call that began last
        self._cut_off: list[CallParts] = []

    def resume(
        self, pieces: Iterable[Mapping[str, Any]], recorded: Mapping[str, bool], routines: Collection[int]
    ) -> None:
        """Take over the job's stored pieces. Reset the parts that belong to no record or routine.

        `recorded` has the keys that records name, and for each whether the program has cut its call off.
        """
        unowned = []
        for part, text in self._stored_parts(pieces):
            owner, _, rest = part.id.key.partition(".")
            if part.id.kind == "text" and int(owner) in routines:
                count, _, name = rest.partition(".")
                self._named[int(owner)][name, int(count)] = part
            elif part.id.kind != "text" and owner in recorded:
                self._calls.setdefault(owner, CallParts(self.outbox, PartId(owner))).restore(part, text)
            else:
                unowned.append(part)
        for part in reversed(unowned):  # as in `CallParts.clear`
            part.set("")
        self._cut_off = [call for key, call in self._calls.items() if recorded[key]]

    def _stored_parts(self, pieces: Iterable[Mapping[str, Any]]) -> Iterator[tuple[Part, str]]:
        """Yield each part of the worker's that has text, with that text."""
        current: dict[str, list[Mapping[str, Any]]] = {}
        for piece in pieces:
            if piece["kind"] not in ("question", "incomplete"):
                if piece["reset"] or piece["part"] not in current:
                    current[piece["part"]] = []
                current[piece["part"]].append(piece)
        for added in current.values():
            if text := "".join(piece["text"] for piece in added):
                yield Part(self.outbox, _id_of(added[0]), text, has_ended="end" in added[-1]), text

    def new_call(self, step: str, step_number: int) -> CallParts:
        """Return the parts of a live model call. Their key is random, so that no earlier record can name it."""
        id = PartId(secrets.token_hex(6))
        if step:
            id = id._replace(step=short_name(step), step_number=step_number)
        return CallParts(self.outbox, id)

    def begin_call(self, call: CallParts) -> None:
        """Note that a model call is being sent."""
        self._latest = call
        while self._cut_off:
            self._cut_off.pop().clear()

    def keep_cut_off(self, call: CallParts) -> bool:
        """Return whether a call that the program has cut off keeps its text for now."""
        if call is self._latest:
            self._cut_off.append(call)
        return call is self._latest

    def end_call(self, call: CallParts) -> bool:
        """Return whether a call has any text, so that its record must name it."""
        if has_text := call.end():
            self._calls[call.id.key] = call
        return has_text

    def reset_call(self, key: str) -> None:
        """Reset the parts of a call whose record was discarded."""
        if (call := self._calls.pop(key, None)) is not None:
            call.clear()

    def tools(self) -> list[ShownTool]:
        """Return the tool calls that the stream shows, oldest first."""
        return [tool for call in self._calls.values() for tool in call.tools.values()]

    def named_part(self, routine: int, name: str, count: int) -> Part:
        """Return the part of the `count`th block with this name in a routine."""
        parts = self._named[routine]
        if (name, count) not in parts:
            parts[name, count] = Part(self.outbox, PartId(f"{routine}.{count}.{name}", "text", name))
        parts[name, count].rewind()
        return parts[name, count]

    def end_routine(self, routine: int, counts: Counter[str]) -> None:
        """Reset the text that only an earlier pass through a routine has written. `counts` are those of this pass."""
        for (name, count), part in self._named.get(routine, {}).items():
            if count > counts[name]:
                part.rewind()
            part.end()


def hash_text(text: str) -> str:
    """Whitespace does not count, because frameworks strip a response, and join its blocks in their own ways."""
    return hash_args(["".join(text.split())])


def _id_of(piece: Mapping[str, Any]) -> PartId:
    prefix = f"{piece['jobId']}."
    step_number = int(piece["stepId"].removeprefix(prefix)) if "stepId" in piece else None
    return PartId(piece["part"].removeprefix(prefix), piece["kind"], piece.get("name"), piece.get("step"), step_number)
