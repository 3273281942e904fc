"""0.1.1, 0.2.0: exercise a quota with two workers on different nodes."""

import asyncio
import json
import sys

from runstate import AsyncRunstate, ConflictError, WaitTimeoutError


async def main() -> None:
    seen = {}
    async with (
        AsyncRunstate(base_url=sys.argv[1], holder="a") as a,
        AsyncRunstate(base_url=sys.argv[2], holder="b") as b,
    ):
        scope = await a.scopes.create()
        made = await a.quotas.ensure("quota/ü", units_per_window=3, window_seconds=2)
        again = await b.quotas.ensure("quota/ü", units_per_window=3, window_seconds=2)
        seen["same"] = made["id"] == again["id"]
        try:
            await b.quotas.ensure("quota/ü", units_per_window=4, window_seconds=2)
        except ConflictError as error:
            seen["differs"] = error.code
        mine, theirs = a.scope(scope.id).quota("quota/ü"), b.scope(scope.id).quota_by_id(made["id"])
        taken = [(await mine.take(units=2))["units"] for _ in range(3)]
        taken.append((await theirs.take(units=3))["units"])
        seen["taken"] = taken
        # Drain the quota just after a new window opens, so that it stays exhausted for the next checks.
        while (await theirs.try_take(units=3))["kind"] == "exhausted":
            await asyncio.sleep(0.05)
        seen["exhausted"] = (await mine.try_take())["kind"]
        waits = asyncio.create_task(mine.take(units=3))
        while (await theirs.status())["waiting"] == 0:
            await asyncio.sleep(0.01)
        seen["overtakes"] = (await theirs.try_take())["kind"]
        seen["waited"] = (await waits)["units"]
        status = await theirs.status()
        seen["status"] = sorted({"windowStart", "consumed", "remaining", "cooldownUntil", "waiting"} & status.keys())
        seen["cooldown"] = "cooldownUntil" in await mine.cooldown(30, "told to")
        seen["shorter"] = (await theirs.cooldown(1))["cooldownUntil"] == (await mine.status())["cooldownUntil"]
        seen["cooling"] = (await theirs.try_take())["kind"]
        try:
            await mine.take(timeout_ms=700)
        except WaitTimeoutError as error:
            seen["timeout"] = error.code
        while (await theirs.status())["waiting"]:  # until the abandoned waiter has left the wait queue
            await asyncio.sleep(0.05)
        await scope.cancel()
        try:
            await theirs.take(timeout_ms=20_000)
        except Exception as error:
            seen["stopped"] = getattr(error, "code", repr(error))
    print(json.dumps(seen))


asyncio.run(main())
