"""What a retry reopens, and what it leaves alone. `tests/incidents` recovers whole programs."""

import asyncio
from collections import Counter

import pytest

import runstate
from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, HANG_SECONDS
from runstate import ConfigError, NonRetryableError, TaskFailedError, use
from runstate.durable.history.upcast import Origin
from tests.sdk.support.workers import serving


class Steps:
    """A queue whose jobs fail for the inputs in `broken`. Its jobs run one at a time, in order."""

    def __init__(self, client, name, broken):
        self.broken, self.calls = set(broken), Counter()

        def step(number):
            self.calls[number] += 1
            if number in self.broken:
                raise NonRetryableError(f"bug in {number}")
            return number

        self.queue = client.queue(f"{name} steps", step)


def failure(job):
    with pytest.raises(TaskFailedError) as raised:
        job.result(HANG_SECONDS)
    return raised.value


def test_each_retry_reopens_a_failed_step_one_time(client, name):
    steps = Steps(client, name, {1})
    request = client.queue(name, lambda _: steps.queue.gather(range(6), name="steps", need=6), attempts=3, backoff=0)
    with serving(client):
        job = request.send(None)
        assert "bug in 1" in str(failure(job))
        assert f"`runstate retry {job.id}`" in failure(job).traceback
        assert "bug in 1" in str(failure(job.retry()))
        steps.broken.clear()
        assert job.retry().result(HANG_SECONDS) == list(range(6))
    assert steps.calls == {0: 1, 1: 3, 2: 1, 3: 1, 4: 1, 5: 1}


def test_retry_reopens_nothing_if_the_gather_has_enough_results(client, name):
    steps, broken = Steps(client, name, {0}), [True]

    @client.queue(name, attempts=1)
    def request(_):
        found = steps.queue.gather(range(3), name="steps", need=2)
        assert not broken
        return found

    with serving(client):
        failure(job := request.send(None))
        broken.clear()
        assert job.retry().result(HANG_SECONDS) == [1, 2]
    assert steps.calls == {0: 1, 1: 1, 2: 1}


def test_request_vacates_its_slot_for_a_resent_step_that_calls_its_queue(client, name):
    broken = [True]

    @client.queue(f"{name} steps", attempts=1)
    def step(_):
        assert not broken
        return request("inner")

    @client.queue(name, attempts=1)
    def request(text):
        return text if text == "inner" else step.gather([1], name="steps", need=1)

    with serving(client):
        failure(job := request.send("tides"))
        broken.clear()
        assert job.retry().result(BEFORE_EXPIRY_SECONDS) == ["inner"]


def test_retry_fills_the_gaps_of_a_gather_without_need(client, name):
    steps = Steps(client, name, {1})

    @client.queue(name, attempts=1)
    def request(_):
        found = steps.queue.gather(range(3), name="steps")
        assert len(found) == 3
        return found

    with serving(client):
        failure(job := request.send(None))
        steps.broken.clear()
        assert job.retry().result(HANG_SECONDS) == [0, 1, 2]
    assert steps.calls == {0: 1, 1: 2, 2: 1}


@pytest.mark.parametrize(("inputs", "need"), [([0, 1, 2, 3], 4), ([0, 0, 1, 2], 3)])
def test_program_outside_a_job_continues_a_gather_after_its_failed_step_was_retried(client, name, inputs, need):
    """With equal inputs, only the client sees that `need` is out of reach."""
    queue = client.queue(name)
    mailbox = client.scope(client.run_id()).mailbox(client.mailboxes.ensure(name)["name"])

    async def fail_the_first():
        call = asyncio.create_task(queue.agather(inputs, name="steps", need=need))
        work = await asyncio.to_thread(mailbox.admit, wait_ms=BEFORE_EXPIRY_SECONDS * 1000, include_descendants=True)
        work.delivery.reject("bug")
        await call

    with pytest.raises(TaskFailedError, match="bug"):
        asyncio.run(fail_the_first())
    assert mailbox.admit(include_descendants=True) is None
    assert queue.retry_failed() == 1
    client.queue(name, lambda number: number)
    with serving(client):
        assert len(queue.gather(inputs, name="steps", need=need, timeout=BEFORE_EXPIRY_SECONDS)) == need


