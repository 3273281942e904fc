"""How many requests and writes jobs cost."""

import asyncio
import threading
from typing import Any

import pytest

from chaos.harness.cluster import Space
from chaos.harness.waiting import eventually
from runstate import ConflictError, Runstate
from runstate._core.session import batch
from runstate._core.session.retry import retry_busy
from tests.sdk.queues.bulk.conftest import Traffic
from tests.sdk.support.settings import options
from tests.sdk.support.workers import serving

pytestmark = pytest.mark.slow


def plain(number: int) -> int:
    return number


async def immediate(number: int) -> int:
    return number


async def brief(number: int) -> int:
    await asyncio.sleep(0.01)
    return number


@pytest.mark.parametrize(("handler", "progress"), [(plain, None), (immediate, lambda done, total: None), (brief, None)])
def test_gather_batches_its_requests(
    client: Runstate, name: str, traffic: Traffic, handler: Any, progress: Any
) -> None:
    queue, numbers = client.queue(name, concurrency=32)(handler), list(range(500))
    with serving(client):
        assert queue.gather(numbers, progress=progress) == numbers
    assert len(traffic.requests) <= 0.3 * len(numbers)
    assert traffic.writes <= 0.3 * len(numbers)
    assert b"".join(traffic.responses).count(b'"outcome":499') == 1, "a result is downloaded once"


def test_a_rejoined_gather_lists_its_jobs(client: Runstate, name: str, traffic: Traffic) -> None:
    queue, numbers = client.queue(name, concurrency=8)(immediate), list(range(6))
    with serving(client):
        queue.gather(numbers, name="parts", need=6)
    traffic.requests.clear()
    assert sorted(queue.gather(numbers, name="parts", need=6)) == numbers
    assert [each.path for request in traffic.requests for each in request if each.method == "GET"] == ["/tasks"]


def test_a_gather_for_all_jobs_sends_no_verdicts(client: Runstate, name: str, traffic: Traffic) -> None:
    queue = client.queue(name, concurrency=8)(immediate)
    with serving(client):
        assert queue.gather(range(20), accept=lambda result, _: result % 2) == list(range(1, 20, 2))
    assert not traffic.to("/accept") + traffic.to("/reject")


def test_a_worker_with_one_slot_completes_and_admits_in_one_request(
    client: Runstate, name: str, traffic: Traffic
) -> None:
    queue = client.queue(name)(plain)
    with serving(client):
        assert queue.gather(range(30)) == list(range(30))
    shared = [request for request in traffic.requests if request[-1].path == "/tasks/admit-many" and len(request) == 2]
    assert len(shared) >= 25
    assert {admit.body["maxTasks"] for admit in traffic.to("/admit-many")} == {1}


def test_a_lone_job_costs_no_extra_poll(client: Runstate, name: str, traffic: Traffic) -> None:
    queue = client.queue(name, concurrency=8)(plain)
    with serving(client):
        assert [queue(number) for number in range(10)] == list(range(10))
    assert len(traffic.to("/admit-many")) <= 11
    assert len(traffic.to("/complete")) == 10


def test_a_budgeted_job_reads_nothing_and_is_charged_before_the_next_starts(
    client: Runstate, name: str, traffic: Traffic
) -> None:
    client.setup(budgets={name: {"limit": 10}})
    queue = client.queue(name, budget={"name": name, "reserve": 1, "cost": lambda _: 4.75})(plain)
    jobs = [queue.send(number) for number in range(3)]
    with serving(client):
        eventually(lambda: len(traffic.to("/admit-many")) >= 3, what="the third job is polled for")
    assert [each for request in traffic.requests for each in request if each.path.startswith("/tasks/tsk")] == []
    assert [client.scope(client.run_id()).task(job.id).status()["state"] for job in jobs] == [
        "SUCCEEDED",
        "SUCCEEDED",
        "PENDING",
    ]


def test_plain_messages_are_consumed_in_batches(client: Runstate, name: str, traffic: Traffic) -> None:
    client.mailboxes.ensure(name)
    box, stop, seen = client.scopes.create().mailbox(name), threading.Event(), list[int]()
    for number in range(200):
        box.send(number)
    traffic.requests.clear()

    async def handler(data: int, _: object) -> None:
        seen.append(data)
        if len(seen) == 200:
            stop.set()

    box.consume(handler, concurrency=32, stop_event=stop)
    assert sorted(seen) == list(range(200))
    assert len(traffic.requests) <= 100


def test_large_inputs_and_results_take_several_requests(client: Runstate, name: str, traffic: Traffic) -> None:
    @client.queue(name, concurrency=32)
    async def shout(text: str) -> str:
        return text.upper()

    texts = [f"{number}".ljust(60_000, "x") for number in range(40)]
    with serving(client):
        assert shout.gather(texts, progress=lambda done, total: None) == [text.upper() for text in texts]
    assert len(traffic.to("/submit-many")) == 3
    assert max(len(each.body["messages"]) for each in traffic.to("/complete-many")) == 2


def test_gather_waits_while_the_backlog_is_full(
    client: Runstate, shared_space: Space, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    client.mailboxes.ensure(name, backlog_limit=8)
    with (
        Runstate(**options(shared_space, run=name, timeout=500)) as impatient,
        monkeypatch.context() as patch,
    ):
        # Only the wait for room is short. A short timeout of the client would also apply to each request.
        patch.setattr(batch, "retry_busy", lambda send, seconds: retry_busy(send, seconds / 1000))
        with pytest.raises(ConflictError) as full:
            impatient.queue(name).gather(range(9))
    assert full.value.code == "BACKLOG_FULL"
    queue = client.queue(name, concurrency=8)(immediate)
    with serving(client):
        assert queue.gather(range(30)) == list(range(30))
