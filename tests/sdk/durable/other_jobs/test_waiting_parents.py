"""A durable job that waits for a child keeps its attempt, and one that polls a child sees it end.

The long waits take real time. A worker that paused a waiting parent would do so by a timer of its own, which
the server's clock does not move. Several parents therefore share each wait.
"""

import asyncio
import threading
import time
from collections import Counter
from contextlib import suppress

import pytest

import runstate
from chaos.harness.waiting import HANG_SECONDS, eventually
from runstate import RetryLater, TaskFailedError, step
from tests.sdk.support.workers import serving

pytestmark = pytest.mark.slow

LONG_WAIT_SECONDS = 25
# A limit that ends during a long wait, but outlasts a pause of the process.
LIMIT_SECONDS = 18


@pytest.fixture
def queue(client, name):
    """Return a function that defines a queue, by default a durable one."""

    def define(label, handler, **options):
        defaults = {"durable": True, "concurrency": 8, "lease": "10m"}
        return client.queue(f"{name} {label}", handler, **defaults | options)

    return define


def wait_until_receiving(job):
    eventually(lambda: any(each.kind == "wait" for each in job.steps()), what="the job to wait for a message")


def test_code_around_a_slow_child_runs_once(client, queue):
    runs = Counter()
    asking = set()

    async def ask_person(text):
        if text != "easy":
            asking.add(runstate.context().job_id)
            await runstate.areceive("verdict")
        return text

    @step
    async def open_ticket(kind):
        runs[kind] += 1
        return await review(kind)

    def judge(result, text):
        runs[f"accept {text}"] += 1
        return True

    async def handle(kind):
        if kind == "handler":
            runs[kind] += 1
            await review(kind)
        elif kind == "step":
            await open_ticket(kind)
        elif kind == "step beside a wait":
            await asyncio.gather(open_ticket(kind), runstate.areceive("approval"))
        else:
            await asyncio.gather(review.agather(["easy", "hard"], accept=judge), runstate.areceive("approval"))

    review = queue("review", ask_person)
    parent = queue("parent", handle, replay_timeout=LIMIT_SECONDS)
    alone = [parent.send("handler"), parent.send("step")]
    beside_a_wait = [parent.send("step beside a wait"), parent.send("accept beside a wait")]
    with serving(client, shutdown_timeout=0):
        eventually(lambda: len(asking) == 4, what="every child to ask")
        for job in beside_a_wait:
            wait_until_receiving(job)
            job.send("approval", True)
        time.sleep(LONG_WAIT_SECONDS)
        for job_id in list(asking):
            review.job(job_id).send("verdict", True)
        for job in alone + beside_a_wait:
            job.result(HANG_SECONDS)
    assert runs == {"handler": 1, "step": 1, "step beside a wait": 1, "accept easy": 1, "accept hard": 1}


def test_waiting_parent_keeps_its_limits(client, queue):
    client.setup(slots={"staging": {"max": 1}}, limits={"starts": {"max": 1, "per": "hour"}})
    sign_off = queue("sign-off", lambda _: runstate.receive("approval"))
    entered = []

    def deploy(release):
        entered.append(release["kind"])
        return sign_off("release")

    def deploy_in_block(release):
        with client.slots("block", max=1, lease="10m"):
            return deploy(release)

    def send(kind, count, handler=deploy, **options):
        parent = queue(kind, handler, **options)
        return [parent.send({"kind": kind, "number": number}) for number in range(count)]

    jobs = [
        *send("slots", 2, slots="staging"),
        *send("block", 2, deploy_in_block),
        *send("concurrency", 2, concurrency=1),
        *send("partition", 3, partition=lambda _: "acme", per_partition=2),
        *send("limit", 1, limit="starts"),  # a second start would wait for an hour
    ]
    (timed,) = send("timeout", 1, timeout=LIMIT_SECONDS, attempts=1)
    admitted = Counter(slots=1, block=1, concurrency=1, partition=2, limit=1, timeout=1)
    with serving(client, shutdown_timeout=0):
        eventually(lambda: Counter(entered) >= admitted, what="the first parents to start")
        time.sleep(LONG_WAIT_SECONDS)
        assert Counter(entered) == admitted
        with pytest.raises(TaskFailedError, match="exceeded timeout"):
            timed.result(HANG_SECONDS)
        sign_off.send("release").send("approval", True)
        assert all(job.result(HANG_SECONDS) for job in jobs)


def test_parent_finishes_without_a_child_that_lost_a_race(client, queue):
    starts = Counter()
    supplier = queue("supplier", lambda name: name if name == "fast" else runstate.receive("never"))

    async def race_another_child(_):
        starts["child"] += 1
        jobs = [await supplier.asend(name) for name in ("slow", "fast")]
        results = [asyncio.create_task(job.aresult()) for job in jobs]
        done, _ = await asyncio.wait(results, return_when=asyncio.FIRST_COMPLETED)
        await asyncio.sleep(LONG_WAIT_SECONDS)  # work outside a step, while the other result is still open
        return done.pop().result()

    async def race_a_timer(_):
        starts["timer"] += 1
        try:
            return await asyncio.wait_for(supplier.acall("slow"), LONG_WAIT_SECONDS)
        except TimeoutError:
            return "fallback"

    jobs = [queue("child", race_another_child).send("order"), queue("timer", race_a_timer).send("order")]
    with serving(client, shutdown_timeout=0):
        assert [job.result(HANG_SECONDS) for job in jobs] == ["fast", "fallback"]
    assert starts == {"child": 1, "timer": 1}


def test_parent_answers_the_child_that_it_awaits(client, queue):
    def ask(_):
        runstate.receive("start")
        job.send("question", runstate.context().job_id)
        return runstate.receive("answer")

    async def answer():
        await child.job(await runstate.areceive("question")).asend("answer", "answered")

    async def handle(topic):
        result, _ = await asyncio.gather(child.acall(topic), answer())
        return result

    child = queue("child", ask)
    # If an open result counted as work, the parent would read the question only after `replay_timeout`.
    job = queue("parent", handle, replay_timeout="1h").send("tides")
    with serving(client, shutdown_timeout=0):
        wait_until_receiving(job)
        child.send("tides").send("start", True)
        assert job.result(HANG_SECONDS) == "answered"


def poll_status(child):
    job = child.send("film")
    if job.status().state != "succeeded":
        raise RetryLater(0.2)
    return job.result()


def catch_timeout(child):
    with suppress(runstate.TimeoutError):
        return child.send("film").result(timeout=0.2)
    raise RetryLater(0)


def fail_at_timeout(child):
    return child.send("film").result(timeout=0.2)


def fail_in_gather(child):
    return child.gather(["film"], timeout=1)[0]


@pytest.mark.parametrize("poll", [poll_status, catch_timeout, fail_at_timeout, fail_in_gather])
def test_polling_parent_finishes_and_its_child_starts_once(client, queue, poll):
    counts = Counter()
    may_finish = threading.Event()

    def render(_):
        counts["renders"] += 1
        may_finish.wait(HANG_SECONDS)
        return "video"

    def handle(_):
        if counts["renders"]:
            counts["polls"] += 1
        return poll(child)

    child = queue("child", render, durable=False)
    job = queue("parent", handle, attempts=100, backoff=0).send("order")
    with serving(client, shutdown_timeout=0):
        eventually(lambda: counts["polls"] >= 3, what="the parent to poll its running child")
        may_finish.set()
        assert job.result(HANG_SECONDS) == "video"
    assert counts["renders"] == 1
