"""0.1.1, 0.2.0: consume a queue until SIGTERM or the end of the run, and print each attempt.

A message is {"number": …, "good": the attempt that succeeds, "until": a file to wait for}.
"""

import asyncio
import json
import os
import signal
import sys
import time

from runstate import AsyncRunstate

name, scope_id, lease_seconds = sys.argv[1], sys.argv[2], int(sys.argv[3])


def say(**facts: object) -> None:
    os.write(1, (json.dumps(facts) + "\n").encode())


async def handle(what: dict, delivery: object) -> None:
    hold, took = f"{delivery.id}/{delivery.attempt}", time.monotonic_ns()
    say(hold=hold, units=1, asked=took, took=took)
    say(began=what["number"], attempt=delivery.attempt, by=os.getpid(), hold=hold)
    while not os.path.exists(what.get("until", "/")):
        await asyncio.sleep(0.02)
    say(hold=hold, gave=time.monotonic_ns())
    if delivery.attempt < what.get("good", 1):
        raise ValueError(f"try {delivery.attempt} is bad")
    say(ended=what["number"], attempt=delivery.attempt)


async def main() -> None:
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    async with AsyncRunstate() as client:
        box = client.scope(scope_id).mailbox(name)
        say(serves=True)
        await box.consume(
            handle,
            concurrency=3,
            lease_seconds=lease_seconds,
            stop_event=stop,
            on_error=lambda error, delivery: say(error=str(error), attempt=delivery.attempt),
        )
    say(served=True)


asyncio.run(main())
