"""The formats of `sse`, and its responses from an in-memory server."""

import asyncio
import cProfile
import json

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer as AiohttpServer

import runstate
import runstate.testing
from chaos.harness.waiting import HANG_SECONDS, eventually
from runstate import ConfigError
from runstate._core.runtime.loop import run_sync
from runstate.queues.jobs import sse
from runstate.streams import sse_formats, subscriptions
from runstate.streams.ai_sdk import AiSdkEncoder
from runstate.streams.sse_formats import COMMENT
from tests.api.support.durable_job import DurableJob
from tests.sdk.support.fixtures import cases


def wire(event):
    text = event if isinstance(event, str) else f"data: {json.dumps(event, ensure_ascii=False, separators=(',', ':'))}"
    return f"{text}\n\n"


@pytest.mark.parametrize("case", cases("streams", "responses"), ids=lambda case: case["name"])
def test_formats(case):
    encoder = sse.encoder_for(case["format"], case.get("request"))
    for step in case["steps"]:
        text = encoder.fail(step["fail"]) if "fail" in step else encoder.encode(step.get("page"), step["at"])
        assert text == "".join(map(wire, step["events"]))
        assert encoder.due_at == step.get("due", encoder.due_at)


def calls_to_resume(format, turns, *, is_reset):
    """Count the function calls of a response to a page that has half of the turns. The last quarter arrives live."""
    pieces, messages = [], [{"id": "u", "role": "user", "content": "Go"}]
    for turn in range(turns):
        part, call = f"m{turn}", f"c{turn}"
        for id, kind, text in [
            (part, "model", "Let me look."),
            (f"{part}.0", "tool", json.dumps({"id": call, "arguments": "{}"})),
            (f"{part}.0.result", "tool-result", json.dumps({"id": call, "result": "found"})),
        ]:
            fields = {"jobId": "tsk", "name": "search", "reset": False, "end": True}
            pieces.append({"part": id, "kind": kind, "text": text, **fields})
        if turn < turns // 2:
            messages.append({"id": part, "role": "assistant", "content": "Let me look.", "toolCalls": [{"id": call}]})
            messages.append({"id": f"{part}.0.result", "role": "tool", "toolCallId": call, "content": "found"})
    stored = 3 * len(pieces) // 4
    resets = [{**piece, "text": "", "reset": True} for piece in pieces if is_reset]
    request = {"threadId": "t", "runId": "r", "messages": messages} if format == "ag-ui" else None
    with cProfile.Profile() as profile:
        encoder = sse.encoder_for(format, request)
        for page in [pieces[:stored], *([piece] for piece in pieces[stored:]), resets]:
            encoder.encode({"jobId": "tsk", "pieces": page, "more": False}, 0)
    return sum(entry.callcount for entry in profile.getstats() if "runstate" in repr(entry.code))


@pytest.mark.parametrize("is_reset", [False, True])
@pytest.mark.parametrize("format", ["ag-ui", "ai-sdk"])
def test_the_work_of_a_resumed_response_is_linear_in_its_turns(format, is_reset):
    assert calls_to_resume(format, 200, is_reset=is_reset) < 5.5 * calls_to_resume(format, 40, is_reset=is_reset)


def test_headers():
    assert dict(cases("streams", "headers")) == runstate.SSE_HEADERS


def test_a_long_answer_of_a_sub_agent_arrives_steadily_at_a_bounded_rate():
    encoder = AiSdkEncoder()
    piece = {"part": "r", "jobId": "tsk_reader", "queue": "readers", "kind": "model", "text": "x" * 20, "reset": False}
    page = {"jobId": "tsk_lead", "pieces": [piece], "more": False}
    sizes = [len(encoder.encode(page, number / 10)) for number in range(5000)]
    assert all(any(sizes[at : at + 7]) for at in range(1200)), "up to 24,000 characters, no pause lasts 0.7 s"
    assert sum(sizes) / 500 < sse_formats.CHARACTERS_PER_SECOND


# ---------------------------------------------------------------------- responses


@pytest.fixture(scope="module")
def server():
    with runstate.testing.server() as started:
        yield started


@pytest.fixture
def writer(server, name):
    """A running job that has streamed one piece."""
    space = server.client()._space
    made = DurableJob(lambda *request: run_sync(space.request(*request)).body, name).start()
    made.write({"key": "a", "text": "Hello"})
    return made


@pytest.fixture
def job(server, writer, name):
    return server.client().queue(name).job(writer.id)


