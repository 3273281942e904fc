"""The inputs of the Python programs, and their mock provider. Nothing repeats, so that no cache can answer."""

import json
import random
from datetime import UTC, datetime
from itertools import count
from typing import Any

import httpx2
import pydantic

import runstate

URL = "https://provider.invalid/v1/chat/completions"  # the mock is the client's transport
PRICES = {"mock": {"input": "1", "output": "1"}}
TOOL_RESULT_WORDS = 70  # 500 turns then end with a request of about 400 kB

_WORDS = [f"{stem}{number}" for stem in ("word", "tide", "größe", "river") for number in range(500)]
_USAGE = {"prompt_tokens": 99, "completion_tokens": 20}
_random = random.Random(1)
_numbers = count()

type Record = dict[str, Any]


class Row(pydantic.BaseModel):
    id: int
    title: str
    score: float
    tags: list[str]
    at: datetime


class Report(pydantic.BaseModel):
    name: str
    rows: list[Row]


def name() -> str:
    return f"name-{next(_numbers)}"


def text(words: int) -> str:
    return " ".join(_random.choices(_WORDS, k=words))


def record() -> Record:
    """Return about 100 bytes of JSON."""
    return {"id": next(_numbers), "title": text(3), "score": _random.randrange(999) / 8, "tags": ["a", "b"]}


def records(size: int) -> list[Record]:
    return [record() for _ in range(size)]


def reports(size: int) -> list[Report]:
    """Return five models, which have 56 kB each with 500 rows."""
    rows = [Row(**each, at=datetime(2026, 1, 1, tzinfo=UTC)) for each in records(size)]
    return [Report(name=name(), rows=rows) for _ in range(5)]


def meter() -> runstate.llm.Meter:
    return runstate.llm.Meter(name(), budget="100000", prices=PRICES)


def request(messages: list[Record], **options: object) -> Record:
    return {"model": "mock", "max_tokens": 100, "messages": messages, **options}


def completion() -> Record:
    """Return a reply that calls a tool."""
    call = {"id": name(), "type": "function", "function": {"name": "search", "arguments": json.dumps({"q": text(1)})}}
    message = {"role": "assistant", "content": "Let me look.", "tool_calls": [call]}
    return {"model": "mock", "choices": [{"message": message, "finish_reason": "tool_calls"}], "usage": _USAGE}


def tool_turn(message: Record, result: str) -> list[Record]:
    return [message, {"role": "tool", "tool_call_id": message["tool_calls"][0]["id"], "content": result}]


def provider() -> httpx2.MockTransport:
    return httpx2.MockTransport(lambda _: httpx2.Response(200, json=completion()))


def streaming_provider(tokens: int) -> httpx2.MockTransport:
    """Return a provider that streams this many words, and then calls a tool."""

    def respond(_: httpx2.Request) -> httpx2.Response:
        (call,) = completion()["choices"][0]["message"]["tool_calls"]
        deltas = [*({"content": f"{text(1)} "} for _ in range(tokens)), {"tool_calls": [{"index": 0, **call}]}]
        chunks: list[Record] = [{"choices": [{"index": 0, "delta": delta}]} for delta in deltas]
        chunks.append({"choices": [{"index": 0, "delta": {}, "finish_reason": "tool_calls"}], "usage": _USAGE})
        events = [*(f"data: {json.dumps({'model': 'mock', **chunk})}\n\n" for chunk in chunks), "data: [DONE]\n\n"]
        return httpx2.Response(200, stream=_Events(events), headers={"content-type": "text/event-stream"})

    return httpx2.MockTransport(respond)


class _Events(httpx2.SyncByteStream, httpx2.AsyncByteStream):
    def __init__(self, events: list[str]) -> None:
        self._events = events

    def __iter__(self) -> Any:
        return map(str.encode, self._events)

    async def __aiter__(self) -> Any:
        for event in self:
            yield event
