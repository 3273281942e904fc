"""A lead that waits for other jobs pauses, answers their questions, and stops them when it is cancelled."""

import asyncio
import math
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from unittest.mock import Mock

import pytest

import runstate
from chaos.harness.waiting import HANG_SECONDS
from runstate import step
from runstate.durable.history.store import Store
from runstate.durable.other_jobs import job_waits
from runstate.durable.state.attempt_end import Phase
from runstate.durable.state.routines import ROUTINE, JobWait
from runstate.queues.gather.gather_group import Group
from tests.sdk.durable.scene import until, wait_for
from tests.sdk.support.workers import serving

pytestmark = pytest.mark.usefixtures("short_timers")


def wait_until_paused(job):
    wait_for(lambda: job.status().state == "delayed")


WAITS = {
    "result": lambda queue: queue.send("slow").result(),
    "step": lambda queue: step(lambda: queue.send("slow").result(), name="tool")(),
    "gather": lambda queue: queue.gather(["fast", "slow"])[1],
    "need": lambda queue: queue.gather(["slow", "slower", "fast"], need=1, accept=lambda draft, _: draft != "fast")[0],
}


@pytest.mark.parametrize("how", WAITS)
def test_a_paused_lead_frees_its_worker_and_replays_once(client, name, agents, how, caplog):
    starts = []

    def lead(task):
        starts.append(task)
        return WAITS[how](agents.queue) if task == "large" else task

    leads = client.queue(name, lead, durable=True, pause_after=0.2, attempts=1)
    job = leads.send("large")
    with serving(client):
        assert leads.send("small").result(HANG_SECONDS) == "small"
        wait_until_paused(job)
        starts.clear()
        agents.released.add("slow")
        assert job.result(HANG_SECONDS) == "slow"
        agents.released.add("slower")
    assert starts == ["large"]
    assert len(agents.started) == len(set(agents.started))
    assert not caplog.messages


def test_a_wait_that_a_step_has_left_behind_does_not_pause_the_job(scene, agents, monkeypatch):
    write = Store._write
    losers = []

    async def write_slowly(store, batch):
        if losers:
            await asyncio.sleep(0.5)
        await write(store, batch)

    @step
    async def race(job_id):
        losers.append(asyncio.ensure_future(agents.queue.job(job_id).aresult()))
        return "winner"

    async def lead():
        return await race((await agents.queue.asend("slow")).id)

    monkeypatch.setattr(Store, "_write", write_slowly)
    scene.start(lead, pause_after=0.05, attempts=1)
    with serving(scene.client):
        assert scene.job.result(HANG_SECONDS) == "winner"
        agents.released.add("slow")
    assert len(losers) == 1


def test_a_paused_gather_wakes_for_a_retried_member(scene, agents):
    agents.failing.add("slow bug")
    scene.start(lambda: scene.effects.append("start") or agents.queue.agather(["slow bug", "slow"]), pause_after=0)
    with serving(scene.client):
        wait_until_paused(scene.job)
        [failure] = wait_for(agents.queue.failed)
        agents.failing.clear()
        failure.job.retry()
        agents.released.add("slow")
        wait_for(lambda: len(scene.effects) == 2)
        wait_until_paused(scene.job)
        agents.released.add("slow bug")
        assert scene.job.result(HANG_SECONDS) == ["slow bug", "slow"]
    assert len(scene.effects) == 3


@pytest.mark.parametrize("end", ["in time", "late", "never"])
@pytest.mark.parametrize("how", ["result", "gather"])
def test_a_timeout_counts_through_a_pause_however_late_the_lead_resumes(scene, memory_server, how, end):
    async def lead():
        with suppress(runstate.TimeoutError):
            if how == "gather":
                return (await children.agather(["draft"], timeout="1h"))[0]
            return await (await children.asend("draft")).aresult(timeout="1h")

    children = scene.client.queue(f"{scene.name} children", lambda text: scene.effects.append(text) or text)
    leads = scene.start(lead, pause_after=0)
    with serving(scene.client, queues=[leads]):
        wait_until_paused(scene.job)
    memory_server.advance("50m" if end == "in time" else "70m")
    if end != "never":
        with serving(scene.client, queues=[children]):
            wait_for(lambda: scene.effects)
    memory_server.advance("1h")
    with serving(scene.client, queues=[leads]):
        assert scene.job.result(HANG_SECONDS) == ("draft" if end == "in time" else None)


