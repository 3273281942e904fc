"""Treat an attempt as Django treats an ASGI request, if the program has loaded Django. The SDK never imports it.

Django's database connections belong to a thread. No two running attempts share a thread, and their connections are
closed when they end, so no attempt can inherit a broken connection or an open transaction.
"""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

from runstate._core.runtime.reporting import report


@asynccontextmanager
async def request_context() -> AsyncIterator[None]:
    """Give the block its own thread for `sync_to_async`, which Django's async queries use."""
    if _connections() is None:
        yield
        return
    asgiref = sys.modules["asgiref.sync"]
    async with asgiref.ThreadSensitiveContext():
        try:
            yield
        finally:
            await asgiref.sync_to_async(_close_connections)()


def call_and_close(call: Callable[..., Any], *arguments: Any) -> Any:
    """Make an attempt's call in its thread, and leave that thread without connections, because it may be reused."""
    try:
        return call(*arguments)
    finally:
        _close_connections()
        _forget_connections()


def _connections() -> Any:
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    return connections if connections is not None and sys.modules["django.conf"].settings.configured else None


def _close_connections() -> None:
    try:
        if (connections := _connections()) is not None:
            connections.close_all()
    except Exception as error:  # it must not replace the outcome of the work
        report("failed to close Django's database connections", error)


def _forget_connections() -> None:
    """Django does not reopen a connection that was closed inside an `atomic` block, so drop the thread's objects."""
    connections = _connections()
    for alias in connections or ():
        with suppress(AttributeError):  # this thread has not used it
            del connections[alias]
