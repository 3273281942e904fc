"""Run a program as an agent that streams, with a mock provider."""

import asyncio
import json
import threading

import httpx2

from tests.sdk.durable.model_calls.test_model_calls import EVENTS, STREAMED, URL, World, stream_of
from tests.sdk.durable.scene import define

CUT = httpx2.ReadError("the connection was cut")


def page_of(pieces):
    page = {}
    for piece in pieces:
        page[piece.part] = ("" if piece.reset else page.get(piece.part, "")) + piece.text
    return [text for text in page.values() if text]


def _event(text):
    return f"data: {json.dumps({'choices': [{'delta': {'content': text}}]})}\n\n".encode()


class Chat(World):
    """The provider sends the items that the program passes to `say`: texts, errors, and events to wait for."""

    def __init__(self, client, name, blocking):
        super().__init__(client, name, blocking)
        self.passes = 0
        self.resumed = threading.Event()
        self._items = []
        self.connect(lambda _: stream_of(*self._items, *EVENTS[1:]), rpm=100_000)

    def reply(self, *items):
        self._items = [_event(each) if isinstance(each, str) else each for each in items]
        return self.chunks(URL, STREAMED)

    async def say(self, *items):
        async for _ in self.reply(*items):
            pass

    def start(self, program, **options):
        async def handle(_):
            self.passes += 1
            return await program()

        handler = (lambda input: asyncio.run(handle(input))) if self.blocking else handle
        self.queue = define(self.client, self.name, handler, **{"agent": True, "stream": True, **options})
        self.job = self.queue.send(1)
        return self.job
