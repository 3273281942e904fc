"""A request that repeats earlier messages is read as if it were the first."""

import json
import random

import pytest

from runstate._core.identity.keys import hash_args
from runstate.llm.adapters.recording.recorded_form import EarlierRequests, identify
from runstate.llm.formats import items
from runstate.llm.formats.embeddings import count_numbers
from runstate.llm.formats.fields import object_at, parse
from runstate.llm.formats.items import RequestParser
from tests.sdk.support.fixtures import cases

FIELDS = {"chat": "messages", "messages": "messages", "responses": "input", "gemini": "contents"}
SCALARS = [1, True, 1.0, 12, 0, False, None, "é\ud800", "},{", 2**60, 1e-7, "😀"]
STYLES = [{}, {"separators": (",", ":")}, {"indent": 1}]


def message(rng):
    value = rng.choice(SCALARS)
    call = {"type": "tool_use", "name": "f", "input": {"é": value}}
    role = rng.choice(["user", "assistant", "tool"])
    return rng.choice([value, {"role": role, "content": [call]}, {"role": role, "parts": [{"text": value}]}])


@pytest.mark.parametrize("seed", range(10))
def test_conversations_that_grow_shrink_and_change_keep_their_hashes(seed):
    rng = random.Random(seed)
    earlier = EarlierRequests()
    style = rng.choice(STYLES)
    messages = []
    for api in [api for api in FIELDS for _ in range(10)]:
        messages = [*messages[rng.choice([0, 0, 0, 1]) : rng.choice([99, 99, -1])], message(rng), message(rng)]
        if rng.random() < 0.3:
            messages[rng.randrange(len(messages))] = message(rng)
        content = json.dumps({"model": "m", FIELDS[api]: messages, "😀": [], "\uff5e": 1}, **style).encode()
        body = earlier.parser.parse(content)
        assert json.dumps(body, **style).encode() == content
        identity = identify(api, "/", body, earlier)
        assert identity == identify(api, "/", json.loads(content))
        assert identity.request == hash_args(["/", json.loads(content)])


def test_a_damaged_request_is_read_like_any_other_json():
    content = b' {"a": [{"b": 1}, {"b": 2} ,3], "c": [], "a": [ {"b": 1}, {"b": 2}]}\n'
    parser = RequestParser()
    variants = [content, b"{}", b"[]", b"{1: 2}", b"\xef\xbb\xbf" + content, content.decode().encode("utf-16")]
    for at in range(len(content)):
        variants += [content[:at] + mark + content[at + 1 :] for mark in (b"", b",", b"]", b"}", b"\xff")]
    for variant in variants:
        assert parser.parse(variant) == object_at(parse(variant)), variant


def test_old_messages_are_forgotten():
    parser = RequestParser()

    def read(number):
        return parser.parse(json.dumps({"messages": [{"content": f"{number:1000}"}]}).encode())["messages"][0]

    first = read(0)
    assert read(1) is not first is read(0)
    for number in range(2 * items.REQUESTS_KEPT):
        read(number)
    assert read(0) is not first


@pytest.mark.parametrize(("body", "numbers"), cases("llm_conversations", "vectors"))
def test_a_request_for_embeddings_shows_the_size_of_its_vectors(body, numbers):
    assert count_numbers(body) == numbers


@pytest.mark.parametrize("depth", [896, 899, 2000])
def test_tool_arguments_that_are_too_deep_for_a_hash_stay_text(depth):
    arguments = "[" * depth + "1" + "]" * depth
    call = {"function": {"name": "save", "arguments": arguments}}
    identity = identify("chat", "/v1/chat/completions", {"messages": [{"role": "assistant", "tool_calls": [call]}]})
    assert identity.conversation.said["messages"][0]["content"] == [{"tool": "save", "arguments": arguments}]
