"""How the meter records and replays responses, with its blocking and its async client."""

import asyncio
import base64
import json
import os
import threading
import traceback
from contextlib import aclosing, nullcontext, suppress
from decimal import Decimal

import httpx2
import pytest

import runstate
from chaos.harness.waiting import HANG_SECONDS
from runstate import RetryLater, Runstate, StepContent, TaskFailedError, step
from runstate._core.identity.keys import canonical_json
from runstate._core.transport.http import HttpClient
from runstate.durable.history import store
from runstate.durable.history.upcast import Origin
from runstate.limits import holds
from runstate.llm import Meter
from runstate.llm.adapters.recording import replay
from runstate.llm.formats import items
from tests.sdk.durable.scene import define
from tests.sdk.llm.test_formats import response_of
from tests.sdk.support.fixtures import cases
from tests.sdk.support.settings import options
from tests.sdk.support.workers import serving

URL = "https://api.openai.com/v1/chat/completions"
REQUEST = {"model": "gpt-4o", "max_tokens": 100, "messages": [{"role": "user", "content": "Hello"}]}
USAGE = {"prompt_tokens": 1000, "completion_tokens": 10}
REPLY = {"choices": [{"message": {"role": "assistant", "content": "Hi"}, "finish_reason": "stop"}], "usage": USAGE}
EVENTS = [
    f"data: {json.dumps(each)}\n\n".encode()
    for each in (
        {"choices": [{"delta": {"content": "Hi"}}]},
        {"choices": [{"delta": {}, "finish_reason": "stop"}]},
        {"choices": [], "usage": USAGE},
    )
]
STREAMED = {**REQUEST, "stream": True, "stream_options": {"include_usage": True}}


class Chunks(httpx2.SyncByteStream, httpx2.AsyncByteStream):
    """A body whose items are bytes, errors to raise, or events to wait for."""

    def __init__(self, items):
        self.items = items

    def __iter__(self):
        for item in self.items:
            if isinstance(item, Exception):
                raise item
            yield item if isinstance(item, bytes) else b"" * item.wait(HANG_SECONDS)

    async def __aiter__(self):
        chunks = iter(self)
        while (chunk := await asyncio.to_thread(next, chunks, None)) is not None:
            yield chunk


def stream_of(*items):
    return httpx2.Response(200, headers={"content-type": "text/event-stream"}, stream=Chunks(items))


@step
async def go_on():
    """Handles a failed model call. A handler that returned after one would fail its attempt."""


class World:
    """Runs a program, written as a coroutine, in a blocking or an async handler."""

    def __init__(self, client, name, blocking):
        self.client, self.name, self.blocking = client, name, blocking
        self.sent, self.seen = 0, []

    def connect(self, respond, **options):
        def provide(request):
            self.sent += 1
            return respond(request)

        self.meter = Meter(self.name, runstate=self.client, **options)
        connect = self.meter.client if self.blocking else self.meter.async_client
        self.http = connect(transport=httpx2.MockTransport(provide))

    async def chunks(self, url, body):
        if self.blocking:
            with self.http.stream("POST", url, json=body) as response:
                for chunk in response.iter_bytes():
                    yield response, chunk
        else:
            async with self.http.stream("POST", url, json=body) as response:
                async for chunk in response.aiter_bytes():
                    yield response, chunk

    async def post(self, url=URL, body=REQUEST):
        parts = [each async for each in self.chunks(url, body)]
        return parts[0][0].status_code, parts[0][0].headers["content-type"], b"".join(chunk for _, chunk in parts)

    async def request(self, url=URL, body=REQUEST, **options):
        response = self.http.post(url, json=body, **options)
        return response if self.blocking else await response

    def run(self, program, **options):
        async def handle(_):
            return await program()

        handler = (lambda _: asyncio.run(program())) if self.blocking else handle
        self.job = define(self.client, self.name, handler, **options).send(1)
        with serving(self.client):
            return self.job.result(HANG_SECONDS)

    def run_twice(self, program, **options):
        """Return what a program saw when it ran, which must be what it saw when it was replayed."""

        async def restart_once():
            self.seen.append(await program())
            if len(self.seen) == 1:
                raise RetryLater(0)

        self.run(restart_once, **options)
        assert self.seen[0] == self.seen[1]
        return self.seen[0]

    def spent(self):
        return Decimal(self.client.scopes.create().budget(self.name).status()["spent"])


