"""How a program runs its cases for the benchmark. `typescript.mjs` has the same protocol.

A case is a function of a size. It sets itself up, and then repeats its timed work in a loop over `rounds`. The program
replies with one line of JSON to each command: `[CASE, SIZE]`, then `["next"]` and `["run"]` for each round, and
finally `["end"]`.
"""

import asyncio
import inspect
import json
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from typing import Any


def run_cases(cases: Mapping[str, Callable[[int], Any]]) -> None:
    with asyncio.Runner() as runner:
        while True:
            name, size = _exchange()
            if inspect.iscoroutine(started := cases[name](size)):
                runner.run(started)


def rounds(prepare: Callable[[], object] = lambda: None) -> Iterator[None]:
    """Time each pass of the caller's loop. `prepare` runs before each pass, and is not timed."""
    seconds = 0.0
    while _exchange(seconds) == ["next"]:
        prepare()
        _exchange()
        began = time.perf_counter()
        yield
        seconds = time.perf_counter() - began


async def arounds(prepare: Callable[[], object] = lambda: None) -> AsyncIterator[None]:
    """Like `rounds`, but the event loop keeps running between the passes. `prepare` runs in a thread."""
    seconds = 0.0
    while await asyncio.to_thread(_exchange, seconds) == ["next"]:
        await asyncio.to_thread(prepare)
        await asyncio.to_thread(_exchange)
        began = time.perf_counter()
        yield
        seconds = time.perf_counter() - began


def _exchange(seconds: float = 0.0) -> Any:
    """Reply to the last command, and return the next."""
    print(json.dumps({"seconds": seconds, "result": None}), flush=True)
    return json.loads(sys.stdin.readline())
