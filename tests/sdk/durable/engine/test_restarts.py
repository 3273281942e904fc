"""An error keeps the timeouts that a step has followed. All restarts that the SDK decides are limited."""

import asyncio
from contextlib import suppress

import pytest

import runstate
from chaos.harness.waiting import HANG_SECONDS
from runstate import NonRetryableError, RetryLater, step
from runstate.durable import attempt
from runstate.durable.state import restarts
from tests.sdk.durable.scene import until
from tests.sdk.support.workers import serving

pytestmark = pytest.mark.usefixtures("short_stall")


async def look(job):
    with suppress(runstate.TimeoutError):
        return await job.aresult(timeout=0.05)


def test_a_lead_that_raises_after_parallel_calls_starts_once_for_each_attempt(scene, agents):
    async def fast():
        await agents.queue("fast")
        agents.released.add("slow")

    async def lead():
        scene.effects.append("start")
        await asyncio.gather(agents.queue("slow"), fast())
        await scene.work("write", 0)
        raise ValueError("the report is too short")

    assert "too short" in scene.run(lead, attempts=3)
    assert scene.effects == ["start"] * 3


@pytest.mark.parametrize("writer", ["succeeds", "fails", "never ends"])
@pytest.mark.parametrize("nested", [False, True], ids=["argument", "nested argument"])
def test_a_busy_step_keeps_the_timeout_on_which_it_depends(scene, caplog, writer, nested):
    async def write(_):
        await until(lambda: scene.again or (scene.effects and writer != "never ends"))
        if writer == "fails":
            raise NonRetryableError("a bug")
        return "late draft"

    async def publish(draft):
        scene.effects.append((draft, runstate.context().key))
        await until(lambda: writer == "never ends" or writers.job(ids[0]).status().state in ("succeeded", "failed"))
        if len(scene.effects) <= 3:
            raise RetryLater(0)
        return draft

    async def lead():
        job = await writers.asend("tides")
        ids.append(job.id)
        draft = await look(job) or "own draft"

        async def tool():
            return await step(publish)(draft)

        return await (step(tool) if nested else tool)()

    ids = []
    writers = scene.client.queue(f"{scene.name} writers", write)
    scene.start(lead, attempts=1)
    with serving(scene.client, check_replay=True):
        assert scene.job.result(HANG_SECONDS) == "own draft"
        scene.again = True
    assert len(set(scene.effects)) == 1
    assert not [each for each in caplog.messages if "a bug" not in each]


def test_the_failure_of_another_job_keeps_a_timeout(scene, agents):
    async def lead():
        notes = await look(await agents.queue.asend("slow"))
        scene.effects.append(notes)
        agents.released.add("slow")
        await until(lambda: agents.has_ended("slow"))
        return await agents.queue("review")

    agents.failing.add("review")
    assert "a bug" in scene.run(lead)
    scene.job.retry()
    assert "a bug" in scene.finish()
    assert scene.effects == [None] * 2


def restart_after_error(routine, error):
    routine.execution.end.stop(restarts.Restart("of a bug in the SDK"))
    return True


def test_idle_restarts_back_off_warn_and_use_an_attempt(scene, monkeypatch, caplog):
    async def lead():
        scene.effects.append(runstate.context().attempt)
        raise ValueError("the report is too short")

    monkeypatch.setattr(attempt, "after_error", restart_after_error)
    monkeypatch.setattr(restarts, "DELAYS_SECONDS", (0, 0, 0.01))
    assert "restarted 3 times without adding to its history, most recently because of a bug" in scene.run(
        lead, attempts=2
    )
    assert scene.effects == [1] * 4 + [2] * 4
    assert caplog.text.count("It now backs off") == 2


def test_a_restart_after_progress_is_not_counted(scene, monkeypatch, caplog):
    async def lead():
        scene.effects.append("start")
        for turn in range(len(scene.effects) // 2):
            await scene.work(turn, 0)
        if len(scene.effects) < 8:
            raise ValueError("not yet")

    monkeypatch.setattr(attempt, "after_error", restart_after_error)
    monkeypatch.setattr(restarts, "DELAYS_SECONDS", (0,))
    assert scene.run(lead, attempts=1) is None
    assert not caplog.messages
