"""0.1.1, 0.2.0: use the same work limits from two clients on different nodes."""

import asyncio
import json
import sys

from runstate import AsyncRunstate, RunstateError


async def main() -> None:
    seen = {}
    async with AsyncRunstate(base_url=sys.argv[1]) as a, AsyncRunstate(base_url=sys.argv[2]) as b:
        root = await a.scopes.create()
        child = await root.child()
        wanted = {"scope_id": root.id, "max_outstanding": 3}
        made = await asyncio.gather(*(client.work_limits.ensure("reviews/ü", **wanted) for client in (a, b) * 5))
        seen["same"] = len({row["id"] for row in made}) == 1
        seen["made"] = [made[0][name] for name in ("name", "maxOutstanding", "outstanding")] + [
            made[0]["scopeId"] == root.id
        ]
        below = await b.work_limits.ensure("reviews/ü", scope_id=child.id, max_outstanding=1)
        seen["of its own run"] = below["id"] != made[0]["id"]
        for what, run, number in (("differs", root.id, 4), ("unknown", "scp_unheard", 3), ("none", root.id, 0)):
            try:
                await b.work_limits.ensure("reviews/ü", scope_id=run, max_outstanding=number)
            except RunstateError as error:
                seen[what] = error.code
        await root.cancel()
        try:
            await a.work_limits.ensure("late", scope_id=child.id, max_outstanding=1)
        except RunstateError as error:
            seen["stopped"] = error.code
    print(json.dumps(seen))


asyncio.run(main())
