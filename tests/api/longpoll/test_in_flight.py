"""Retries wait for the operation that is in flight."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from runstate_api.longpoll.client_presence import ClientPresence
from runstate_api.longpoll.in_flight import InFlight, InFlightOperation, track_presence
from tests.api.longpoll.test_client_presence import Link
from tests.api.support.steady_loop import run_steadily


def test_operation_is_registered_while_it_runs() -> None:
    in_flight: InFlight = {}
    with InFlightOperation(in_flight, ("s", "k")) as running:
        assert in_flight == {("s", "k"): running}
    assert not in_flight


def test_failed_operation_is_unregistered() -> None:
    in_flight: InFlight = {}
    with suppress(RuntimeError), InFlightOperation(in_flight, ("s", "k")):
        raise RuntimeError
    assert not in_flight


def test_retries_wait_for_the_operation_to_end() -> None:
    async def scenario() -> None:
        in_flight: InFlight = {}
        with InFlightOperation(in_flight, ("s", "k")) as running:
            waiting = [asyncio.create_task(running.wait_ended(None)) for _ in range(3)]
            await asyncio.sleep(0)
            waiting[0].cancel()
            await asyncio.sleep(0)
            assert not waiting[1].done()
        await asyncio.gather(*waiting[1:])
        assert waiting[0].cancelled()

    run_steadily(scenario())


def test_connection_of_a_retry_counts_as_presence() -> None:
    async def scenario() -> None:
        early, late = Link(), Link()
        with InFlightOperation({}, ("s", "k")) as running:
            waiting = [asyncio.create_task(running.wait_ended(early))]
            await asyncio.sleep(0)
            assert running.joined == [early]
            running.presence = ClientPresence()
            waiting.append(asyncio.create_task(running.wait_ended(late)))
            await asyncio.sleep(0)
            assert running.presence.connected
            late.lose()
            assert running.presence.gone
        await asyncio.gather(*waiting)

    run_steadily(scenario())


def test_presence_tracks_the_first_request_and_all_retries() -> None:
    async def scenario() -> None:
        first, early, late = Link(), Link(), Link()
        with InFlightOperation({}, ("s", "k")) as running:
            waiting = [asyncio.create_task(running.wait_ended(early))]
            await asyncio.sleep(0)
            with track_presence(first, running) as presence:
                waiting.append(asyncio.create_task(running.wait_ended(late)))
                await asyncio.sleep(0)
                first.lose()
                early.lose()
                assert presence.connected
                late.lose()
                assert (presence.connected, presence.gone) == (False, False), "the client may still reconnect"
        await asyncio.gather(*waiting)
        with track_presence(early, None) as presence:
            assert presence.gone, "a client without an idempotency key cannot resume"

    run_steadily(scenario())
