"""A stream has what its program has chosen, and nothing else."""

import json
import os
import subprocess
import sys
import threading
from contextlib import suppress
from types import SimpleNamespace

import httpx2
import pytest

import runstate
from chaos.harness.waiting import HANG_SECONDS
from runstate import ConfigError, RetryLater, step
from runstate._core.runtime.loop import run_sync
from runstate.llm.adapters.recording.streamed_call import StreamedCall
from runstate.streams.choices import parse_choice
from runstate.streams.job_streams import JobStream
from runstate.streams.parts import VALUE_CHARACTERS
from runstate.testing import server
from tests.earlier_build import baseline_tree
from tests.sdk.durable.model_calls.test_model_calls import REQUEST, STREAMED, URL, USAGE, stream_of
from tests.sdk.durable.scene import define, wait_for
from tests.sdk.streams.chat import CUT, Chat, page_of
from tests.sdk.support.fixtures import cases
from tests.sdk.support.workers import serving

EVERYTHING = {"reasoning": True, "tools": True}
CHOSEN = {"reasoning": True, "tools": ["refund", "web_search_call"]}


def parts_after(choice, api, events, request, asks_for_stream=True):
    """Return the kind, name and text of each part, after a response and the request that follows it."""
    parts = {}

    def add(part, text, reset=False, end=False):
        parts[part] = ("" if reset else parts.get(part, "")) + text

    stream = JobStream(SimpleNamespace(add=add, has_details=True), parse_choice(choice))
    routine = SimpleNamespace(
        name="", number=0, execution=SimpleNamespace(store=SimpleNamespace(lock=threading.Lock()))
    )
    call = StreamedCall(routine, stream, api, asks_for_stream=asks_for_stream)
    for event in events:
        call.on_event(event)
    key = call.end(failed=False, is_cut_off=False) or "none"
    StreamedCall(routine, stream, api, asks_for_stream=asks_for_stream).begin(request)
    return [[part.kind, part.name, text.replace(key, "KEY")] for part, text in parts.items()]


@pytest.mark.parametrize("case", cases("stream_content", "calls"), ids=lambda case: case["name"])
def test_formats(case):
    given = case["api"], case["events"], case["next"]
    assert parts_after(CHOSEN, *given) == case["parts"]
    assert parts_after(True, *given) == [part for part in case["parts"] if part[0] == "model"]
    assert parts_after({"text": False}, *given) == []
    named_tools = [part[:2] for part in case["parts"] if part[0] in ("tool", "tool-result")]
    assert [part[:2] for part in parts_after(CHOSEN, *given, asks_for_stream=False)] == named_tools
    all_tools = [part[:2] for part in parts_after(EVERYTHING, *given) if part[0] in ("tool", "tool-result")]
    assert [part[:2] for part in parts_after(EVERYTHING, *given, asks_for_stream=False)] == all_tools


def test_large_arguments_and_results_are_shortened_and_marked():
    long = "\x00" * 100_000
    call = {"id": "c1", "function": {"name": "refund", "arguments": long}}
    request = {"messages": [{"role": "tool", "tool_call_id": "c1", "content": long}]}
    parts = parts_after(CHOSEN, "chat", [{"choices": [{"message": {"tool_calls": [call]}}]}], request)
    kept = long[:VALUE_CHARACTERS]
    assert [json.loads(text) for _, _, text in parts] == [
        {"id": "c1", "arguments": kept, "shortened": True},
        {"id": "c1", "result": kept, "shortened": True},
    ]


@pytest.mark.parametrize("case", cases("stream_content", "built_in_tools"), ids=lambda case: case["name"])
def test_built_in_tools(case):
    request = {"input": [case["call"], case["output"]]}
    parts = parts_after(EVERYTHING, "responses", [{"output": [case["call"]]}], request)
    assert [json.loads(text) for _, _, text in parts] == [{"id": "c", "arguments": case["arguments"]}, case["result"]]


