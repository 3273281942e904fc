"""Jobs that began in an earlier format, in the states that the archives of `test_released.py` lack."""

import asyncio
from contextlib import suppress

import pytest

import runstate
from chaos.harness.waiting import HANG_SECONDS
from runstate import NonRetryableError, RetryLater, TaskFailedError, step
from runstate._core.runtime.loop import run_sync
from tests.sdk.durable.history.old_histories import OldHistory
from tests.sdk.durable.other_jobs.test_child_replay import cancelled_caller, own_timeout, race, race_to_the_end
from tests.sdk.durable.scene import until, wait_for
from tests.sdk.support.workers import serving

pytestmark = pytest.mark.usefixtures("short_stall")


def finish_children(scene, agents, *names, **options):
    """Let sub-agents end one after the other, without a worker for their lead."""
    with serving(scene.client, queues=[agents.queue], **options):
        for name in names:
            with suppress(TaskFailedError):
                agents.finish(name)


def approve_twice(scene):
    """Resume a job, retry it during its second wait, and return its result. Its handler thus starts three times."""
    scene.job.send("ok", True)
    with serving(scene.client):
        wait_for(lambda: scene.job.status().state in ("delayed", "failed"))
        assert scene.client.check_replay(progress=False).ok, scene.job.status().error
        scene.job.cancel()
        scene.job.retry().send("again", True)
        return scene.job.result(HANG_SECONDS)


def approving(scene, choose):
    """Return a handler that chooses a draft, and acts on it only after its first approval."""

    async def lead():
        draft = await choose()
        await runstate.areceive("ok")
        await scene.act(draft)
        await runstate.areceive("again")
        return draft

    return lead


@pytest.mark.parametrize("first_format", [None, 1, 4, 5])
def test_any_history_is_written_in_format_6(scene, first_format):
    scene.start(lambda: runstate.areceive("ok"))
    if first_format is not None:
        old = OldHistory(scene, first_format)
        old.wait("ok")
        old.store()
    scene.job.send("ok", True)
    assert scene.finish() is True
    assert run_sync(scene.job._space.request("GET", f"/tasks/{scene.job.id}/steps")).body["format"] == 6


@pytest.mark.parametrize(("first_format", "emails"), [(3, 0), (2, 2)])
def test_a_step_in_the_default_executor_is_replayed_unless_the_history_lacks_such_calls(scene, first_format, emails):
    email = step(lambda text: scene.effects.append(text), name="email")

    async def program():
        await asyncio.get_running_loop().run_in_executor(None, email, "order 17")
        return await runstate.areceive("ok")

    scene.start(program)
    old = OldHistory(scene, first_format)
    if first_format >= 3:
        old.step("email", None, text="order 17")
    old.wait("ok")
    old.store()
    assert scene.client.check_replay(progress=False).passed == 1
    scene.job.send("ok", True)
    assert scene.finish() is True
    assert scene.effects == ["order 17"] * emails


# ---------------------------------------------------------------------- races


@pytest.mark.parametrize("choose", [race, race_to_the_end])
@pytest.mark.parametrize(
    ("first_format", "noted"),
    [(1, []), (2, ["fast"]), (2, ["fast", "slow"])],
    ids=["no note", "the winner's note", "notes without an order"],
)
def test_an_unrecorded_race_goes_to_the_job_that_ended_first(scene, agents, caplog, choose, first_format, noted):
    scene.start(approving(scene, lambda: choose(agents)))
    old = OldHistory(scene, first_format)
    jobs = {name: old.send(agents.queue, name) for name in ("slow", "fast")}
    finish_children(scene, agents, "fast", "slow")
    for name in noted:
        old.ending(jobs[name])
    old.wait("ok")
    old.store()
    assert (approve_twice(scene), scene.effects) == ("fast", ["fast"])
    assert ["did not record which of the jobs" in each for each in caplog.messages] == [True] * (not noted)


def test_results_that_were_awaited_one_after_the_other_are_no_race(scene, agents, caplog):
    async def read_both():
        jobs = [await agents.queue.asend(name) for name in ("slow", "fast")]
        return [await asyncio.ensure_future(job.aresult()) for job in jobs]

    scene.start(approving(scene, read_both))
    old = OldHistory(scene, 1)
    for name in ("slow", "fast"):
        old.send(agents.queue, name)
    finish_children(scene, agents, "fast", "slow")
    old.wait("ok")
    old.store()
    assert approve_twice(scene) == ["slow", "fast"]
    assert not caplog.messages


def test_a_recorded_race_keeps_its_winner_although_the_loser_ended_first(scene, agents, caplog):
    scene.start(approving(scene, lambda: race(agents)))
    old = OldHistory(scene, 3)
    slow = old.send(agents.queue, "slow")
    fast = old.send(agents.queue, "fast")
    agents.released.add("slow")
    finish_children(scene, agents, "slow", "fast", concurrency=1)
    old.open(slow)
    old.ending(fast, ordered=True)
    old.wait("ok")
    old.store()
    assert approve_twice(scene) == "fast"
    assert not caplog.messages


