"""0.1.1, 0.2.0: exercise a barrier with two workers on different nodes."""

import asyncio
import json
import sys

from runstate import AsyncRunstate, RunstateError, WaitTimeoutError


async def main() -> None:
    seen = {}
    async with AsyncRunstate(base_url=sys.argv[1]) as a, AsyncRunstate(base_url=sys.argv[2]) as b:
        scope = await a.scopes.create()
        mine = await a.scope(scope.id).barriers.create(target=2)
        theirs = b.scope(scope.id).barriers.get(mine.id)
        seen["fields"] = sorted(await theirs.status())
        first, again = await mine.arrive(key="ä/1 %"), await mine.arrive(key="ä/1 %")
        seen["arrived"] = [first["arrived"], again["arrived"], (await theirs.status())["arrived"]]
        try:
            await theirs.wait(timeout_ms=600)
        except WaitTimeoutError as error:
            seen["waited"] = error.code
        waiting = asyncio.create_task(mine.wait())
        await asyncio.sleep(0.3)
        seen["early"] = waiting.done()
        seen["last"] = (await theirs.arrive(key="b"))["state"]
        seen["released"] = (await waiting)["state"]
        seen["repeated"] = (await theirs.arrive(key="b"))["state"]
        try:
            await theirs.arrive(key="c")
        except RunstateError as error:
            seen["late"] = error.code
        seen["passed"] = (await theirs.wait())["state"]
        other = await a.scope(scope.id).barriers.create(target=2)
        waiting = asyncio.create_task(other.wait())
        await asyncio.sleep(0.3)
        await b.scope(scope.id).cancel()
        try:
            await waiting
        except RunstateError as error:
            seen["cancelled"] = error.code
        try:
            await other.arrive(key="a")
        except RunstateError as error:
            seen["over"] = error.code
    print(json.dumps(seen))


asyncio.run(main())
