"""A history has each result that its job has got, in the order in which it got them."""

import asyncio
import re
from contextlib import suppress

import pytest

import runstate
from chaos.harness.waiting import HANG_SECONDS
from runstate import NonRetryableError, TaskFailedError, step
from runstate.durable.state.routines import ROUTINE
from tests.sdk.durable.scene import STUCK, until, wait_for
from tests.sdk.support.workers import serving


def test_a_retry_keeps_a_failure_that_was_read_while_another_branch_replayed(scene, agents):
    async def read(job):
        await until(lambda: runstate.context().attempt > 1 or scene.again)
        with suppress(TaskFailedError):
            return await job.aresult()
        return "own draft"

    async def prepare():
        await asyncio.sleep(0.2)
        await scene.flaky("settings")

    async def lead():
        job = await agents.queue.asend("buggy")
        with suppress(TaskFailedError):
            await step(job.aresult, name="look")()
        text, _ = await asyncio.gather(read(job), prepare())
        await scene.act("show")
        if not scene.again:
            raise NonRetryableError("the database is down")
        return text

    agents.failing.add("buggy")
    assert "the database is down" in scene.run(lead)
    agents.failing.clear()
    scene.again = True
    scene.job.retry()
    assert scene.finish() == "own draft"
    assert agents.started == ["buggy"]


@pytest.mark.parametrize("shape", ["except", "finally", "in a branch"])
def test_a_clean_up_makes_the_failure_of_a_job_final(scene, agents, shape):
    async def saga():
        await scene.act("book")
        try:
            return await agents.queue.acall("buggy")
        except TaskFailedError:
            if shape != "finally":
                await scene.act("release")
            raise
        finally:
            if shape == "finally":
                await scene.act("release")

    agents.failing.add("buggy")
    assert "a bug" in scene.run(lambda: asyncio.create_task(saga()) if shape == "in a branch" else saga(), **STUCK)
    agents.failing.clear()
    scene.job.retry()
    assert "This error is final" in scene.finish()
    assert (scene.effects, agents.started) == (["book", "release"], ["buggy"])
    scene.job.retry(from_step=1)
    assert scene.finish() == "buggy"
    assert scene.effects[2] == "book"


def test_the_error_names_the_record_from_which_a_retry_reopens_a_final_failure(scene, agents):
    async def lead():
        try:
            return await agents.queue.acall("buggy")
        finally:
            await scene.act("log")

    agents.failing.add("buggy")
    number = re.search(r"--from-step (\d+)", scene.run(lead))[1]
    agents.failing.clear()
    scene.job.retry(from_step=int(number))
    assert scene.finish() == "buggy"


def test_a_failure_that_format_5_has_reopened_stays_reopened_after_a_clean_up(scene, agents):
    @step
    async def clean_up():
        agents.released.add("slow")
        await until(calls[1].done)  # so this result is recorded after the start, but a retry needs it before

    async def lead():
        jobs = [await agents.queue.asend(name) for name in ("buggy", "slow")]
        calls[:] = [asyncio.ensure_future(job.aresult()) for job in jobs]
        try:
            drafts = await asyncio.gather(*calls)
        except TaskFailedError:
            await clean_up()
            store = ROUTINE.get().execution.store
            with store.lock:
                number = store.history.notes_in(0, "awaits")[0].number
                store.append("note", 0, {"voids": [number], "reopens": True, "turn": number})
            raise NonRetryableError("no draft") from None
        await clean_up()
        return drafts

    calls = []
    agents.failing.add("buggy")
    assert "no draft" in scene.run(lead, **STUCK)
    agents.failing.clear()
    scene.job.retry()
    assert scene.finish() == ["buggy", "slow"]


def test_a_retry_reads_a_result_again_that_has_only_followed_a_raised_failure(scene, agents, caplog):
    async def lead():
        jobs = [await agents.queue.asend(name) for name in ("buggy", "good")]
        try:
            return await asyncio.create_task(jobs[0].aresult())
        finally:
            await jobs[1].aresult()

    agents.failing.add("buggy")
    assert "a bug" in scene.run(lead)
    agents.failing.clear()
    caplog.clear()
    scene.job.retry()
    assert scene.finish() == "buggy"
    assert not caplog.messages


