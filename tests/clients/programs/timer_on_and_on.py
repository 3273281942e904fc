"""0.1.1, 0.2.0: create timers and wait for them until SIGTERM. Print when each fired and when the wait ended."""

import asyncio
import json
import signal

from runstate import AsyncRunstate


async def main() -> None:
    asked_to_end = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asked_to_end.set)
    async with AsyncRunstate() as client:
        timers = (await client.scopes.create()).timers
        while not asked_to_end.is_set():
            timer = await timers.create(after_seconds=1)
            fired = await timer.wait()
            print(json.dumps({"timer": timer.id, "late": (fired["fired_at"] - timer.fire_at).total_seconds()}))
    print(json.dumps({"done": True}))


asyncio.run(main())
