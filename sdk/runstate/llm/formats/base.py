"""What each API format provides."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

from runstate.llm.formats.fields import Json, at, count_at, text_at
from runstate.llm.formats.rate_limits import failure
from runstate.llm.usage import UNKNOWN, Outcome, PartialUsage

# What becomes of an event. A caller often stops reading at the last output, so that waits for the usage after it.
Role = Literal["pass", "wait", "usage"]

BYTES_PER_TOKEN = 4  # typical; a token is never shorter than one byte

_MEDIA = ("image", "image_url", "input_image", "input_audio", "file", "input_file", "document", "computer_screenshot")
_STORED = ("item_reference", "reasoning", "compaction")
_OPAQUE = _MEDIA + _STORED


@dataclass(frozen=True)
class Shape:
    """What a request's body says about its cost. `Demand` explains the fields that it has too.

    Attributes:
        media: The parts of the body whose size says nothing about their tokens.
        instructed: The provider adds instructions, for tools or structured output.
        continues: The `Usage.reference` of a response whose input and output the provider adds, or "".
    """

    output_limit: int | None
    choices: int = 1
    media: Sequence[Any] = ()
    opaque: bool = False
    instructed: bool = False
    variant: Mapping[str, str] = field(default_factory=dict)
    tools: Sequence[str] = ()
    tool_models: Sequence[str] = ()
    unreported: Sequence[str] = ()
    searches: int = 1
    fallbacks: Sequence[str] = ()
    continues: str = ""


@dataclass(frozen=True)
class Conversation:
    """What identifies a request's turn, even after its instructions, tool results or settings have changed.

    Attributes:
        said: The user's and the assistant's messages, and the IDs of stored ones. Without any, the whole body.
        tools: The sorted names of the tools that are offered. A hosted tool without a name counts by its type.
        structured: The request has an output schema, or asks for JSON.
    """

    said: Json
    tools: tuple[str, ...] = ()
    structured: bool = False


class Stream:
    """Rebuilds from events what `Format.read` needs of a response.

    Attributes:
        outcome: What the call is charged if the stream ends here.
        done: Nothing that follows can change `outcome`.
        finished: A caller may take the reply as whole and stop reading. Its usage may still follow.
        failed: An event has reported an error.
        counts_output: `add` passes all generated text to `_count`. If not, an early end is charged the reservation.
    """

    counts_output = False

    def __init__(self, read: Callable[[Json], Outcome | None]) -> None:
        self.outcome = UNKNOWN
        self.done = self.finished = self.failed = False
        self._read = read
        self._response: dict[str, Any] = {}
        self._generating = self._cut_off = False
        self._output_bytes = 0
        self._choices: dict[int, bool] = {}  # by index, whether it has finished

    def add(self, event: Json) -> Role:
        """Read one event."""
        return "pass"

    def end(self) -> None:
        """Read the `[DONE]` that ends a chat stream."""
        self.done = True
        self._finish()

    @property
    def response_id(self) -> str:
        """The ID of the response, or "" if no event has shown it."""
        return text_at(self._response, "id")

    def partial(self) -> PartialUsage | None:
        """Return what the stream has shown so far, or None if it is complete or its output is not counted."""
        if not self.counts_output or (self.done and not self._cut_off):
            return None
        reported = self._read(self._response)
        return PartialUsage(reported.usage if reported else None, -(-self._output_bytes // BYTES_PER_TOKEN))

    def _count(self, *texts: Any) -> None:
        for text in texts:
            if isinstance(text, str):
                self._output_bytes += len(text.encode(errors="surrogatepass"))

    def _accept(self) -> None:
        self.outcome = self._read(self._response) or self.outcome

    def _finish(self) -> None:
        self.finished |= not self.failed

    def _choices_finished(self, choices: Sequence[Json], reason: str) -> bool:
        """Read an event's choices, and return whether all that the stream has shown have their field `reason`."""
        for choice in choices:
            index = count_at(choice, "index")
            self._choices[index] = self._choices.get(index) or bool(choice.get(reason))
        return bool(self._choices) and all(self._choices.values())

    def _fail(self, error: Any) -> None:
        """End the stream with an error. After output, that is an early end."""
        self.done = self.failed = self._cut_off = True
        if not self._generating:
            self.outcome = failure(error)
            self._accept()


@dataclass(frozen=True)
class Format:
    """One API format.

    Attributes:
        describe: Reads a request's body.
        converse: Returns a request's conversation. It accepts any JSON.
        read: Returns the outcome of a whole response, or None if it reports no usage or is still running.
        stream: Reads a streamed response.
        retrieval: Matches the end of a path that retrieves or cancels a background response. Its group is the ID.
    """

    describe: Callable[[Json], Shape]
    converse: Callable[[Json], Conversation]
    read: Callable[[Json], Outcome | None]
    stream: type[Stream] = Stream
    retrieval: re.Pattern[str] | None = None


def price_variant(*objects: Json) -> dict[str, str]:
    """Return the fields of a request or response that can select other prices."""
    names = ("service_tier", "speed", "inference_geo")
    return {name: text_at(each, name).lower() for each in objects for name in names if text_at(each, name)}


def opaque_blocks(*contents: Any) -> tuple[list[Json], bool]:
    """Return the media in OpenAI's or Anthropic's content blocks, and whether any block refers to stored context."""
    blocks = list(_opaque_blocks(list(contents)))
    return [block for block in blocks if block["type"] in _MEDIA], any(block["type"] in _STORED for block in blocks)


def _opaque_blocks(value: Any) -> Iterator[Json]:
    if isinstance(value, list):
        for item in value:
            if isinstance(item, (list, dict)):
                yield from _opaque_blocks(item)
    elif isinstance(value, dict):
        if "source" in value and at(value, "source", "type") in ("text", "content"):
            yield from _opaque_blocks(at(value, "source", "content"))
        elif value.get("type") in _OPAQUE:
            yield value
        elif not isinstance(value.get("content"), str) or "output" in value:  # most messages are only text
            yield from _opaque_blocks([value.get("content"), value.get("output")])
