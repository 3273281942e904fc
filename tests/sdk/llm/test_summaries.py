"""What a response says, with the values that the TypeScript SDK is tested with."""

import codecs
import json
from unittest.mock import Mock

import pytest

from runstate.llm.formats import FORMATS
from runstate.llm.formats.summaries import Summary
from runstate.llm.readers import reader_for
from runstate.streams.outbox import PartId
from runstate.streams.parts import Part
from tests.sdk.llm.test_conversations import encoded_events, with_one_value_replaced
from tests.sdk.support.fixtures import cases

SUMMARIES = cases("content", "summaries")


def summarize(api, *events):
    summary = Summary(api)
    for event in events:
        summary.add(event)
    return summary.stored()


@pytest.mark.parametrize("has_bom", [False, True], ids=["plain", "after a split byte order mark"])
@pytest.mark.parametrize("case", SUMMARIES, ids=lambda case: case["name"])
def test_a_response_shows_its_text_and_tool_calls(case, has_bom):
    outbox = Mock()
    is_whole, summary = "json" in case, Summary(case["api"], Part(outbox, PartId("call")))
    content_type, chunks = (
        ("application/json", [json.dumps(case["json"]).encode()]) if is_whole else encoded_events(case)
    )
    reader = reader_for(case["api"], content_type, streams=not is_whole, hide_usage=False)
    reader.on_event = summary.add
    start = [codecs.BOM_UTF8[:1], codecs.BOM_UTF8[1:]] if has_bom and "frames" not in case else []
    for chunk in [*start, *chunks, b"]" * ("array" in case)]:
        reader.feed(chunk)
    reader.finish()
    assert summary.stored() == case["summary"]
    text = "" if "embed" in case["api"] else (case["summary"] or {}).get("text", "")
    first_choice = text.partition("\n\n")[0]
    assert "".join(call.args[1] for call in outbox.add.call_args_list) == first_choice
    assert not any(call.kwargs for call in outbox.add.call_args_list), "no text is reset"


def test_every_recorded_format_has_a_case_with_and_without_streaming():
    recorded = set(FORMATS) - {"images", "audio"}
    assert {case["api"] for case in SUMMARIES if "json" in case} == recorded
    assert {case["api"] for case in SUMMARIES if "json" not in case} == {api for api in recorded if "embed" not in api}


@pytest.mark.parametrize("odd", [None, True, 7, "text", [], [None, [1]], {}, {"type": {}, "index": []}], ids=repr)
def test_a_value_of_the_wrong_type_still_gives_a_summary(odd):
    for case in SUMMARIES:
        for events in with_one_value_replaced(case.get("sse") or case.get("array") or [case.get("json")], odd):
            given = [event for event in events if isinstance(event, dict)] if isinstance(events, list) else []
            stored = summarize(case["api"], *given) or {"text": "", "calls": []}
            texts = [stored["text"], *(call[field] for call in stored["calls"] for field in ("name", "arguments"))]
            assert all(isinstance(text, str) for text in texts)


def test_a_long_reply_is_shortened_and_says_so():
    text, call = {"type": "text", "text": "😀" * 4_000}, {"type": "tool_use", "name": "save", "input": "x" * 2_000}
    assert "shortened" not in summarize("messages", {"content": [text, *[call] * 32]})
    for content, expected in (
        ([text, text], {"text": f"{text['text']}…", "calls": []}),
        ([call | {"input": "x" * 2_001}], {"text": "", "calls": [{"name": "save", "arguments": f"{call['input']}…"}]}),
        ([call] * 33, {"text": "", "calls": [{"name": "save", "arguments": call["input"]}] * 32}),
    ):
        assert summarize("messages", {"content": content}) == expected | {"shortened": True}
