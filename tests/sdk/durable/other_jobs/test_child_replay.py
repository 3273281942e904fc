"""A replay learns the same about a job's children as the first run did: their order, timeouts and gathered results."""

import asyncio
import secrets
from contextlib import suppress

import pytest

import runstate
from chaos.harness.waiting import HANG_SECONDS
from runstate import NonRetryableError, RetryLater, TaskFailedError, step
from runstate._core.runtime.loop import run_sync
from runstate.durable.history import store
from runstate.durable.state.routines import ROUTINE
from tests.sdk.durable.scene import STUCK, until, wait_for
from tests.sdk.support.workers import serving


async def race(agents):
    jobs = [await agents.queue.asend(name) for name in ("slow", "fast")]
    done, _ = await asyncio.wait([asyncio.create_task(job.aresult()) for job in jobs], return_when="FIRST_COMPLETED")
    return ", ".join(task.result() for task in done)


async def race_to_the_end(agents):
    drafts = []
    for each in asyncio.as_completed([asyncio.create_task(agents.queue(name)) for name in ("slow", "fast")]):
        drafts.append(await each)
        agents.released.add("slow")
    return drafts[0]


async def own_timeout(agents):
    try:
        return await (await agents.queue.asend("slow")).aresult(timeout=0.05)
    except runstate.TimeoutError:
        return "fast"


async def cancelled_caller(agents):
    try:
        return await asyncio.wait_for((await agents.queue.asend("slow")).aresult(), 0.2)
    except TimeoutError:
        return "fast"


async def waiting_on(agents):
    draft = await own_timeout(agents)
    agents.released.add("slow")
    await agents.queue("slow")
    return draft


async def loser_read_in_step(agents):
    async def archive():
        agents.released.add("slow")
        await agents.queue("slow")

    draft = await race(agents)
    await step(archive)()
    await agents.queue("slow")
    return draft


@pytest.mark.parametrize(
    "choose", [race, race_to_the_end, own_timeout, cancelled_caller, waiting_on, loser_read_in_step]
)
def test_a_lead_publishes_the_draft_that_was_approved(scene, agents, choose, caplog):
    async def lead():
        draft = await choose(agents)
        scene.effects.append(draft)
        await runstate.areceive("ok")
        await agents.queue("slow")
        await runstate.areceive("again")
        return draft

    scene.start(lead)
    with serving(scene.client, check_replay=True):
        wait_for(lambda: scene.job.status().state == "delayed")
        agents.finish("slow")
        scene.job.send("ok", True)
        wait_for(lambda: scene.job.steps()[-1].name == "again" and scene.job.status().state == "delayed")
        assert scene.client.check_replay(progress=False).ok
        scene.job.send("again", True)
        assert scene.job.result(HANG_SECONDS) == "fast"
    assert set(scene.effects) == {"fast"}
    assert not caplog.messages


def test_a_race_between_reopened_jobs_keeps_its_winner(scene, agents):
    async def lead():
        calls = [asyncio.create_task((await agents.queue.asend(name)).aresult()) for name in ("slow", "fast")]
        for each in asyncio.as_completed(calls):
            with suppress(TaskFailedError):
                scene.effects.append(draft := await each)
                await runstate.areceive("ok")
                return draft
        raise NonRetryableError("no draft")

    agents.failing.update(["slow", "fast"])
    assert "no draft" in scene.run(lead)
    agents.failing.clear()
    scene.job.retry()
    with serving(scene.client):
        wait_for(lambda: scene.job.status().state == "delayed")
        agents.finish("slow")
        scene.job.send("ok", True)
        assert scene.job.result(HANG_SECONDS) == "fast"
    assert set(scene.effects) == {"fast"}


def test_a_loser_that_failed_first_does_not_win_after_its_retry(scene, agents):
    async def lead():
        calls = [asyncio.create_task((await agents.queue.asend(name)).aresult()) for name in ("buggy", "slow")]
        for each in asyncio.as_completed(calls):
            try:
                draft = await each
            except TaskFailedError:
                agents.released.add("slow")
            else:
                break
        return [draft, await runstate.areceive("ok")]

    agents.failing.add("buggy")
    scene.start(lead)
    with serving(scene.client):
        wait_for(lambda: scene.job.status().state == "delayed")
        agents.failing.clear()
        agents.queue.job(agents.ids["buggy"]).retry().result(HANG_SECONDS)
        scene.job.cancel()
        scene.job.retry().send("ok", True)
        assert scene.job.result(HANG_SECONDS) == ["slow", True]


