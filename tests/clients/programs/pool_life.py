"""0.1.1, 0.2.0: exercise a pool with two workers on different nodes."""

import asyncio
import json
import sys

from runstate import AsyncRunstate, ConflictError, LeaseLostError, RunstateError, WaitTimeoutError


async def main() -> None:
    seen = {}
    async with (
        AsyncRunstate(base_url=sys.argv[1], holder="a") as a,
        AsyncRunstate(base_url=sys.argv[2], holder="b") as b,
    ):
        scope = await a.scopes.create()
        made = await a.pools.ensure("pool/ü", capacity=3)
        again = await b.pools.ensure("pool/ü", capacity=3)
        seen["same"] = made["id"] == again["id"]
        try:
            await b.pools.ensure("pool/ü", capacity=4)
        except ConflictError as error:
            seen["differs"] = error.code
        mine, theirs = a.scope(scope.id).pool("pool/ü"), b.scope(scope.id).pool_by_id(made["id"])
        first = await mine.acquire(units=2, lease_seconds=20)
        expires_at = first.expires_at
        status = await theirs.status()
        seen["status"] = [status[name] for name in ("unitsTotal", "unitsInUse", "unitsAvailable", "waiting")]
        seen["grants"] = [(row["holder"], row["units"]) for row in status["grants"]]
        seen["shown"] = first.token() in json.dumps(status)
        seen["full"] = (await theirs.try_acquire(units=2))["kind"]
        left = await theirs.try_acquire()
        seen["left"] = left["kind"]
        await first.renew(60)
        seen["renewed"] = (first.expires_at - expires_at).total_seconds() > 30
        try:
            await theirs.acquire(timeout_ms=500)
        except WaitTimeoutError as error:
            seen["timeout"] = error.code
        waits = asyncio.create_task(theirs.acquire(units=2, lease_seconds=1))
        await first.release({"note": "done"})
        second = await waits
        # Without renewals the lease expires, and the waiter gets the units.
        await second.aclose()
        third = await mine.acquire(units=2)
        try:
            await second.renew()
        except LeaseLostError as error:
            seen["stale"] = error.code
        await second.release()  # the client tolerates a late release
        await third.renew()
        seen["lost"] = third.is_lost
        await third.release()
        await left["lease"].release()

        async def handler(lease: object) -> str:
            return "ran"

        seen["run"] = await theirs.run(handler, units=3)
        status = await mine.status()
        seen["in the end"] = [status["unitsInUse"], status["grants"]]
        for what, pool, units in (("too many", mine, 4), ("unknown", a.scope(scope.id).pool("unheard"), 1)):
            try:
                await pool.acquire(units=units)
            except RunstateError as error:
                seen[what] = error.code
        await scope.cancel()
        try:
            await theirs.acquire()
        except RunstateError as error:
            seen["stopped"] = error.code
    print(json.dumps(seen))


asyncio.run(main())
