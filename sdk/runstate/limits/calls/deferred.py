"""Stand in for the async result of a plain function, so that the verb can wait without blocking the event loop."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Generator
from typing import Any


class Deferred:
    """An awaitable, async context manager or async iterator. Its first use makes the call."""

    def __init__(self, call: Callable[[], Awaitable[Any]]) -> None:
        self._call = call
        self._result: tuple[Any, ...] = ()
        self._iterator: Any = None
        self._closed = False
        self._starting = asyncio.Lock()

    async def _start(self) -> Any:
        async with self._starting:
            if not self._result:
                self._result = (await self._call(),)
        return self._result[0]

    async def _wait(self) -> Any:
        result = await self._start()
        return await result if inspect.isawaitable(result) else result

    def __await__(self) -> Generator[Any, None, Any]:
        return self._wait().__await__()

    async def __aenter__(self) -> Any:
        return await (await self._start()).__aenter__()

    async def __aexit__(self, *outcome: Any) -> Any:
        return await self._result[0].__aexit__(*outcome)

    def __aiter__(self) -> Deferred:
        return self

    async def __anext__(self) -> Any:
        if self._closed:
            raise StopAsyncIteration
        if self._iterator is None:
            self._iterator = aiter(await self._start())
        return await anext(self._iterator)

    async def asend(self, value: Any) -> Any:
        return await (await self._start()).asend(value)

    async def athrow(self, *error: Any) -> Any:
        return await (await self._start()).athrow(*error)

    async def aclose(self) -> None:
        self._closed = True
        for result in self._result:
            closing = result.aclose() if hasattr(result, "aclose") else result.close()
            if inspect.isawaitable(closing):
                await closing

    def __getattr__(self, name: str) -> Any:
        if not name.startswith("_") and self._result:
            return getattr(self._result[0], name)
        if name == "close":
            return self.aclose
        raise AttributeError(f"{name!r} is not available before the result is awaited, entered or iterated")