def test_shortened_json_keeps_its_fields_and_its_first_rows():
    given = {"content": "x" * 9_000, "path": "report.md", "id": 2**63 - 1}
    rows = [{"id": number, "city": "Oslo"} for number in range(5_000)]
    call = {"id": "c1", "function": {"name": "refund", "arguments": json.dumps(given)}}
    request = {"messages": [{"role": "tool", "tool_call_id": "c1", "content": json.dumps(rows)}]}
    parts = parts_after(CHOSEN, "chat", [{"choices": [{"message": {"tool_calls": [call]}}]}], request)
    tool, result = (json.loads(text) for _, _, text in parts)
    assert json.loads(tool["arguments"]) == {**given, "content": "x" * 7_942}
    assert json.loads(result["result"]) == rows[:324]
    assert tool["shortened"] is result["shortened"] is True


@pytest.mark.parametrize("case", cases("stream_content", "spellings"), ids=lambda case: case["name"])
def test_spellings(case):
    error = parse_choice({"tools": case["chosen"]}).find_misspelling(case["offered"])
    assert (error is not None) == case["refused"]


# ---------------------------------------------------------------------- in a job


def calls(*names):
    return [{"id": name, "function": {"name": name, "arguments": f'"{name} arguments"'}} for name in names]


def respond(request):
    body = json.loads(request.content)
    reply = {"choices": [{"delta" if body.get("stream") else "message": body["reply"], "finish_reason": "stop"}]}
    reply["usage"] = USAGE
    if body.get("stream"):
        return stream_of(f"data: {json.dumps(reply)}\n\n".encode(), b"data: [DONE]\n\n")
    return httpx2.Response(200, json=reply)


class Support(Chat):
    """The provider replies with the message that the program passes to `reply_with`."""

    def __init__(self, client, name, blocking=False):
        super().__init__(client, name, blocking)
        self.connect(respond, rpm=100_000)

    async def reply_with(self, *, after=(), request=STREAMED, **message):
        results = [{"role": "tool", "tool_call_id": name, "content": text} for name, text in after]
        asked = [{"role": "assistant", "tool_calls": calls(*(name for name, _ in after))}]
        async for _ in self.chunks(URL, {**request, "messages": [*asked, *results], "reply": message}):
            pass

    def run(self, program, **options):
        job = self.start(program, **options)
        with serving(self.client):
            job.result(HANG_SECONDS)
        return job


def all_bytes(job):
    """Return what every kind of reader can get, and what the cluster has in the job's stream."""
    request = {"threadId": "t", "runId": "r", "messages": []}
    formats = [{**EVERYTHING, "ends": True}, {"format": "ai-sdk"}, {"format": "ag-ui", "request": request}]
    position = {"taskId": job.id, "include": ["reasoning", "tools", "ends", "status"]}
    stored = run_sync(job._space.request("POST", "/streams/read", {"streams": [position]})).body
    sent = b"".join(chunk for each in formats for chunk in runstate.sse(job, status=True, **each))
    return sent.decode() + str(stored)


def shown(job):
    return page_of(job.stream(**EVERYTHING))


@pytest.mark.parametrize("blocking", [False, True])
def test_tools_appear_once_through_wakes_and_only_for_readers_that_ask(client, name, blocking):
    async def program():
        await chat.reply_with(reasoning="Hm", content="Wait.", tool_calls=calls("refund", "PRIVATE"))
        if chat.passes == 1:
            raise RetryLater(0)
        await chat.reply_with(after=[("refund", "done"), ("PRIVATE", "PRIVATE")], content="Done.")
        if chat.passes == 2:
            raise RetryLater(0)

    chat = Support(client, name, blocking)
    job = chat.run(program, stream=CHOSEN)
    pieces = list(job.stream(**EVERYTHING, ends=True))
    assert [(each.kind, each.name, each.data or each.text) for each in pieces if each.text] == [
        ("reasoning", None, "Hm"),
        ("model", None, "Wait."),
        ("tool", "refund", {"id": "refund", "arguments": '"refund arguments"'}),
        ("tool-result", "refund", {"id": "refund", "result": "done"}),
        ("model", None, "Done."),
    ]
    assert (sum(each.end is True for each in pieces), any(each.reset for each in pieces)) == (5, False)
    assert [(each.kind, each.end) for each in job.stream()] == [("model", None)] * 2
    assert "PRIVATE" not in all_bytes(job)


