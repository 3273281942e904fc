"""After the event loop was paused, connections are dropped unread."""

from __future__ import annotations

import asyncio
import time
from functools import partial

import pytest
import uvloop

from chaos.harness.waiting import HANG_SECONDS
from runstate_api.http import pause_detector
from tests.api.support.server import Api, served


@partial(served, loop_type=uvloop.Loop)  # its clock shows the pause
async def test_connections_are_dropped_unread(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pause_detector, "TICK_SECONDS", 0.02)
    monkeypatch.setattr(pause_detector, "STALL_SECONDS", 0.2)
    http = api.server._http
    index = api.replica.machine.index
    _, writer = await asyncio.open_connection("127.0.0.1", api.port)
    while http.limiter.count < 2:
        await asyncio.sleep(0.001)
    head = f"PUT /v1/spaces/{api.space}/runs/x HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {api.key}\r\n"
    http.pause_detector.close()
    http.pause_detector = pause_detector.PauseDetector(http.drop_all)
    writer.write(f"{head}Content-Length: 0\r\n\r\n".encode())
    time.sleep(0.5)  # pause the event loop
    while http.limiter.count:
        await asyncio.sleep(0.001)
    http.pause_detector._threshold_seconds = HANG_SECONDS  # another pause must not drop the next request
    assert api.replica.machine.index == index
    writer.close()
    assert (await api.request("GET", "/healthz")).status == 200


@served
async def test_running_loop_drops_nothing(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pause_detector, "TICK_SECONDS", 0.005)
    dropped: list[int] = []
    watch = pause_detector.PauseDetector(lambda: dropped.append(1))
    await asyncio.sleep(0.05)
    assert not watch.check()
    watch.close()
    assert not dropped


@served
async def test_check_detects_a_pause_before_the_next_tick(api: Api) -> None:
    watch = api.server._http.pause_detector
    await api.request("GET", "/healthz")
    watch._last -= pause_detector.TICK_SECONDS + pause_detector.STALL_SECONDS + 1
    assert watch.check()
    assert not watch.check()
    while api.server._http.limiter.count:
        await asyncio.sleep(0.001)
