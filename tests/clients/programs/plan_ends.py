"""0.1.1, 0.2.0: run two agents on a plan that allows one at a time, until the plan rejects all new work."""

import asyncio
import json
import sys

from runstate import AsyncRunstate, RunstateError


def say(what: str, error: RunstateError) -> None:
    print(json.dumps({what: [type(error).__name__, error.code]}), flush=True)


async def end(client: AsyncRunstate, but_for: str = "") -> RunstateError:
    """Return the error with which new work is eventually rejected."""
    while True:
        try:
            await client.scopes.create()
        except RunstateError as error:
            if error.code != but_for:
                return error
            await asyncio.sleep(0.1)


async def main() -> None:
    async with (
        AsyncRunstate(base_url=sys.argv[1], holder="a") as a,
        AsyncRunstate(base_url=sys.argv[2], holder="b") as b,
    ):
        scope = await a.scopes.create()
        mine = await a.scope(scope.id).claim("mine").acquire()
        also = await a.scope(scope.id).claim("also").acquire()
        theirs = b.scope(scope.id).claim("theirs")
        try:
            await theirs.acquire(wait=False)
        except RunstateError as error:
            say("crowded", error)
        waits = asyncio.create_task(theirs.acquire(wait=True, timeout_ms=60_000))
        await mine.release()
        await also.release()
        held = await waits
        say("exhausted", await end(a))
        await held.renew()
        await held.release()
        print(json.dumps({"handed back": not held.is_lost}), flush=True)
        say("suspended", await end(b, but_for="OPERATIONS_EXHAUSTED"))


asyncio.run(main())