def test_a_note_answers_the_wait_before_a_step_although_a_later_worker_wrote_it_after_that(scene, agents):
    async def choose():
        draft = await asyncio.ensure_future(agents.queue("fast"))
        return await scene.act(f"show {draft}")

    scene.start(approving(scene, choose))
    old = OldHistory(scene, 1)
    job = old.send(agents.queue, "fast")
    finish_children(scene, agents, "fast")
    old.step("act", "shown", note="show fast")
    old.wait("ok")
    old.ending(job, ordered=True)
    old.store()
    assert (approve_twice(scene), scene.effects) == ("shown", ["shown"])


# ---------------------------------------------------------------------- failures


def test_a_handled_failure_outlasts_the_retry_of_its_job_and_answers_no_later_wait(scene, agents):
    async def choose():
        job = await agents.queue.asend("buggy")
        with suppress(TaskFailedError):
            return await job.aresult()
        return [await scene.act("escalate"), await job.aresult()]

    scene.start(approving(scene, choose))
    old = OldHistory(scene, 3)
    job = old.send(agents.queue, "buggy")
    agents.failing.add("buggy")
    finish_children(scene, agents, "buggy")
    old.ending(job)
    old.step("act", "escalated", note="escalate")
    old.store()
    agents.failing.clear()
    job.retry()
    assert approve_twice(scene) == ["escalated", "buggy"]


# ---------------------------------------------------------------------- polls


def begin_with_miss(scene, agents, look=own_timeout, first_format=3):
    old = OldHistory(scene, first_format)
    job = old.send(agents.queue, "slow")
    if look is own_timeout:
        old.timeout(job)
    else:
        old.open(job, gave_up_after=0.2)
    return old


@pytest.mark.parametrize("look", [own_timeout, cancelled_caller])
def test_a_handler_can_poll_after_a_step(scene, agents, look):
    async def poll():
        draft = await look(agents)
        await scene.act("acknowledge")
        agents.released.add("slow")
        if draft != "slow":
            raise RetryLater(0)
        return draft

    scene.start(approving(scene, poll), attempts=1)
    old = begin_with_miss(scene, agents, look)
    old.step("act", None, note="acknowledge")
    old.store()
    scene.job.send("ok", True)
    with serving(scene.client):
        wait_for(lambda: scene.effects)
    scene.job.send("again", True)
    assert (scene.finish(), scene.effects) == ("slow", ["slow"])


def delivering(scene, agents, error):
    """Return a handler whose step raises five times, unless the handler has got the result of its sub-agent."""

    async def choose():
        draft = await own_timeout(agents)

        @step(name="deliver")
        async def deliver():
            if draft != "slow" and len(tries) < 5:
                tries.append(draft)
                agents.released.add("slow")
                await until(lambda: agents.has_ended("slow"))
                raise error
            return draft

        return await deliver()

    tries = []
    return approving(scene, choose)


@pytest.mark.parametrize(
    ("first_format", "error", "draft"),
    [(3, RetryLater(0), "slow"), (3, OSError("no connection"), "fast"), (4, RetryLater(0), "fast")],
    ids=["polls", "fails", "began as an agent"],
)
def test_a_step_can_poll_for_a_result_that_its_caller_has_gone_without(scene, agents, first_format, error, draft):
    scene.start(delivering(scene, agents, error), attempts=10)
    old = begin_with_miss(scene, agents, first_format=first_format)
    old.start_step("deliver")
    old.store()
    assert (approve_twice(scene), scene.effects) == (draft, [draft])


@pytest.mark.parametrize("has_failed", [False, True], ids=["late result", "late failure"])
@pytest.mark.parametrize("is_nested", [False, True], ids=["argument", "nested argument"])
def test_a_busy_step_keeps_the_timeout_on_which_it_depends(scene, agents, caplog, has_failed, is_nested):
    @step(name="publish")
    async def publish(draft):
        scene.effects.append(draft)
        if len(scene.effects) <= 3:
            raise RetryLater(0)
        return draft

    async def lead():
        draft = await own_timeout(agents)

        async def tool():
            return await publish(draft)

        return await (step(tool, name="tool") if is_nested else tool)()

    scene.start(lead, attempts=1)
    old = begin_with_miss(scene, agents)
    old.start_step("publish", old.start_step("tool") if is_nested else None, draft="fast")
    old.store()
    if has_failed:
        agents.failing.add("slow")
    finish_children(scene, agents, "slow")
    caplog.clear()
    assert (scene.finish(), scene.effects) == ("fast", ["fast"] * 4)
    assert not caplog.messages


def test_a_timeout_is_final_once_the_job_has_gone_on(scene, agents):
    @step(name="publish")
    async def publish():
        if scene.first_time("busy"):
            raise RetryLater(0)

    async def lead():
        draft = await own_timeout(agents)
        await publish()
        if not scene.again:
            raise NonRetryableError("the database is down")
        await runstate.areceive("ok")
        if scene.first_time("approved") or scene.first_time("replayed"):
            raise RetryLater(0)
        return draft

    scene.start(lead)
    old = begin_with_miss(scene, agents)
    old.start_step("publish")
    old.store()
    with serving(scene.client, queues=[scene.deploy(lead)]):
        wait_for(lambda: scene.job.status().state == "failed")
    finish_children(scene, agents, "slow")
    scene.again = True
    scene.job.retry().send("ok", True)
    assert scene.finish() == "fast"
