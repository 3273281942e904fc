"""Work that never started uses no attempt, in queues and consumers."""

import functools
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, eventually
from runstate import BudgetExceededError, NotFoundError, Runstate
from runstate._core.work.call_tracking import never_started
from runstate.testing import server

pytestmark = pytest.mark.slow


@pytest.fixture
def rs() -> Iterator[Runstate]:
    with server() as memory:
        client = memory.client(run="refusals")
        client.setup(budgets={"llm": {"limit": 1}})
        client.mailboxes.ensure("q", max_attempts=1)
        yield client


class Worker:
    """A queue's worker or a consumer, with one job that has one attempt."""

    def __init__(self, rs: Runstate, kind: str) -> None:
        self.rs, self.kind, self.stop = rs, kind, threading.Event()
        self.mailbox = rs.scope(rs.run_id()).mailbox("q")
        self.ticket = self.mailbox.submit(1, key="job")

    def run(self, wrap: Callable[[Any], Any], body: Callable[[], object] = int) -> None:
        async def coroutine(*_: object) -> None:
            body()

        handler = wrap(coroutine if "async" in self.kind else lambda *_: body())
        if "queue" in self.kind:
            self.rs.serve(queues=[self.rs.queue("q", handler, attempts=1)], signal=self.stop)
        else:
            self.mailbox.consume(handler, stop_event=self.stop)

    def finish(self, *arguments: Any, meanwhile: Callable[[], object] = int) -> str:
        """Run until the job has ended, and return its state."""
        with ThreadPoolExecutor() as pool:
            running = pool.submit(self.run, *arguments)
            try:
                meanwhile()
                eventually(
                    lambda: self.ticket.status()["state"] in ("SUCCEEDED", "FAILED"),
                    within_seconds=BEFORE_EXPIRY_SECONDS,
                    what="ended",
                )
            finally:
                self.stop.set()
                running.result()
        return self.ticket.status()["state"]


@pytest.fixture(params=["queue", "async queue", "consumer", "async consumer"])
def worker(rs: Runstate, request: pytest.FixtureRequest) -> Worker:
    return Worker(rs, request.param)


@pytest.mark.parametrize("verb", ["budget", "slots"])
def test_a_refused_job_is_retried_after_growing_pauses(
    rs: Runstate, worker: Worker, verb: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("runstate.queues.worker.consumer.FIRST_PAUSE_SECONDS", 0.01)
    rs.setup(slots={"gpu": {"max": 1}})
    run = rs.scopes.create()
    money, slot = run.budget("llm").reserve(amount=1), run.pool("gpu").acquire()

    def free() -> None:
        eventually(lambda: "again within 0.04 s" in caplog.text, what="the third pause")
        money.void(usage_key="free")
        slot.release()

    wrap = rs.budget("llm", reserve=1) if verb == "budget" else rs.slots("gpu", timeout="10ms")
    assert worker.finish(wrap, meanwhile=free) == "SUCCEEDED"


def test_a_misconfigured_worker_raises_and_leaves_the_job_to_another(rs: Runstate, worker: Worker) -> None:
    with pytest.raises(NotFoundError, match="typo"):
        worker.run(rs.budget("typo", reserve=1))
    assert worker.finish(rs.budget("llm", reserve=1)) == "SUCCEEDED"


def test_budget_rejection_inside_the_handler_uses_an_attempt(rs: Runstate, worker: Worker) -> None:
    assert worker.finish(lambda handler: handler, rs.budget("llm", lambda: 1, reserve=2)) == "FAILED"


def test_an_input_without_a_key_fails_its_job(rs: Runstate, worker: Worker) -> None:
    assert worker.finish(rs.once(name="work", key=lambda job, *_: job["id"])) == "FAILED"


@pytest.mark.parametrize("reserve", [1, 2])
def test_rejection_counts_as_started_if_a_decorator_already_ran_the_function(rs: Runstate, reserve: int) -> None:
    inner = rs.budget("llm", lambda: 1, reserve=reserve)

    @rs.slots("gpu", max=1)
    @functools.wraps(inner)
    def twice() -> int:
        return inner() + inner()

    with pytest.raises(BudgetExceededError) as caught:
        twice()
    assert never_started(caught.value) == (reserve == 2)
