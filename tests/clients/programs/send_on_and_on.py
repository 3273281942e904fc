"""0.1.1, 0.2.0: send messages until SIGTERM. Any error is fatal."""

import asyncio
import json
import signal
import sys

from runstate import AsyncRunstate

name, scope_id, prefix = sys.argv[1], sys.argv[2], sys.argv[3]
asked_to_end = []
signal.signal(signal.SIGTERM, lambda *_: asked_to_end.append(True))


async def main() -> None:
    async with AsyncRunstate() as client:
        box = client.scope(scope_id).mailbox(name)
        number = 0
        while not asked_to_end:
            what = {"number": f"{prefix}-{number}", "good": 1 + (number % 9 == 4)}
            await box.send(what)
            print(json.dumps({"sent": what["number"]}))
            number += 1
            await asyncio.sleep(0.03)
    print(json.dumps({"over": number}))


asyncio.run(main())
