"""A gather whose `accept` is a step resumes after a pause, also if it has a deadline."""

import asyncio
from contextlib import suppress

import pytest

import runstate
from chaos.harness.waiting import HANG_SECONDS
from tests.sdk.durable.scene import until, wait_for
from tests.sdk.support.workers import serving

pytestmark = pytest.mark.usefixtures("short_timers")


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("need", [2, "all"])
def test_a_gather_with_a_timeout_replays_its_judgements(scene, memory_server, need, is_late):
    def write(name):
        if name == "slow":
            slow.append(writers.job(runstate.context().job_id))
            runstate.receive("go")
        return name

    async def accept(draft, _):
        return await scene.act(draft) != "did bad"

    @runstate.step
    async def put_off_the_pause():
        await until(lambda: len(scene.effects) == 2)

    async def lead():
        return (await asyncio.gather(choose(), put_off_the_pause()))[0]

    async def choose():
        with suppress(runstate.TimeoutError):
            return await writers.agather(["bad", "good", "slow"], need=need, timeout="1h", accept=accept)

    slow = []
    writers = scene.client.queue(f"{scene.name} writers", write, durable=True, lease="10m")
    scene.start(lead, pause_after=0, attempts=1)
    with serving(scene.client):
        wait_for(lambda: slow and scene.job.status().state == "delayed")
    if is_late:
        memory_server.advance("70m")
    slow[0].send("go", True)
    with serving(scene.client, queues=[writers]):
        slow[0].result(HANG_SECONDS)
    memory_server.advance("70m")
    assert scene.finish() == (None if is_late else ["good", "slow"])
    assert scene.effects == ["bad", "good"] + ([] if is_late else ["slow"])