@pytest.fixture(params=["blocking", "async"])
def world(request, client, name):
    return World(client, name, request.param == "blocking")


@pytest.mark.slow
def test_replays_every_format_byte_for_byte(world):
    calls = [case for case in cases("llm", "calls") if case["charge"] != "cooldown"]
    responses = iter(map(response_of, calls))

    def respond(_):
        kind, content = next(responses)
        return httpx2.Response(200, headers={"content-type": kind}, stream=Chunks([content[:20], content[20:]]))

    async def program():
        return [await world.post(case["url"], case["request"]) for case in calls]

    world.connect(respond, stream_usage=False, concurrency=10)
    assert world.run_twice(program) == [(200, *response_of(case)) for case in calls]
    assert world.sent == len(calls)


@pytest.mark.parametrize("streams", [False, True])
def test_a_replay_is_free_and_the_history_has_the_cost_and_a_summary(world, streams):
    world.connect(
        lambda _: stream_of(*EVENTS) if streams else httpx2.Response(200, json=REPLY), budget="5", rpm=1, timeout=0
    )
    world.run_twice(lambda: world.post(body=STREAMED if streams else REQUEST), keep_history="1d")
    (call,) = world.job.steps(content=True)
    assert (call.kind, call.name, call.state, call.parent) == ("model", "gpt-4o", "succeeded", None)
    assert (call.input_tokens, call.output_tokens, call.cost) == (1000, 10, "0.0026")
    assert (world.sent, world.spent()) == (1, Decimal("0.0026"))
    assert call.content == StepContent(text="Hi")


def long_reply():
    choice = {"message": {"role": "assistant", "content": os.urandom(40_000).hex()}, "finish_reason": "stop"}
    return httpx2.Response(200, json={**REPLY, "choices": [choice]})


@pytest.mark.parametrize(
    ("respond", "body"), [(long_reply, REQUEST), (lambda: stream_of(*EVENTS), STREAMED)], ids=["long", "streamed"]
)
def test_a_settlement_shares_the_request_of_its_record(world, monkeypatch, respond, body):
    batches, send = [], HttpClient.send

    async def noting(self, method, url, target, headers, data, *rest, **options):
        if target.endswith("/batch"):
            batches.append({each["path"].rpartition("/")[2] for each in json.loads(data)["operations"]})
        return await send(self, method, url, target, headers, data, *rest, **options)

    async def program():
        await world.post(body=body)
        return str(await asyncio.to_thread(world.spent))

    monkeypatch.setattr(HttpClient, "send", noting)
    monkeypatch.setattr(holds, "POSTPONE_SECONDS", 600)
    world.connect(lambda _: respond(), budget="5")
    assert Decimal(world.run(program)) == Decimal("0.0026")
    assert any(paths >= {"steps", "settle"} for paths in batches)


EMBEDDINGS_URL = "https://api.openai.com/v1/embeddings"


def embeddings_of(count):
    return {"model": "text-embedding-3-small", "input": ["text"] * count, "encoding_format": "base64"}


def padded(size):
    """Return a response that takes a third more than `size` in a history."""
    return httpx2.Response(200, json={**REPLY, "padding": base64.b64encode(os.urandom(size)).decode()})


def test_embeddings_that_cannot_fit_the_history_are_sent_only_in_a_step(world):
    async def embed():
        return (await world.request(EMBEDDINGS_URL, embeddings_of(2048))).status_code

    def embed_blocking():
        return world.http.post(EMBEDDINGS_URL, json=embeddings_of(2048)).status_code

    async def program():
        world.seen.append(step(embed_blocking)() if world.blocking else await step(embed)())
        await embed()

    world.connect(lambda _: padded(10), budget="5")
    with pytest.raises(TaskFailedError, match=r"embeddings was not sent.*@runstate.step"):
        world.run(program)
    assert (world.seen, world.sent) == ([200], 1)


