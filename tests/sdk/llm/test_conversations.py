"""What identifies a turn and where a reply ends, with the values that the TypeScript SDK is tested with."""

import json

import pytest

from runstate.llm.formats import FORMATS
from runstate.llm.formats.base import Conversation
from runstate.llm.readers import reader_for
from tests.sdk.llm import frames
from tests.sdk.support.fixtures import cases

CONVERSATIONS = cases("llm_conversations", "conversations")


def with_one_value_replaced(value, odd):
    yield odd
    if isinstance(value, dict):
        for name, each in value.items():
            yield from ({**value, name: changed} for changed in with_one_value_replaced(each, odd))
    elif isinstance(value, list):
        for at, each in enumerate(value):
            yield from ([*value[:at], changed, *value[at + 1 :]] for changed in with_one_value_replaced(each, odd))


def encoded_events(case):
    if "frames" in case:
        return frames.CONTENT_TYPE, [frames.frame(*each) for each in case["frames"]]
    if "array" in case:
        events = enumerate(case["array"])
        return "application/json", [f"{',' if at else '['}\n{json.dumps(each)}".encode() for at, each in events]
    texts = [each if each == "[DONE]" else json.dumps(each) for each in case["sse"]]
    return "text/event-stream", [f"data: {text}\n\n".encode() for text in texts]


@pytest.mark.parametrize("case", CONVERSATIONS, ids=lambda case: case["name"])
def test_a_request_shows_its_conversation(case):
    expected = Conversation(case["said"] or case["request"], tuple(case["tools"]), case["structured"])
    assert FORMATS[case["api"]].converse(case["request"]) == expected


@pytest.mark.parametrize("odd", [None, True, 7, "text", [], [None, [1]], {}, {"type": {}, "role": []}], ids=repr)
def test_a_value_of_the_wrong_type_still_gives_a_conversation(odd):
    for case in CONVERSATIONS:
        for request in with_one_value_replaced(case["request"], odd):
            found = FORMATS[case["api"]].converse(request)
            assert json.loads(json.dumps(found.said)) == found.said
            assert all(isinstance(name, str) for name in found.tools)


@pytest.mark.parametrize("size", [1, 1000])
@pytest.mark.parametrize("case", cases("llm_conversations", "endings"), ids=lambda case: case["name"])
def test_a_stream_finishes_or_fails_with_the_event_that_says_so(case, size):
    content_type, events = encoded_events(case)
    reader = reader_for(case["api"], content_type, streams=True, hide_usage=False)
    for index, event in enumerate(events):
        for at in range(0, len(event), size):
            reader.feed(event[at : at + size])
        expected = [case[name] is not None and index >= case[name] for name in ("finishedAt", "failedAt")]
        assert [reader.finished, reader.failed] == expected
    reader.feed(b"]" * ("array" in case))
    reader.finish()
    assert [reader.finished, reader.failed, reader.streams] == [*expected, "array" not in case]


@pytest.mark.parametrize(("api", "body", "finished", "failed"), cases("llm_conversations", "bodies"))
def test_a_body_finishes_or_fails_at_its_end(api, body, finished, failed):
    reader = reader_for(api, "application/json", streams=False, hide_usage=False)
    reader.feed(body.encode())
    assert not reader.finished
    reader.finish()
    assert (reader.finished, reader.failed) == (finished, failed)
