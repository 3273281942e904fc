"""Tracking a client's presence across disconnects and reconnects."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from runstate_api.http.connection import Connection
from runstate_api.longpoll.client_presence import ClientPresence


class Link(Connection):
    """A fake connection that can only be lost."""

    lost = False

    def __init__(self) -> None:
        self._watchers: list[Callable[[], None]] = []

    def lose(self) -> None:
        self.lost = True
        watchers, self._watchers = self._watchers, []
        for watcher in watchers:
            watcher()


def test_gone_when_the_only_one_is_lost() -> None:
    async def scenario() -> None:
        presence, link, calls = ClientPresence(), Link(), []
        presence.join(link)
        presence.on_gone(lambda: calls.append(1))
        assert presence.connected
        assert not presence.gone
        link.lose()
        assert (presence.connected, presence.gone, calls) == (False, True, [1])

    asyncio.run(scenario())


def test_one_that_is_lost_already_never_was_there() -> None:
    async def scenario() -> None:
        presence, link, calls = ClientPresence(), Link(), []
        link.lose()
        presence.join(link)
        presence.on_gone(lambda: calls.append(1))
        assert (presence.gone, calls) == (True, [1])

    asyncio.run(scenario())


def test_as_long_as_one_is_left_nobody_is_gone() -> None:
    async def scenario() -> None:
        presence, one, two = ClientPresence(), Link(), Link()
        presence.join(one)
        presence.join(two)
        presence.join(two)
        one.lose()
        assert presence.connected
        two.lose()
        assert presence.gone

    asyncio.run(scenario())


def test_within_the_grace_one_may_come_back() -> None:
    async def scenario() -> None:
        presence, one, two = ClientPresence(0.05), Link(), Link()
        presence.join(one)
        one.lose()
        assert not presence.connected
        presence.join(two)
        await asyncio.sleep(0.1)
        assert not presence.gone
        two.lose()
        gone = asyncio.Event()
        presence.on_gone(gone.set)
        async with asyncio.timeout(5):
            await gone.wait()

    asyncio.run(scenario())


def test_closed_it_watches_nobody() -> None:
    async def scenario() -> None:
        presence, link = ClientPresence(), Link()
        presence.join(link)
        presence.close()
        assert not link._watchers
        assert not presence.connected

    asyncio.run(scenario())
