"""Waiting workers that accept several tasks share them evenly, and lose none when they disconnect."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

import pytest

from tests.api.dispatch.test_operations import eventually
from tests.api.support.mailbox import ME, WAIT_MS, Box, settled
from tests.api.support.server import Api, Reply, served

SINGLE = 0  # instead of a number of slots: a worker that uses `POST /tasks/admit`


async def park(box: Box, slots: Sequence[int], **options: Any) -> list[asyncio.Task[Reply]]:
    """Start one waiting worker for each number of slots, in order."""
    workers = []
    for size in slots:
        before = box.parked
        asking = box.admit(WAIT_MS) if size == SINGLE else box.admit_many(size, WAIT_MS, **options)
        workers.append(asyncio.create_task(asking))
        await eventually(lambda before=before: box.parked == before + 1)
    return workers


async def shares(api: Api, workers: Sequence[asyncio.Task[Reply]]) -> list[int]:
    """Return how many tasks each worker got, and stop those that still wait."""
    await settled(api)
    await eventually(lambda: sum(not worker.done() for worker in workers) == len(api.server._registry))
    counts = [len(worker.result().body.get("tasks", [None])) if worker.done() else 0 for worker in workers]
    for worker in workers:
        worker.cancel()
    return counts


def tasks(count: int, **fields: Any) -> list[dict[str, Any]]:
    return [{"taskKey": f"t{number}", **fields} for number in range(count)]


@pytest.mark.parametrize(
    ("slots", "count", "expected"),
    [
        ([32] * 10, 10, [1] * 10),
        ([32] * 4, 10, [3, 3, 2, 2]),
        ([32] * 4, 2, [1, 1, 0, 0]),
        ([32, 2, 32], 200, [32, 2, 32]),
        ([32, SINGLE, 32, SINGLE], 3, [1, 1, 1, 0]),
        ([SINGLE, 32, SINGLE], 9, [1, 3, 1]),
    ],
)
@served
async def test_waiting_workers_get_even_shares_with_one_proposal_each(
    api: Api, slots: list[int], count: int, expected: list[int]
) -> None:
    box = await Box.made(api)
    workers = await park(box, slots)
    await box.submit_many(tasks(count))
    assert await shares(api, workers) == expected
    assert box.written("tasks.admit") + box.written("tasks.admit-many") == sum(map(bool, expected))


@served
async def test_a_node_leaves_shares_for_the_waiters_of_other_nodes(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    box = await Box.made(api)
    monkeypatch.setattr(api.replica.machine, "members", lambda: {"n1": 1, "n2": 2, "n3": 3})
    workers = await park(box, [32])
    await box.submit_many(tasks(30))
    assert await shares(api, workers) == [10]
    assert len((await box.admit_many(22, WAIT_MS))["tasks"]) == 20, "a worker that asks again gets what is left"


@served
async def test_workers_of_several_runs_ask_for_no_more_than_a_shared_pool_has(api: Api) -> None:
    pool = (await api.call("POST", "/permits", {"name": "pool", "units": 6}))["id"]
    first = await Box.made(api)
    held = await api.call("POST", f"/permits/{pool}/acquire", {"scopeId": first.run, "units": 6, **ME})
    workers = []
    for box in (first, Box(api, await api.run("other"), first.mailbox)):
        await box.submit_many(tasks(20, requirements={"pools": [{"name": "pool"}]}))
        workers += await park(box, [32] * 3)
    await api.call("POST", f"/grants/{held['grantId']}/release", {"token": held["token"]})
    assert sorted(await shares(api, workers)) == [0, 0, 0, 2, 2, 2]
    assert first.written("tasks.admit-many") == 3


@served
async def test_a_retry_replays_a_share(api: Api) -> None:
    box = await Box.made(api)
    (keyed,) = await park(box, [32], idempotency_key="k")
    others = await park(box, [32, 32])
    await box.submit_many(tasks(6, input="x" * 5_000))
    assert await shares(api, [keyed, *others]) == [2, 2, 2]
    again = await box.admit_many(32, WAIT_MS, idempotency_key="k")
    assert (again.content, again.headers["Idempotency-Replayed"]) == (keyed.result().content, "true")


@served
async def test_every_task_of_a_disconnected_worker_is_rolled_back(api: Api) -> None:
    box = await Box.made(api, maxAttempts=1)
    await box.submit_many(tasks(5))
    respond = api.replica.hold_outcomes("tasks.admit-many")
    admission = asyncio.create_task(box.admit_many(8))
    await eventually(lambda: box.written("tasks.admit-many") == 1)
    (connection,) = [one for one in api.server._http if not one.idle]
    admission.cancel()
    await eventually(lambda: connection.lost)
    respond.set()
    await eventually(lambda: box.written("messages.take-back") == 5)
    again = (await box.admit_many(8))["tasks"]
    assert [(task["taskKey"], task["attempt"]) for task in again] == [(f"t{number}", 1) for number in range(5)]
