"""0.1.1, 0.2.0: exercise task groups with a producer and a worker on different nodes."""

import asyncio
import json
import sys
from datetime import UTC, datetime, timedelta

from runstate import AsyncRunstate, RunstateError

seen = {}
BOX = "groups/ü"


async def code(what: str, action: object) -> None:
    try:
        seen[what] = await action
    except RunstateError as error:
        seen[what] = error.code


def brief(view: dict) -> list[object]:
    return [view[name] for name in ("state", "members", "accepted", "rejected")]


async def close(group: object) -> dict:
    """Close the group, using the older method name on 0.1.1."""
    return await (group.close() if hasattr(group, "close") else group.seal())


async def done(worker: object, group: object, count: int) -> list[str]:
    """Admit and complete members of the group, and return their IDs."""
    box = worker.scope((await group.status())["scopeId"]).mailbox(BOX)
    ids = []
    for _ in range(count):
        work = await box.admit()
        await work.delivery.complete({"payload": work.delivery.data})
        ids.append(work.task.id)
    return ids


async def first_accepted(run: object, worker: object) -> None:
    group = await run.groups.create(mailbox=BOX, condition="FIRST_ACCEPTED", parent_scope_id=run.id)
    tickets = [await group.submit({"n": n}, key=f"n:{n}") for n in range(4)]
    seen["one member"] = (await group.submit("again", key="n:0")).id == tickets[0].id
    await code("not finished", group.accept(tickets[0].id))
    seen["in order"] = await done(worker, group, 2) == [ticket.id for ticket in tickets[:2]]
    await group.reject(tickets[0].id)
    await group.reject(tickets[0].id)
    await code("opposite", group.accept(tickets[0].id))
    seen["open"] = brief(await group.status())
    running = await worker.scope((await group.status())["scopeId"]).mailbox(BOX).admit()
    await worker.scope(run.id).groups.by_id(group.id).accept(tickets[1].id)
    seen["decided"] = await group.wait()
    seen["finalized"] = brief(await group.status())
    seen["leftover"] = await tickets[3].result()
    await code("renewal of a leftover", running.delivery.renew())
    await running.delivery.complete({"payload": "late, but in its lease"})
    seen["settled"] = (await tickets[2].result())["outcome"]
    await code("too late", group.submit(5, key="n:5"))
    await code("sealed", group.seal())
    await code("unchanged", group.wait())


async def n_accepted(run: object, worker: object) -> None:
    await code("no threshold", run.groups.create(mailbox=BOX, condition="N_ACCEPTED", parent_scope_id=run.id))
    group = await run.groups.create(mailbox=BOX, condition="N_ACCEPTED", threshold=2, parent_scope_id=run.id)
    outside = await run.mailbox(BOX).submit("outside", key="outside")
    await group.join_task(outside.id)
    inside = await group.submit("inside", key="inside")
    await done(worker, group, 1)
    await group.reject(inside.id)
    await code("open still", group.wait(timeout_ms=300))
    closed = await close(group)
    seen["unreachable"] = [closed.get(name) for name in ("state", "outcome", "outcomeReason")]
    seen["left alone"] = (await outside.status())["state"]
    await outside.cancel()


async def all_terminal(run: object, worker: object) -> None:
    group = await run.groups.create(mailbox=BOX, condition="ALL_TERMINAL", parent_scope_id=run.id)
    tickets = [await group.submit(n, key=f"n:{n}") for n in range(2)]
    await done(worker, group, 1)
    await tickets[1].cancel()
    await code("not sealed", group.wait(timeout_ms=300))
    sealed = await close(group)
    seen["all terminal"] = [sealed["state"], await group.wait()]
    deadline = (datetime.now(UTC) + timedelta(seconds=1)).isoformat()
    group = await run.groups.create(mailbox=BOX, condition="FIRST_ACCEPTED", deadline=deadline, parent_scope_id=run.id)
    ticket = await group.submit(1, key="late")
    seen["deadline"] = [await group.wait(), (await ticket.result())["state"]]


async def main() -> None:
    async with (
        AsyncRunstate(base_url=sys.argv[1], holder="a") as a,
        AsyncRunstate(base_url=sys.argv[2], holder="b") as b,
    ):
        await a.mailboxes.ensure(BOX)
        run = await a.scopes.create()
        await code("unknown", run.groups.create(mailbox="unheard", condition="ALL_TERMINAL"))
        for part in (first_accepted, n_accepted, all_terminal):
            await part(run, b)
        group = await run.groups.create(mailbox=BOX, condition="ALL_TERMINAL", parent_scope_id=run.id)
        ticket = await group.submit(1, key="with its run")
        await run.cancel()
        seen["with its run"] = [await group.wait(), (await ticket.result())["reason"]]
        await code("ended", group.submit(2, key="after it"))
    print(json.dumps(seen))


asyncio.run(main())
