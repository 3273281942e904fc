"""0.1.1, 0.2.0: exercise timers with two workers on different nodes."""

import asyncio
import json
import sys
import time

from runstate import AsyncRunstate, RunstateError, WaitTimeoutError


async def main() -> None:
    seen = {}
    async with AsyncRunstate(base_url=sys.argv[1]) as a, AsyncRunstate(base_url=sys.argv[2]) as b:
        scope = await a.scopes.create()
        mine, theirs = a.scope(scope.id).timers, b.scope(scope.id).timers
        began = time.time()
        timer = await mine.create(after_seconds=2)
        fired = await theirs.get(timer.id).wait()
        seen["after"] = int(time.time() - began)
        seen["not early"] = fired["fired_at"] >= timer.fire_at
        try:
            await timer.wait(timeout_ms=600)
        except WaitTimeoutError as error:
            seen["taken"] = error.code
        past = await mine.create(at="2020-01-01T00:00:00+05:00")
        seen["at"] = [past.fire_at.isoformat(), bool(await past.wait(timeout_ms=0))]
        gone = await mine.create(after_seconds=1)
        seen["cancelled"] = [(await theirs.get(gone.id).cancel())["state"], (await gone.cancel())["state"]]
        try:
            await gone.wait(timeout_ms=1_500)
        except WaitTimeoutError as error:
            seen["never"] = error.code
        await a.scope(scope.id).complete()
        try:
            await mine.create(after_seconds=1)
        except RunstateError as error:
            seen["over"] = error.code
    print(json.dumps(seen))


asyncio.run(main())