def test_a_gather_whose_accept_waits_for_a_person_does_not_restart_after_its_deadline(scene, agents, memory_server):
    async def lead():
        scene.effects.append("start")
        return await agents.queue.agather(["fast"], timeout="5m", accept=lambda *_: runstate.areceive("ok"))

    scene.start(lead, pause_after=0, attempts=1)
    with serving(scene.client):
        wait_for(lambda: any(each.kind == "wait" for each in scene.job.steps()))
        wait_until_paused(scene.job)
        scene.effects.clear()
        memory_server.advance("6m")
        wait_for(lambda: scene.effects and scene.job.status().state == "delayed")
        scene.job.send("ok", True)
        assert scene.job.result(HANG_SECONDS) == ["fast"]
    assert len(scene.effects) == 2


def test_a_new_attempt_has_a_new_timeout(scene, memory_server):
    async def lead():
        scene.effects.append(runstate.context().attempt)
        if scene.again and scene.first_time("outage"):
            raise OSError("no connection")  # before its calls, so that the deadline is not discarded
        return await (await children.asend("draft")).aresult(timeout="1h")

    children = scene.client.queue(f"{scene.name} children", lambda text: text)
    leads = scene.start(lead, pause_after=0)
    with serving(scene.client, queues=[leads]):
        wait_until_paused(scene.job)
    scene.again = True
    memory_server.advance("70m")
    with serving(scene.client, queues=[leads]):
        wait_for(lambda: 2 in scene.effects)
        wait_until_paused(scene.job)
    with serving(scene.client):
        assert scene.job.result(HANG_SECONDS) == "draft"
    assert set(scene.effects) == {1, 2}


@pytest.mark.parametrize("work", ["step", "sleep", "slots", "budget"])
def test_other_work_and_held_resources_put_off_the_pause(scene, agents, memory_server, work, caplog):
    async def other():
        if work == "step":
            await scene.work("search", 0.5)
        elif work == "sleep":
            await scene.client.asleep("nap", 1)
        else:
            options = {"max": 1} if work == "slots" else {"limit": "1", "reserve": "0.0004"}
            async with getattr(scene.client, work)(scene.name, **options):
                await until(lambda: "cannot pause, because its code holds" in caplog.text)
                await scene.act("done")  # here, because the job may pause as soon as the release has begun
            return
        await scene.act("done")

    scene.start(lambda: asyncio.gather(agents.queue("slow"), other()), pause_after=0.2)
    with serving(scene.client):
        wait_until_paused(scene.job)
        assert scene.effects == ["done"]
        scene.job.cancel()
        agents.released.add("slow")


def test_a_running_accept_puts_off_the_pause(scene, agents):
    async def accept(draft, _):
        await asyncio.sleep(0.7)
        scene.effects.append(draft)

    scene.start(lambda: agents.queue.agather(["fast", "slow"], accept=accept), pause_after=0.2)
    with serving(scene.client):
        wait_for(lambda: "fast" in agents.ids)
        agents.queue.job(agents.ids["fast"]).result(HANG_SECONDS)
        scene.job.wake()  # in case a slow start has let it pause before that result
        wait_until_paused(scene.job)
        assert "fast" in scene.effects
        scene.job.cancel()
        agents.released.add("slow")


