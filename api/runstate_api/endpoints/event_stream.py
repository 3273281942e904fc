"""Events as Server-Sent Events: the same watch, without asking again.

An event's id is the cursor behind it, so `Last-Event-ID` resumes where a connection broke. While nothing matches, the
cursor still moves: a comment every few seconds carries it, so that a reader with a narrow filter that comes back later
is not behind what is retained. The stream ends when its client goes, when the node drains, or with an `error` event.
"""

from __future__ import annotations

import asyncio
from contextlib import closing
from typing import Any

import msgspec

from runstate_api.auth.authorization import Gate
from runstate_api.core.error_mapping import as_refused
from runstate_api.core.replica import Replica
from runstate_api.http.endpoint import NoAnswer, Page, Result
from runstate_api.http.node_endpoint import OwnEndpoint
from runstate_api.http.request import Call
from runstate_api.http.response import Responder, with_request_id
from runstate_api.http.router import PREFIXES
from runstate_api.http.streaming import Streamed
from runstate_api.longpoll.client_presence import Presence
from runstate_api.longpoll.watchers import Hub, Over
from runstate_api.validation.decoders import QueryDoor
from runstate_statemachine.core.declarations import QUERIES, Access, Query
from runstate_statemachine.diagnostics.watch import EventPage, WatchEvents
from runstate_statemachine.machine import refusal
from runstate_statemachine.schema.errors import Refused

EVENT_STREAM = "text/event-stream"
BREATH_SECONDS = 10.0  # between two signs of life; balancers cut connections that say nothing for long

_encode = msgspec.json.Encoder().encode


class EventStream:
    def __init__(self, replica: Replica, hub: Hub, responder: Responder) -> None:
        self._replica = replica
        self._hub = hub
        self._responder = responder
        self._gate = Gate(replica)
        self._watch: Query = QUERIES["events.watch"]
        self._door = QueryDoor(self._watch, ())
        self._now = asyncio.get_running_loop().time

    def endpoint(self) -> OwnEndpoint:
        return OwnEndpoint(
            "events.stream",
            "GET",
            PREFIXES[Access.SPACE] + "/watch/stream",
            Access.SPACE,
            "Events that match, as Server-Sent Events, from now on or behind the cursor; Last-Event-ID resumes.",
            self.respond,
            content_type=EVENT_STREAM,
            query=WatchEvents,
            errors=self._watch.errors,
        )

    async def respond(self, call: Call) -> Result:
        request = await self._request(call)
        await self._replica.read(call.deadline)
        page = self._ask(call, request)
        if call.method == "HEAD":
            return Page(200, EVENT_STREAM, b"")
        with self._hub.room(call.actor):
            return await self._stream(call, request, page)

    async def _stream(self, call: Call, request: WatchEvents, page: EventPage) -> Result:
        assert call.connection is not None
        call.waited = True
        response = Streamed(call, EVENT_STREAM, self._headers(call))
        with closing(Presence()) as presence:
            presence.join(call.connection)
            try:
                await self._follow(call, request, page, response, presence)
                await response.end()
            except ConnectionError:
                raise NoAnswer from None
            except Exception as error:
                failed = refusal(as_refused(error, call.id), call.read_index, 0).body
                await response.write(b"event: error\ndata: %b\n\n" % with_request_id(failed, call.id))
                await response.end()
        return response

    async def _request(self, call: Call) -> WatchEvents:
        try:
            if call.invalid is not None:
                raise call.invalid
            request: WatchEvents = self._door.read((), call.query)
        except Refused:
            await self._gate.admit(call, self._watch)
            raise
        assert call.request is not None
        last = call.request.headers.get("Last-Event-ID")
        return request if not last else msgspec.structs.replace(request, cursor=last)

    def _ask(self, call: Call, request: WatchEvents) -> EventPage:
        machine = self._replica.machine
        call.read_index = machine.index
        page: EventPage = machine.answer(self._watch.name, request, call.space, call.actor)
        return page

    async def _follow(
        self, call: Call, request: WatchEvents, page: EventPage, response: Streamed, presence: Presence
    ) -> None:
        watch = self._watch
        assert watch.topics is not None
        await response.write(_breath(page))
        while True:
            for event in page.events:
                await response.write(_event(event))
            request = msgspec.structs.replace(request, cursor=page.next_cursor)
            if page.more is not True:
                with self._hub.poll(presence, self._now() + BREATH_SECONDS) as poll:
                    await poll.touched(watch.topics(self._replica.machine.view(call.space, call.actor), request))
                    if poll.over is Over.GONE or poll.over is Over.DRAINING:
                        return
                    if poll.over is Over.TIME:
                        await response.write(_breath(page))
            page = self._ask(call, request)

    def _headers(self, call: Call) -> dict[str, str]:
        leader_url = self._responder.leader_url()
        leader = {"X-Raft-Leader": leader_url} if leader_url else {}
        return {"X-Raft-Index": f"{call.read_index}/0", **leader}


def _event(event: Any) -> bytes:
    return b"id: %b\nevent: %b\ndata: %b\n\n" % (event.event_id.encode(), event.type.encode(), _encode(event))


def _breath(page: EventPage) -> bytes:
    """A comment that moves the reader's cursor: an id without data is remembered and not told to anybody."""
    return b": up to here\nid: %b\n\n" % page.next_cursor.encode()
