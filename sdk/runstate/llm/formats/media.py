"""OpenAI's images, transcriptions and speech. Their requests can be forms, and durable jobs do not record them."""

from __future__ import annotations

import math
import re
from dataclasses import dataclass

from runstate.llm.formats.base import Conversation, Format, Role, Shape, Stream
from runstate.llm.formats.fields import Json, count_at, object_at, objects_at, parse, text_at
from runstate.llm.formats.openai_usage import read_outcome
from runstate.llm.usage import Api, Outcome, Usage

# These bounds are generous, because a response shows its usage only afterwards.
_IMAGE_TOKENS = {"low": 2048, "medium": 8192, "xhigh": 65_536, "max": 65_536}  # of one picture, by its quality
_OTHER_IMAGE_TOKENS = 32_768
_INPUT_IMAGE_TOKENS = 8192
_BYTES_PER_SECOND = 750  # Opus at its lowest rate
_HEARD_TOKENS_PER_SECOND = 20
_WRITTEN_TOKENS_PER_SECOND = 10
_SPOKEN_TOKENS_PER_BYTE = 8

_PATH = re.compile(r"/(images/(?:generations|edits)|audio/(?:transcriptions|translations|speech))/?$")
_BOUNDARY = re.compile(r'boundary="?([^";]+)')
_FIELD = re.compile(rb'; *name="([^"]*)"')


@dataclass(frozen=True)
class MediaRequest:
    """A request whose cost the meter can learn.

    Attributes:
        fields: Its JSON body, or the fields of its form that are not files.
        ceiling: The most that it can use.
        is_exact: It uses exactly that, and its response reports nothing.
    """

    api: Api
    fields: Json
    ceiling: Usage
    is_exact: bool = False


def is_media_path(path: str) -> bool:
    """Return whether `read_request` needs the body of a POST."""
    return _PATH.search(path) is not None


def read_request(path: str, content: bytes, content_type: str, deployment: str | None) -> MediaRequest | None:
    """Return a request, or None if neither it nor its response would show what it has used."""
    boundary = _BOUNDARY.search(content_type)
    fields, files = _read_form(content, boundary[1].encode()) if boundary else (object_at(parse(content)), [])
    model = deployment or text_at(fields, "model")
    if not model or model.startswith("dall-e"):
        return None
    kind = path.rstrip("/").rpartition("/")[2]
    if kind == "speech":
        return _speech(fields, model)
    if kind in ("generations", "edits"):
        return _images(fields, len(files) + len(objects_at(fields, "images")) + ("mask" in fields))
    measured = ("verbose_json",) if kind == "translations" else ("", "json", "verbose_json", "diarized_json")
    return _transcription(fields, sum(files)) if files and text_at(fields, "response_format") in measured else None


def _read_form(content: bytes, boundary: bytes) -> tuple[Json, list[int]]:
    """Return the fields of a multipart form, and the sizes of its files."""
    fields = {}
    files = []
    for part in content.split(b"--" + boundary)[1:-1]:
        headers, _, value = part.removesuffix(b"\r\n").partition(b"\r\n\r\n")
        if b"filename=" in headers:
            files.append(len(value))
        elif name := _FIELD.search(headers):
            fields[name[1].decode(errors="replace")] = value.decode(errors="replace")
    return fields, files


def _bytes_of(fields: Json, *names: str) -> int:
    return sum(len(text_at(fields, name).encode(errors="surrogatepass")) for name in names)


def _images(fields: Json, inputs: int) -> MediaRequest | None:
    number = str(fields.get("n"))
    count = int(number) if number.isdecimal() else 1
    if fields.get("output_format") == "svg" or (count > 1 and fields.get("stream") in (True, "true")):
        return None  # a second model writes an SVG, and no event has the total of several pictures
    made = count * _IMAGE_TOKENS.get(text_at(fields, "quality"), _OTHER_IMAGE_TOKENS)
    given = inputs * _INPUT_IMAGE_TOKENS
    ceiling = Usage(_bytes_of(fields, "prompt") + given, made, input_image_tokens=given, output_image_tokens=made)
    return MediaRequest("images", fields, ceiling)


def _transcription(fields: Json, size: int) -> MediaRequest:
    """A model is billed either by the second or by the token, and has no price for the other."""
    seconds = size // _BYTES_PER_SECOND + 1
    heard = seconds * _HEARD_TOKENS_PER_SECOND
    inputs = heard + _bytes_of(fields, "prompt")
    ceiling = Usage(inputs, seconds * _WRITTEN_TOKENS_PER_SECOND, input_audio_tokens=heard, audio_seconds=seconds)
    return MediaRequest("audio", fields, ceiling)


def _speech(fields: Json, model: str) -> MediaRequest | None:
    if model.startswith("tts-1"):
        return MediaRequest("audio", fields, Usage(input_characters=len(text_at(fields, "input"))), is_exact=True)
    if fields.get("stream_format") != "sse":
        return None
    spoken = _bytes_of(fields, "input") * _SPOKEN_TOKENS_PER_BYTE
    return MediaRequest("audio", fields, Usage(_bytes_of(fields, "input", "instructions"), spoken))


def _read_images(response: Json) -> Outcome | None:
    """Older models do not say that their output tokens are pictures."""
    usage = object_at(response, "usage")
    details = usage.get("output_tokens_details") or {"image_tokens": count_at(usage, "output_tokens")}
    return read_outcome({**response, "usage": {**usage, "output_tokens_details": details}})


def _read_audio(response: Json) -> Outcome | None:
    usage = dict(object_at(response, "usage"))
    durations = (usage.get("seconds"), usage.get("prompt_audio_seconds"), response.get("duration"))
    seconds = next((each for each in durations if isinstance(each, (int, float)) and 0 < each < math.inf), 0)
    if seconds and usage.get("type") != "tokens":
        return Outcome(Usage(audio_seconds=math.ceil(seconds)))
    usage["input_tokens_details"] = usage.pop("input_token_details", None)
    return read_outcome({"usage": usage})


class _Events(Stream):
    """The last event has the usage."""

    def add(self, event: Json) -> Role:
        if not self.done and (outcome := self._read(event)):
            self.outcome = outcome
            self.done = True
        return "pass"


def _describe(_: Json) -> Shape:
    return Shape(output_limit=0)


IMAGES = Format(_describe, Conversation, _read_images, _Events)
AUDIO = Format(_describe, Conversation, _read_audio, _Events)
