"""The load generators' workloads. Each coroutine performs one round.

The workloads are designed for checking: names identify their client, clients share keys, leases outlast the test, and
each read goes to a different node than the write that it must reflect.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Any
from urllib.parse import quote

from chaos.harness.load.client import Client
from chaos.harness.load.pacer import Pacer

LOCKS = 8
LEASE_SECONDS = 600
BULK_TASKS = 3
FORGOTTEN_KEY_SECONDS = 10  # a delayed copy of an acquire can hold a key for good, so the clients move on
CLIENTS = "claims=2,once=2,tasks=2,scopes=2,runs=1,watch=1"
ALL_CLIENTS = f"{CLIENTS},forgets=3,bulk=1,results=1"

Work = Callable[[Client, str, int], Awaitable[None]]


async def hold_claim(client: Client, scope_id: str, number: int) -> None:
    """Acquire one of a few claims, sometimes read or renew it, and release it."""
    key = f"lock-{client.rng.randrange(LOCKS)}"
    session = f"{client.name}-{number}"
    body: dict[str, Any] = {"key": key, "scopeId": scope_id, "holder": client.name, "holderSession": session}
    got = await client.request("claim.acquire", "POST", "/claims", {**body, "leaseSeconds": LEASE_SECONDS})
    if not got.succeeded:
        return
    token = {"token": got.reply["token"]}
    if client.rng.random() < 0.3:
        await client.request("claim.read", "GET", f"/claims?scopeId={scope_id}&key={key}", elsewhere=True)
    if client.rng.random() < 0.3:
        await client.request("claim.renew", "POST", f"/claims/{key}/renew", token)
    await client.request("claim.release", "POST", f"/claims/{key}/release", token)


async def do_once(client: Client, scope_id: str, number: int) -> None:
    """Execute a `once` key or read its result. All clients use the same sequence of keys."""
    key = f"work-{number}"
    body: dict[str, Any] = {"scopeId": scope_id, "key": key, "holder": client.name, "holderSession": client.name}
    got = await client.request("once.acquire", "POST", "/once/acquire", {**body, "leaseSeconds": LEASE_SECONDS})
    if got.reply.get("state") == "ACQUIRED":
        result = {"by": client.name, "number": number}
        done = {"scopeId": scope_id, "key": key, "token": got.reply["token"], "result": result}
        await client.request("once.complete", "POST", "/once/complete", done)
        await client.request("once.read", "GET", f"/once?scopeId={scope_id}&key={key}", elsewhere=True)
    elif got.reply.get("state") == "HELD":
        await client.request("once.read", "GET", f"/once?scopeId={scope_id}&key={key}&waitMs=2000", elsewhere=True)


async def forget_once(client: Client, scope_id: str, number: int) -> None:
    """Use a `once` key that the clients share, and sometimes forget it and use it again.

    A node that lags or was deposed still has the forgotten result, and must not serve it.
    """
    key = f"cached-{time.monotonic() // FORGOTTEN_KEY_SECONDS:.0f}-{client.rng.randrange(3)}"
    await _use_once(client, scope_id, key, f"{client.name}-{number}")
    if client.rng.random() < 0.4:
        await client.request("once.forget", "POST", "/once/forget", {"scopeId": scope_id, "key": key})
        await _use_once(client, scope_id, key, f"{client.name}-{number}-again", elsewhere=True)


async def _use_once(client: Client, scope_id: str, key: str, result: str, *, elsewhere: bool = False) -> None:
    """Acquire a key and complete it if it was open, through the single operations or as the steps of a call."""
    caller = {"scopeId": scope_id, "holder": client.name, "holderSession": result}
    step = {"key": key, "leaseSeconds": LEASE_SECONDS}
    if client.rng.random() < 0.5:
        got = await client.request("once.acquire", "POST", "/once/acquire", caller | step, elsewhere=elsewhere)
        token = got.reply.get("token")
    else:
        begin = {**caller, "steps": [{"once": step}]}
        got = await client.request("call.begin", "POST", "/calls/begin", begin, elsewhere=elsewhere)
        token = got.reply["steps"][0]["once"]["token"] if got.reply.get("steps") else None
    if token is None:
        return
    done = {"scopeId": scope_id, "key": key, "token": token, "result": result}
    if client.rng.random() < 0.5:
        await client.request("once.complete", "POST", "/once/complete", done)
    else:
        await client.request("call.end", "POST", "/calls/end", {"steps": [{"completeOnce": done}]})


async def create_scope(client: Client, scope_id: str, number: int) -> None:
    """Create a uniquely named child run, with or without an idempotency key, and read it from another node."""
    keyed = client.rng.random() < 0.5
    name = f"{client.name}-{number}{'-keyed' if keyed else ''}"
    made = await client.request("scope.create", "POST", "/scopes", {"name": name, "parentId": scope_id}, keyed=keyed)
    if made.succeeded:
        await client.request("scope.read", "GET", f"/scopes/{made.reply['id']}", elsewhere=True)


async def join_run(client: Client, scope_id: str, number: int) -> None:
    """Join a named run that all clients share."""
    await client.request("run.join", "PUT", f"/runs/{quote(f'of {scope_id}, {number}')}", {})


async def watch(client: Client, scope_id: str, number: int) -> None:
    """Read the next page of events from another node."""
    cursor = f"&cursor={client.cursor}" if client.cursor else ""
    page = await client.request("watch", "GET", f"/watch?limit=1000&waitSeconds=1{cursor}", elsewhere=True)
    if page.succeeded:
        client.cursor = page.reply["nextCursor"]


async def do_tasks(client: Client, scope_id: str, number: int) -> None:
    """Submit the same task as the other clients, then receive any task and complete or nack it."""
    mailbox = await client.request("mailbox.declare", "PUT", "/mailboxes/by-name/load", {})
    if not mailbox.succeeded:  # no disk space for new work
        return
    place = {"scopeId": scope_id, "mailboxId": mailbox.reply["id"]}
    submit = {**place, "taskKey": f"task-{number}", "input": number}
    submitted = await client.request("task.submit", "POST", "/tasks", submit)
    holder = {"holder": client.name, "holderSession": client.name, "leaseSeconds": LEASE_SECONDS}
    got = await client.request("task.admit", "POST", "/tasks/admit", {**place, **holder})
    if got.status == 200:
        message, token = f"/messages/{got.reply['messageId']}", {"token": got.reply["token"]}
        if client.rng.random() < 0.2 and got.reply["attempt"] == 1:
            await client.request("task.nack", "POST", f"{message}/nack", {**token, "retry": True})
        else:
            result = {"payload": {"by": client.name, "number": number}}
            await client.request("task.complete", "POST", f"{message}/complete", {**token, "result": result})
            await client.request("task.read", "GET", f"/tasks/{got.reply['taskId']}", elsewhere=True)
    if submitted.succeeded:
        await client.request("task.read", "GET", f"/tasks/{submitted.reply['taskId']}", elsewhere=True)


async def do_tasks_in_bulk(client: Client, scope_id: str, number: int) -> None:
    """Submit, receive and complete several tasks at a time, in the queue that `do_tasks` uses."""
    mailbox = await client.request("mailbox.declare", "PUT", "/mailboxes/by-name/load", {})
    if not mailbox.succeeded:
        return
    place = {"scopeId": scope_id, "mailboxId": mailbox.reply["id"]}
    tasks = [{"taskKey": f"bulk-{number + each}", "input": number + each} for each in range(BULK_TASKS)]
    await client.request("task.submit-many", "POST", "/tasks/submit-many", {**place, "tasks": tasks})
    holder = {"holder": client.name, "holderSession": client.name, "leaseSeconds": LEASE_SECONDS}
    got = await client.request(
        "task.admit-many", "POST", "/tasks/admit-many", place | holder | {"maxTasks": BULK_TASKS}
    )
    if got.status != 200:
        return
    messages = [
        {"messageId": task["messageId"], "token": task["token"], "result": {"payload": [client.name, task["taskKey"]]}}
        for task in got.reply["tasks"]
    ]
    await client.request("task.complete-many", "POST", "/messages/complete-many", {"messages": messages})
    await client.request("task.read", "GET", f"/tasks/{got.reply['tasks'][-1]['taskId']}", elsewhere=True)


async def watch_results(client: Client, scope_id: str, number: int) -> None:
    """Read the next tasks that succeeded, with their results, from another node."""
    cursor = f"&cursor={client.cursor}" if client.cursor else ""
    path = f"/watch?types=task.succeeded&includeTasks=true&waitSeconds=1{cursor}"
    page = await client.request("task.watch", "GET", path, elsewhere=True)
    if page.succeeded:
        client.cursor = page.reply["nextCursor"]


KINDS: dict[str, Work] = {
    "claims": hold_claim,
    "once": do_once,
    "scopes": create_scope,
    "runs": join_run,
    "tasks": do_tasks,
    "watch": watch,
    "forgets": forget_once,
    "bulk": do_tasks_in_bulk,
    "results": watch_results,
}


async def repeat(work: Work, client: Client, scope_id: str, stop: asyncio.Event, pace: Pacer) -> None:
    """Run rounds until `stop` is set. A round in progress is completed."""
    number = 0
    while not stop.is_set():
        await work(client, scope_id, number)
        number += 1
        await pace.pause(client.rng)