@pytest.fixture(params=["sync", "async"])
def read(request):
    """Return a function that reads a whole body."""

    async def collect(body):
        return [chunk async for chunk in body]

    return lambda body: b"".join(body if request.param == "sync" else asyncio.run(collect(body))).decode()


def data_of(text):
    return [json.loads(line[6:]) for line in text.split("\n") if line.startswith("data: {")]


def readers():
    return sum(len(poll._subscriptions) for poll in list(subscriptions._polls))


def test_a_response_resumes_after_each_of_its_ids(writer, job, read):
    writer.write({"key": "b", "kind": "text", "name": "status", "text": "Done"})
    job.cancel()
    text = read(runstate.sse(job))
    first, second, end = data_of(text)
    assert text.startswith(f"{COMMENT}id: {first['cursor']}\n")
    assert (first["text"], first["jobId"], second["name"], end) == ("Hello", job.id, "status", {"state": "cancelled"})
    assert data_of(read(runstate.sse(job, after=first["cursor"]))) == [second, end]
    assert data_of(read(runstate.sse(job, after=second["cursor"]))) == [end]
    assert '"delta":"Hello"' in read(runstate.sse(job, after=second["cursor"], format="ai-sdk"))


@pytest.mark.parametrize(
    "after", ["0-0-ffff", "-", "<b>\n\ndata: x", "0" * 10_000], ids=["foreign", "dash", "lines", "long"]
)
def test_a_bad_cursor_ends_the_response_and_is_logged(job, read, caplog, after):
    [end] = data_of(read(runstate.sse(job, after=after)))
    assert end == {"state": "unavailable", "reason": "bad_cursor", "message": sse_formats.MESSAGES["bad_cursor"]}
    assert "after: " in caplog.text


def test_only_the_log_has_the_text_of_an_error(server, job, read, caplog):
    for client, reason in [(server.client(), "not_found"), (server.client(api_key="wrong"), "error")]:
        [end] = data_of(read(runstate.sse(client.queue("other").job(job.id))))
        assert end == {"state": "unavailable", "reason": reason, "message": sse_formats.MESSAGES[reason]}
    assert "belongs to queue" in caplog.text


def test_mistakes_of_the_program_raise_at_once(job):
    with pytest.raises(ConfigError, match="format: must be 'pieces', 'ai-sdk' or 'ag-ui'"):
        runstate.sse(job, format="ai")
    for request in (None, {"threadId": "t", "runId": "r", "messages": [{"id": "m", "toolCalls": [1]}]}):
        with pytest.raises(ConfigError, match="request: the format 'ag-ui' needs"):
            runstate.sse(job, format="ag-ui", request=request)
    with pytest.raises(ConfigError, match="job: must be a Job"):
        runstate.sse(job.id)


def test_comments_continue_while_the_job_is_silent(job, monkeypatch):
    monkeypatch.setattr(sse_formats, "COMMENT_SECONDS", 0.01)
    chunks = iter(runstate.sse(job))
    assert any(b"Hello" in chunk for chunk in chunks)
    assert [next(chunks), next(chunks)] == [COMMENT.encode()] * 2
    chunks.close()


def test_comments_continue_while_the_cluster_does_not_answer(job, monkeypatch):
    monkeypatch.setattr(sse, "COMMENT_SECONDS", 0.01)
    monkeypatch.setattr(job, "_subscribe", lambda *_: asyncio.Event().wait())
    chunks = iter(runstate.sse(job))
    assert [next(chunks) for _ in range(3)] == [COMMENT.encode()] * 3


def test_closing_the_body_releases_the_subscription_and_leaves_the_job(job):
    body = runstate.sse(job)
    assert any(b"Hello" in chunk for chunk in body)
    assert readers() == 1
    body.close()
    eventually(lambda: readers() == 0, what="the reader to leave")
    assert job.status().state == "running"


def test_a_disconnect_from_aiohttp_releases_the_subscription_and_leaves_the_job(job):
    async def route(request):
        return web.Response(body=runstate.sse(job), headers=runstate.SSE_HEADERS)

    async def visit():
        app = web.Application()
        app.router.add_get("/", route)
        async with AiohttpServer(app) as site:
            async with aiohttp.ClientSession() as session, session.get(site.make_url("/")) as response:
                assert response.content_type == "text/event-stream"
                await response.content.readuntil(b"Hello")
                assert readers() == 1
            await asyncio.to_thread(eventually, lambda: readers() == 0, what="the reader to leave")

    asyncio.run(asyncio.wait_for(visit(), HANG_SECONDS))
    assert job.status().state == "running"