@pytest.mark.parametrize(("size", "sent"), [(100, 4), (250_000, 2)])
def test_parallel_embeddings_are_sent_while_their_responses_fit(world, monkeypatch, size, sent):
    async def program():
        body = embeddings_of(40)  # which can take 369 kB
        if world.blocking:
            await asyncio.gather(*(asyncio.to_thread(world.http.post, EMBEDDINGS_URL, json=body) for _ in range(4)))
        else:
            await asyncio.gather(*(world.request(EMBEDDINGS_URL, body) for _ in range(4)))

    monkeypatch.setattr(store, "BYTES_MAX", 1_000_000)
    world.connect(lambda _: padded(size), budget="5")
    with pytest.raises(TaskFailedError, match="was not sent") if sent < 4 else nullcontext():
        world.run(program)
    assert world.sent == sent


@pytest.mark.parametrize(("size", "sent"), [(300_000, 2), (80_000, 7)])
def test_a_nearly_full_history_has_the_response_of_every_call_that_was_sent(world, monkeypatch, size, sent):
    async def program():
        for _ in range(sent):
            await world.request()
        if not world.seen:
            world.seen.append("restarted")
            raise RetryLater(0)
        await world.request()

    monkeypatch.setattr(store, "BYTES_MAX", 1_000_000)
    world.connect(lambda _: padded(size), budget="5")
    with pytest.raises(TaskFailedError, match=r"history is full.*was not sent"):
        world.run(program)
    assert world.sent == len(world.job.steps()) == sent


def test_a_request_serializes_only_its_new_messages(world, monkeypatch):
    async def program():
        counts, messages = [], [{"role": "user", "content": "Go"}]
        for turn in range(6):
            written.clear()
            await world.request(body={**REQUEST, "messages": messages})
            counts.append(sum(isinstance(each, dict) for each in written))
            messages += [{"role": "assistant", "content": f"{turn}"}, {"role": "tool", "content": f"{turn}"}]
        return counts

    written = []
    monkeypatch.setattr(items, "canonical_json", lambda value: written.append(value) or canonical_json(value))
    world.connect(lambda _: padded(10), budget="5")
    assert world.run_twice(program) == [2, 3, 3, 3, 3, 3]


def test_a_settlement_whose_record_fails_arrives_before_the_client_closes(world, shared_space, monkeypatch):
    monkeypatch.setattr(store, "BYTES_MAX", 10_000)
    monkeypatch.setattr(replay, "RESPONSE_BYTES_MIN", 1)
    monkeypatch.setattr(holds, "POSTPONE_SECONDS", 0.3)
    monkeypatch.setattr("runstate._core.session.session.CLOSE_SECONDS", HANG_SECONDS)
    world.connect(lambda _: long_reply(), budget="5")
    with pytest.raises(TaskFailedError, match="history is full"):
        world.run(world.post)
    world.client.close()
    with Runstate(**options(shared_space)) as world.client:
        assert world.spent() == Decimal("0.0026")


def test_a_stream_passes_through_and_ends_once_it_is_recorded(world):
    began = threading.Event()
    world.connect(lambda _: stream_of(EVENTS[0], began, *EVENTS[1:]), rpm=100)

    async def program():
        recorded = []
        async for _ in world.chunks(URL, STREAMED):
            recorded.append(len(await world.job.asteps()))
            began.set()
        return recorded

    assert world.run(program) == [0, 1]


def test_a_step_starts_after_the_stream_that_its_caller_left(world):
    left = threading.Event()
    world.connect(lambda _: stream_of(EVENTS[0], left, *EVENTS[1:]), rpm=100)

    @step
    async def act():
        pass

    async def program():
        chunks = world.chunks(URL, STREAMED)
        await anext(chunks)
        await chunks.aclose()
        threading.Timer(0.1, left.set).start()
        await act()

    world.run_twice(program)
    assert ([each.kind for each in world.job.steps()], world.sent) == (["model", "step"], 1)


def refuse_connection(_):
    raise httpx2.ConnectError("refused")