def test_the_last_job_to_join_a_cycle_gets_a_deadlock_error(scene):
    async def ask_lead(_):
        await until(lambda: scene.again)
        return await scene.job.aresult()

    child = scene.client.queue(f"{scene.name} child", ask_lead, durable=True, pause_after=0)
    scene.start(lambda: child("tides"), pause_after=0, attempts=1)
    with serving(scene.client):
        wait_until_paused(scene.job)
        scene.again = True
        with pytest.raises(runstate.TaskFailedError, match="DeadlockError"):
            scene.job.result(HANG_SECONDS)


def test_a_lead_that_keeps_its_worker_says_why_once(scene, agents, monkeypatch, caplog):
    monkeypatch.setattr(job_waits, "HINT_SECONDS", 0)
    scene.start(lambda: agents.queue.agather(["slow"]))
    with serving(scene.client):
        wait_for(lambda: "set pause_after=" in caplog.text)
        agents.released.add("slow")
        assert scene.job.result(HANG_SECONDS) == ["slow"]
    assert len(caplog.messages) == 1


@pytest.mark.parametrize("how", ["result", "step", "gather", "async"])
def test_a_lead_without_the_option_keeps_its_attempt_when_its_lease_cannot_be_renewed(
    client, name, agents, how, caplog
):
    attempts = []

    def lead(task):
        attempts.append(ROUTINE.get().execution)
        return WAITS[how](agents.queue)

    async def async_lead(task):
        attempts.append(ROUTINE.get().execution)
        return (await agents.queue.agather(["slow"]))[0]

    job = client.queue(name, async_lead if how == "async" else lead, durable=True, attempts=1).send("ticket")
    with serving(client):
        wait_for(lambda: attempts and any(wait.blocked for wait in list(attempts[0].job_waits)))
        attempts[0].job.delivery.lease.lose(runstate.LeaseLostError("held for a day", code="LEASE_RENEWALS_EXHAUSTED"))
        wait_for(lambda: len(attempts) == 2)
        agents.released.add("slow")
        assert job.result(HANG_SECONDS) == "slow"
    assert not caplog.messages


def test_a_poll_that_ends_just_as_the_pause_begins_returns_nothing():
    wait = JobWait(routine=Mock(), name="result", is_local=True, can_yield=False, expires_at=0)

    async def poll():
        wait.released.set()
        return "ended"

    with pytest.raises(job_waits._ReleasedError):
        asyncio.run(job_waits.block(wait, None, [], poll()))


@pytest.mark.parametrize(("has_paused", "kept"), [(True, 1), (False, 0)])
def test_a_wait_that_has_lost_its_caller_wakes_the_job_only_if_it_has_paused(has_paused, kept):
    pauses = ["other jobs"] if has_paused else []
    call = Mock(routine=Mock(state="running", phase=Phase.CLOSED, is_orphaned=True, pauses=pauses))
    call.execution.job_waits = {}
    call.execution.job.delivery.message = {"taskId": "lead"}

    async def wait():
        async with job_waits.open_wait(call, None, "result", math.inf) as opened:
            opened.released.set()

    asyncio.run(wait())
    assert len(call.execution.job_waits) == kept


# ---------------------------------------------------------------------- messages


def test_a_result_that_a_receive_cuts_off_wakes_the_job(scene, agents):
    async def approve(order):
        await scene.act(await agents.queue(order))
        await runstate.areceive(order)

    scene.start(lambda: asyncio.gather(approve("fast"), approve("slow")))
    with serving(scene.client):
        wait_until_paused(scene.job)
        agents.released.add("slow")
        wait_for(lambda: scene.effects == ["fast", "slow"])


@pytest.mark.parametrize(("in_step", "pause_after"), [(False, None), (True, 0), (True, None)])
def test_a_lead_answers_a_question_during_a_gather_or_names_the_option(scene, agents, caplog, in_step, pause_after):
    async def delegate():
        return await agents.queue.agather(["slow"])

    async def answer():
        agents.released.add(await runstate.areceive("question"))

    scene.start(lambda: asyncio.gather((step(delegate) if in_step else delegate)(), answer()), pause_after=pause_after)
    with serving(scene.client):
        wait_for(lambda: agents.started and any(each.kind == "wait" for each in scene.job.steps()))
        scene.job.send("question", "slow")
        if in_step and pause_after is None:
            wait_for(lambda: "has a message that it cannot receive" in caplog.text)
            agents.released.add("slow")
        assert scene.job.result(HANG_SECONDS) == [["slow"], None]
    assert agents.started == ["slow"]


