"""0.1.1, 0.2.0: exercise the task lifecycle with a producer and a worker on different nodes."""

import asyncio
import inspect
import json
import sys
from datetime import UTC, datetime, timedelta

from runstate import AsyncRunstate, RunstateError

seen = {}
BOX = "tasks/ü"


async def code(what: str, action: object) -> None:
    try:
        seen[what] = await action
    except RunstateError as error:
        seen[what] = error.code


async def admitted(box: object, **options: int) -> object:
    while (work := await box.admit(**options)) is None:
        await asyncio.sleep(0.1)
    return work


async def ends(run: object, worker: object) -> None:
    """Exercise each final state of a task."""
    box = run.mailbox(BOX)
    ticket = await box.submit({"text": "größe ✓"}, key="good:1")
    seen["one key"] = (await worker.submit("other input", key="good:1")).id == ticket.id
    view = await ticket.status()
    seen["pending"] = [view["state"], view["attempt"], view["taskKey"], view["scopeId"] == run.id]
    await code("not yet", ticket.result(timeout_ms=200))
    await code("not admitted", ticket.await_admission(timeout_ms=200))
    work = await admitted(worker)
    seen["admitted"] = [work.task.id == ticket.id, work.delivery.data, work.attempt, work.resources]
    view = await ticket.await_admission()
    seen["running"] = [view["state"], view["holder"], view["attempt"]]
    await work.delivery.renew(60)
    await work.delivery.complete({"payload": [1, None, "✓"]})
    seen["succeeded"] = await ticket.result()
    seen["joined later"] = (await box.submit(2, key="good:1")).id == ticket.id
    seen["cancelled too late"] = (await ticket.cancel("late"))["state"]

    for what in ("without a result", "rejected"):
        ticket = await box.submit(what, key=what)
        delivery = (await admitted(worker)).delivery
        await (delivery.complete() if what == "without a result" else delivery.reject())
        seen[what] = await ticket.result()
    ticket = await box.submit("fails", key="fails")
    attempts = []
    while (await ticket.status())["state"] == "PENDING":
        work = await admitted(worker)
        attempts.append(work.attempt)
        await work.delivery.retry()
    seen["attempts"] = [attempts, await ticket.result()]


async def interrupted(run: object, worker: object) -> None:
    """Exercise cancellation, a missed deadline and a takeover."""
    box = run.mailbox(BOX)
    ticket = await box.submit("pending", key="pending")
    seen["cancelled"] = (await ticket.cancel("no more ✗"))["state"]
    seen["cancelled pending"] = await ticket.result()
    ticket = await box.submit("running", key="running")
    work = await admitted(worker)
    await ticket.cancel()
    seen["cancelled running"] = (await ticket.result())["state"]
    await code("renewal of a cancelled", work.delivery.renew())
    await code("completion of a cancelled", work.delivery.complete({"payload": 1}))
    deadline = (datetime.now(UTC) + timedelta(seconds=1)).isoformat()
    ticket = await box.submit("late", key="late", deadline=deadline)
    seen["expired"] = await ticket.result()
    ticket = await box.submit("taken over", key="taken over")
    first = await admitted(worker, lease_seconds=1)
    second = await admitted(box, lease_seconds=20)
    seen["taken over"] = [second.task.id == ticket.id, second.attempt]
    await code("late completion", first.delivery.complete({"payload": "of the first"}))
    seen["still"] = (await ticket.status())["state"]
    await second.delivery.complete({"payload": "of the second"})
    seen["recorded"] = await ticket.result()


async def with_resources(run: object, worker: object) -> None:
    """Admit two tasks that need the only slot of a pool and of a work limit. Client 0.2.0 long-polls."""
    box = run.mailbox(BOX)
    is_newer = "wait_ms" in inspect.signature(worker.admit).parameters
    needs = {"pools": [{"name": "browser", "units": 1}], "quotas": [{"name": "search", "units": 1}]}
    if is_newer:
        needs["budgets"] = [{"name": "usd", "reserveMinor": "30"}]
    for key in ("first", "second"):
        ticket = await box.submit(key, key=key, requirements=needs, work_limit="pipeline")
    work = await admitted(worker)
    seen["resources"] = {kind: len(ids) for kind, ids in work.resources.items()}
    seen["held back"] = await worker.admit(**({"wait_ms": 100} if is_newer else {}))
    waiting = asyncio.create_task(admitted(worker, **({"wait_ms": 20_000} if is_newer else {})))
    await work.delivery.complete()
    work = await waiting
    await work.delivery.complete()
    seen["next"] = [work.delivery.data, (await ticket.await_admission())["state"]]


async def shared(run: object, worker: object) -> None:
    """Exercise subscribers, keys and rejected calls."""
    box = run.mailbox(BOX)
    ticket = await box.submit("shared", key="shared", subscriber_id="me ✓")
    await ticket.join("you", run.id)
    joined = await ticket.join("you", run.id)
    seen["joined"] = [joined.get("id", joined.get("taskId")) == ticket.id, (await ticket.status())["subscribers"]]
    for subscriber in ("me ✓", "you", "you"):
        await ticket.detach(subscriber)
    view = await ticket.status()
    seen["alone"] = [view["state"], view["subscribers"]]
    await ticket.cancel()
    await code("of another mailbox", run.mailbox("other tasks").submit("shared", key="shared"))
    await code("unknown pool", box.submit(1, key="p", requirements={"pools": [{"name": "unheard", "units": 1}]}))
    await code("unknown limit", box.submit(1, key="l", work_limit="unheard"))
    await code("unknown task", run.task("tsk_00000000000000000000").status())
    await run.cancel()
    await code("admitted late", worker.admit())
    await code("submitted late", box.submit(1, key="after it"))
    seen["of an ended run"] = (await ticket.status())["state"]


async def main() -> None:
    async with (
        AsyncRunstate(base_url=sys.argv[1], holder="a") as a,
        AsyncRunstate(base_url=sys.argv[2], holder="b") as b,
    ):
        await a.mailboxes.ensure(BOX)
        await a.mailboxes.ensure("other tasks")
        run = await a.scopes.create()
        await a.pools.ensure("browser", capacity=1)
        await a.quotas.ensure("search", units_per_window=10, window_seconds=60)
        await a.budgets.ensure("usd", currency="USD", scale=2, limit="1.00")
        await a.work_limits.ensure("pipeline", scope_id=run.id, max_outstanding=1)
        worker = b.scope(run.id).mailbox(BOX)
        for part in (ends, interrupted, with_resources, shared):
            await part(run, worker)
    print(json.dumps(seen))


asyncio.run(main())