def test_discarded_call_takes_its_reasoning_and_tools_along(client, name):
    async def program():
        await chat.reply_with(reasoning=f"thought {chat.passes}", tool_calls=calls("refund"))
        await chat.reply_with(after=[("refund", f"result {chat.passes}")])
        await check()

    @step
    async def check():
        if chat.passes == 1:
            raise runstate.NonRetryableError("a wrong refund")

    chat = Support(client, name)
    job = chat.start(program, stream=CHOSEN)
    with serving(client):
        wait_for(lambda: job.status().state == "failed")
        job.retry(from_step=1)
        job.result(HANG_SECONDS)
    assert shown(job) == [
        "thought 2",
        '{"id":"refund","arguments":"\\"refund arguments\\""}',
        '{"id":"refund","result":"result 2"}',
    ]


def test_result_of_a_repeated_tool_replaces_the_earlier_one(client, name):
    @step
    async def refund():
        return f"result {chat.passes}"

    async def program():
        await chat.reply_with(tool_calls=calls("refund"))
        await chat.reply_with(after=[("refund", await refund())])
        if chat.passes == 1:
            raise runstate.NonRetryableError("a wrong refund")

    chat = Support(client, name)
    job = chat.start(program, stream=CHOSEN)
    with serving(client):
        wait_for(lambda: job.status().state == "failed")
        job.retry(from_step=2)
        job.result(HANG_SECONDS)
    assert shown(job)[1:] == ['{"id":"refund","result":"result 2"}']


def test_result_that_a_framework_has_shortened_since_changes_nothing(client, name):
    async def program():
        await chat.reply_with(tool_calls=calls("refund"))
        await chat.reply_with(after=[("refund", "done")], tool_calls=calls("unanswered", "notify"))
        messages = [
            {"role": "assistant", "tool_calls": calls("refund")},
            {"role": "tool", "tool_call_id": "refund", "content": "[cleared]"},
            {"role": "assistant", "tool_calls": calls("notify")},
            {"role": "tool", "tool_call_id": "notify", "content": "sent"},
        ]
        async for _ in chat.chunks(URL, {**STREAMED, "messages": messages, "reply": {}}):
            pass

    chat = Support(client, name)
    pieces = chat.run(program, stream=EVERYTHING).stream(tools=True)
    assert [each.data["result"] for each in pieces if each.kind == "tool-result"] == ["done", "sent"]


def test_misspelled_tool_fails_its_job_before_the_model_is_called(client, name):
    chat = Support(client, name)
    request = {**STREAMED, "tools": [{"type": "function", "function": {"name": "refund"}}]}
    job = chat.start(lambda: chat.reply_with(request=request), stream={"tools": ["refnud"]})
    with serving(client), pytest.raises(runstate.RunstateError, match=r"has 'refnud', but .* is named 'refund'"):
        job.result(HANG_SECONDS)
    assert (chat.passes, chat.sent) == (1, 0)


def test_worker_still_sends_text_after_too_much_reasoning(client, name, monkeypatch):
    async def program():
        for _ in range(3):
            await chat.reply_with(reasoning="x" * 600)
        await chat.reply_with(content="Done.")

    monkeypatch.setattr("runstate.streams.outbox.STREAM_CHARACTERS_MAX", 1_000)
    chat = Support(client, name)
    assert shown(chat.run(program, stream=EVERYTHING)) == ["x" * 600, "x" * 600, "Done."]


def test_piece_names_the_innermost_step_and_tells_its_calls_apart(client, name):
    @step
    async def research(topic):
        await chat.reply_with(content=topic)

    @step
    async def plan():
        await research("moon")
        await research("sun")

    async def program():
        await plan()
        await chat.reply_with(content="Done.")

    chat = Support(client, name)
    moon, sun, done = chat.run(program).stream()
    assert [moon.step, sun.step, done.step, done.step_id] == ["research", "research", None, None]
    assert moon.step_id != sun.step_id