@pytest.mark.parametrize("error", [OSError("overloaded"), runstate.RetryLater(0)], ids=["error", "postponement"])
@pytest.mark.parametrize(("in_step", "pause_after"), [(False, None), (True, "1h"), (True, None)])
def test_a_failed_answer_ends_the_attempt_during_a_gather(scene, agents, caplog, in_step, pause_after, error):
    async def delegate():
        return await agents.queue.agather(["slow"])

    async def answer():
        await until(lambda: agents.started)
        if scene.first_time("answer"):
            raise error
        agents.released.add("slow")

    scene.start(lambda: asyncio.gather((step(delegate) if in_step else delegate)(), answer()), pause_after=pause_after)
    with serving(scene.client):
        if in_step and pause_after is None:
            wait_for(lambda: "has met an error, but cannot start again" in caplog.text)
            agents.released.add("slow")
        assert scene.job.result(HANG_SECONDS) == [["slow"], None]
    assert agents.started == ["slow"]


def test_a_stopping_worker_pauses_a_lead_that_only_waits(scene):
    unserved = scene.client.queue(f"{scene.name} unserved")
    scene.start(lambda: unserved.agather(["slow"]), pause_after="1h")
    with serving(scene.client, shutdown_timeout="1h"):
        wait_for(unserved.jobs)
    assert scene.job.status().state == "delayed"


def test_a_shutdown_beside_a_step_that_waits_is_not_reported_as_an_error(scene, agents, caplog):
    async def delegate():
        return await agents.queue.agather(["slow"])

    async def plan():
        execution = ROUTINE.get().execution
        await until(execution.stopping.is_set)
        executions.append(execution)
        await scene.work("plan", 0)

    scene.start(lambda: asyncio.gather(step(delegate)(), plan()))
    executions = []
    with serving(scene.client, shutdown_timeout=HANG_SECONDS) as stop:
        wait_for(lambda: agents.started)
        stop.set()
        wait_for(lambda: executions and executions[0].end.interrupt)
        time.sleep(10 * job_waits.MESSAGE_POLL_SECONDS)
        agents.released.add("slow")
    assert scene.job.status().state == "waiting"
    assert not caplog.messages


def test_a_lead_that_plans_for_long_beside_a_receive_restarts_at_once(scene):
    async def plan():
        await scene.work("plan", 1)
        await scene.job.asend("done", True)

    assert scene.run(lambda: asyncio.gather(plan(), runstate.areceive("done")), pause_after=0, replay_timeout=0.5) == [
        None,
        True,
    ]


# ---------------------------------------------------------------------- cancellation


@pytest.mark.slow
@pytest.mark.parametrize("pause_after", [None, 0], ids=["running", "paused"])
def test_cancelling_a_lead_stops_its_gather_and_a_retry_reopens_it(scene, agents, pause_after):
    scene.start(
        lambda: agents.queue.agather(["fast", "slow"], progress=lambda *_: scene.effects.append(1)),
        pause_after=pause_after,
    )
    with serving(scene.client):
        wait_for(
            lambda: (
                scene.effects
                and "slow" in agents.ids
                and (pause_after is None or scene.job.status().state == "delayed")
            )
        )
        scene.job.cancel()
        wait_for(lambda: agents.queue.job(agents.ids["slow"]).status().state == "cancelled")
        agents.released.add("slow")
        assert scene.job.retry().result(HANG_SECONDS) == ["fast", "slow"]
    assert sorted(agents.started) == ["fast", "slow", "slow"]


