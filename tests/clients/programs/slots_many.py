"""0.3.0: acquire pool units in every way that the client supports, and print when each was held."""

import asyncio
import itertools
import json
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager

import runstate

rounds, slots, units = (int(argument) for argument in sys.argv[1:])
POOL = "größe/1 %"
numbers = itertools.count()


@contextmanager
def told(asked: int) -> Iterator[None]:
    hold = next(numbers)
    print(json.dumps({"hold": hold, "units": units, "asked": asked, "took": time.monotonic_ns()}))
    yield
    print(json.dumps({"hold": hold, "gave": time.monotonic_ns()}))


@runstate.slots(POOL, max=slots, units=units)
def work(asked: int) -> None:
    with told(asked):
        time.sleep(0.05)


async def block() -> None:
    asked = time.monotonic_ns()
    async with runstate.slots(POOL, max=slots, units=units):
        with told(asked):
            await asyncio.sleep(0.05)


async def blocks() -> None:
    await asyncio.gather(*(block() for _ in range(rounds)))


for _ in range(rounds):
    work(time.monotonic_ns())
    before = time.monotonic_ns()
    with runstate.slots(POOL, units=units), told(before):
        time.sleep(0.05)
asyncio.run(blocks())
print(json.dumps({"done": next(numbers)}))
