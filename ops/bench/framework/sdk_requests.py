"""Observe the HTTP requests of the Python SDK. The nodes' metrics count each part of a batch as a request."""

from collections.abc import Callable
from typing import Any

import aiohttp


def on_request(callback: Callable[[], object]) -> None:
    """Call `callback` before each request that this process sends with aiohttp."""
    send = aiohttp.ClientRequest.send

    def call_and_send(*arguments: Any) -> Any:
        callback()
        return send(*arguments)

    aiohttp.ClientRequest.send = call_and_send  # type: ignore[method-assign,assignment]