LOSERS = {
    "gather": lambda queue: queue.agather(["slow"]),
    "callback": lambda queue: queue.agather(["slow"], progress=lambda *_: None),
    "step": lambda queue: step(queue.agather, name="tool")(["slow"]),
}


@pytest.mark.parametrize(
    ("how", "then"),
    [*((how, "cancel") for how in LOSERS), ("gather", "leave"), ("gather", "cancel and wait")],
)
def test_a_lead_that_returns_ends_its_gather_and_cancels_the_jobs(scene, agents, caplog, how, then):
    async def lead():
        losers.append(asyncio.ensure_future(LOSERS[how](agents.queue)))
        await until(lambda: "slow" in agents.ids)
        await scene.work("winner", 0)
        if then != "leave":
            losers[-1].cancel()
        return await runstate.areceive("ok") if then == "cancel and wait" else True

    losers = []
    scene.start(lead, pause_after=0.2)
    with serving(scene.client, check_replay=True):
        if then == "cancel and wait":
            wait_until_paused(scene.job)
            scene.job.send("ok", True)
        assert scene.job.result(HANG_SECONDS) is True
        wait_for(lambda: agents.queue.job(agents.ids["slow"]).status().state == "cancelled")
    assert not caplog.messages


def test_a_gather_that_a_lead_leaves_to_a_thread_pool_gets_its_results(scene, agents):
    def lead(_):
        futures.append(pool.submit(agents.queue.gather, ["slow"]))
        wait_for(lambda: "slow" in agents.ids)
        ROUTINE.get().execution.end.closed.add_callback(lambda: agents.released.add("slow"))

    futures = []
    job = scene.client.agent(scene.name, lead).send("ticket")
    with ThreadPoolExecutor(1) as pool, serving(scene.client):
        job.result(HANG_SECONDS)
        assert futures[0].result(HANG_SECONDS) == ["slow"]


def test_a_lead_that_is_cancelled_just_before_its_group_exists_sends_no_jobs(scene, agents, monkeypatch):
    join = Group.join

    async def cancel_and_join(group, *arguments):
        monkeypatch.setattr(Group, "join", join)
        await group.space.request("POST", f"/tasks/{scene.job.id}/cancel")
        return await join(group, *arguments)

    async def lead():
        try:
            return await agents.queue.agather(["member"])
        finally:
            scene.effects.append("ended")

    monkeypatch.setattr(Group, "join", cancel_and_join)
    scene.start(lead)
    with serving(scene.client):
        wait_for(lambda: scene.effects)
        agents.finish("later")
        assert agents.started == ["later"]
        assert scene.job.retry().result(HANG_SECONDS) == ["member"]


# ---------------------------------------------------------------------- interrupts that are held up


@pytest.mark.parametrize("in_step", [False, True])
@pytest.mark.parametrize("pause_after", [None, 0])
def test_a_clean_up_that_hangs_is_reported_and_ended_with_the_option(scene, caplog, pause_after, in_step):
    async def team():
        try:
            return await runstate.areceive("ok")
        finally:
            await until(lambda: scene.again)

    scene.start(step(team) if in_step else team, pause_after=pause_after, replay_timeout=0.2, attempts=1)
    with serving(scene.client):
        wait_for(lambda: "but its code has not ended" in caplog.text)
        if pause_after is None:
            assert scene.job.status().state == "running"
        else:
            wait_until_paused(scene.job)
        scene.again = True
        scene.job.send("ok", True)
        assert scene.job.result(HANG_SECONDS) is True


def test_a_retry_loop_that_catches_the_interrupt_cannot_delay_a_failure(client, name):
    may_retry = threading.Event()

    def solve(_):
        with suppress(BaseException):
            step(object, name="unstorable")()
        may_retry.wait(HANG_SECONDS)

    job = client.queue(name, solve, durable=True, replay_timeout=0.2).send("task")
    with serving(client):
        wait_for(lambda: job.status().state == "failed")
        may_retry.set()
    assert "cannot be recorded" in job.status().error
