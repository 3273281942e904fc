"""Tracking a client's presence across disconnects and reconnects."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from chaos.harness.waiting import HANG_SECONDS
from runstate_api.http.connection import Connection
from runstate_api.longpoll.client_presence import ClientPresence
from tests.api.support.steady_loop import run_steadily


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


def test_client_is_gone_when_its_only_connection_is_lost() -> None:
    async def scenario() -> None:
        presence, link, calls = ClientPresence(), Link(), []
        presence.join(link)
        presence.on_gone(lambda: calls.append(1))
        assert presence.connected
        assert not presence.gone
        link.lose()
        assert (presence.connected, presence.gone, calls) == (False, True, [1])

    run_steadily(scenario())


def test_joining_a_lost_connection_leaves_the_client_gone() -> None:
    async def scenario() -> None:
        presence, link, calls = ClientPresence(), Link(), []
        link.lose()
        presence.join(link)
        presence.on_gone(lambda: calls.append(1))
        assert (presence.gone, calls) == (True, [1])

    run_steadily(scenario())


def test_client_is_present_while_one_connection_remains() -> None:
    async def scenario() -> None:
        presence, one, two = ClientPresence(), Link(), Link()
        presence.join(one)
        presence.join(two)
        presence.join(two)
        one.lose()
        assert presence.connected
        two.lose()
        assert presence.gone

    run_steadily(scenario())


def test_client_can_reconnect_within_the_grace_period() -> None:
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
        async with asyncio.timeout(HANG_SECONDS):
            await gone.wait()

    run_steadily(scenario())


def test_close_stops_watching_connections() -> None:
    async def scenario() -> None:
        presence, link = ClientPresence(), Link()
        presence.join(link)
        presence.close()
        assert not link._watchers
        assert not presence.connected

    run_steadily(scenario())
