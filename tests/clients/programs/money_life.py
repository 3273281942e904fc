"""0.1.1, 0.2.0: exercise a budget with two workers on different nodes."""

import asyncio
import json
import sys

from runstate import AsyncRunstate, RunstateError


async def main() -> None:
    seen = {}

    async def refused(what: str, call: object) -> None:
        try:
            await call
            seen[what] = "fine"
        except RunstateError as error:
            seen[what] = error.code

    async with (
        AsyncRunstate(base_url=sys.argv[1], holder="a") as a,
        AsyncRunstate(base_url=sys.argv[2], holder="b") as b,
    ):
        scope = await a.scopes.create()
        made = await a.budgets.ensure("geld/ü", currency="USD", scale=2, limit="1.00")
        again = await b.budgets.ensure("geld/ü", currency="USD", scale=2, limit="1")
        seen["same"] = made["id"] == again["id"]
        await refused("another limit", b.budgets.ensure("geld/ü", currency="USD", scale=2, limit="2.00"))
        await refused("another scale", b.budgets.ensure("geld/ü", currency="USD", scale=3, limit="1.00"))
        mine, theirs = a.scope(scope.id).budget("geld/ü"), b.scope(scope.id).budget("geld/ü")
        first = await mine.reserve(amount="0.60")
        second = await theirs.reserve(amount="0.40", settle_by="2999-12-31T00:00:00Z")
        seen["reserved"] = [first.reserved, first.state, second.reserved]
        await refused("nothing left", mine.reserve(amount="0.01"))
        part = await first.settle(amount="0.25", usage_key="part")
        seen["part"] = [part[name] for name in ("state", "chargedMinor", "unchargedMinor", "remainingMinor")]
        seen["repeated"] = await first.settle(amount="0.25", usage_key="part") == part
        await refused("other amount", first.settle(amount="0.26", usage_key="part"))
        await refused("too much", first.settle(amount="0.36", usage_key="more"))
        status = await theirs.status()
        seen["status"] = [status[name] for name in ("limitMinor", "spentMinor", "reservedMinor", "availableMinor")]
        seen["rows"] = sorted(
            [row["holder"], row["state"], row["reservedMinor"], row["spentMinor"]] for row in status["reservations"]
        )
        seen["void"] = (await first.void(usage_key="end"))["releasedMinor"]
        await refused("void again", first.void(usage_key="another end"))
        seen["void repeated"] = (await first.void(usage_key="end"))["releasedMinor"]
        seen["whole"] = (await second.settle(amount="0.40", usage_key="all"))["state"]
        await refused("ended", second.settle(amount="0.01", usage_key="late"))
        await refused("unknown", a.scope(scope.id).budget("unheard").reserve(amount="0.01"))
        kept = await mine.reserve(amount="0.35")
        await scope.cancel()
        await refused("stopped", theirs.reserve(amount="0.00"))
        seen["after the end"] = (await kept.settle(amount="0.35", usage_key="last"))["state"]
        status = await mine.status()
        seen["in the end"] = [status[name] for name in ("spentMinor", "reservedMinor", "availableMinor")]
    print(json.dumps(seen))


asyncio.run(main())
