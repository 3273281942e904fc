"""0.1.1, 0.2.0: reserve money, then void it or settle it in two parts, until it runs out or SIGTERM arrives.

Prints each reservation's amount in minor units, its start and end, and the amount spent.
"""

import asyncio
import itertools
import json
import signal
import sys
import time

from runstate import AsyncRunstate, RunstateError

name, reserve_minor, cost_minor = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])


def major(minor: int) -> str:
    return f"{minor // 100}.{minor % 100:02d}"


async def main() -> None:
    asked_to_end = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asked_to_end.set)
    async with AsyncRunstate() as client:
        budget = (await client.scopes.create()).budget(name)
        for hold in itertools.count():
            if asked_to_end.is_set():
                break
            asked = time.monotonic_ns()
            try:
                held = await budget.reserve(amount=major(reserve_minor))
            except RunstateError as error:
                if error.code != "INSUFFICIENT_BUDGET":
                    raise
                print(json.dumps({"exceeded": error.code}))
                break
            print(json.dumps({"hold": hold, "units": reserve_minor, "asked": asked, "took": time.monotonic_ns()}))
            await asyncio.sleep(0.02)
            spent = 0 if hold % 5 == 4 else cost_minor
            print(json.dumps({"hold": hold, "spent": spent, "gave": time.monotonic_ns()}))
            if spent:
                first = spent // 2
                part = await held.settle(amount=major(first), usage_key=f"{held.id} first")
                again = await held.settle(amount=major(first), usage_key=f"{held.id} first")
                assert part == again, (part, again)
                rest = await held.settle(amount=major(spent - first), usage_key=f"{held.id} second")
                assert int(rest["remainingMinor"]) == reserve_minor - spent, rest
            await held.void(usage_key=f"{held.id} end")
    print(json.dumps({"done": True}))


asyncio.run(main())
