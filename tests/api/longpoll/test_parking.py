"""Parked requests: one wakeup per message or task, in FIFO order, with no log entries while they wait."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Any

import pytest

from runstate_statemachine.primitives.queues.suspects import ISOLATION_MS
from runstate_statemachine.schema.log_entry import decode_operation
from tests.api.dispatch.test_operations import eventually
from tests.api.support.mailbox import ME, WAIT_MS, Box, payloads, settled
from tests.api.support.server import Api, served


@served
async def test_empty_queue_returns_204_and_writes_no_entry(api: Api) -> None:
    box = await Box.made(api)
    index = api.replica.machine.index
    empty = await box.receive()
    assert (empty.status, empty.content, empty.headers["X-Raft-Index"]) == (204, b"", f"{index}/0")
    assert (await box.receive(wait_ms=30)).status == 204
    assert (await box.admit(wait_ms=30)).status == 204
    assert api.replica.machine.index == index
    assert box.parked == 0


@served
async def test_ready_work_is_delivered_at_once(api: Api) -> None:
    box = await Box.made(api)
    await box.send(1)
    await box.send(2)
    reads = api.replica.reads
    assert payloads([await box.receive(), await box.receive(WAIT_MS)]) == [1, 2]
    assert (box.written(), api.replica.reads) == (2, reads), "a proposed operation needs no ReadIndex"
    await box.submit("t")
    assert (await box.admit(WAIT_MS))["taskKey"] == "t"


@served
async def test_one_message_wakes_only_the_first_waiter(api: Api) -> None:
    box = await Box.made(api)
    parked = await box.park(5)
    for number, task in enumerate(parked):
        await box.send(number)
        reply = await task
        assert (reply.status, reply["message"]["payload"]) == (200, number)
        assert reply.headers["X-Raft-Index"] == f"{api.replica.machine.index}/0"
        await settled(api)
        assert box.written() == number + 1, "no other request was proposed"
        assert box.parked == 4 - number
    assert not api.server.handler._counters.empty_wakeups


@served
async def test_message_is_evaluated_only_for_eligible_waiters(api: Api) -> None:
    box = await Box.made(api)
    runs = [await api.run(f"r{number}") for number in range(10)]
    parked = [(await Box(api, run, box.mailbox).park())[0] for run in runs]
    judged: list[str] = []
    real = api.replica.machine.offer

    def offer(name: str, request: Any, *caller: Any) -> Any:
        judged.append(request.scope_id)
        return real(name, request, *caller)

    api.replica.machine.offer = offer  # type: ignore[method-assign]
    await box.send("for nobody here")
    await settled(api)
    assert judged == []
    await Box(api, runs[3], box.mailbox).send("for one")
    assert payloads([await parked[3]]) == ["for one"]
    await settled(api)
    assert set(judged) == {runs[3]}


@served
async def test_ten_messages_in_one_entry_wake_ten_waiters(api: Api) -> None:
    box = await Box.made(api)
    parked = await box.park(12)
    await box.wait_for_round()
    await box.send_all(list(range(10)))
    assert payloads(await asyncio.gather(*parked[:10])) == list(range(10))
    await settled(api)
    assert (box.written(), box.parked) == (10, 2)
    entry = [decode_operation(data).name for data in api.replica.entries[-1]]
    assert entry == ["messages.receive"] * 10, "all ten at once"
    await box.send_all([10, 11])
    assert payloads(await asyncio.gather(*parked[10:])) == [10, 11]


@served
async def test_plain_message_does_not_wake_a_task_waiter(api: Api) -> None:
    box = await Box.made(api)
    admission = asyncio.create_task(box.admit(WAIT_MS))
    await eventually(lambda: box.parked == 1)
    await box.send("plain")
    await settled(api)
    assert (admission.done(), box.written("tasks.admit")) == (False, 0)
    await box.submit("t")
    assert (await admission)["taskKey"] == "t"


@served
async def test_suspect_goes_to_the_first_waiter_that_runs_none(api: Api) -> None:
    box = await Box.made(api, maxAttempts=2)
    await box.submit_many([{"taskKey": key} for key in "abcde"])
    await box.admit_many(5)
    api.replica.advance(30_000)
    first = await box.admit()
    waiting = asyncio.create_task(box.admit(WAIT_MS, leaseSeconds=3_600))
    await eventually(lambda: box.parked == 1)
    assert (await box.admit(WAIT_MS, holderSession="other", leaseSeconds=3_600))["taskKey"] == "b"
    await settled(api)
    assert (waiting.done(), box.written("tasks.admit")) == (False, 2)

    await api.call("POST", f"/messages/{first['messageId']}/complete", {"token": first["token"]})
    assert (await waiting)["taskKey"] == "c"
    assert not api.server.handler._counters.empty_wakeups

    api.replica.advance(ISOLATION_MS)
    assert (await box.admit(WAIT_MS))["taskKey"] == "d"


@served
async def test_released_units_wake_task_waiters(api: Api) -> None:
    pool = (await api.call("POST", "/permits", {"name": "pool", "units": 2}))["id"]
    box = await Box.made(api)
    held = await api.call("POST", f"/permits/{pool}/acquire", {"scopeId": box.run, **ME, "units": 2})
    for key in ("one", "two"):
        await box.submit(key, requirements={"pools": [{"name": "pool", "units": 1}]})
    parked = [asyncio.create_task(box.admit(WAIT_MS)) for _ in range(3)]
    await eventually(lambda: box.parked == 3)
    await api.call("POST", f"/grants/{held['grantId']}/release", {"token": held["token"]})
    await eventually(lambda: sum(task.done() for task in parked) == 2)
    assert sorted(task.result()["taskKey"] for task in parked if task.done()) == ["one", "two"]
    await settled(api)
    assert (box.written("tasks.admit"), box.parked) == (2, 1)
    await box.submit("three")
    await asyncio.gather(*parked)


@served
async def test_runs_share_a_contended_pool_fairly_without_extra_proposals(api: Api) -> None:
    pool = (await api.call("POST", "/permits", {"name": "pool", "units": 1}))["id"]
    box = await Box.made(api)
    runs = [Box(api, await api.run(f"r{number}"), box.mailbox) for number in range(5)]
    for run in runs:
        for number in range(6):
            await run.submit(f"t{number}", requirements={"pools": [{"name": "pool"}]})
    held = await api.call("POST", f"/permits/{pool}/acquire", {"scopeId": box.run, **ME})
    parked = {asyncio.create_task(run.admit(WAIT_MS)): run for run in (*runs, *runs)}
    await eventually(lambda: box.parked == 10)
    await api.call("POST", f"/grants/{held['grantId']}/release", {"token": held["token"]})
    served_runs: list[str] = []
    for _ in range(15):
        (done,), _ = await asyncio.wait(parked, return_when=asyncio.FIRST_COMPLETED)
        run, task = parked.pop(done), done.result()
        served_runs.append(run.run)
        parked[asyncio.create_task(run.admit(WAIT_MS))] = run
        await eventually(lambda: box.parked == 10)
        assert box.written("tasks.admit") == len(served_runs), "no request is proposed without work for it"
        await api.call("POST", f"/messages/{task['messageId']}/complete", {"token": task["token"]})
    assert set(Counter(served_runs).values()) == {3}, "waiters are served in order"
    for run in runs:
        await api.call("POST", f"/scopes/{run.run}/cancel")
    await asyncio.wait(parked)


@served
async def test_waiter_follows_requirements_that_appear_while_it_waits(api: Api) -> None:
    pool = (await api.call("POST", "/permits", {"name": "pool", "units": 1}))["id"]
    box = await Box.made(api)
    held = await api.call("POST", f"/permits/{pool}/acquire", {"scopeId": box.run, **ME})
    admission = asyncio.create_task(box.admit(WAIT_MS))
    await eventually(lambda: box.parked == 1)
    await box.submit("t", requirements={"pools": [{"name": "pool", "units": 1}]})
    await settled(api)
    assert box.written("tasks.admit") == 0
    await api.call("POST", f"/grants/{held['grantId']}/release", {"token": held["token"]})
    assert (await admission)["taskKey"] == "t"


@served
async def test_quota_window_wakes_waiters_without_a_new_entry(api: Api) -> None:
    api.replica.machine.read_wall_ms = lambda: api.replica.clocks.wall_ms
    await api.call("PUT", "/allowances/by-name/q", {"unitsLimit": 2, "windowSeconds": 60})
    quota = (await api.call("GET", "/allowances"))["allowances"][0]["id"]
    box = await Box.made(api)
    await api.call("POST", f"/allowances/{quota}/consume", {"scopeId": box.run, "holder": "h", "units": 2})
    for number in range(3):
        await box.submit(str(number), requirements={"quotas": [{"name": "q", "units": 1}]})
    api.replica.clocks.wall_ms += 59_950
    parked = [asyncio.create_task(box.admit(WAIT_MS)) for _ in range(3)]
    await eventually(lambda: box.parked == 3)
    await settled(api)
    assert box.written("tasks.admit") == 0
    await asyncio.sleep(0.06)  # the timer runs on the loop's clock, then reads the cluster's time
    assert box.written("tasks.admit") == 0
    api.replica.clocks.wall_ms += 50
    await eventually(lambda: sum(task.done() for task in parked) == 2)
    await settled(api)
    assert (box.written("tasks.admit"), box.parked) == (2, 1), "one advanced the clock, one found another unit"
    await api.call("POST", f"/scopes/{box.run}/cancel")
    assert {task.result().code for task in parked if (await task).status != 200} == {"SCOPE_CANCELLED"}


@served
async def test_ended_run_fails_all_waiters_without_proposals(api: Api) -> None:
    box = await Box.made(api)
    parked = await box.park(5)
    await api.call("POST", f"/scopes/{box.run}/complete")
    replies = await asyncio.gather(*parked)
    assert {(reply.status, reply.code) for reply in replies} == {(409, "SCOPE_CANCELLED")}
    assert {reply.headers["X-Raft-Index"] for reply in replies} == {f"{api.replica.machine.index}/0"}
    assert box.written() == 0
    late = await box.receive(WAIT_MS)
    assert (late.code, box.written()) == ("SCOPE_CANCELLED", 0)


@served
async def test_run_deadline_fails_all_waiters(api: Api) -> None:
    box = await Box.made(api)
    box.run = str((await api.call("PUT", "/runs/short", {"deadline": "2026-01-01T00:01:00Z"}))["id"])
    parked = await box.park(3)
    api.replica.advance(60_000)
    assert {reply.code for reply in await asyncio.gather(*parked)} == {"SCOPE_CANCELLED"}


@served
async def test_waiter_keeps_its_position_after_an_empty_wakeup(api: Api) -> None:
    box = await Box.made(api)
    first, second = await box.park(2)
    real = api.replica.propose
    others = asyncio.Event()

    async def late(operation: bytes, **options: Any) -> Any:
        if decode_operation(operation).name == "messages.receive":
            await others.wait()
        return await real(operation, **options)

    api.replica.propose = late  # type: ignore[method-assign]
    await box.send(1)
    await settled(api)
    assert box.take_elsewhere() == 200
    others.set()
    await eventually(lambda: box.written() == 1)
    await settled(api)
    assert (first.done(), second.done(), box.parked) == (False, False, 2)
    assert api.server.handler._counters.empty_wakeups == 1
    await box.send(2)
    assert payloads([await first]) == [2]
    assert not second.done()
    await box.send(3)
    assert payloads([await second]) == [3]


@served
async def test_unauthorized_or_invalid_request_fails_before_waiting(api: Api) -> None:
    box = await Box.made(api)
    reader = await api.make_key("read")
    assert (await box.receive(WAIT_MS, key=reader)).code == "FORBIDDEN"
    assert (await box.receive(WAIT_MS, key="rsk_nobody")).code == "UNAUTHENTICATED"
    box.mailbox = "mbx_none"
    assert (await box.receive(WAIT_MS)).code == "NOT_FOUND"
    assert box.written() == 0


@served
async def test_revoked_key_ends_only_its_own_wait(api: Api) -> None:
    box = await Box.made(api)
    made = await api.operate("POST", f"/spaces/{api.space}/keys", {})
    (first,) = await box.park(key=made["key"])
    (second,) = await box.park()
    await api.operate("DELETE", f"/spaces/{api.space}/keys/{made['id']}")
    await box.send(1)
    assert (await first).code == "UNAUTHENTICATED"
    assert payloads([await second]) == [1]
    assert box.written() == 1


@served
async def test_repeated_empty_wakeups_back_off(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    box = await Box.made(api)
    (first,) = await box.park()
    real = api.replica.machine.offer

    def promising(*asked: Any) -> Any:
        offer = real(*asked)
        return type(offer)(1, offer.topics, None)

    monkeypatch.setattr(api.replica.machine, "offer", promising)
    await box.send(1)
    assert payloads([await first]) == [1]
    (second,) = [asyncio.create_task(box.receive(WAIT_MS))]
    before = box.written()
    await asyncio.sleep(0.3)
    assert 2 <= box.written() - before <= 8
    monkeypatch.undo()
    await box.send(2)
    assert payloads([await second]) == [2]


@served
async def test_wait_is_rejected_in_a_batch(api: Api) -> None:
    box = await Box.made(api)
    path = f"/mailboxes/{box.mailbox}/recv"
    body = {"scopeId": box.run, **ME}
    await box.send(1)
    items = [{"method": "POST", "path": path, "body": {**body, "waitMs": wait_ms}} for wait_ms in (1, 0, 0)]
    results = (await api.call("POST", "/batch", {"operations": items}))["results"]
    assert [result["status"] for result in results] == [400, 200, 204]
    assert "waitMs" in results[0]["body"]["error"]["message"]
    (empty,) = (await api.call("POST", "/batch", {"operations": items[1:2]}))["results"]
    assert (empty["status"], empty["body"], empty["index"]) == (204, None, api.replica.machine.index)


@served
async def test_parked_requests_count_as_long_polls(api: Api) -> None:
    box = await Box.made(api)
    parked = await box.park(3)
    text = (await api.request("GET", "/metrics")).content.decode()
    assert "runstate_long_polls 3.0" in text
    assert "runstate_requests_woken_in_vain_total 0.0" in text
    await api.call("POST", f"/scopes/{box.run}/cancel")
    await asyncio.gather(*parked)


@served
async def test_retry_of_a_finished_large_delivery_returns_at_once_and_takes_nothing(api: Api) -> None:
    box = await Box.made(api)
    keyed = {"headers": {"Idempotency-Key": "k"}}
    await box.send("x" * 60_000)
    first = await box.receive(WAIT_MS, **keyed)
    assert (await box.receive(WAIT_MS, **keyed)).content == first.content
    await api.call("POST", f"/messages/{first['message']['id']}/complete", {"token": first["token"]})
    await box.send("next")
    again = await box.receive(WAIT_MS, **keyed)
    assert (again.status, again.headers["Idempotency-Replayed"]) == (204, "true")
    assert payloads([await box.receive()]) == ["next"]


@served
async def test_task_with_a_history_wakes_only_a_worker_that_has_its_format(api: Api) -> None:
    box = await Box.made(api)
    await box.submit("t")
    task = await box.admit(historyFormat=1)
    delivery, token = f"/messages/{task['messageId']}", {"token": task["token"]}
    wait = {"number": 1, "kind": "wait", "name": "approval", "body": "", "until": "2030-01-01T00:00:00Z"}
    assert (await api.call("POST", f"{delivery}/steps", {**token, "format": 1, "records": [wait]}))["lastRecord"] == 1
    await api.call("POST", f"{delivery}/postpone", {**token, "delayMs": 3_600_000})
    plain = asyncio.create_task(box.admit(WAIT_MS))
    await eventually(lambda: box.parked == 1)
    durable = asyncio.create_task(box.admit(WAIT_MS, historyFormat=1))
    await eventually(lambda: box.parked == 2)

    await api.call("POST", f"/tasks/{task['taskId']}/send", {"topic": "approval", "data": {"amount": 12}})
    steps = await api.call("GET", f"/tasks/{task['taskId']}/steps?bodies=true&token={(await durable)['token']}")
    assert steps["messages"][0]["data"] == {"amount": 12}
    await settled(api)
    assert (box.parked, box.written("tasks.admit")) == (1, 2)
    await box.submit("u")
    assert (await plain)["taskKey"] == "u"
