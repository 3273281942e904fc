"""Two thousand idle long polls write no log entries, use almost no CPU, and end when their run does."""

import asyncio
import json
import time
from collections import Counter
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import aiohttp
import pytest

from chaos.harness.cluster import Cluster, Node, Space
from chaos.harness.committed_log import committed_log
from chaos.harness.waiting import eventually
from runstate_cluster.raft.state import ENTRY
from runstate_statemachine.schema.log_entry import decode_entry, decode_operation

pytestmark = pytest.mark.slow

WAIT_MS = 29_000
WAITERS = 2_000
WATCHED_S = 3.0  # observation window; every long poll waits longer

Ask = tuple[str, str, dict[str, Any] | None]  # method, path, body


def asks(space: Space, node: Node, scope: str) -> list[Ask]:
    """Build two thousand requests that must wait.

    Half wait for messages and tasks. The rest wait for timers, barriers, claims, pools, quotas, `once` and events.
    """
    me = {"scopeId": scope, "holder": "me", "holderSession": "s", "leaseSeconds": 600}
    timer = space.do(node, "POST", "/timers", {"scopeId": scope, "afterSeconds": 3_600})["id"]
    barrier = space.do(node, "POST", "/barriers", {"scopeId": scope, "target": 2})["id"]
    space.do(node, "POST", f"/barriers/{barrier}/arrive", {"arrivalKey": "me"})
    space.do(node, "POST", "/claims", {**me, "key": "k"})
    pool = space.do(node, "POST", "/permits", {"name": "pool", "units": 1})["id"]
    space.do(node, "POST", f"/permits/{pool}/acquire", me)
    quota = space.do(node, "POST", "/allowances", {"name": "quota", "unitsLimit": 1, "windowSeconds": 86_400})["id"]
    space.do(node, "POST", f"/allowances/{quota}/consume", {"scopeId": scope, "holder": "me"})
    space.do(node, "POST", "/once/acquire", {**me, "key": "work"})
    mailbox = space.do(node, "POST", "/mailboxes", {"name": "box"})["id"]
    needs = {"pools": [{"name": "pool", "units": 1}]}
    task = {"scopeId": scope, "mailboxId": mailbox, "taskKey": "t", "input": None, "requirements": needs}
    space.do(node, "POST", "/tasks", task)  # queued, but its pool unit is taken
    empty = space.do(node, "POST", "/mailboxes", {"name": "empty"})["id"]

    def other(number: int) -> dict[str, Any]:
        return {**me, "holder": f"other {number}", "waitMs": WAIT_MS}

    wait = f"waitMs={WAIT_MS}"
    units = {"units": 1, "ttlSeconds": 3_600, "scopeId": scope, "waitMs": WAIT_MS}
    return [
        *[("POST", "/timers/poll", {"scopeId": scope, "waitMs": WAIT_MS})] * 150,
        *[("GET", f"/timers/{timer}?{wait}", None)] * 100,
        *[("GET", f"/barriers/{barrier}?{wait}", None)] * 200,
        *[("POST", "/claims", {**other(number), "key": "k"}) for number in range(150)],
        *[("POST", f"/permits/{pool}/acquire", other(number)) for number in range(150)],
        *[("POST", f"/allowances/{quota}/wait", {**units, "holder": f"other {number}"}) for number in range(100)],
        *[("GET", f"/once?scopeId={scope}&key=work&{wait}", None)] * 100,
        *[("GET", "/watch?types=task.succeeded&waitSeconds=29", None)] * 50,
        *[("POST", f"/mailboxes/{empty}/recv", other(number)) for number in range(700)],
        *[("POST", "/tasks/admit", {**other(number), "mailboxId": mailbox}) for number in range(300)],
    ]


