"""Send a job or a message. In a durable job that is a step, so a replay sends nothing again."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from runstate._operations.durable.calls import run_blocking
from runstate._operations.durable.flows import Step, run_step
from runstate._operations.durable.scopes import SCOPE
from runstate._runtime.loop import run_async, run_sync
from runstate.keys import hash_args

T = TypeVar("T")

# Runs on the private loop, and returns JSON. It gets a key with which the cluster recognizes a repeated step, or "".
Request = Callable[[str], Coroutine[Any, Any, T]]


def send_blocking(name: str, identity: Any, request: Request[T]) -> T:
    """Make a request. `name` and `identity` are those of its step."""
    return run_sync(request("")) if SCOPE.get() is None else run_blocking(_send(name, identity, request, True))


async def send_async(name: str, identity: Any, request: Request[T]) -> T:
    """Async version of `send_blocking`."""
    return await (run_async(request("")) if SCOPE.get() is None else _send(name, identity, request, False))


async def _send(name: str, identity: Any, request: Request[T], blocking: bool) -> T:
    async def work(key: str) -> T:
        sending = request(hash_args([key]))
        return run_sync(sending) if blocking else await run_async(sending)

    scope = SCOPE.get()
    assert scope is not None
    result: T = await run_step(scope, Step(name, hash_args([name, identity]), work), blocking=blocking)
    return result
