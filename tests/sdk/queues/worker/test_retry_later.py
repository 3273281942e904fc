"""Tests for `RetryLater` and `wake`."""

import asyncio
import copy
import threading

import pytest

from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS
from runstate import ConfigError, RetryLater, context, report_cost
from tests.sdk.limits.capacity.support import held, money
from tests.sdk.limits.capacity.support import rs as rs
from tests.sdk.support.workers import serving


def test_postponed_job_frees_its_worker_and_uses_no_attempt(client, name, caplog):
    approved, events = {"ordinary"}, client.events(types="task.postponed")

    @client.queue(name, attempts=1, non_retryable=Exception)
    async def research(topic):
        if topic not in approved:
            raise RetryLater("3d")
        return [topic, context().attempt]

    with serving(client):
        job = research.send("needs approval")
        assert research.send("ordinary").result(BEFORE_EXPIRY_SECONDS) == ["ordinary", 1]
        event, status = next(events), job.status()
        assert (event.job_id, event.data["delayMs"]) == (job.id, 259_200_000)
        assert (status.state, status.attempt, status.error) == ("delayed", 0, None)
        assert (status.delayed_until - event.at).total_seconds() == pytest.approx(259_200, abs=5)
        approved.add("needs approval")
        asyncio.run(job.awake())
        assert job.result(BEFORE_EXPIRY_SECONDS) == ["needs approval", 1]
    assert not caplog.text


def test_stacked_decorators_release_everything_and_know_the_job(rs, caplog):
    seen, events = [], rs.events(types=["task.postponed", "once.failed"])

    @rs.queue("research", attempts=1)
    @rs.once(attempts=1)
    @rs.limit("x")
    @rs.slots("x")
    @rs.budget("x", reserve=1)
    def research(topic):
        seen.append((context().job_id, context().attempt))
        report_cost(0.25)
        if len(seen) < 3:
            raise RetryLater("3d")
        return topic

    with serving(rs):
        job = research.send("a")
        for spent in ("0.25", "0.50"):  # only the second call merges its requests
            assert next(events).type == "task.postponed"
            assert (held(rs), money(rs)) == (0, (spent, "0.00"))
            rs.scope(rs.run_id()).task(job.id).wake()
        assert job.result(BEFORE_EXPIRY_SECONDS) == "a"
    assert seen == [(job.id, 1)] * 3
    assert not caplog.text


@pytest.mark.parametrize("is_async", [False, True])
def test_consumer_postpones_a_message_without_reporting_an_error(client, name, caplog, is_async):
    attempts, errors, stop = [], [], threading.Event()

    def handle(_, delivery):
        attempts.append(delivery.attempt)
        if len(attempts) == 1:
            raise RetryLater(0)
        stop.set()

    async def ahandle(data, delivery):
        handle(data, delivery)

    client.mailboxes.ensure(name)
    mailbox = client.scope(client.run_id()).mailbox(name)
    mailbox.send("a")
    mailbox.consume(ahandle if is_async else handle, stop_event=stop, on_error=lambda error, _: errors.append(error))
    assert (attempts, errors, caplog.text) == ([1, 1], [], "")


def test_delay_is_validated_and_survives_copying():
    assert copy.deepcopy(RetryLater("1h")).seconds == 3600
    with pytest.raises(ConfigError, match="RetryLater: must be at most 365 days"):
        RetryLater("366d")