async def ask_all(space: Space, requests: list[Ask]) -> list[tuple[int, dict[str, Any]]]:
    """Send all requests concurrently, a third to each node, on separate connections."""
    urls = [node.url + space.path("") for node in space.cluster.nodes]
    headers = {"Authorization": f"Bearer {space.key}"}
    connector = aiohttp.TCPConnector(limit=0, force_close=True)
    async with aiohttp.ClientSession(connector=connector, headers=headers) as session:

        async def ask(number: int, method: str, path: str, body: dict[str, Any] | None) -> tuple[int, dict[str, Any]]:
            async with session.request(method, urls[number % len(urls)] + path, json=body) as response:
                return response.status, json.loads(await response.read() or b"{}")

        return await asyncio.gather(*[ask(number, *request) for number, request in enumerate(requests)])


def waiting(node: Node) -> int:
    """Return the number of long polls waiting on the node, from its metrics."""
    return round(node.metric("runstate_long_polls"))


def busy_seconds(node: Node) -> float:
    """Return the node's CPU time so far."""
    return node.metric("process_cpu_seconds_total")


def applied(cluster: Cluster) -> int:
    return int(max(node.operator_call("GET", "/cluster").body["applied"] for node in cluster.nodes))


def names_in(command: bytes) -> list[str]:
    """Return an entry's operation names. An entry for scheduled actions has none."""
    assert command[0] == ENTRY, "the leader changed"
    return [decode_operation(data).name for data in decode_entry(command[1:]).operations]


@pytest.mark.timeout(600)
def test_idle_long_polls_write_no_log_entries(cluster: Cluster, space: Space) -> None:
    node = cluster.nodes[0]
    scope = space.do(node, "PUT", "/runs/idle", {})["id"]
    resting = space.do(
        node, "POST", "/timers", {"scopeId": space.do(node, "PUT", "/runs/rests", {})["id"], "everySeconds": 1}
    )

    def rests() -> dict[str, Any]:
        return space.do(node, "GET", f"/timers/{resting['id']}")

    eventually(lambda: rests()["state"] == "FIRED", within_seconds=10, what="a timer that nobody acks has fired")
    requests = asks(space, node, scope)
    assert len(requests) == WAITERS
    with ThreadPoolExecutor(1) as pool:
        answers: Future[list[tuple[int, dict[str, Any]]]] = pool.submit(asyncio.run, ask_all(space, requests))

        def all_wait() -> bool:
            assert not answers.done(), answers.result()
            return sum(map(waiting, cluster.nodes)) == WAITERS

        eventually(all_wait, within_seconds=20, what=lambda: f"all wait: {[waiting(node) for node in cluster.nodes]}")
        before = applied(cluster)
        busy = [busy_seconds(node) for node in cluster.nodes]
        time.sleep(WATCHED_S)
        after = applied(cluster)
        # Heartbeats use some CPU. Busy polling would use a whole core.
        used = [busy_seconds(node) - began_with for node, began_with in zip(cluster.nodes, busy, strict=True)]
        assert max(used) < WATCHED_S / 2, used
        assert not answers.done()
        assert sum(map(waiting, cluster.nodes)) == WAITERS
        space.do(node, "POST", f"/scopes/{scope}/cancel", {})
        ended = answers.result(60)
    cluster.stop()
    entries = {index: command for command, index, _ in committed_log(cluster)}
    written = Counter(
        name for index in range(before + 1, after + 1) for name in names_in(entries[index]) or ["due work"]
    )
    # The state hash check writes one entry a minute. Each node may also record the key's last use once an hour.
    assert written.pop("keys.note-uses", 0) <= len(cluster.nodes)
    assert written.keys() <= {"cluster.image-here"}, written
    assert written.total() <= 1
    codes = Counter(
        (request[1].split("?")[0].split("/")[1], body["error"]["code"] if status >= 400 else "")
        for request, (status, body) in zip(requests, ended, strict=True)
    )
    lines = {"claims": 150, "permits": 150, "mailboxes": 700, "tasks": 300}
    polls = {"timers": 250, "barriers": 200, "allowances": 100, "once": 100, "watch": 50}
    assert codes == {
        **{(kind, "SCOPE_CANCELLED"): number for kind, number in lines.items()},
        **{(kind, ""): number for kind, number in polls.items()},
    }