@pytest.mark.parametrize(
    ("respond", "seen"),
    [
        (refuse_connection, [httpx2.ConnectError]),
        (lambda _: stream_of(EVENTS[0], httpx2.ReadError("reset")), [EVENTS[0], httpx2.ReadError]),
        (lambda _: httpx2.Response(529, content=b"overloaded"), [b"overloaded"]),
    ],
    ids=["no connection", "broken stream", "error response"],
)
def test_replays_a_failed_call(world, respond, seen):
    async def program():
        items = []
        try:
            async for _, chunk in world.chunks(URL, STREAMED):
                items.append(chunk)
        except httpx2.TransportError as error:
            items.append(type(error))
        await go_on()
        return items

    world.connect(respond, rpm=100)
    assert world.run_twice(program) == seen
    assert (world.sent, [each.state for each in world.job.steps()]) == (1, ["failed", "succeeded"])


def test_a_replay_has_the_headers_except_cookies_and_framing(world):
    headers = {"x-request-id": "req_1", "x-amzn-errortype": "ThrottlingException", "retry-after": "300"}
    world.connect(lambda _: httpx2.Response(429, json={}, headers={**headers, "set-cookie": "session=1"}))

    async def program():
        world.seen.append(dict((await world.request()).headers))
        await go_on()
        if len(world.seen) == 1:
            raise RetryLater(0)

    world.run(program)
    assert world.seen[1] == {**headers, "content-type": "application/json", "retry-after-ms": "300000"}
    assert world.sent == 1


KEY = "sk-proj-Zk3vQ9w_7LmT"


def quote_header(request):
    raise httpx2.LocalProtocolError(f"Illegal header value {request.headers['authorization'].encode()!r}")


def quote_url(request):
    raise httpx2.ConnectError(f"no route to {request.url}")


@pytest.mark.parametrize(
    ("respond", "options"),
    [
        (quote_header, {"headers": {"authorization": f"Bearer {KEY}\n"}}),
        (quote_url, {"params": {"key": KEY}}),
        (lambda _: httpx2.Response(401, text=f"bad key {KEY}", headers={"x-echo": KEY}), {"headers": {"api-key": KEY}}),
    ],
    ids=["invalid header", "URL", "echo"],
)
def test_no_record_has_the_providers_key(world, monkeypatch, respond, options):
    bodies, encode = [], store._encode
    monkeypatch.setattr(store, "_encode", lambda body: bodies.append(body) or encode(body))

    async def program():
        try:
            return (await world.request(**options)).text
        except httpx2.TransportError as error:
            return str(error) + KEY * (KEY in "".join(traceback.format_exception(error)))
        finally:
            await go_on()

    world.connect(respond)
    seen = world.run_twice(program)
    assert ("[redacted]" in seen, KEY in seen, len(bodies), KEY in json.dumps(bodies)) == (True, False, 3, False)


def test_the_error_of_a_step_has_no_key_that_the_client_has_added(world):
    @step
    async def ask():
        (await world.request(params={"key": KEY})).raise_for_status()

    world.connect(lambda _: httpx2.Response(401))
    with pytest.raises(TaskFailedError, match=r"401 Unauthorized.*key=\[redacted\]"):
        world.run(ask, attempts=1)


class Claude:
    """Signs its thinking with the system prompt, and rejects a block with another signature."""

    def __init__(self, world):
        self.world, self.statuses = world, []
        world.connect(self._respond, budget="5")

    def _respond(self, request):
        body = json.loads(request.content)
        signatures = {each["content"][0]["signature"] for each in body["messages"] if each["role"] == "assistant"}
        has_betas = request.headers["anthropic-beta"] == "own,thinking-binding-controls-2026-08-01"
        if signatures - {body["system"]} and not (has_betas and "drop_block" in str(body.get("thinking"))):
            self.statuses.append(400)
            return httpx2.Response(400, json={"error": {"message": "The block is bound to a different conversation."}})
        self.statuses.append(200)
        content = [{"type": "thinking", "thinking": "", "signature": body["system"]}]
        return httpx2.Response(200, json={"content": content, "usage": {"input_tokens": 1000, "output_tokens": 0}})

    async def turn(self, messages, system):
        body = {"model": "claude-haiku-4-5", "max_tokens": 100, "system": system, "messages": messages}
        response = await self.world.request(
            "https://api.anthropic.com/v1/messages", body, headers={"anthropic-beta": "own"}
        )
        if response.is_success:
            messages += [{"role": "assistant", "content": response.json()["content"]}, *REQUEST["messages"]]
        return response.status_code


