"""With `fail_at_cap=True`, no replay lets a job succeed with what it has made of a budget's refusal."""

import asyncio

import pytest

import runstate
from runstate import BudgetExceededError, RetryLater, step
from tests.sdk.durable.scene import until


@pytest.fixture
def search(scene):
    """A tool that swallows the refusal of a spent budget."""

    @scene.client.budget(scene.name, reserve="0.10", limit="0.01", per="run")
    async def paid():
        return "three results"

    async def tool():
        try:
            return await paid()
        except BudgetExceededError:
            scene.effects.append("refused")
            return "no results"

    return tool


def top_up(scene):
    scene.client.setup(budgets={scene.name: {"limit": "5", "per": "run"}}, update=True)
    scene.job.retry()


@pytest.mark.parametrize("where", ["step", "once in a step", "failed step", "handler"])
def test_a_job_fails_before_it_records_a_caught_refusal(scene, search, where):
    async def fail_without_results():
        if (found := await search()) == "no results":
            raise LookupError(found)
        return found

    async def lead():
        try:
            found = await tools[where]()
        except LookupError as error:
            found = str(error)
        await scene.act(found)
        return await runstate.areceive("ok", timeout=0) or found

    async def look_up():
        return await cached()

    cached = scene.client.once(search, name=scene.name)
    tools = {
        "step": step(search),
        "once in a step": step(look_up),
        "failed step": step(fail_without_results),
        "handler": search,
    }
    assert "BudgetExceededError" in scene.run(lead, fail_at_cap=True)
    top_up(scene)
    assert scene.finish() == "three results"
    assert scene.effects == ["refused", "three results"]


def test_a_parallel_step_that_met_no_refusal_keeps_its_result(scene, search):
    async def read():
        scene.effects.append("read")
        await until(lambda: "refused" in scene.effects)
        await asyncio.sleep(0.1)
        return "notes"

    async def search_later():
        await until(lambda: "read" in scene.effects)
        return await search()

    assert "BudgetExceededError" in scene.run(
        lambda: asyncio.gather(step(read)(), step(search_later)()), fail_at_cap=True
    )
    top_up(scene)
    assert scene.finish() == ["notes", "three results"]
    assert scene.effects == ["read", "refused"]


def test_a_step_can_still_postpone_its_job_at_a_cap(scene, search):
    async def wait_for_money():
        await search()
        raise RetryLater("1h")

    scene.start(step(wait_for_money), fail_at_cap=True)
    scene.pause()
    assert scene.job.status().error is None


def test_without_the_option_a_step_keeps_its_fallback(scene, search):
    assert scene.run(step(search), fail_at_cap=False) == "no results"
