"""0.1.1, 0.2.0: send messages through queues between two workers on different nodes."""

import asyncio
import json
import sys

from runstate import AsyncRunstate, RunstateError

seen = {}


async def code(what: str, action: object) -> None:
    try:
        seen[what] = await action
    except RunstateError as error:
        seen[what] = error.code


async def life(a: AsyncRunstate, b: AsyncRunstate) -> None:
    made = await a.mailboxes.ensure("post/ü", mode="WORK", backlog_limit=3)
    seen["same"] = (await b.mailboxes.ensure("post/ü"))["id"] == made["id"]
    await code("other mode", b.mailboxes.ensure("post/ü", mode="INBOX"))
    scope = await a.scopes.create()
    mine, theirs = scope.mailbox("post/ü"), b.scope(scope.id).mailbox_by_id(made["id"])
    await code("unknown", scope.mailbox("unheard").send(1))
    seen["empty"] = await theirs.receive()
    first = await mine.send({"text": "größe ✓", "big": 2**80}, work_key="k")
    seen["one key"] = (await theirs.send("another", work_key="k"))["messageId"] == first["messageId"]
    await mine.send(None)
    await mine.send([3])
    await code("full", mine.send(4))
    got = await theirs.receive()
    seen["first"] = [got.id == first["messageId"], got.data, got.attempt, got.scope_id == scope.id]
    await got.renew()
    await got.renew(60)
    await got.retry()
    again = await mine.receive()
    seen["redelivered to its place"] = [again.id == got.id, again.attempt]
    await code("stale", got._ctx.transport.request("POST", f"/v1/spaces/{a.space_id}/messages/{got.id}/complete",
                                                    body={"token": got._token}))  # fmt: skip
    await code("renewal", got.renew())
    await again.complete()
    second = await theirs.receive()
    seen["second"] = second.data
    await second.reject()
    third = await mine.receive()
    seen["third"] = third.data
    await scope.cancel()
    await code("ended", theirs.receive())
    await code("sent late", mine.send(5))
    await code("renewed late", third.renew())
    await code("handed back late", third.complete())


async def in_order(a: AsyncRunstate, b: AsyncRunstate) -> None:
    made = await a.mailboxes.ensure("inbox/ü", mode="INBOX")
    seen["mode"] = made["mode"]
    one, two = await a.scopes.create(), await a.scopes.create()
    for number in range(3):
        await one.mailbox("inbox/ü").send(number)
    await two.mailbox("inbox/ü").send("of another run")
    inbox = b.scope(one.id).mailbox("inbox/ü")
    got = await inbox.receive()
    numbers = [
        got.data,
        await one.mailbox("inbox/ü").receive(),
        (await b.scope(two.id).mailbox("inbox/ü").receive()).data,
    ]
    await got.retry()
    for _ in range(3):
        got = await inbox.receive()
        numbers.append(got.data)
        await got.complete()
    seen["in order"] = numbers


async def consume(a: AsyncRunstate, b: AsyncRunstate) -> None:
    """Consume a task that fails once, until the run ends."""
    await a.mailboxes.ensure("consumed")
    scope, log = await a.scopes.create(), seen.setdefault("consumed", [])

    async def handle(data: str, delivery: object) -> None:
        log.append([data, delivery.attempt])
        if delivery.attempt == 1:
            raise ValueError("try 1 is bad")

    box = b.scope(scope.id).mailbox("consumed")
    consumer = asyncio.create_task(box.consume(handle, on_error=lambda error, _: log.append(str(error))))
    ticket = await scope.mailbox("consumed").submit("task", key="k")
    seen["consumed task"] = (await ticket.result())["state"]
    await scope.cancel()
    await consumer


async def main() -> None:
    async with (
        AsyncRunstate(base_url=sys.argv[1], holder="a") as a,
        AsyncRunstate(base_url=sys.argv[2], holder="b") as b,
    ):
        await life(a, b)
        await in_order(a, b)
        await consume(a, b)
    print(json.dumps(seen))


asyncio.run(main())