def test_a_race_keeps_its_winner_if_another_branch_waits_for_one_of_its_jobs(scene, agents):
    async def lead():
        first, second = [await agents.queue.asend(name) for name in "ab"]
        await step(until, key=lambda _: "both")(lambda: agents.has_ended("a") and agents.has_ended("b"))
        watcher = asyncio.ensure_future(second.aresult())
        calls = [asyncio.ensure_future(job.aresult()) for job in (first, second)]
        scene.effects.append(await next(asyncio.as_completed(calls)))
        await asyncio.wait([watcher, *calls])
        await runstate.areceive("ok")

    scene.restart(lead, approve=True)
    assert scene.effects[0] == scene.effects[2]


def test_a_replay_without_branches_can_read_results_in_another_order(scene, agents, caplog):
    async def lead():
        jobs = [await agents.queue.asend(name) for name in "ab"]
        drafts = sorted([await job.aresult() for job in (reversed(jobs) if scene.again else jobs)])
        await runstate.areceive("ok")
        return drafts

    assert scene.restart(lead, approve=True) == ["a", "b"]
    assert not caplog.messages


def test_a_replay_gets_the_error_of_a_wait_again(scene, agents):
    async def lead():
        try:
            await agents.queue.job("tsk_unknown").aresult()
        except runstate.NotFoundError:
            await scene.act("send again")
        return await runstate.areceive("ok")

    assert scene.restart(lead, approve=True) is True
    assert scene.effects == ["send again", "|"]


def test_a_new_reply_does_not_wait_for_the_result_that_followed_the_discarded_one(scene, agents, caplog):
    async def lead():
        jobs = [await agents.queue.asend(name) for name in "ab"]
        reply = await scene.ask("choose")
        [draft] = await asyncio.gather(jobs[reply == "choose-2"].aresult())
        if draft == "a":
            raise ValueError("a bad choice")
        return draft

    assert scene.run(lead) == "b"
    assert "did not repeat" not in caplog.text


def test_a_replay_that_omits_a_parallel_result_diverges(scene, agents):
    async def lead():
        job = await agents.queue.asend("a")
        await asyncio.gather(*[job.aresult()] if not scene.again else [])
        return await runstate.areceive("ok")

    assert "did not repeat the wait for job" in scene.restart(lead, approve=True, **STUCK)


@pytest.mark.parametrize("has_own_timer", [False, True])
def test_a_polling_loop_costs_one_note_and_replays_quickly(scene, agents, has_own_timer):
    async def look(job):
        # A timer would add a note if it fired in a slow replay, or while the result is being recorded.
        seconds = HANG_SECONDS if agents.released else 0.02
        with suppress(runstate.TimeoutError, asyncio.TimeoutError):
            return await (asyncio.wait_for(job.aresult(), seconds) if has_own_timer else job.aresult(timeout=0))

    async def lead():
        job = await agents.queue.asend("slow")
        looks = 0
        while (draft := await look(job)) is None:
            looks += 1
            if looks == 10:
                agents.released.add("slow")
        scene.effects.append(len(ROUTINE.get().execution.store.history.records_with("misses")))
        return [draft, await runstate.areceive("ok")]

    assert scene.restart(lead, approve=True) == ["slow", True]
    assert scene.effects == [1, "|", 1]


@pytest.mark.slow
def test_a_lead_with_a_thousand_sub_agents_fits_its_history(scene):
    async def lead():
        drafts = await asyncio.gather(*(writers(number) for number in range(1000)))
        scene.effects.append(ROUTINE.get().execution.store.is_half_full)
        await runstate.areceive("ok")
        return sum(drafts)

    async def write(number):
        return number

    writers = scene.client.queue(f"{scene.name} writers", write, concurrency=100)
    scene.start(lead)
    with serving(scene.client):
        wait_for(lambda: scene.effects and scene.job.status().state == "delayed")
        scene.job.send("ok", True)
        assert scene.job.result(HANG_SECONDS) == sum(range(1000))
    assert set(scene.effects) == {False}
