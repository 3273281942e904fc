"""With `thread_pools`, the work that a durable job submits to any pool belongs to that job."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import runstate
from chaos.harness.waiting import HANG_SECONDS
from runstate import ConfigError, step
from tests.sdk.durable.scene import define


def run_tool(tool, **arguments):
    """Act like a framework that runs each tool in its own pool, and shows errors only to the model."""
    with ThreadPoolExecutor(1) as pool:
        try:
            return pool.submit(tool, **arguments).result()
        except Exception as error:
            return f"error: {error}"


def test_a_tool_in_a_frameworks_pool_waits_and_is_not_repeated_after_a_failure(scene):
    @step
    def notify(order):
        scene.effects.append("email")
        return "sent"

    @step
    def refund(order):
        scene.effects.append(f"refund {runstate.receive('approval')}")
        return "refunded"

    def solve(order):
        replies = [run_tool(notify, order=order), run_tool(refund, order=order)]
        if scene.first_time("reply"):
            raise ConnectionError("the ticket system is down")
        return replies

    scene.job = define(scene.client, scene.name, solve, thread_pools=True).send("order-17")
    scene.pause()
    scene.job.send("approval", 12)
    assert scene.finish() == ["sent", "refunded"]
    assert scene.effects == ["email", "refund 12"]


def test_the_option_of_one_queue_leaves_the_jobs_of_another_alone(scene):
    scene.client.queue(f"{scene.name} other", durable=True, thread_pools=True)
    scene.job = define(scene.client, scene.name, lambda _: run_tool(runstate.context)).send("order-17")
    assert scene.finish() is None


def test_a_shared_pool_keeps_no_job_in_its_thread(scene):
    with ThreadPoolExecutor(1) as pool:

        def job_id(_):
            return pool.submit(runstate.context).result().job_id

        scene.job = define(scene.client, scene.name, job_id, thread_pools=True).send("order-17")
        assert scene.finish() == scene.job.id
        assert pool.submit(runstate.context).result() is None


def test_work_that_outlives_its_job_is_interrupted(scene):
    ended = threading.Event()
    audits = []

    def audit():
        ended.wait(HANG_SECONDS)
        step(scene.effects.append, name="audit")("audit")

    with ThreadPoolExecutor(1) as pool:
        queue = define(scene.client, scene.name, lambda _: audits.append(pool.submit(audit)), thread_pools=True)
        scene.job = queue.send("order-17")
        assert scene.finish() is None
        ended.set()
    assert (type(audits[0].exception()).__name__, scene.effects) == ("Interrupted", [])


def test_thread_pools_is_a_flag_of_a_durable_queue(client):
    with pytest.raises(ConfigError, match="thread_pools: has no effect without durable=True"):
        client.queue("tickets", print, thread_pools=True)
    with pytest.raises(ConfigError, match="thread_pools: must be True or False"):
        client.agent("tickets", print, thread_pools="all")
