"""0.1.1, 0.2.0: watch a run, retrying through outages, until the server returns an error. Print that error."""

import asyncio
import json
import sys

import runstate
from runstate import AsyncRunstate


async def main() -> None:
    cursor = None
    async with AsyncRunstate() as client:
        while True:
            try:
                async for event in client.events.watch(scope_id=sys.argv[1], cursor=cursor, wait_seconds=1):
                    cursor = event["cursor"]
                    print(json.dumps({event["type"]: event["payload"]}))
            except runstate.CursorExpiredError as error:
                print(json.dumps({"refused": error.code}))
                return
            except Exception as error:
                print(json.dumps({"again": type(error).__name__}))
                await asyncio.sleep(0.1)


asyncio.run(main())
