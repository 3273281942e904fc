"""One branch fails beside another. The simulator's past faults have further cases."""

import asyncio
from contextlib import suppress

import httpx2
import pytest

import runstate
from chaos.harness.waiting import HANG_SECONDS
from runstate import step
from runstate.durable.engine import turns
from tests.sdk.durable.scene import STUCK, until, wait_for
from tests.sdk.support.workers import serving


async def in_group(*branches):
    """Run branches as `asyncio.TaskGroup` does: the first error cancels the others."""
    tasks = [asyncio.ensure_future(branch) for branch in branches]
    try:
        return await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


def test_a_second_try_does_not_run_beside_the_branches_of_the_first(scene, caplog):
    async def check_stock():
        if scene.first_time("check"):
            raise ConnectionError("no answer")

    async def pay():
        await scene.work("price", 0.05)
        await asyncio.sleep(0.01)
        await scene.act("charge")

    @step(attempts=3, backoff=0)
    async def order():
        await asyncio.gather(check_stock(), pay())

    assert scene.run(order, attempts=1) is None
    assert scene.effects == ["charge"]
    assert not caplog.messages


def test_a_failed_tool_asks_nothing_and_the_worker_warns(scene, caplog):
    async def approve():
        await until(lambda: "sorry" in scene.effects)
        try:
            await runstate.aask("Order it?", notify=scene.effects.append)
        finally:
            scene.effects.append("stopped")

    @step
    async def order():
        await asyncio.gather(scene.flaky("stock"), approve())

    async def program():
        with suppress(TimeoutError):
            await order()
        await scene.act("sorry")
        await until(lambda: "stopped" in scene.effects)
        return await scene.act("save")

    assert scene.run(program) == "did save"
    assert scene.effects == ["try stock", "sorry", "stopped", "save"]
    assert "has stopped a branch before a question" in caplog.text


def test_a_step_that_has_returned_can_leave_a_nested_step_running(scene, caplog):
    async def send_receipt():
        await until(lambda: "paid" in scene.effects)
        await scene.act("receipt")

    @step
    async def pay():
        receipts.append(asyncio.ensure_future(send_receipt()))

    async def program():
        await pay()
        await scene.act("paid")
        await receipts[0]

    receipts = []
    scene.run(program)
    assert scene.effects == ["paid", "receipt"]
    assert not caplog.messages


def ask_beside_failure(scene, ask, join):
    """Return a function in which a step fails once the question of `ask` is open."""

    @step
    async def check_stock():
        await until(lambda: questions)
        if scene.first_time("check"):
            raise LookupError("out of stock")

    async def order():
        return await join(ask("Order it?", notify=questions.append), check_stock())

    questions = []
    return order, questions


async def ask_in_tool(question, notify):
    return await step(runstate.aask, name="tool", ignore="notify")(question, notify=notify)


@pytest.mark.parametrize(
    ("ask", "join", "in_step"),
    [
        (runstate.aask, asyncio.gather, True),
        (runstate.aask, in_group, True),
        (runstate.aask, in_group, False),
        (ask_in_tool, in_group, False),
    ],
)
def test_a_caught_error_withdraws_the_question_beside_it(scene, ask, join, in_step):
    order, questions = ask_beside_failure(scene, ask, join)

    async def program():
        with suppress(LookupError):
            await (step(order) if in_step else order)()
        return await runstate.areceive("ok")

    scene.start(program, attempts=1)
    scene.pause()
    with pytest.raises(runstate.ConflictError) as refusal:
        questions[0].answer(True)
    assert refusal.value.details["reason"] == "withdrawn"
    scene.job.send("ok", "done")
    assert scene.finish() == "done"
    assert len(questions) == 1


def test_a_later_failure_leaves_the_question_of_a_cancelled_step_withdrawn(scene):
    order, questions = ask_beside_failure(scene, ask_in_tool, in_group)

    async def program():
        with suppress(LookupError):
            await order()
        await scene.act("apology")
        raise ConnectionError("the shop is down")

    assert "the shop is down" in scene.run(program, attempts=1)
    scene.job.retry()
    with pytest.raises(runstate.ConflictError) as refusal:
        questions[0].answer(True)
    assert refusal.value.details["reason"] == "withdrawn"


def test_a_question_stays_open_if_the_error_beside_it_fails_the_attempt(scene):
    order, questions = ask_beside_failure(scene, runstate.aask, in_group)
    assert "out of stock" in scene.run(order, attempts=1)
    questions[0].answer("yes")
    scene.job.retry()
    assert scene.finish() == ["yes", None]


# ---------------------------------------------------------------------- passing errors


@pytest.mark.parametrize("kind", ["step", "model"])
def test_a_passing_error_is_not_final_because_a_parallel_branch_has_started_a_step(scene, kind):
    async def fail_once():
        try:
            await (scene.flaky("call") if kind == "step" else scene.ask("draft", down=scene.first_time("call")))
        finally:
            has_ended.set()

    async def go_on():
        await has_ended.wait()
        await scene.act("other work")

    async def program():
        nonlocal has_ended
        has_ended = asyncio.Event()
        if runstate.context().attempt > 1:
            has_ended.set()  # only the timing of the first attempt puts the step after the error
        for outcome in await asyncio.gather(fail_once(), go_on(), return_exceptions=True):
            if isinstance(outcome, (TimeoutError, httpx2.HTTPStatusError)):
                raise outcome
        return "done"

    has_ended = None
    assert scene.run(program, attempts=2) == "done"
    assert scene.effects.count("other work") == 1