def test_step_without_a_stream_shows_only_its_questions_at_any_depth(client, name):
    async def check(text):
        await chat.reply_with(content=text)
        return await runstate.aask("Go on?") if text == "PRIVATE asked" else None

    @step
    async def inner():
        await chat.reply_with(reasoning="PRIVATE", content="PRIVATE", tool_calls=calls("PRIVATE"))

    @step(stream=False, ignore="write")
    async def screen(write):
        write("PRIVATE")
        with runstate.part("verdict") as own:
            own("PRIVATE")
        await inner()
        await checkers.agather(["PRIVATE gathered"])
        await checkers("PRIVATE asked")

    async def program():
        with runstate.part("status") as write:
            await screen(write)
        await checkers("Shown.")

    chat = Support(client, name)
    checkers = define(client, f"{name} checkers", check, agent=True, stream=True)
    job = chat.start(program, stream=EVERYTHING)
    with serving(client):
        for piece in job.stream():
            if piece.data == "Go on?":
                client.question(piece.part).answer(True)
    assert (shown(job), chat.sent) == (["Shown."], 4)
    assert "PRIVATE" not in all_bytes(job)


@pytest.mark.parametrize("blocking", [False, True])
def test_guardrail_that_asks_for_no_stream_stays_out(client, name, blocking):
    @step
    async def is_safe():
        await chat.reply_with(request=REQUEST, reasoning="PRIVATE", content="PRIVATE 4111", tool_calls=calls("PRIVATE"))

    async def program():
        await is_safe()
        await chat.reply_with(content="How can I help?")
        return "How can I help?"

    chat = Support(client, name, blocking)
    job = chat.run(program, stream=CHOSEN)
    assert shown(job) == ["How can I help?"]
    assert "PRIVATE" not in all_bytes(job)


def test_response_without_a_stream_appears_when_it_becomes_the_result_after_a_wake(client, name):
    answer = "A long answer. " * 1000

    @step
    async def draft():
        await chat.reply_with(request=REQUEST, content=answer)
        return answer.strip()

    async def program():
        text = await draft()
        await chat.reply_with(request=REQUEST, content="PRIVATE")
        if chat.passes == 1:
            raise RetryLater(0)
        return text

    chat = Support(client, name)
    job = chat.run(program)
    assert [(each.kind, each.step, each.text) for each in job.stream()] == [("model", "draft", answer.strip())]
    assert "PRIVATE" not in all_bytes(job)


@pytest.mark.parametrize(("stream", "step_streams"), [({"text": False}, True), (True, False)])
def test_hidden_response_stays_out_although_it_becomes_the_result(client, name, stream, step_streams):
    @step(stream=step_streams)
    async def draft():
        await chat.reply_with(request=REQUEST, content="PRIVATE")
        return "PRIVATE"

    chat = Support(client, name)
    assert shown(chat.run(draft, stream=stream)) == []


def test_agent_without_model_text_shows_only_what_it_writes(client, name):
    async def program():
        await chat.reply_with(reasoning="PRIVATE", content="PRIVATE 4111", tool_calls=calls("PRIVATE"))
        with runstate.part("answer") as write:
            write("Checked.")

    chat = Support(client, name)
    job = chat.run(program, stream={"text": False})
    assert shown(job) == ["Checked."]
    assert "PRIVATE" not in all_bytes(job)


@pytest.mark.parametrize("omitted", ["reasoning", "tools"])
@pytest.mark.parametrize("format", ["ai-sdk", "ag-ui"])
def test_route_can_leave_out_what_a_chat_format_sends_by_default(client, name, format, omitted):
    chat = Support(client, name)
    job = chat.run(lambda: chat.reply_with(reasoning="Hm", tool_calls=calls("refund")), stream=EVERYTHING)
    request = {"threadId": "t", "runId": "r", "messages": []} if format == "ag-ui" else None
    body = b"".join(runstate.sse(job, format=format, request=request, **{omitted: False}))
    assert (b'"Hm"' in body, b'"refund"' in body) == (omitted != "reasoning", omitted != "tools")


