"""0.1.1, 0.2.0: print the diagnostics of a run and its space. The arguments are a run and an unknown run."""

import asyncio
import json
import sys

from runstate import AsyncRunstate, RunstateError


async def main() -> None:
    async with AsyncRunstate() as client:
        seen = {
            "run": await client.diagnostics.run(sys.argv[1]),
            "workers": await client.diagnostics.workers(sys.argv[1]),
            "waits": await client.diagnostics.waits(),
        }
        try:
            await client.diagnostics.run(sys.argv[2])
        except RunstateError as error:
            seen["unknown"] = error.code
    print(json.dumps(seen))


asyncio.run(main())