def test_a_race_keeps_its_winner_if_it_ends_during_the_replay_of_another_branch(scene, agents):
    async def first_of(jobs):
        calls = [asyncio.create_task(job.aresult()) for job in jobs]
        winner = await next(asyncio.as_completed(calls))
        agents.released.add("slow")
        await asyncio.wait(calls)
        return winner

    async def lead():
        jobs = [await agents.queue.asend(name) for name in ("slow", "fast")]
        if not scene.again:
            await scene.work("other", 0)
            scene.again = True
            raise RetryLater(0)
        first = asyncio.create_task(first_of(jobs))
        await asyncio.sleep(0.2)
        await scene.work("other", 0)
        scene.effects.append(await first)
        await runstate.areceive("ok")

    scene.start(lead)
    with serving(scene.client):
        wait_for(lambda: scene.effects and scene.job.status().state == "delayed")
        scene.job.send("ok", True)
        scene.job.result(HANG_SECONDS)
    assert scene.effects == ["fast", "fast"]


def test_a_retried_race_keeps_its_winner_if_it_begins_during_the_replay_of_another_branch(scene, agents):
    async def first_of(calls):
        return await next(asyncio.as_completed(calls))

    async def lead():
        jobs = [await agents.queue.asend(name) for name in ("buggy", "slow")]
        if not scene.again:
            await scene.work("other", 0)
        calls = [asyncio.create_task(job.aresult()) for job in jobs]
        calls[0].add_done_callback(lambda _: agents.released.add("slow"))
        first = asyncio.create_task(first_of(calls))
        if scene.again:
            await asyncio.sleep(0.1)
            await scene.work("other", 0)
        await asyncio.wait(calls)
        scene.effects.append(await first)
        await runstate.areceive("ok")

    agents.failing.add("buggy")
    assert "a bug" in scene.run(lead)
    agents.failing.clear()
    scene.again = True
    with serving(scene.client):
        agents.queue.job(agents.ids["buggy"]).retry().result(HANG_SECONDS)
        scene.job.retry()
        wait_for(lambda: scene.job.status().state == "delayed")
        scene.job.send("ok", True)
        scene.job.result(HANG_SECONDS)
    assert set(scene.effects) == {"slow"}


def test_a_loser_that_failed_late_does_not_win_after_its_retry(scene, agents):
    async def lead():
        calls = [asyncio.create_task((await agents.queue.asend(name)).aresult()) for name in ("slow", "fast")]
        scene.effects.append(await next(asyncio.as_completed(calls)))
        await scene.work("show", 0)
        await asyncio.gather(*calls, return_exceptions=True)
        await runstate.areceive("ok")
        await runstate.areceive("again")

    scene.start(lead)
    with serving(scene.client):
        wait_for(lambda: "slow" in agents.ids and any("work" in each.name for each in scene.job.steps()))
        loser = agents.queue.job(agents.ids["slow"])
        loser.cancel()
        wait_for(lambda: scene.job.status().state == "delayed")
        agents.released.add("slow")
        loser.retry().result(HANG_SECONDS)
        scene.job.cancel()
        scene.job.retry().send("ok", True)
        wait_for(lambda: scene.job.steps()[-1].name == "again" and scene.job.status().state == "delayed")
        scene.job.send("again", True)
        scene.job.result(HANG_SECONDS)
    assert set(scene.effects) == {"fast"}


def test_the_timeout_of_a_reopened_job_does_not_wait_for_its_failure(scene, agents):
    async def lead():
        draft = await asyncio.create_task(own_timeout(agents) if scene.again else agents.queue("slow"))
        return [draft, await runstate.areceive("ok")]

    agents.failing.add("slow")
    assert "a bug" in scene.run(lead, attempts=1)
    agents.failing.clear()
    scene.again = True
    scene.job.retry()
    with serving(scene.client):
        wait_for(lambda: scene.job.status().state == "delayed")
        scene.job.send("ok", True)
        assert scene.job.result(HANG_SECONDS) == ["fast", True]
        agents.released.add("slow")


def test_a_retry_does_not_wait_for_the_failure_of_a_cancelled_loser(scene, agents):
    async def lead():
        jobs = [await agents.queue.asend(name) for name in ("good", "buggy")]
        winner, loser = [asyncio.ensure_future(job.aresult()) for job in jobs]
        await asyncio.wait([winner, loser], timeout=0 if scene.again else None)
        loser.cancel()
        await asyncio.gather(winner, loser, return_exceptions=True)
        return await runstate.areceive("ok")

    agents.failing.add("buggy")
    scene.start(lead)
    scene.pause()
    scene.again = True
    scene.job.cancel()
    scene.job.retry().send("ok", True)
    assert scene.finish() is True