@pytest.mark.parametrize("stream", [{"tool": True}, {"tools": "refund"}, {"tools": [1]}, {"text": 0}, ["text"]])
def test_invalid_choice_is_refused(client, stream):
    with pytest.raises(ConfigError, match=r"^stream: "):
        client.agent("chat", stream=stream)


# ---------------------------------------------------------------------- the status


def wait_for_state(pieces, state):
    return next(piece.data for piece in pieces if piece.kind == "status" and piece.data["state"] == state)


@pytest.mark.parametrize("limit", ["meter", "limit", "slots"])
def test_reader_and_status_say_that_a_handler_waits_for_a_limit(chat, limit):
    async def program():
        if limit == "meter":
            chat.connect(lambda _: httpx2.Response(200, json={"usage": USAGE}), rpm=1, timeout="1h")
        for _ in range(2):
            if limit == "meter":
                await chat.http.post(URL, json=REQUEST)
            elif limit == "limit":
                async with runstate.limit(chat.name, max=1, per="hour", timeout="1h"):
                    pass
            else:
                async with runstate.slots(chat.name, max=1, timeout="1h"):
                    pass

    chat.name += " scarce"
    job = chat.start(program)
    pieces = job.stream(status=True)
    assert wait_for_state(pieces, "queued")["subAgents"] == []
    with chat.client.slots(chat.name, max=1), serving(chat.client):
        wait_for_state(pieces, "limited")
        assert "scarce" in job.status().limited_by
        job.cancel()
    assert [piece.data["state"] for piece in pieces][-1] == "cancelled"


@pytest.mark.parametrize("cause", ["provider", "error", "diverged"])
@pytest.mark.parametrize("in_sub_agent", [False, True])
def test_last_event_has_the_cause_of_a_failure(chat, cause, in_sub_agent):
    async def fail(_=None):
        with suppress(httpx2.ReadError):
            await chat.say(CUT)
        if cause != "provider":
            await chat.say("Another model answers.")
        raise (runstate.DivergedError if cause == "diverged" else runstate.NonRetryableError)("PRIVATE")

    member = define(chat.client, f"{chat.name} member", fail, agent=True)
    job = chat.start((lambda: member.agather([1])) if in_sub_agent else fail)
    with serving(chat.client):
        body = b"".join(runstate.sse(job, status=True)).decode()
    assert body.endswith(f'data: {{"state":"failed","cause":"{cause}"}}\n\n')
    assert "PRIVATE" not in all_bytes(job)


# ---------------------------------------------------------------------- a released reader

RELEASED_READER = """
import json, sys, runstate
assert not hasattr(runstate, "StreamContent"), "this is not the released SDK"
job = runstate.agent(sys.argv[1]).job(sys.argv[2])
print(json.dumps([[piece.kind, piece.text] for piece in job.stream()]))
print(b"".join(runstate.sse(job, format="ai-sdk")).decode())
"""


@pytest.mark.slow
def test_reader_of_0_5_0_gets_only_the_kinds_that_it_knows(name, tmp_path):
    async def program():
        await chat.reply_with(reasoning="NEW", content="Wait.", tool_calls=calls("NEW"))
        await chat.reply_with(after=[("NEW", "NEW")], content="Done.")

    with server() as made:
        chat = Support(made.client(), name)
        job = chat.run(program, stream=EVERYTHING)
        assert "NEW" in all_bytes(job)
        environ = os.environ | made.environ() | {"PYTHONPATH": str(baseline_tree(7) / "sdk")}
        command = [sys.executable, "-c", RELEASED_READER, name, job.id]
        printed = subprocess.check_output(command, cwd=tmp_path, env=environ, text=True, timeout=HANG_SECONDS)
    assert json.loads(printed.splitlines()[0]) == [["model", "Wait."], ["model", "Done."]]
    assert "NEW" not in printed
