"""A step or a handler raises before it is back where an earlier attempt left it."""

import asyncio
from dataclasses import dataclass

import pytest

from runstate import NonRetryableError, RetryLater, areceive, job_version, step
from tests.sdk.durable.test_waits import warned

pytestmark = pytest.mark.usefixtures("replay_clock")


def support(scene, errors, topics=("ok",)):
    """Return a handler that catches its tool's error, as frameworks do. Each run of the tool takes one of `errors`."""

    @step
    async def refund():
        version = job_version()
        if errors:
            raise errors.pop()
        await scene.act("reserve")
        for topic in topics:
            await areceive(topic)
        await scene.act("pay")
        return version

    async def program():
        try:
            return await refund()
        except Exception as error:
            return f"Sorry: {error}"

    return program


def test_one_error_at_each_wake_costs_the_backoff_but_neither_an_attempt_nor_the_version(scene, caplog):
    errors = []
    program = support(scene, errors, ["manager", "finance"])
    scene.start(program, attempts=1)
    for topic in ("manager", "finance"):
        scene.pause()
        scene.start(program, attempts=1, version=2, backoff="1h")
        errors.append(ConnectionError("the database is restarting"))
        scene.job.send(topic, True)
        scene.pause()
        assert scene.job.steps()[-1].state == "started"
        scene.job.wake()
    assert (scene.finish(), scene.effects) == (1, ["reserve", "pay"])
    expected = "failed before step 'act' (record 2): ConnectionError: the database is restarting"
    assert [text.endswith(expected) for text in warned(caplog)] == [True, True]


@pytest.mark.parametrize(("kind", "runs"), [(ValueError, 2), (NonRetryableError, 1)])
def test_a_repeated_or_final_error_reaches_the_handler_with_a_warning(scene, caplog, kind, runs):
    errors = []
    scene.start(support(scene, errors))
    scene.pause()
    errors += [kind("the offer has expired")] * runs
    scene.job.send("ok", True)
    assert (scene.finish(), errors) == ("Sorry: the offer has expired", [])
    assert warned(caplog, "step 'refund' (record 1) has failed before it came back to step 'act' (record 2)")


def test_a_step_that_polls_gets_a_restart_at_each_poll(scene):
    @step
    async def poll():
        scene.effects.append("connect")
        runs = scene.effects.count("connect")
        if runs % 2 == 0:
            raise ConnectionError
        await scene.act("submit")
        if runs < 5:
            raise RetryLater(0)
        return runs

    assert scene.run(poll, attempts=1) == 5


def test_an_error_that_cancels_the_replay_of_a_wait_restarts_the_job(scene):
    @step
    async def refund():
        waiting = asyncio.ensure_future(areceive("ok"))
        await asyncio.sleep(0)
        if scene.again and scene.first_time("outage"):
            waiting.cancel()  # as a task group does
            await asyncio.wait([waiting])
            raise ConnectionError
        return await waiting

    assert scene.restart(refund, approve=True, attempts=1) is True


@dataclass
class OldQuote:
    price: int


@pytest.mark.parametrize("place", ["handler", "step", "annotation"])
def test_a_result_that_changed_without_a_version_is_read_by_the_later_one(scene, place):
    @step
    async def quote():
        scene.effects.append("quote")
        return {"net": 40, "tax": 8}

    @step(name="quote")
    async def typed_quote() -> OldQuote: ...

    async def refund():
        if scene.again and job_version() == 1:
            amount = (await typed_quote()).price if place == "annotation" else (await quote())["price"]
        else:
            amount = sum((await quote()).values())
        await areceive("ok")
        return amount

    program = step(refund) if place == "step" else refund
    scene.start(program, attempts=1)
    scene.pause()
    scene.again = True
    scene.start(program, attempts=1, version=2)
    report = scene.client.check_replay()
    assert (report.ok, report.versions) == (True, {scene.name: {2: 1}})
    scene.job.send("ok", True)
    assert (scene.finish(), scene.effects) == (48, ["quote"])


@pytest.mark.parametrize(("kind", "tried"), [(ValueError, [1, 1, 2, 1]), (NonRetryableError, [1])])
def test_a_handler_that_always_raises_fails_under_its_own_version(scene, kind, tried):
    async def broken():
        scene.effects.append(job_version())
        raise kind(f"version {job_version()} is retired")

    scene.start(lambda: areceive("ok"), attempts=1)
    scene.pause()
    scene.start(broken, attempts=1, version=2)
    scene.job.send("ok", True)
    assert scene.finish().endswith("version 1 is retired")
    assert scene.effects == tried


@pytest.mark.parametrize(
    ("has_response", "kind", "is_blamed"), [(False, KeyError, False), (True, NameError, False), (True, KeyError, True)]
)
def test_the_history_is_blamed_only_if_it_can_be_the_cause(scene, caplog, has_response, kind, is_blamed):
    async def program():
        await scene.act(has_response and await scene.ask("draft"))
        raise kind("amout")

    scene.run(program, attempts=2)
    assert ("--from-step" in caplog.text) == is_blamed