@pytest.mark.parametrize("has_branches", [False, True])
def test_an_error_stays_final_if_a_step_has_undone_work_because_of_it(scene, has_branches):
    async def program():
        await (asyncio.gather(scene.act("book")) if has_branches else scene.act("book"))
        try:
            await scene.flaky("charge")
        except TimeoutError:
            await scene.act("release")
            raise
        return "booked"

    error = scene.run(program, attempts=3, **STUCK)
    assert "no answer" in error
    assert (f"`runstate retry {scene.job.id} --from-step 3`" in error) == has_branches
    assert scene.effects == ["book", "try charge", "release"]


# ---------------------------------------------------------------------- callers that give up


def test_a_timeout_that_no_call_has_followed_does_not_fire_at_the_next_attempt(scene, monkeypatch):
    monkeypatch.setattr(turns, "TIMEOUT_MARGIN_SECONDS", HANG_SECONDS)

    @step
    async def look_up():
        scene.effects.append("look up")
        await until(lambda: "timed out" in scene.effects)
        return "shipped"

    async def program():
        call = asyncio.ensure_future(look_up())
        if runstate.context().attempt == 1:
            await until(lambda: scene.effects)
        try:
            return await asyncio.wait_for(call, 0.05 if runstate.context().attempt == 1 else HANG_SECONDS)
        except TimeoutError:
            scene.effects.append("timed out")
            raise

    assert scene.run(program, attempts=2) == "shipped"
    assert scene.effects == ["look up", "timed out"]


def test_a_timeout_that_a_call_has_followed_fires_at_the_next_attempt_too(scene):
    async def program():
        try:
            return await asyncio.wait_for(scene.work("quote", 0.1), 0.05)
        except TimeoutError:
            await scene.flaky("list price")
            return "list price"

    assert scene.run(program, attempts=2) == "list price"


def test_a_step_whose_caller_a_failure_has_cancelled_is_not_late_in_later_replays(scene):
    @step
    async def quote(what):
        if what == "flight" and scene.first_time("outage"):
            raise ConnectionError("no answer")
        await until(lambda: "failed" in scene.effects)
        return what

    async def collect(offers, what):
        offers.append(await quote(what))

    async def program():
        offers = []
        try:
            await in_group(collect(offers, "hotel"), collect(offers, "flight"))
        except ConnectionError:
            scene.effects.append("failed")
            raise
        scene.effects.append(offers)
        await runstate.areceive("ok")

    scene.restart(program, approve=True)
    assert scene.effects == ["failed", ["hotel", "flight"], "|", ["hotel", "flight"]]


@pytest.mark.parametrize("has_call_left", [False, True])
def test_a_replay_reaches_the_clean_up_of_a_cancelled_branch_unless_a_new_call_precedes_it(
    scene, monkeypatch, has_call_left
):
    monkeypatch.setattr(turns, "TIMEOUT_MARGIN_SECONDS", 0)

    async def work():
        try:
            await scene.work("upload", 0.1)
            if has_call_left:
                await scene.act("publish")
        finally:
            await scene.act("clean up")

    async def fail_once():
        await asyncio.sleep(0.01)
        if scene.first_time("error"):
            raise ConnectionError("no answer")

    ending = scene.run(lambda: in_group(work(), fail_once()), **STUCK)
    assert "clean up in plain code" in ending if has_call_left else ending == [None, None]
    assert scene.effects == ["clean up"]


def test_a_replay_overtakes_a_record_whose_caller_lacks_a_slot(scene):
    async def work(name):
        await until(lambda: (name == "a") != scene.again or holders)
        async with scene.client.slots(scene.name, max=1):
            holders.append(name)
            await scene.act(name)

    async def program():
        holders.clear()
        await asyncio.gather(work("a"), work("b"))
        await runstate.areceive("ok")

    holders = []
    assert scene.restart(program, approve=True, **STUCK) is None
    assert scene.effects == ["a", "b", "|"]


def test_a_timeout_that_fires_only_in_a_replay_fails_the_attempt(scene):
    async def slow_in_replay():
        await asyncio.sleep(0.3 if scene.again else 0)
        await scene.act("first")

    async def quote():
        try:
            return await asyncio.wait_for(scene.work("quote", 0.05), 0.1 if scene.again else HANG_SECONDS)
        except asyncio.TimeoutError:  # noqa: UP041
            return "list price"

    async def program():
        _, price = await asyncio.gather(slow_in_replay(), quote())
        await runstate.areceive("ok")
        return price

    assert "decide a timeout inside a step" in scene.restart(program, approve=True, attempts=1)


def test_a_replay_waits_out_a_cancelled_model_call_for_longer_than_it_may_be_stuck(scene):
    async def program():
        with suppress(asyncio.TimeoutError):
            await asyncio.wait_for(scene.ask("draft", delay=HANG_SECONDS), 2 * STUCK["replay_timeout"])
        return await runstate.areceive("ok")

    scene.start(program, **STUCK)
    with serving(scene.client):
        wait_for(lambda: scene.job.status().state == "delayed")
        scene.job.send("ok", True)
        assert scene.job.result(HANG_SECONDS) is True
    assert scene.paid == [1, 0]
