"""Scenarios of model calls, and the provider that answers them."""

import asyncio
import json
import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import httpx2
from modes import BLOCKING, call
from scenario import PHASE, POLL_SECONDS, Scenario, act, approval, approved, client, effect

import runstate

CALLS = json.loads(Path(__file__).with_name("calls.json").read_text())
USAGE = {"prompt_tokens": 1000, "completion_tokens": 10}


class Broken(httpx2.SyncByteStream, httpx2.AsyncByteStream):
    def __iter__(self):
        yield b'data: {"choices": [{"delta": {"content": "Half"}}]}\n\n'
        raise httpx2.ReadError("reset")

    async def __aiter__(self):
        for chunk in self:
            yield chunk


class TwoPieces(httpx2.SyncByteStream, httpx2.AsyncByteStream):
    """The second piece comes only after the handler has made another call about the first."""

    FIRST = b'data: {"choices": [{"delta": {"content": "Hi"}}]}\n\n'
    SECOND = b'data: {"choices": [{"delta": {}, "finish_reason": "stop"}]}\n\ndata: [DONE]\n\n'
    checked = threading.Event()

    def __iter__(self):
        yield self.FIRST
        self.checked.wait()
        yield self.SECOND

    async def __aiter__(self):
        yield self.FIRST
        await asyncio.to_thread(self.checked.wait)
        yield self.SECOND


class Endless(httpx2.SyncByteStream, httpx2.AsyncByteStream):
    def __iter__(self):
        while True:
            yield TwoPieces.FIRST
            time.sleep(POLL_SECONDS)

    async def __aiter__(self):
        while True:
            yield TwoPieces.FIRST
            await asyncio.sleep(POLL_SECONDS)


class InstrumentedProvider(BaseHTTPRequestHandler):
    """`instrument` sees only real connections."""

    def do_POST(self):
        self.rfile.read(int(self.headers["content-length"]))
        self.send_response_only(200)
        self.send_header("content-type", "application/json")
        self.end_headers()
        self.wfile.write(provide(self).content)


def provide(request):
    label = request.headers["label"]
    text = effect(label)
    for each in CALLS["same"] + CALLS["edited"]:
        if each["label"] == label:
            content = each["content"].encode("latin-1")
            return httpx2.Response(200, headers={"content-type": each["type"]}, stream=httpx2.ByteStream(content))
    if label == "no connection":
        raise httpx2.ConnectError("refused")
    if label == "broken stream":
        return httpx2.Response(200, headers={"content-type": "text/event-stream"}, stream=Broken())
    if label == "two pieces":
        return httpx2.Response(200, headers={"content-type": "text/event-stream"}, stream=TwoPieces())
    if label == "endless stream":
        return httpx2.Response(200, headers={"content-type": "text/event-stream"}, stream=Endless())
    if label.startswith("short stream"):
        content = httpx2.ByteStream(TwoPieces.FIRST + TwoPieces.SECOND)
        return httpx2.Response(200, headers={"content-type": "text/event-stream"}, stream=content)
    if label.startswith("status"):
        return httpx2.Response(int(label[-3:]), headers={"x-should-retry": "false"}, json={"error": {"message": text}})
    if label.startswith("use a tool"):
        tool = {"id": f"call_{label[-1]}", "type": "function", "function": {"name": "look_up", "arguments": '{"a": 1}'}}
        message = {"reasoning_content": f"Hm, {label}", "content": text, "tool_calls": [tool]}
        return httpx2.Response(200, json={"choices": [{"message": message}], "usage": USAGE})
    if label == "embed":
        return httpx2.Response(200, json={"data": [{"embedding": [0.25, -1e-7]}], "usage": {"prompt_tokens": 3}})
    return httpx2.Response(200, json={"choices": [{"message": {"content": text}}], "usage": USAGE})


meter = runstate.llm.Meter("llm", rpm=100_000, runstate=client)
http = (meter.client if BLOCKING else meter.async_client)(transport=httpx2.MockTransport(provide))
server = HTTPServer(("127.0.0.1", 0), InstrumentedProvider)
threading.Thread(target=server.serve_forever, daemon=True).start()
INSTRUMENTED_URL = f"http://127.0.0.1:{server.server_port}/v1"
meter.instrument(INSTRUMENTED_URL)


async def post(label, path, body):
    """Return all that the caller sees of a model call."""
    headers = {"label": label, "content-type": "application/json"}
    seen = []
    content = b""
    request = http.build_request("POST", f"http://provider.test{path}", content=body, headers=headers)
    try:
        response = await call(http.send, http.send, request, stream=True)
        seen += [response.status_code, response.headers["content-type"], response.headers.get("x-should-retry")]
        if BLOCKING:
            for chunk in response.iter_bytes():
                content += chunk
        else:
            async for chunk in response.aiter_bytes():
                content += chunk
    except httpx2.TransportError as error:
        seen.append(repr(error))
    return [*seen, content.decode("latin-1")]


def chat(label, **fields):
    return {"model": "gpt-4o", "messages": [{"role": "user", "content": label}], **fields}


async def ask(label, **fields):
    return await post(label, "/v1/chat/completions", json.dumps(chat(label, **fields)))


async def instrumented_call():
    plain = (httpx2.Client if BLOCKING else httpx2.AsyncClient)(trust_env=False, timeout=None)
    options = {"json": chat("instrumented"), "headers": {"label": "instrumented"}}
    return (await call(plain.post, plain.post, f"{INSTRUMENTED_URL}/chat/completions", **options)).text


async def open_stream(label):
    """Return a response and an iterator of its text."""
    options = {"json": chat(label, stream=True), "headers": {"label": label}}
    request = http.build_request("POST", "http://provider.test/v1/chat/completions", **options)
    response = await call(http.send, http.send, request, stream=True)
    return response, response.iter_text() if BLOCKING else response.aiter_text()


async def call_during_stream():
    _, pieces = await open_stream("two pieces")
    text = await call(next, anext, pieces)
    verdict = await ask("check the first piece")
    TwoPieces.checked.set()
    while piece := await call(next, anext, pieces, ""):
        text += piece
    return [text, verdict]


async def listed_calls(name, prefix=""):
    return {
        each["label"]: await post(each["label"], prefix + each["path"], each["requests"][PHASE]) for each in CALLS[name]
    }


async def failed_calls():
    labels = ("no connection", "status 400", "status 529", "fallback")
    return [await ask("broken stream", stream=True), *[await ask(label) for label in labels]]


async def embed_and_wait():
    body = json.dumps({"model": "text-embedding-3-small", "input": "rivers"})
    *_, content = await post("embed", "/v1/embeddings", body)
    return [await act(f"search near {json.loads(content)['data'][0]['embedding']}"), await approval()]


SCENARIOS = {
    "same requests": Scenario(lambda: listed_calls("same")),
    "edited requests": Scenario(lambda: listed_calls("edited")),
    "changed gateway path": Scenario(lambda: listed_calls("edited", f"/gateways/{PHASE}")),
    "failed calls": Scenario(failed_calls),
    "instrumented call": Scenario(instrumented_call),
    "call during a stream": Scenario(call_during_stream),
    "embeddings in a waiting step": approved(pause=embed_and_wait),
}
