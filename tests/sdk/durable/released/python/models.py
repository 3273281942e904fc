"""Scenarios of model calls, and the provider that answers them."""

import json
from pathlib import Path

import httpx2
from modes import BLOCKING, call
from scenario import PHASE, Scenario, act, approval, approved, client, effect

import runstate

CALLS = json.loads(Path(__file__).with_name("calls.json").read_text())


class Broken(httpx2.SyncByteStream, httpx2.AsyncByteStream):
    def __iter__(self):
        yield b'data: {"choices": [{"delta": {"content": "Half"}}]}\n\n'
        raise httpx2.ReadError("reset")

    async def __aiter__(self):
        for chunk in self:
            yield chunk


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
    if label.startswith("status"):
        return httpx2.Response(int(label[-3:]), headers={"x-should-retry": "false"}, json={"error": {"message": text}})
    if label.startswith("embed in"):
        return httpx2.Response(200, json={"data": [{"embedding": [0.25, -1e-7]}], "usage": {"prompt_tokens": 3}})
    usage = {"prompt_tokens": 1000, "completion_tokens": 10}
    return httpx2.Response(200, json={"choices": [{"message": {"content": text}}], "usage": usage})


meter = runstate.llm.Meter("llm", rpm=100_000, runstate=client)
http = (meter.client if BLOCKING else meter.async_client)(transport=httpx2.MockTransport(provide))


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


async def ask(label, **fields):
    body = {"model": "gpt-4o", "messages": [{"role": "user", "content": label}], **fields}
    return await post(label, "/v1/chat/completions", json.dumps(body))


async def listed_calls(name, prefix=""):
    return {
        each["label"]: await post(each["label"], prefix + each["path"], each["requests"][PHASE]) for each in CALLS[name]
    }


async def failed_calls():
    labels = ("no connection", "status 400", "status 529", "fallback")
    return [await ask("broken stream", stream=True), *[await ask(label) for label in labels]]


async def embed_and_wait():
    """The label has the phase, because an SDK that does not record this call makes it again."""
    body = json.dumps({"model": "text-embedding-3-small", "input": "rivers"})
    *_, content = await post(f"embed in {PHASE}", "/v1/embeddings", body)
    return [await act(f"search near {json.loads(content)['data'][0]['embedding']}"), await approval()]


SCENARIOS = {
    "same requests": Scenario(lambda: listed_calls("same")),
    "edited requests": Scenario(lambda: listed_calls("edited")),
    "changed gateway path": Scenario(lambda: listed_calls("edited", f"/gateways/{PHASE}")),
    "failed calls": Scenario(failed_calls),
    "embeddings in a waiting step": approved(pause=embed_and_wait),
}
