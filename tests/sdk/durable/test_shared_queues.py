"""Work in a queue, a pool or a task that jobs share: `call_through` keeps it in its job, or the worker refuses it."""

import asyncio
import threading
from concurrent.futures import CancelledError, ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from functools import partial

import pytest

import runstate
from chaos.harness.waiting import HANG_SECONDS
from runstate import ConfigError, acall_through, call_through, step
from runstate._core.runtime import reporting
from runstate.durable.state.routines import ROUTINE
from tests.sdk.durable.scene import define, until, wait_for
from tests.sdk.durable.test_thread_pools import run_tool
from tests.sdk.support.workers import serving

CUSTOMERS = ["ann", "bob", "cy"]


@pytest.fixture(autouse=True)
def first_warnings(monkeypatch):
    monkeypatch.setattr(reporting, "_reported", set())


class Runtime:
    """One task that runs everything that it is given, in the context of its first caller or in `context`."""

    def __init__(self, context=None):
        self.tasks = asyncio.Queue()
        self._context = context
        self._worker = None

    def put(self, task):
        self._worker = self._worker or asyncio.create_task(self.serve(), context=self._context)
        self.tasks.put_nowait(task)

    async def serve(self):
        while True:
            await (await self.tasks.get())()

    async def run_tool(self, tool):
        """Act like a framework, which knows nothing of jobs and shows errors only to the model."""

        async def task():
            try:
                reply.set_result(await tool())
            except Exception as error:
                reply.set_result(f"error: {type(error).__name__}")

        reply = asyncio.Future()
        self.put(task)
        return await reply


def test_each_job_gets_its_own_model_call_and_question_from_a_shared_task(scene, caplog):
    runtime = Runtime()

    async def answer(customer):
        draft = await acall_through(runtime.put, lambda: scene.ask(customer))
        assert await acall_through(runtime.put, lambda: runstate.aask(draft)) == customer
        return draft

    queue = define(scene.client, scene.name, answer, stream=True)
    jobs = [queue.send(customer) for customer in CUSTOMERS]
    with serving(scene.client):
        for customer, job in zip(CUSTOMERS, jobs, strict=True):
            [question] = wait_for(job.questions)
            question.answer(customer)
            assert job.result(HANG_SECONDS) == question.data
            assert question.data.startswith(customer)
            assert "".join(piece.text for piece in job.stream() if piece.kind == "model") == question.data
    assert (scene.paid, caplog.text) == ([3, 0], "")


@pytest.mark.parametrize("call", ["model", "step", "ask", "receive", "part"])
def test_a_task_that_takes_the_future_of_another_running_job_is_refused(scene, call):
    requests = asyncio.Queue()
    tasks = []
    first_may_end = threading.Event()

    async def write(text):
        with runstate.part("status") as write:
            write(text)

    calls = {"model": scene.ask, "step": scene.act, "ask": runstate.aask, "receive": runstate.areceive, "part": write}

    async def one_at_a_time():
        while True:
            work, reply = await requests.get()
            try:
                reply.set_result(await work())
            except Exception:
                reply.set_result("an error for the model")

    async def answer(customer):
        tasks[:] = tasks or [asyncio.create_task(one_at_a_time())]
        work = partial(scene.act if customer == "ann" else calls[call], customer)
        requests.put_nowait((work, reply := asyncio.Future()))
        await reply
        await until(lambda: customer != "ann" or first_may_end.is_set())

    queue = define(scene.client, scene.name, answer, stream=True, concurrency=2)
    with serving(scene.client):
        first = queue.send("ann")
        wait_for(lambda: scene.effects)
        with pytest.raises(runstate.TaskFailedError, match="call_through"):
            (second := queue.send("bob")).result(HANG_SECONDS)
        first_may_end.set()
        first.result(HANG_SECONDS)
    assert (len(first.steps()), second.status().attempt) == (1, 1)
    assert (scene.effects, scene.paid, [piece.text for piece in first.stream() if piece.text]) == (["ann"], [0, 0], [])


