"""The worker reports the work and timers that a pause or a replay loses, and is quiet about correct programs."""

import asyncio
import concurrent.futures
import contextvars
import sys
import threading
import traceback

import pytest

import runstate
from chaos.harness.waiting import HANG_SECONDS
from runstate import step
from tests.sdk.durable.scene import wait_for
from tests.sdk.support.workers import serving

pytestmark = pytest.mark.usefixtures("short_timers")


def pause(scene, agents, program, **options):
    scene.start(program, **options)
    with serving(scene.client):
        wait_for(lambda: scene.job.status().state == "delayed")
        scene.job.cancel()
        agents.released.add("slow")


async def in_gather(*branches):
    await asyncio.gather(*branches)


async def in_task_group(*branches):
    async with asyncio.TaskGroup() as group:
        for branch in branches:
            group.create_task(branch)


async def in_background(first, second):
    task = asyncio.create_task(first)
    await second
    await task


@pytest.mark.parametrize("join", [in_gather, in_task_group, in_background])
def test_plain_work_that_a_wait_cuts_off_is_named(scene, agents, caplog, join):
    async def save_notes():
        await scene.act("research")
        await asyncio.sleep(HANG_SECONDS)

    pause(scene, agents, lambda: join(save_notes(), runstate.areceive("done")))
    [message] = caplog.messages
    assert f"cancels the work of 'save_notes' in {__file__}" in message


def test_a_branch_that_waits_for_the_paused_one_is_not_reported(scene, agents, caplog):
    async def lead():
        approved = asyncio.Event()

        async def publish():
            await scene.act("draft")
            await approved.wait()

        async def ask():
            await scene.act("notify")
            await asyncio.to_thread(runstate.receive, "ok")

        await asyncio.gather(publish(), ask(), runstate.areceive("other"), agents.queue("slow"))

    pause(scene, agents, lead)
    assert not caplog.messages


def test_a_wait_lets_an_event_be_emitted(scene, agents, monkeypatch):
    async def slow_emit(*_):
        await asyncio.sleep(0.3)

    async def delegate():
        await scene.client.aemit("progress")
        await scene.job.asend("done", True)

    monkeypatch.setattr("runstate.runs.events.emit", slow_emit)
    assert scene.run(lambda: asyncio.gather(delegate(), runstate.areceive("done"))) == [None, True]


async def within(seconds, call):
    async with asyncio.timeout(seconds):
        return await call


TIMERS = {
    "wait_for": (lambda queue: asyncio.wait_for(queue("slow"), 600), True),
    "timeout": (lambda queue: within(600, queue("slow")), True),
    "wait": (lambda queue: asyncio.wait([asyncio.ensure_future(queue("slow"))], timeout=600), True),
    "around a gather": (lambda queue: asyncio.wait_for(queue.agather(["slow"]), 600), True),
    "no limit": (lambda queue: within(None, queue("slow")), False),
    "the timeout of the SDK": (lambda queue: queue.agather(["slow"], timeout=600), False),
}


@pytest.mark.parametrize("how", TIMERS)
def test_a_timer_that_a_pause_stops_is_reported(scene, agents, caplog, how):
    async def lead():
        await wait(agents.queue)

    wait, is_lost = TIMERS[how]
    pause(scene, agents, lead, pause_after=0)
    assert ["under a timer of its own" in each for each in caplog.messages] == [True] * is_lost


@pytest.mark.parametrize("pause_after", [None, "1h"])
def test_a_timeout_beside_a_receive_is_kept_or_reported(scene, agents, caplog, pause_after):
    async def consult():
        await (await agents.queue.asend("slow")).aresult(timeout="10m")

    pause(scene, agents, lambda: asyncio.gather(consult(), runstate.areceive("done")), pause_after=pause_after)
    assert ["does not fire" in each for each in caplog.messages] == [True] * (pause_after is None)


def stack_of(thread):
    return [frame for frame, _ in traceback.walk_stack(sys._current_frames()[thread])]


def first_draft(calls):
    return next(concurrent.futures.as_completed(calls)).result()


def all_drafts(calls):
    return [call.result() for call in calls]


@pytest.mark.parametrize(
    ("choose", "in_step", "is_reported"),
    [(first_draft, False, True), (first_draft, True, False), (all_drafts, False, False)],
)
def test_a_race_between_threads_belongs_in_a_step(client, name, agents, caplog, choose, in_step, is_reported):
    def decide():
        with concurrent.futures.ThreadPoolExecutor() as pool:
            calls = [pool.submit(contextvars.copy_context().run, agents.queue.job(each.id).result) for each in jobs]
            chooser.append(threading.get_ident())
            return choose(calls)

    def lead(_):
        (step(decide) if in_step else decide)()
        runstate.receive("ok", timeout=0)

    chooser = []
    jobs = [agents.queue.send(each) for each in ("slow", "slower")]
    job = client.queue(name, lead, durable=True).send("tides")
    with serving(client):
        wait_for(lambda: chooser and any(each.f_code.co_name == choose.__name__ for each in stack_of(chooser[0])))
        agents.released.update(["slow", "slower"])
        job.result(HANG_SECONDS)
    assert ["Decide the race inside a step" in each for each in caplog.messages] == [True] * is_reported