def test_a_polling_loop_fills_no_history(scene, agents):
    async def lead():
        job = await agents.queue.asend("slow")
        for _ in range(20):
            with pytest.raises(runstate.TimeoutError):
                await job.aresult(timeout=0)
        agents.released.add("slow")
        await scene.act(await job.aresult())

    scene.run(lead)
    assert [each.number for each in scene.job.steps()] == [1, 5]


# ---------------------------------------------------------------------- gather


def test_accept_can_wait_for_a_person(scene, agents):
    assert scene.restart(
        lambda: agents.queue.agather(["a"], accept=lambda *_: runstate.areceive("ok")), approve=True
    ) == ["a"]


def test_a_gather_has_the_result_of_a_job_that_was_retried_after_it_saw_the_failure(scene, agents):
    agents.failing.add("buggy")
    scene.start(lambda: agents.queue.agather(["buggy", "slow"], progress=lambda done, _: scene.effects.append(done)))
    with serving(scene.client):
        wait_for(lambda: scene.effects)
        agents.failing.clear()
        assert agents.queue.retry_failed() == 1
        agents.released.add("slow")
        assert scene.job.result(HANG_SECONDS) == ["buggy", "slow"]
    assert scene.effects == [1, 2]


def test_the_jobs_of_a_gather_have_its_priority(scene, agents):
    scene.run(lambda: agents.queue.agather(["urgent"], priority=5))
    task = run_sync(agents.queue.run.space.request("GET", f"/tasks/{agents.ids['urgent']}")).body
    assert task["priority"] == 5


@pytest.mark.parametrize("is_purged", [False, True])
def test_a_gather_that_does_not_fit_in_the_history_is_read_from_its_group(scene, memory_server, monkeypatch, is_purged):
    def write(number: int) -> str:
        scene.effects.append(number)
        if number == 1:
            raise NonRetryableError("no answer")
        return secrets.token_urlsafe(37_500)

    async def lead():
        items = await samples.agather([0, 1, 2, 0], return_exceptions=True)
        seen.append([each.input if isinstance(each, TaskFailedError) else each for each in items])
        return await runstate.areceive("ok")

    seen = []
    monkeypatch.setattr(store, "BYTES_MAX", 60_000)
    samples = scene.client.queue(f"{scene.name} samples", write)
    scene.start(lead)
    scene.pause()
    if is_purged:
        memory_server.advance("20d")
        scene.job.cancel()
        memory_server.advance("20d")
        scene.job.retry()
        assert "have been purged since" in scene.finish()
    else:
        memory_server.advance("40d")
        scene.job.send("ok", True)
        assert scene.finish() is True
        assert seen[0] == seen[1] == [seen[0][0], 1, seen[0][2], seen[0][0]]
    assert scene.effects == [0, 1, 2]


def test_a_replay_gets_the_result_of_a_job_that_was_retried_between_two_generations(scene, agents):
    async def lead():
        draft = asyncio.ensure_future((await agents.queue.asend("slow")).aresult())
        if not scene.again:
            await draft
        await asyncio.sleep(0)
        if scene.first_time("retry"):
            await until(lambda: any(wait.blocked for wait in ROUTINE.get().execution.job_waits))
        await scene.act("other work")
        agents.released.add("slow")
        return [await draft, await runstate.areceive("ok")]

    agents.failing.add("slow")
    scene.start(lead, **STUCK)
    with serving(scene.client):
        wait_for(lambda: scene.job.status().state == "failed")
        scene.again = True
        agents.failing.clear()
        agents.queue.job(agents.ids["slow"]).retry()
        scene.job.retry()
        wait_for(lambda: scene.job.steps()[-1].name == "ok")
        scene.job.send("ok", True)
        assert scene.job.result(HANG_SECONDS) == ["slow", True]


def test_a_failure_is_replayed_although_a_step_has_moved_its_handle_to_a_retry(scene, agents):
    async def lead():
        job = await agents.queue.asend("draft")

        @step
        async def try_again():
            await until(lambda: agents.has_ended("draft"))
            await job.aretry()

        await try_again()
        try:
            draft = await job.aresult()
        except TaskFailedError:
            draft = "fallback"
        return [draft, await runstate.areceive("ok")]

    agents.failing.add("draft")
    scene.start(lead)
    with serving(scene.client):
        wait_for(lambda: scene.job.status().state == "delayed")
        agents.failing.clear()
        agents.queue.job(agents.ids["draft"]).retry().result(HANG_SECONDS)
        scene.job.send("ok", True)
        assert scene.job.result(HANG_SECONDS) == ["fallback", True]