def test_jobs_borrow_from_the_same_pools(scene, caplog):
    pools = [asyncio.Queue(), asyncio.Queue(), asyncio.Queue()]
    for pool, lent in zip(pools, [object(), str.upper, {"key": "secret"}], strict=True):
        pool.put_nowait(lent)

    async def answer(customer):
        for pool in pools:
            pool.put_nowait(await pool.get())
        return await scene.act(await scene.ask(customer))

    queue = define(scene.client, scene.name, answer)
    with serving(scene.client):
        for number, customer in enumerate(CUSTOMERS, 1):
            with runstate.use(scene.client.child(key=customer)):
                assert queue.send(customer).result(HANG_SECONDS) == f"did {customer}-{number}"
    assert caplog.text == ""


def test_a_job_that_pauses_in_a_shared_pool_frees_its_thread(scene, caplog):
    with ThreadPoolExecutor(1) as pool:

        def answer(customer):
            return call_through(pool.submit, lambda: runstate.ask(customer))

        queue = define(scene.client, scene.name, answer)
        jobs = [queue.send(customer) for customer in CUSTOMERS]
        with serving(scene.client):
            for [question] in [wait_for(job.questions) for job in jobs]:
                question.answer(question.data.upper())
            assert [job.result(HANG_SECONDS) for job in jobs] == ["ANN", "BOB", "CY"]
    assert caplog.text == ""


@pytest.mark.parametrize("blocking", [False, True], ids=["task", "thread"])
def test_a_replay_takes_a_slot_only_for_a_new_call(scene, blocking):
    def work(name):
        scene.effects.append(name)
        return name

    def note_slot(task):
        scene.effects.append("slot")
        return task()

    async def through(name):
        call = partial(step(work), name)
        if blocking:
            return await asyncio.to_thread(call_through, note_slot, call)
        return await acall_through(note_slot, lambda: asyncio.to_thread(call))

    async def program():
        results = [await through("old")]
        if scene.again:  # this branch is new, and begins during the replay
            new = asyncio.create_task(through("new"))
            await asyncio.sleep(0.1)
        await runstate.areceive("ok")
        return [*results, await new]

    assert scene.restart(program, approve=True) == ["old", "new"]
    assert scene.effects == ["slot", "old", "|", "slot", "new"]


def test_a_call_that_pauses_gives_its_slot_to_a_parallel_step(scene):
    runtime = Runtime()

    @step
    async def draft():
        return await acall_through(runtime.put, lambda: scene.ask("ann"))

    async def program():
        await asyncio.gather(acall_through(runtime.put, lambda: runstate.aask("Refund?")), draft())

    scene.start(program)
    scene.pause()
    assert scene.paid == [1, 0]


def test_work_runs_only_while_it_has_the_limiters_slot_and_a_cancelled_caller_returns_it():
    async def main():
        slot = asyncio.Semaphore(1)
        started = []

        async def limit(task):
            async with slot:
                await task()

        async def work(name):
            started.append(name)
            if name == "stuck":
                await asyncio.Event().wait()
            raise LookupError(name)

        stuck, withdrawn, last = (
            asyncio.create_task(acall_through(limit, lambda name=name: work(name)))
            for name in ("stuck", "withdrawn", "last")
        )
        for _ in range(20):
            await asyncio.sleep(0)
        assert started == ["stuck"]
        withdrawn.cancel()
        stuck.cancel()
        with pytest.raises(LookupError, match="last"):
            await last
        await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})
        assert (started, slot.locked()) == (["stuck", "last"], False)

    asyncio.run(main())


def test_the_caller_learns_that_a_pool_has_dropped_its_work():
    busy = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(busy.wait, HANG_SECONDS)

        def submit_and_shut_down(task):
            queued = pool.submit(task)
            pool.shutdown(wait=False, cancel_futures=True)
            busy.set()
            return queued

        with pytest.raises(CancelledError):
            call_through(submit_and_shut_down, print)


def test_the_work_must_be_a_function_of_the_right_kind():
    with pytest.raises(ConfigError, match="expected a function, not 'reply'; write `lambda:`"):
        call_through(print, "reply")
    with pytest.raises(ConfigError, match=r"the work is asynchronous; use .*acall_through"):
        call_through(print, asyncio.sleep)