def test_claude_gets_a_request_again_without_the_thinking_of_an_earlier_day(world, caplog):
    claude, days = Claude(world), iter(["Monday", "Tuesday", "Wednesday", "Thursday"])
    act = step(lambda: None, name="act")

    async def program():
        today, messages, statuses = next(days), list(REQUEST["messages"]), []
        for last_day in ("Monday", "Tuesday", None):
            statuses.append(await claude.turn(messages, today))
            act()
            if today == last_day:
                raise RetryLater(0)
        return statuses

    assert world.run(program) == [200] * 3
    assert claude.statuses == [200, 400, 200, 400, 200]
    assert [each.cost for each in world.job.steps() if each.kind == "model"] == ["0.001"] * 3
    assert world.spent() == Decimal("0.003")
    assert caplog.text.count("sends its requests again with drop_block") == 2


def test_claude_rejects_a_prompt_that_changes_without_a_restart(world):
    claude, messages = Claude(world), list(REQUEST["messages"])

    async def program():
        statuses = [await claude.turn(messages, system) for system in ("Plan.", "Write.")]
        await go_on()
        return statuses

    assert world.run(program) == claude.statuses == [200, 400]


def test_a_spent_budget_fails_the_job_although_it_was_swallowed(world):
    async def program():
        for turn in range(5):
            try:
                await world.post(body={**REQUEST, "messages": [{"role": "user", "content": f"{turn} " * 500}]})
            except BaseException:
                return "a partial answer"
        return "done"

    world.connect(lambda _: httpx2.Response(200, json=REPLY), budget="0.01")
    with pytest.raises(TaskFailedError) as caught:
        world.run(program)
    assert (caught.value.budget, world.sent) == (world.name, 3)
    world.client.setup(budgets={world.name: {"limit": "1"}}, update=True)
    world.connect(lambda _: httpx2.Response(200, json=REPLY), budgets={world.name: {}})
    with serving(world.client):
        assert world.job.retry().result(HANG_SECONDS) == "done"
    assert world.sent == 5


def test_nested_meters_record_a_call_once(client, name):
    inner = Meter(f"{name} inner", rpm=100, runstate=client)
    provider = httpx2.MockTransport(lambda _: httpx2.Response(200, json=REPLY))
    http = Meter(name, rpm=100, runstate=client).client(transport=inner.transport(provider))
    job = client.queue(name, lambda _: http.post(URL, json=REQUEST).status_code, durable=True).send(1)
    with serving(client):
        assert (job.result(HANG_SECONDS), len(job.steps())) == (200, 1)


@pytest.mark.parametrize("place", ["handler", "step", "older job"])
def test_a_call_by_hand_needs_a_step(client, name, caplog, monkeypatch, place):
    meter = Meter(name, rpm=100, runstate=client)
    paid = []

    def generate(_):
        with suppress(runstate.ConfigError), meter.call("gpt-4o", input_tokens=10):
            paid.append(1)

    if place == "older job":
        monkeypatch.setattr(Origin, "has_bare_meter_calls", True)
    queue = client.queue(name, runstate.step(generate) if place == "step" else generate, durable=True)
    refusal = pytest.raises(runstate.TaskFailedError, match=r"each replay would pay again.*runstate.step")
    with serving(client), refusal if place == "handler" else nullcontext():
        queue.send(1).result(HANG_SECONDS)
    assert len(paid) == (place != "handler")
    assert ("so each restart repeats it" in caplog.text) is (place == "older job")


@pytest.mark.parametrize("is_older", [False, True])
def test_only_an_older_job_makes_a_paid_call_that_its_budget_misses(client, name, monkeypatch, is_older):
    monkeypatch.setattr(Origin, "has_uncharged_calls", is_older)
    provider = httpx2.MockTransport(lambda _: httpx2.Response(200))
    http = Meter(name, budget=1, runstate=client).client(transport=provider)
    film = runstate.step(lambda _: http.post("http://provider.test/v1/videos").status_code, name="film")
    job = client.queue(name, film, durable=True).send(1)
    with serving(client), nullcontext() if is_older else pytest.raises(runstate.TaskFailedError, match="are refused"):
        job.result(HANG_SECONDS)


