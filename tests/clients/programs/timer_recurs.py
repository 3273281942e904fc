"""0.1.1, 0.2.0: print the firings of a recurring timer until SIGTERM. These clients predate recurring timers."""

import asyncio
import json
import signal
import sys

from runstate import AsyncRunstate

scope, timer = sys.argv[1], sys.argv[2]


async def main() -> None:
    asked_to_end = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asked_to_end.set)
    async with AsyncRunstate() as client:
        handle = client.scope(scope).timers.get(timer)
        while not asked_to_end.is_set():
            fired = await handle.wait()
            print(json.dumps({"fired": fired["fired_at"].isoformat()}))
    print(json.dumps({"done": True}))


asyncio.run(main())
