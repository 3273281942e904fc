"""0.1.1, 0.2.0: acquire and release pool units a given number of times, or until SIGTERM. Any error is fatal."""

import asyncio
import itertools
import json
import signal
import sys
import time

from runstate import AsyncRunstate

name, capacity, units, rounds = sys.argv[1], *(int(argument) for argument in sys.argv[2:])


async def main() -> None:
    asked_to_end = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asked_to_end.set)
    async with AsyncRunstate() as client:
        await client.pools.ensure(name, capacity=capacity)
        pool = (await client.scopes.create()).pool(name)
        for hold in range(rounds) if rounds else itertools.count():
            if asked_to_end.is_set():
                break
            asked = time.monotonic_ns()
            lease = await pool.acquire(units=units, lease_seconds=5)
            print(json.dumps({"hold": hold, "units": units, "asked": asked, "took": time.monotonic_ns()}))
            await asyncio.sleep(0.05)
            lease.raise_if_lost()
            print(json.dumps({"hold": hold, "gave": time.monotonic_ns()}))
            await lease.release()
    print(json.dumps({"done": True}))


asyncio.run(main())