@pytest.mark.parametrize("is_older", [False, True])
def test_only_an_older_job_bypasses_the_limits_of_a_model(client, name, monkeypatch, is_older):
    monkeypatch.setattr(Origin, "has_uncharged_calls", is_older)
    provider = httpx2.MockTransport(lambda _: httpx2.Response(200, json=REPLY))
    http = Meter(name, models={"small": {"rpm": 1}}, runstate=client).client(transport=provider)
    job = client.queue(name, lambda _: http.post(URL, json={"messages": []}).status_code, durable=True).send(1)
    with serving(client), nullcontext() if is_older else pytest.raises(runstate.TaskFailedError, match="no model"):
        job.result(HANG_SECONDS)


def test_warns_of_a_call_in_a_thread_without_the_handlers_context(client, name, caplog):
    transport = httpx2.MockTransport(lambda _: httpx2.Response(200, json=REPLY))
    with Meter(name, runstate=client).client(transport=transport) as http:

        def ask_in_thread(_):
            replies = []
            thread = threading.Thread(target=lambda: replies.append(http.post(URL, json=REQUEST).json()))
            thread.start()
            thread.join()
            return replies[0]

        ask = client.queue(name, ask_in_thread, durable=True)
        with serving(client):
            assert ask(1) == REPLY
    assert f"a call of meter {name!r} is not recorded" in caplog.text


def test_a_step_replays_its_embeddings(world):
    world.connect(lambda _: httpx2.Response(200, json={"data": [world.sent], "usage": {"prompt_tokens": 1}}))

    @step
    async def search():
        world.seen.append(await world.post(URL.replace("chat/completions", "embeddings"), {"input": "señor"}))
        await runstate.areceive("ok", timeout=0)
        if len(world.seen) == 1:
            raise RetryLater(0)

    world.run(search)
    assert (world.sent, world.seen[0]) == (1, world.seen[1])


@pytest.mark.parametrize("reads_to_end", [True, False])
def test_calls_about_the_first_piece_of_a_stream_are_replayed(world, reads_to_end):
    """One call is recorded before the stream, and a wait and another call after it."""
    checked = threading.Event()
    replies = iter([stream_of(EVENTS[0], checked, *EVENTS[1:])])
    world.connect(lambda _: next(replies, httpx2.Response(200, json=REPLY)))

    async def program():
        async with aclosing(world.chunks(URL, STREAMED)) as chunks:
            _, first = await anext(chunks)
            await world.post()
            checked.set()
            await runstate.areceive("ok", timeout=0)
            await world.post()
            return reads_to_end and b"".join([first, *[chunk async for _, chunk in chunks]])

    assert world.run_twice(program, attempts=1) == (reads_to_end and b"".join(EVENTS))
    assert world.sent == 3


def test_a_stream_that_lost_a_race_to_a_later_call_loses_it_again(client, name):
    world = World(client, name, blocking=False)
    answered = threading.Event()
    replies = iter([stream_of(EVENTS[0], answered, *EVENTS)])
    world.connect(lambda _: next(replies, httpx2.Response(200, json=REPLY)))

    async def program():
        opened = asyncio.Event()
        order = []

        async def read():
            content = b""
            async with aclosing(world.chunks(URL, STREAMED)) as chunks:
                while content.count(b"Hi") < 2:  # the text is complete before the stream ends
                    content += (await anext(chunks))[1]
                    opened.set()
            order.append("stream")

        async def ask():
            await opened.wait()
            await world.post()
            order.append("call")
            answered.set()

        await asyncio.gather(read(), ask())
        return order

    assert (world.run_twice(program), world.sent) == (["call", "stream"], 2)


def test_only_a_span_whose_calls_were_all_replayed_is_marked(scene):
    from opentelemetry.sdk.trace import TracerProvider

    tracer = TracerProvider().get_tracer("agent")
    spans = []

    async def program():
        with tracer.start_as_current_span("chat") as first:
            await scene.ask("plan")
        with tracer.start_as_current_span("agent") as second:
            spans.extend([first, second])
            await scene.ask("draft")
            await runstate.areceive("ok")
            await scene.ask("review")

    scene.restart(program, approve=True)
    assert [span.attributes.get("runstate.replayed") for span in spans] == [None, None, True, False]