@pytest.mark.parametrize("through", ["call", "gather"])
def test_step_that_a_person_cancelled_stays_cancelled(client, name, through):
    calls = []

    @client.queue(f"{name} steps")
    def step(number):
        calls.append(number)
        if len(calls) == 1:
            step.job(runstate.context().job_id).cancel("too expensive")
        return number

    @client.queue(name, attempts=1)
    def request(_):
        return step(0) if through == "call" else step.gather([0], name="steps", need=1)

    with serving(client):
        failure(job := request.send(None))
        assert "too expensive" in str(failure(job.retry()))
    assert calls == [0]


def test_retry_passes_through_the_new_jobs_of_an_unnamed_gather(client, name):
    steps = Steps(client, name, {7})
    chapter = client.queue(f"{name} chapters", lambda number: steps.queue(number), attempts=1)
    request = client.queue(name, lambda _: chapter.gather([7], need=1), attempts=1)
    with serving(client):
        failure(job := request.send(None))
        steps.broken.clear()
        assert job.retry().result(HANG_SECONDS) == [7]


def test_later_attempt_of_a_retry_reopens_a_failed_once_key(client, name):
    state = {"fixed": False}

    @client.once(name=name)
    def plan():
        if not state["fixed"]:
            raise NonRetryableError("bug")
        return "plan"

    @client.queue(name, attempts=2, backoff=0)
    def request(_):
        if state["fixed"] and runstate.context().attempt == 1:
            raise ConnectionError
        return plan()

    with serving(client):
        failure(job := request.send(None))
        state["fixed"] = True
        assert job.retry().result(HANG_SECONDS) == "plan"


def test_first_id_leads_to_the_events_and_the_result_of_the_retry(client, name):
    fixed = []

    @client.queue(name, attempts=1)
    def request(_):
        client.emit("progress", {"fixed": bool(fixed)})
        assert fixed
        return "report"

    with serving(client):
        first_id = (job := request.send(None)).id
        failure(job)
        fixed.append(True)
        request.retry_failed()
        assert [event.data for event in request.job(first_id).events()] == [{"fixed": True}]
        assert request.job(first_id).result(HANG_SECONDS) == "report"


def test_failures_are_listed_and_retried_by_tag(client, name):
    steps = Steps(client, name, {0, 1})
    with serving(client):
        for number, customer in enumerate(("acme", "globex")):
            with use(client.child(tags={"customer": customer})):
                failure(steps.queue.send(number))
    assert [error.input for error in steps.queue.failed(tag="customer=globex")] == [1]
    assert steps.queue.retry_failed(tag="customer=globex") == 1
    assert [error.input for error in steps.queue.failed()] == [0]
    with pytest.raises(ConfigError, match="customer=acme"):
        steps.queue.retry_failed(tag={"customer": "acme"})


def test_job_that_is_sent_again_after_its_ttl_gets_a_new_gather(client, name, caplog):
    prices = {"a": 1}
    price = client.queue(f"{name} prices", lambda shop: prices[shop], ttl=0)
    refresh = client.queue(name, lambda _: price.gather(["a"], name=f"shops:{runstate.context().key}"), ttl=0)
    with serving(client):
        assert refresh("tea") == [1]
        prices["a"] = 10
        assert refresh("tea") == [10]
    assert not caplog.text


def test_each_job_has_its_own_named_gather_whatever_its_inputs(client, name):
    steps = Steps(client, name, ())
    request = client.queue(name, lambda customer: steps.queue.gather([customer // 2], name="sources"))
    with serving(client):
        assert [request(customer) for customer in range(3)] == [[0], [0], [1]]
    assert steps.calls == {0: 2, 1: 1}


def test_parked_job_of_an_earlier_format_still_joins_the_named_gather_of_another_job(client, name, monkeypatch):
    monkeypatch.setattr(Origin, "shares_named_gathers", True)
    steps = Steps(client, name, ())
    request = client.agent(name, lambda _: steps.queue.gather([0], name="corpus"))
    with serving(client):
        assert [request(customer) for customer in range(2)] == [[0], [0]]
    assert steps.calls == {0: 1}
