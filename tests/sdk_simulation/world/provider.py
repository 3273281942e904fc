"""The generator's provider on virtual time. It is also a transport of httpx."""

import asyncio
import json
import queue
from functools import partial

import httpx2

from chaos.testbed.llm_provider.behavior import Behavior
from chaos.testbed.llm_provider.formats import FORMATS, embeddings, encode_event
from chaos.testbed.llm_provider.replies import compose_reply
from tests.generator.provider import EVENTS_WITH_TEXT, GatedProvider
from tests.sdk_simulation.world.kernel import KERNEL

JSON = "application/json"
EVENT_STREAM = "text/event-stream; charset=utf-8"


class Provider(GatedProvider, httpx2.BaseTransport, httpx2.AsyncBaseTransport):
    """Replies to a call after the time that its node `takes`, or else after up to `latency_seconds`."""

    url = "http://provider.test"

    def __init__(self, on_call, latency_seconds):
        super().__init__(on_call)
        self._latency_seconds = latency_seconds

    def request(self, path, description, body, deliver):
        """Make a call. `description` is its header `x-call`.

        `deliver` runs outside any thread. It gets the status with the content type, then each chunk, and then None.
        """
        KERNEL.later(KERNEL.between(1e-4, 3e-3), self._reply, path, description, json.loads(body), deliver)

    def _reply(self, path, description, body, deliver):
        self.requests.append({"headers": {"x-call": description}})
        behavior = self.behavior_for(body, Behavior())
        call = self.calls[-1]
        KERNEL.on_event("effect", call.agent, call.kind, call.tag, f"by start {call.worker}.{call.start}", call.key)
        items = _render(path, body, behavior)
        # The first text of a stream comes at once, so that its readers have it although no record does.
        first_late = 1 + EVENTS_WITH_TEXT if call.kind == "stream" else 0
        seconds = 0
        for number, item in enumerate(items):
            is_paced = isinstance(item, bytes) and behavior.chunk_delay_seconds
            seconds += KERNEL.between(1e-3, 0.2) if is_paced else KERNEL.between(1e-6, 1e-3)
            if number == first_late:
                seconds += call.takes or KERNEL.between(0.005, self._latency_seconds)
                KERNEL.later(seconds, call.released.set_result, None)
            KERNEL.later(seconds, deliver, item)

    def handle_request(self, request):
        items = queue.SimpleQueue()
        self.request(request.url.path, request.headers["x-call"], request.content, items.put)
        return _response(items.get(), items)

    async def handle_async_request(self, request):
        items = asyncio.Queue()
        deliver = partial(asyncio.get_running_loop().arrive, items.put_nowait)
        self.request(request.url.path, request.headers["x-call"], request.content, deliver)
        return _response(await items.get(), items)


def _render(path, body, behavior):
    if behavior.status:
        error = {"type": "error", "error": {"type": "api_error", "message": "injected error"}}
        return [(behavior.status, JSON), json.dumps(error).encode(), None]
    render = FORMATS[path]
    whole, events = render(body, compose_reply(body, behavior, has_output=render is not embeddings))
    if body.get("stream"):
        return [(200, EVENT_STREAM), *map(encode_event, events), None]
    return [(200, JSON), json.dumps(whole).encode(), None]


def _response(head, items):
    status, content_type = head
    return httpx2.Response(status, headers={"content-type": content_type}, stream=_Body(items))


class _Body(httpx2.SyncByteStream, httpx2.AsyncByteStream):
    def __init__(self, items):
        self._items = items

    def __iter__(self):
        while (chunk := self._items.get()) is not None:
            yield chunk

    async def __aiter__(self):
        while (chunk := await self._items.get()) is not None:
            yield chunk