@pytest.mark.parametrize("ending", ["success", "pause", "failure"])
def test_a_model_call_of_a_task_that_has_outlived_its_job_is_reported_unless_that_failed(scene, caplog, ending):
    has_ended = threading.Event()
    tasks = []

    async def work_for_the_next_job():
        await until(has_ended.is_set)
        await scene.ask("bob")

    async def program():
        tasks.append(asyncio.create_task(work_for_the_next_job()))
        if ending == "failure":
            raise runstate.NonRetryableError("a bug")
        if ending == "pause":
            await runstate.aask("Refund?")

    scene.start(program)
    with serving(scene.client):
        wait_for(lambda: scene.job.status().state in ("succeeded", "delayed", "failed"))
        has_ended.set()
        wait_for(tasks[0].done)
    warning = f"a model call was refused, because its task belongs to job {scene.job.id}"
    assert (warning in caplog.text, scene.paid) == (ending != "failure", [0, 0])


def test_the_loser_of_a_race_stops_at_its_next_model_call_without_a_warning(scene, caplog):
    async def lose():
        await runstate.step(until, key=lambda _: "return")(ROUTINE.get().execution.end.closed.is_set)
        await scene.ask("loser")

    async def program():
        tasks.append(asyncio.create_task(lose()))
        await scene.work("winner", 0)

    tasks = []
    scene.start(program)
    with serving(scene.client):
        wait_for(lambda: tasks and tasks[0].done())
    assert (caplog.messages, scene.paid) == ([], [0, 0])


# ---------------------------------------------------------------------- calls that have lost their job

WAITS = {
    "ask": lambda: runstate.ask("Refund?"),
    "receive": lambda: runstate.receive("approval"),
    "receive_any": lambda: runstate.receive_any(["approval"]),
}


@pytest.mark.parametrize("verb", WAITS)
@pytest.mark.parametrize("place", ["pool", "nested pool", "once"])
def test_a_job_fails_for_good_if_its_own_work_cannot_wait(scene, verb, place):
    tools = {
        "pool": lambda: run_tool(WAITS[verb]),
        "nested pool": lambda: run_tool(lambda: run_tool(WAITS[verb])),
        "once": scene.client.once(WAITS[verb], name="refund"),
    }

    def solve(_):
        scene.effects.append("attempt")
        with suppress(ConfigError):
            tools[place]()
        step(scene.effects.append, name="reply")("refunded")

    scene.job = define(scene.client, scene.name, solve, thread_pools=False).send("order-17")
    remedy = "Make that function a step" if place == "once" else "Call it in the handler"
    failure = scene.finish()
    assert (f"{verb} was called in a" in failure, remedy in failure, scene.effects) == (True, True, ["attempt"])


def test_a_shared_pool_blames_no_job_for_the_work_of_another_caller(scene, caplog):
    has_used_pool = threading.Event()
    was_refused = threading.Event()
    with ThreadPoolExecutor(1) as pool:

        def solve(_):
            pool.submit(has_used_pool.set)
            return was_refused.wait(HANG_SECONDS)

        job = define(scene.client, scene.name, solve).send("order-17")
        with serving(scene.client):
            assert has_used_pool.wait(HANG_SECONDS)
            assert isinstance(pool.submit(WAITS["ask"]).exception(), ConfigError)
            was_refused.set()
            assert job.result(HANG_SECONDS) is True
    assert "ask was refused, because its caller belongs to no job" in caplog.text


@pytest.mark.parametrize("call", ["step", "model", "ask"])
def test_a_call_in_a_task_without_a_job_is_reported_unless_it_is_meant_for_a_run(scene, caplog, call):
    tool, warning = {
        "step": (lambda: scene.act("refund"), "step 'act' is not recorded, because its task belongs to no job"),
        "model": (lambda: scene.ask("ann"), "is not recorded, because its task belongs to no job"),
        "ask": (lambda: runstate.aask("Refund?"), "ask was refused, because its caller belongs to no job"),
    }[call]
    runtime = Runtime(copy_context())

    async def route():
        with runstate.use(scene.client):
            return [await scene.act("visit"), await scene.ask("bob")]

    async def program():
        await runtime.run_tool(route)
        assert caplog.text == ""
        await runtime.run_tool(tool)
        runtime._worker.cancel()

    assert scene.run(program) is None
    assert (warning in caplog.text, len(caplog.records)) == (True, 1)
