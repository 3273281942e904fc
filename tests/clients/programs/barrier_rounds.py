"""0.1.1, 0.2.0: pass a series of barriers, and print the arrival and release times."""

import asyncio
import json
import sys
import time

from runstate import AsyncRunstate

scope, me, *barriers = sys.argv[1:]


async def main() -> None:
    async with AsyncRunstate() as client:
        for number, barrier_id in enumerate(barriers):
            barrier = client.scope(scope).barriers.get(barrier_id)
            print(json.dumps({"comes": number, "at": time.monotonic_ns()}))
            await barrier.arrive(key=me)
            await barrier.wait()
            print(json.dumps({"goes": number, "at": time.monotonic_ns()}))


asyncio.run(main())
