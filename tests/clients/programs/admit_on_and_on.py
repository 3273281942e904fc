"""0.1.1, 0.2.0: admit and run tasks until SIGTERM or the end of the run, and print when each was held.

A task's input has these fields:
    number: Identifies the task.
    ms: How long it takes.
    good: The attempt that succeeds.
    until: Files to wait for, one per attempt. The last one applies to all later attempts.
"""

import asyncio
import json
import os
import signal
import sys
import time

from runstate import AsyncRunstate, LeaseLostError, ScopeCancelledError

name, scope_id, lease_seconds, wait_ms = sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4])
asked_to_end = []
signal.signal(signal.SIGTERM, lambda *_: asked_to_end.append(True))


def say(**facts: object) -> None:
    os.write(1, (json.dumps(facts) + "\n").encode())


async def do(work: object, asked: int) -> None:
    what, attempt, hold = work.delivery.data, work.attempt, f"{work.task.id}/{work.attempt}"
    say(hold=hold, units=1, asked=asked, took=time.monotonic_ns())
    say(began=what["number"], attempt=attempt, by=os.getpid(), task=work.task.id, resources=work.resources)
    await asyncio.sleep(what.get("ms", 0) / 1000)
    until = ["/", *what.get("until", [])]
    while not os.path.exists(until[min(attempt, len(until) - 1)]):
        await asyncio.sleep(0.02)
    say(hold=hold, gave=time.monotonic_ns())
    try:
        if attempt < what.get("good", 1):
            await work.delivery.retry()
        else:
            await work.delivery.complete({"payload": {"number": what["number"], "attempt": attempt, "by": os.getpid()}})
            say(ended=what["number"], attempt=attempt)
    except LeaseLostError as error:
        say(stale=what["number"], attempt=attempt, code=error.code)


async def main() -> None:
    options = {"wait_ms": wait_ms} if wait_ms else {}
    async with AsyncRunstate(holder=f"worker-{os.getpid()}") as client:
        box = client.scope(scope_id).mailbox(name)
        say(serves=True)
        try:
            while not asked_to_end:
                asked = time.monotonic_ns()
                work = await box.admit(lease_seconds=lease_seconds, **options)
                if work is not None:
                    await do(work, asked)
                elif not wait_ms:
                    await asyncio.sleep(0.1)
        except ScopeCancelledError as error:
            say(refused=error.code)
    say(served=True)


asyncio.run(main())
