"""0.3.0: send jobs in small batches until SIGTERM. Any error is fatal.

Some jobs fail at first, and one in forty crashes the first worker that runs it.
"""

import asyncio
import json
import os
import signal
import sys

import runstate

name, prefix, lanes = sys.argv[1], sys.argv[2], int(sys.argv[3])
queue = runstate.queue(name)
asked_to_end = []
signal.signal(signal.SIGTERM, lambda *_: asked_to_end.append(True))


def say(**facts: object) -> None:
    os.write(1, (json.dumps(facts) + "\n").encode())


async def lane(place: int) -> None:
    number = 0
    while not asked_to_end:
        job = {"number": f"{prefix}-{place}-{number}", "ms": 20, "cost": "0.20"}
        if number % 7 == 3:
            job["good"] = 2
        if place == 0 and number % 40 == 5:
            job["dies"] = 1
        sent = await queue.asend(job)
        say(sent=job["number"], id=sent.id)
        say(done=job["number"], result=await sent.aresult())
        number += 1


async def main() -> None:
    await asyncio.gather(*(lane(place) for place in range(lanes)))


asyncio.run(main())
say(over=True)
