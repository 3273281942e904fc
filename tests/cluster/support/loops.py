"""Helpers for connection tests: both event loop implementations, free ports and waiting for conditions."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest
import uvloop


class AsyncioLoop(asyncio.SelectorEventLoop):
    """The standard loop, without one leak that would fail a test at random.

    asyncio accepts a socket in one iteration and wraps it in the next. If the server closes in between, asyncio drops
    the socket unclosed. uvloop, on which nodes run, does both at once.
    """

    async def _accept_connection2(self, factory, connection, extra, tls, server, *more, **options):
        if server.is_serving():
            await super()._accept_connection2(factory, connection, extra, tls, server, *more, **options)
        else:
            connection.close()


LOOPS = [pytest.param(AsyncioLoop, id="asyncio"), pytest.param(uvloop.new_event_loop, id="uvloop")]

LoopFactory = Callable[[], asyncio.AbstractEventLoop]


def run(loop_factory: LoopFactory, work: Coroutine[Any, Any, None], seconds: float = 30) -> None:
    """Run a test's coroutine. An exception in a loop callback fails the test."""

    async def watched() -> None:
        errors: list[dict[str, Any]] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
        async with asyncio.timeout(seconds):
            await work
        assert not errors, errors

    with asyncio.Runner(loop_factory=loop_factory) as runner:
        runner.run(watched())


async def until(condition: Callable[[], object], seconds: float = 10) -> None:
    """Let the loop run until the condition holds."""
    async with asyncio.timeout(seconds):
        while not condition():
            await asyncio.sleep(0.002)
