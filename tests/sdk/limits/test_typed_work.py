"""Tests for typed and large values through `once` and queues. tests/sdk/core/values covers the conversions."""

import asyncio
import pickle  # noqa: TID251  users hand jobs to other processes
import re
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from uuid import UUID

import pydantic
import pytest

from chaos.harness.waiting import HANG_SECONDS, eventually
from runstate import ConfigError, OnceFailedError, ResultTooLargeError, Runstate, TaskFailedError, ask
from runstate._core.values import payloads
from tests.sdk.support.settings import options
from tests.sdk.support.workers import serving

NOON = datetime(2026, 1, 2, 12, tzinfo=UTC)


@dataclass
class Request:
    id: UUID
    text: str


class Page(pydantic.BaseModel):
    text: str
    fetched: datetime = NOON
    usd: Decimal = Decimal("0.0004")


@pytest.fixture
def storing(shared_space, name, tmp_path):
    """Another client in the same run, which has a payload store."""
    with Runstate(**options(shared_space, run=name, payload_store=str(tmp_path))) as made:
        yield made


@pytest.mark.parametrize("size", [10, 200_000])
def test_once_restores_a_model_for_every_caller(storing, size):
    calls = []

    def fetch(since: datetime) -> Page:
        calls.append(since)
        return Page(text="x" * size)

    async def afetch(since: datetime) -> Page:
        return fetch(since)

    blocking, concurrent = storing.once(fetch, name="fetch"), storing.once(afetch, name="fetch")
    assert blocking(NOON) == blocking(NOON) == asyncio.run(concurrent(NOON)) == Page(text="x" * size)
    assert calls == [NOON]


@pytest.fixture
def outage(monkeypatch):
    """A function that makes the store fail more often than one round of tries."""
    open_store, failures = payloads._open, []

    def flaky(*args):
        if failures:
            raise failures.pop()
        return open_store(*args)

    monkeypatch.setattr(payloads, "_open", flaky)
    monkeypatch.setattr(payloads, "RETRY_SECONDS", ())
    monkeypatch.setattr(payloads, "OUTAGE_PAUSE_SECONDS", 0)
    return lambda: failures.extend([ConnectionError("the store is unreachable")] * 5)


@pytest.mark.parametrize("is_async", [False, True])
def test_once_writes_and_reads_its_result_across_an_outage_of_the_store(storing, outage, is_async):
    calls = []

    def report() -> str:
        calls.append(outage())
        return "x" * 70_000

    async def areport() -> str:
        return report()

    call = (lambda: asyncio.run(storing.once(areport)())) if is_async else storing.once(report)
    assert len(call()) == 70_000
    outage()
    assert (len(call()), len(calls)) == (70_000, 1)


@pytest.mark.parametrize("is_async", [False, True])
def test_a_job_reads_its_input_and_writes_its_result_across_outages_of_the_store(storing, name, outage, is_async):
    def report(text: str) -> str:
        outage()
        return text

    async def areport(text: str) -> str:
        return report(text)

    queue = storing.queue(name, areport if is_async else report, attempts=1)
    job = queue.send("x" * 70_000)
    payloads.check_store(queue._store)
    outage()
    with serving(storing):
        assert len(job.result(HANG_SECONDS)) == 70_000


@pytest.mark.parametrize("size", [10, 200_000])
@pytest.mark.parametrize("is_async", [False, True])
def test_jobs_take_and_return_typed_values(storing, name, size, is_async):
    storing.setup(budgets={name: {"limit": 1}})

    def fetch(request: Request) -> Page:
        return Page(text=request.text + str(1 // request.id.int))

    async def afetch(request: Request) -> Page:
        return fetch(request)

    budget = {"name": name, "reserve": "0.01", "cost": lambda page: page.usd}
    queue = storing.queue(name, afetch if is_async else fetch, budget=budget, attempts=1)
    good, bad = Request(UUID(int=1), "x" * size), Request(UUID(int=0), "x" * size)
    with serving(storing):
        assert pickle.loads(pickle.dumps(queue.send(good))).result(HANG_SECONDS) == Page(text=good.text + "1")
        assert queue.gather([good, bad], need="all", accept=lambda page, request: page.fetched and request.id) == [
            Page(text=good.text + "1")
        ]
    (failure,) = queue.failed()
    assert failure.input == bad
    assert "00000000" in failure.label
    assert Decimal(storing.scopes.join(name).budget(name).status()["spent"]) == Decimal("0.0008")


def test_an_oversized_result_is_not_computed_again(client, name):
    calls = []

    @client.once
    def large(number):
        calls.append(number)
        return "x" * 70_000

    with pytest.raises(ResultTooLargeError, match="payload_store"):
        large(1)
    with pytest.raises(OnceFailedError, match="payload_store"):
        large(1)
    queue = client.queue(name, large, backoff=0)
    with serving(client), pytest.raises(TaskFailedError, match="payload_store"):
        queue(2)
    assert calls == [1, 2]


def test_a_reader_without_the_store_gets_an_error_instead_of_a_reference(client, storing):
    storing.once(lambda: "x" * 70_000, name="large")()
    with pytest.raises(ConfigError, match="this process has none"):
        client.once(lambda: "", name="large")()


@pytest.mark.parametrize("verb", ["queue", "agent"])
@pytest.mark.parametrize(
    ("fields", "problem"), [({}, ""), ({"id": str(UUID(int=1)), "dry_run": True}, "lacks the field 'dry_run'")]
)
def test_an_input_that_does_not_fit_is_retried_for_a_newer_worker(client, name, memory_server, verb, fields, problem):
    def fetch(request: Request) -> None:
        raise AssertionError("must not run")

    define = getattr(client, verb)
    define(name, fetch, backoff="1m")
    retries = client.events(types=["task.retried"])
    job = define(name).send({"text": "https://example.com", **fields})
    with serving(client):
        assert re.search(rf"input of .*fetch\(\) as Request: .*{problem}", next(retries).data["error"])
    memory_server.advance(60)
    define(name, lambda request: request["text"])
    with serving(client):
        assert job.result(HANG_SECONDS) == "https://example.com"


def test_a_job_that_has_begun_resumes_without_a_field_that_was_removed(client, name):
    def fetch(request: Request) -> str:
        return ask("Go on?") and request.text

    old = client.agent(name, lambda _: ask("Go on?"))
    job = old.send({"id": str(UUID(int=1)), "text": "tides", "channel": "email"})
    with serving(client):
        eventually(lambda: job.status().state == "delayed", what="the question")
    client.agent(name, fetch)
    job.questions()[0].answer(True)
    with serving(client):
        assert job.result(HANG_SECONDS) == "tides"


def test_a_handler_with_two_parameters_is_rejected_when_it_is_defined(client, name):
    with pytest.raises(ConfigError, match="depth"):
        client.queue(name, lambda url, depth: url)
