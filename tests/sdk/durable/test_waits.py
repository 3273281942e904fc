"""Deadlines of waits, waits for several topics, and the branches that run beside a wait."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from functools import partial, wraps

import pytest

import runstate
from chaos.harness.waiting import HANG_SECONDS
from runstate import ConfigError, RetryLater, areceive, areceive_any, step
from runstate._core.runtime.loop import run_async
from runstate.durable.engine.calls import IDLE_SECONDS
from runstate.durable.history.store import Store
from runstate.durable.state.routines import ROUTINE
from tests.sdk.durable.scene import until
from tests.sdk.durable.test_steps import finish, pause, start

pytestmark = pytest.mark.usefixtures("replay_clock")

IMPATIENT = {"replay_timeout": 0.5}


def warned(caplog, text=""):
    return [each.getMessage() for each in caplog.records if each.levelname == "WARNING" and text in each.getMessage()]


# ---------------------------------------------------------------------- deadlines


@pytest.mark.parametrize(("sent_after", "result"), [("71h", ["yes", None]), ("73h", [None, "yes"])])
def test_a_late_worker_takes_only_a_message_that_was_sent_in_time(scene, memory_server, sent_after, result):
    async def program():
        return [await areceive("ok", timeout="3d"), await areceive("ok", timeout=0)]

    scene.start(program)
    scene.pause()
    memory_server.advance(sent_after)
    scene.job.send("ok", "yes")
    memory_server.advance("1d")
    assert scene.finish() == result


def test_a_wait_finds_a_message_that_arrived_after_the_admission_of_a_job_without_a_history(scene):
    async def program():
        await run_async(scene.job._space.request("POST", f"/tasks/{scene.job.id}/send", {"topic": "ok", "data": "yes"}))
        return await areceive("ok", timeout=0)

    scene.start(program)
    assert scene.finish() == "yes"


# ---------------------------------------------------------------------- several topics


def test_receive_any_returns_the_earliest_message_also_in_a_replay(client, name):
    topics = ["confirmed", "cancelled"]

    def book(_):
        topics.reverse()  # their order does not identify the wait
        first = runstate.receive_any(topics, timeout="1h")
        runstate.receive("closed")
        return [first, runstate.receive_any(topics), runstate.receive_any(topics, timeout=0)]

    job = start(client, name, book)
    pause(client, job)
    job.send("unrelated", 0)
    assert job.status().state == "delayed"
    job.send("confirmed", 7)
    job.send("cancelled", {"by": "customer"})
    pause(client, job)
    job.send("closed", True)
    assert finish(client, job) == [["confirmed", 7], ["cancelled", {"by": "customer"}], None]
    assert job.steps()[0].name == "cancelled, confirmed"


@pytest.mark.parametrize("topics", ["ok", [], [""], [str(number) for number in range(65)], None])
def test_receive_any_rejects_invalid_topics(scene, topics):
    async def program():
        with pytest.raises(ConfigError, match="topic"):
            await areceive_any(topics)

    assert scene.run(program) is None


@pytest.mark.parametrize("in_step", [False, True])
def test_a_race_of_two_waits_warns(scene, caplog, in_step):
    async def race():
        waits = [asyncio.create_task(areceive(topic)) for topic in ("transcribed", "rejected")]
        await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        while not ROUTINE.get().pauses:  # a loser that has not paused yet is simply abandoned
            await asyncio.sleep(0.01)

    scene.start(step(race) if in_step else race)
    scene.pause()
    assert not warned(caplog)
    scene.job.send("transcribed", "the text")
    scene.pause()
    [warning] = warned(caplog)
    assert "wait for 'rejected'" in warning
    assert "receive_any" in warning


# ---------------------------------------------------------------------- parallel branches


@pytest.mark.parametrize("is_step", [True, False], ids=["steps", "plain functions"])
@pytest.mark.parametrize("blocking", [False, True], ids=["tasks", "threads"])
def test_each_branch_asks_and_acts_on_its_own_answer(client, name, caplog, blocking, is_step):
    effects = []
    act = step(lambda note, seconds=0: (time.sleep(seconds), effects.append(note)), name="act")

    @step
    async def aact(note, seconds=0):
        await asyncio.sleep(seconds)
        effects.append(note)

    def refund(order):
        act(f"ask {order}", 0.2 * order)
        act(f"remind {order}")
        runstate.receive(str(order), timeout="3d")
        act(f"pay {order}")

    async def arefund(order):
        await aact(f"ask {order}", 0.2 * order)
        await aact(f"remind {order}")
        await areceive(str(order), timeout="3d")
        await aact(f"pay {order}")

    def in_threads(_):
        tool = step(refund) if is_step else refund
        with ThreadPoolExecutor(3) as pool:
            for future in [pool.submit(copy_context().run, tool, order) for order in range(3)]:
                future.result()

    async def in_tasks(_):
        await asyncio.gather(*map(step(arefund) if is_step else arefund, range(3)))

    job = start(client, name, in_threads if blocking else in_tasks)
    pause(client, job)
    assert sorted(effects) == [f"{what} {order}" for what in ("ask", "remind") for order in range(3)]
    job.send("2", True)
    pause(client, job)
    job.send("0", True)
    pause(client, job)
    job.send("1", True)
    finish(client, job)
    assert (effects[6:], warned(caplog)) == (["pay 2", "pay 0", "pay 1"], [])


def test_a_reminder_loop_warns_and_does_not_keep_the_answer_from_its_wait(scene, caplog):
    async def program():
        answered = asyncio.Event()

        async def ask():
            await areceive("ok")
            answered.set()

        @step
        async def remind():
            while not answered.is_set():
                await scene.work("reminder", 0)

        await asyncio.gather(step(ask)(), remind())

    assert scene.restart(program, approve=True, **IMPATIENT) is None
    [warning] = warned(caplog)
    assert "_work' starts only at its next wake" in warning


def test_a_slow_branch_never_acts_on_a_connection_that_the_handler_has_closed(scene, replay_clock):
    async def program():
        handler = ROUTINE.get()
        is_open = True

        @step
        async def read(number):  # as a tool does, it returns its error as text
            if number == 2 and not scene.again:
                await until(lambda: handler.pauses)
                replay_clock.advance(600)  # the time for other branches ends during this step
                await until(handler.execution.end.closed.is_set)
                await asyncio.sleep(0.2)
            return "row" if is_open else "closed"

        @step
        async def report():
            await scene.act(sorted({await read(number) for number in range(8)}))

        try:
            await asyncio.gather(step(areceive)("ok"), report())
        finally:
            is_open = False

    scene.restart(program, approve=True)
    assert scene.effects == ["|", ["row"]]


def test_a_tool_that_gets_no_thread_before_the_pause_warns(client, name, caplog):
    ask = step(lambda topic: runstate.receive(topic), name="ask")

    def handle(_):
        with ThreadPoolExecutor(1) as pool:
            futures = [pool.submit(copy_context().run, ask, topic) for topic in "ab"]
        return [future.result() for future in futures]

    pause(client, start(client, name, handle))
    assert len(warned(caplog, "call of 'ask' starts only at its next wake")) == 1


def test_the_worker_has_threads_for_many_synchronous_tools_of_an_async_handler(scene):
    look_up = step(lambda: all_started.wait(HANG_SECONDS), name="look up")
    all_started = threading.Barrier(40)
    scene.start(lambda: asyncio.gather(*[asyncio.to_thread(look_up) for _ in range(40)]), concurrency=2)
    assert sorted(scene.finish()) == list(range(40))


def test_clean_up_after_a_wait_is_refused_quietly(scene, caplog):
    @step
    async def tool():
        try:
            await areceive("ok")
        finally:
            await scene.act("clean up")

    async def program():
        await asyncio.gather(tool(), scene.work("sibling", 0.3))

    scene.restart(program, approve=True)
    assert (scene.effects, warned(caplog)) == (["|", "clean up"], [])


def test_retry_later_lets_no_other_branch_continue(scene):
    @step
    async def poll():
        raise RetryLater("1h")

    async def branch():
        await scene.work("slow", 0.3)
        await scene.act("next")

    scene.start(lambda: asyncio.gather(poll(), step(branch)()))
    scene.pause()
    assert scene.effects == []


@pytest.mark.parametrize("is_caught", [True, False])
def test_an_error_beside_a_wait_counts_as_if_it_had_come_first(scene, is_caught):
    @step
    async def look_up():
        await asyncio.sleep(0.3)
        scene.effects.append("look up")
        raise KeyError("order-17")

    async def program():
        await asyncio.gather(areceive("ok"), look_up(), return_exceptions=is_caught)

    if is_caught:
        scene.restart(program, approve=True)
        assert scene.effects == ["look up", "|"]
    else:
        assert "order-17" in scene.run(program, attempts=1)


def test_the_time_of_other_branches_does_not_extend_a_wait(scene, replay_clock):
    async def program():
        handler = ROUTINE.get()

        @step
        async def slow():
            await until(lambda: handler.pauses)
            replay_clock.advance(300)

        await asyncio.gather(areceive("ok", timeout="1h"), slow())

    events = scene.client.events(types="task.postponed")
    scene.start(program)
    scene.pause()
    assert 3_240_000 < next(events).data["delayMs"] <= 3_300_000


async def outlast_idle_time(handler):
    await until(lambda: handler.pauses)
    await asyncio.sleep(5 * IDLE_SECONDS)


@pytest.mark.parametrize("form", ["async", "thread", "stacked", "returned awaitable"])
def test_a_pause_lets_a_once_call_finish(scene, caplog, form):
    async def program():
        handler = ROUTINE.get()

        async def look_up():
            scene.effects.append("look up")
            await outlast_idle_time(handler)

        once = partial(scene.client.once, name="look_up")
        calls = {
            "async": once(look_up),
            "thread": partial(asyncio.to_thread, once(lambda: asyncio.run(look_up()))),
            "stacked": once(scene.client.slots(scene.name, look_up, max=1)),
            "returned awaitable": once(wraps(look_up)(lambda: asyncio.ensure_future(look_up()))),
        }

        async def branch():
            call = calls[form]()
            await call
            await scene.act("email")

        await asyncio.gather(branch(), areceive("ok"))

    scene.restart(program, approve=True)
    assert (scene.effects, warned(caplog, "pauses")) == (["look up", "email", "|"], [])


@pytest.mark.parametrize("form", ["take", "block", "decorator"])
def test_a_pause_lets_a_wait_for_a_quota_finish(scene, memory_server, form):
    quota = f"{scene.name}-emails"
    limit = scene.client.limit(quota, max=1, per="5m", mode="sliding", timeout="1h")
    limit(lambda: None)()

    async def email():
        if form == "take":
            await scene.client.atake(quota, timeout="1h")
        elif form == "block":
            async with limit:
                pass
        await (limit(scene.act) if form == "decorator" else scene.act)("email")

    async def refill():
        await outlast_idle_time(ROUTINE.get())
        await asyncio.to_thread(memory_server.advance, "6m")

    scene.start(lambda: asyncio.gather(email(), refill(), areceive("ok")))
    scene.pause()
    assert scene.effects == ["email"]


def test_a_once_call_that_outlasts_the_time_for_other_branches_warns(scene, caplog):
    scene.start(
        lambda: asyncio.gather(scene.client.once(scene.crash, name="report", key=lambda: "1")(), areceive("ok")),
        **IMPATIENT,
    )
    scene.pause()
    (warning,) = warned(caplog)
    assert "pauses for a message before once 'report' has finished" in warning


@pytest.mark.parametrize("wait", [areceive, partial(asyncio.to_thread, runstate.receive)], ids=["task", "thread"])
def test_slow_turns_of_the_loop_do_not_make_a_branch_idle(scene, replay_clock, monkeypatch, wait):
    monkeypatch.setattr("runstate.durable.engine.calls.BLOCKED_LOOP_SECONDS", HANG_SECONDS)

    async def branch():
        handler = ROUTINE.get()
        await step(until, key=lambda _: "paused")(lambda: handler.pauses)
        for _ in range(10):  # as nested tasks take, while another job blocks the loop at each turn
            replay_clock.advance(1)
            time.sleep(IDLE_SECONDS / 2)
            await asyncio.sleep(0)
        await scene.act("email")

    scene.start(lambda: asyncio.gather(branch(), wait("ok")))
    scene.pause()
    assert scene.effects == ["email"]


# ---------------------------------------------------------------------- closing a topic


def test_follow_up_is_read_even_just_before_its_topic_closes_and_is_refused_afterwards(scene, monkeypatch, caplog):
    write = Store._write

    async def overtaken_write(store, batch):
        if "closes" in (batch[-1].record or {}) and scene.first_time("close"):
            await scene.job._space.request("POST", f"/tasks/{scene.job.id}/send", {"topic": "more", "data": "second"})
        await write(store, batch)

    async def program():
        while (text := await areceive("more", timeout=0, close=True)) is not None:
            await scene.act(text)
        return await areceive("ok")

    monkeypatch.setattr(Store, "_write", overtaken_write)
    scene.start(program, attempts=1)
    scene.job.send("more", "first")
    scene.pause()
    with pytest.raises(runstate.ConflictError, match="closed the topic 'more'"):
        scene.job.send("more", "third")
    scene.job.send("ok", True)
    assert (scene.finish(), scene.effects, warned(caplog)) == (True, ["first", "second"], [])


def test_closing_wait_takes_a_message_that_was_accepted_after_its_timeout(scene, memory_server):
    scene.start(partial(areceive, "more", timeout="1h", close=True))
    scene.pause()
    memory_server.advance("2h")
    scene.job.send("more", "late")
    assert scene.finish() == "late"


def test_waits_that_can_never_close_or_receive_are_reported(scene, caplog):
    async def program():
        await areceive("more", timeout=0, close=True)
        await areceive("more", close=True)

    scene.start(program)
    scene.pause()
    assert warned(caplog, "the wait has no timeout")
    assert warned(caplog, "'more', which it has closed")


def test_sender_is_warned_if_a_retry_has_discarded_the_message_with_its_key(scene, caplog):
    scene.start(partial(areceive, "ok"))
    scene.pause()
    scene.job.send("more", "first", key="1")
    scene.job.cancel()
    scene.job.retry(from_step=1)
    scene.job.send("more", "first", key="1")
    assert len(warned(caplog, "send it with a new key")) == 1
