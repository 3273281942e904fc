"""`Job.events`: its requests, and what it yields after a retry, and what it does when the space has dropped events."""

import asyncio
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from chaos.harness.cluster import Space
from chaos.harness.waiting import eventually
from runstate import CursorExpiredError, NotFoundError, RunEvent, Runstate
from runstate.queues.jobs import job_status
from runstate.testing import Server
from tests.sdk.queues.bulk.conftest import Traffic


class Worker:
    """Works on one job over HTTP, so that `traffic` has only the reader's requests."""

    def __init__(self, space: Space, server: Server, client: Runstate, name: str) -> None:
        self._space, self._server = space, server
        self.queue = client.queue(name)
        self.job = self.queue.send("report")
        task = self._do("GET", f"/tasks/{self.job.id}")
        self._run_id, self._queue_id = task["scopeId"], task["mailboxId"]
        self.start()

    def _do(self, method: str, path: str, body: Any = None) -> Any:
        return self._space.do(self._space.cluster.nodes[0], method, path, body)

    def start(self) -> None:
        body = {"scopeId": self._run_id, "mailboxId": self._queue_id, "holder": "worker-1", "holderSession": "1"}
        work = self._do("POST", "/tasks/admit", body)
        self._message_id, self._token = work["messageId"], work["token"]

    def emit(self, *steps: int) -> None:
        body = {"scopeId": self._run_id, "messageId": self._message_id, "token": self._token, "type": "progress"}
        for step in steps:
            self._do("POST", "/events", body | {"payload": {"step": step}})

    def end(self, action: str = "complete", **fields: Any) -> None:
        self._do("POST", f"/messages/{self._message_id}/{action}", {"token": self._token, **fields})

    def wait_until_events_are_dropped(self) -> None:
        self.end("postpone", delayMs=0)
        self._server.advance("8d")
        self.start()


@pytest.fixture
def worker(shared_space: Space, memory_server: Server, client: Runstate, name: str) -> Worker:
    return Worker(shared_space, memory_server, client, name)


def steps(events: Iterable[RunEvent]) -> list[int]:
    return [event.data["step"] for event in events]


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [message for message in caplog.messages if "may have missed events" in message]


def test_a_stream_reads_its_job_only_at_the_start_and_the_end(worker: Worker, traffic: Traffic) -> None:
    events = worker.queue.job(worker.job.id).events()
    for step in range(5):
        worker.emit(step)
        assert next(events).data == {"step": step}
    worker.end()
    assert steps(events) == []
    assert [len(traffic.to(path)) for path in (worker.job.id, "/events", "/watch")] == [2, 1, 5]


def test_a_slow_reader_misses_no_event_of_the_next_generation(worker: Worker) -> None:
    worker.emit(1)
    events = worker.job.events()
    next(events)
    worker.end("nack", retry=False, error="the provider is down")
    worker.job.retry()
    worker.start()
    worker.emit(2, 3)
    worker.end()
    assert steps(events) == [2, 3]


def test_an_async_reader_follows_a_cancelled_job_through_its_retry(worker):
    async def follow():
        events = worker.job.aevents()
        seen = [await anext(events)]
        await worker.job.acancel()
        await worker.job.aretry()
        for action in (worker.start, lambda: worker.emit(2, 3), worker.end):
            await asyncio.to_thread(action)
        return seen + [event async for event in events]

    worker.emit(1)
    assert steps(asyncio.run(follow())) == [1, 2, 3]


def test_a_stream_fails_when_its_job_is_purged(worker: Worker, client: Runstate) -> None:
    worker.emit(1)
    events = worker.job.events()
    next(events)
    worker.end()
    client.finish()
    client.purge()
    with pytest.raises(NotFoundError, match="no longer exists"):
        next(events)


def test_a_stream_reads_its_job_again_after_several_empty_long_polls(
    worker: Worker, traffic: Traffic, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def time_out(space: object, query: object, cursor: str, *_: object) -> dict[str, Any]:
        if not polls:
            await asyncio.to_thread(worker.end)
        polls.append(cursor)
        return {"events": [], "nextCursor": cursor}

    polls: list[str] = []
    monkeypatch.setattr(job_status, "next_page", time_out)
    assert steps(worker.job.events()) == []
    assert (len(traffic.to(worker.job.id)), len(polls)) == (2, job_status.EMPTY_POLLS_MAX)


def test_a_late_stream_starts_with_the_latest_dropped_event(worker: Worker) -> None:
    worker.emit(1, 2)
    worker.wait_until_events_are_dropped()
    events = worker.job.events()
    latest = next(events)
    assert (latest, latest.data) == (worker.job.status().event, {"step": 2})
    worker.emit(3)
    worker.end()
    assert steps(events) == [3]


def test_an_ended_job_yields_its_latest_dropped_event_once(worker: Worker) -> None:
    worker.emit(1, 2)
    first = next(worker.job.events())
    worker.wait_until_events_are_dropped()
    worker.end()
    (latest,) = worker.job.events()
    assert latest.data == {"step": 2}
    assert steps(worker.job.events(after=latest.cursor)) == []
    with pytest.raises(CursorExpiredError):
        next(worker.job.events(after=first.cursor))


@pytest.mark.parametrize(("dropped", "retained", "expected"), [((), (), []), ((2, 3), (), [3]), ((2,), (3, 4), [3, 4])])
def test_a_stream_continues_after_its_cursor_has_expired(
    worker: Worker,
    caplog: pytest.LogCaptureFixture,
    dropped: tuple[int, ...],
    retained: tuple[int, ...],
    expected: list[int],
) -> None:
    worker.emit(1)
    events = worker.job.events()
    next(events)
    worker.emit(*dropped)
    worker.wait_until_events_are_dropped()
    worker.emit(*retained)
    worker.end()
    assert steps(events) == expected
    assert len(warnings(caplog)) == (1 if dropped else 0)


def test_each_stream_warns_once_of_dropped_events(worker, caplog):
    async def read():
        return [event async for event in worker.job.aevents()]

    worker.emit(1, 2)
    worker.wait_until_events_are_dropped()
    events = worker.job.events()
    next(events)
    (warning,) = warnings(caplog)
    assert all(part in warning for part in (f"job {worker.job.id}", "job.stream()", "eventCount"))
    worker.emit(3, 4)
    worker.wait_until_events_are_dropped()
    worker.end()
    assert (steps(events), len(warnings(caplog))) == ([4], 1)
    assert (steps(asyncio.run(read())), len(warnings(caplog))) == ([4], 2)


def test_a_job_that_is_newer_than_the_dropped_events_causes_no_warning(worker, caplog):
    worker.wait_until_events_are_dropped()
    worker.end()
    job = worker.queue.send("summary")
    worker.start()
    worker.emit(1, 2)
    worker.end()
    assert (steps(job.events()), warnings(caplog)) == ([1, 2], [])


def test_a_job_that_had_emitted_nothing_causes_no_warning(worker, traffic, caplog):
    worker.wait_until_events_are_dropped()
    with ThreadPoolExecutor() as threads:
        reading = threads.submit(steps, worker.job.events())
        eventually(lambda: traffic.to("/events"), what="the reader has read the job")
        worker.emit(1, 2)
        worker.end()
    assert (reading.result(), warnings(caplog)) == ([1, 2], [])


def test_resuming_after_the_latest_dropped_event_causes_no_warning(worker, caplog):
    worker.emit(1)
    cursor = next(worker.job.events()).cursor
    worker.wait_until_events_are_dropped()
    worker.end()
    assert (steps(worker.job.events(after=cursor)), warnings(caplog)) == ([], [])
