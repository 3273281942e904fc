"""The embeddings of OpenAI, and those of Gemini's API and Vertex."""

from __future__ import annotations

from runstate.llm.formats import gemini
from runstate.llm.formats.base import Conversation, Format, Shape, opaque_blocks
from runstate.llm.formats.conversations import listed
from runstate.llm.formats.fields import Json, count_at, object_at, objects_at, text_at
from runstate.llm.formats.openai_usage import read_outcome
from runstate.llm.usage import Outcome, Usage

_DIMENSIONS = {"text-embedding-3-small": 1536, "text-embedding-ada-002": 1536, "text-embedding-3-large": 3072}
_DIMENSIONS_MAX = 4096  # of the other common models
_DIMENSION_FIELDS = ("dimensions", "output_dimension", "outputDimensionality", "output_dimensionality")


def count_numbers(body: Json) -> int:
    """Return how many numbers all the vectors of a response can have."""
    requests = objects_at(body, "requests")
    inputs = listed(body.get("input")) or requests or objects_at(body, "instances")
    vectors = len(inputs) if inputs and not isinstance(inputs[0], int) else 1  # integers are the tokens of one input
    settings = (body, object_at(body, "parameters"), *requests[:1])
    asked = max(count_at(each, name) for each in settings for name in _DIMENSION_FIELDS)
    return vectors * (asked or _DIMENSIONS.get(text_at(body, "model").rpartition("/")[2], _DIMENSIONS_MAX))


def _describe_openai(body: Json) -> Shape:
    return Shape(output_limit=0, media=opaque_blocks(body.get("input"), body.get("messages"))[0])


def _read_openai(response: Json) -> Outcome | None:
    usage = object_at(response, "usage")
    inputs = max(count_at(usage, name) for name in ("prompt_tokens", "input_tokens", "total_tokens"))
    return read_outcome({**response, "usage": {**usage, "prompt_tokens": inputs}})  # some servers report only a total


def _describe_gemini(body: Json) -> Shape:
    contents = [request.get("content") for request in (body, *objects_at(body, "requests"))]
    instances = objects_at(body, "instances")
    media = [instance[kind] for instance in instances for kind in ("image", "video") if kind in instance]
    return Shape(output_limit=0, media=[*gemini.media_in(contents), *media])


def _read_gemini(response: Json) -> Outcome | None:
    predictions = objects_at(response, "predictions")
    tokens = sum(count_at(prediction, "embeddings", "statistics", "token_count") for prediction in predictions)
    return Outcome(Usage(tokens)) if tokens else gemini.read(response)


OPENAI = Format(_describe_openai, Conversation, _read_openai)
GEMINI = Format(_describe_gemini, Conversation, _read_gemini)
