"""Large results of steps and large messages go through the payload store, whose failures never reach a handler."""

import asyncio
import base64
import math
import os
from collections import Counter

import pytest

import runstate
import runstate.testing
from chaos.harness.waiting import HANG_SECONDS
from runstate import ConfigError, ResultTooLargeError, Runstate, step
from runstate._core.runtime.loop import run_sync
from runstate._core.values import payloads
from runstate.durable.history import store
from runstate.durable.state.routines import ROUTINE
from tests.sdk.durable.scene import STUCK, Scene, define, until, wait_for
from tests.sdk.support.clients import options
from tests.sdk.support.workers import serving

LARGE = "Grüße 😀 " * 10_000
DIGEST = {"sha256": "ab" * 32, "bytes": 100_000}


@pytest.fixture
def client(shared_space, name, tmp_path):
    payloads.check_store(str(tmp_path))
    with Runstate(**options(shared_space, run=name), payload_store=tmp_path) as made:
        yield made


@pytest.fixture
def storeless(shared_space, name):
    with Runstate(**options(shared_space, run=name)) as made:
        yield Scene(made, name)


@pytest.fixture
def outage(client, monkeypatch):
    """The next `left` requests of the store fail, and `failed` counts them."""
    counts = Counter()
    open_store = payloads._open

    def flaky(*arguments):
        if counts["left"] > 0:
            counts.update(left=-1, failed=1)
            raise ConnectionError("the store is down")
        return open_store(*arguments)

    monkeypatch.setattr(payloads, "_open", flaky)
    monkeypatch.setattr(payloads, "RETRY_SECONDS", ())
    monkeypatch.setattr(payloads, "OUTAGE_PAUSE_SECONDS", 0.01)
    return counts


@step
async def fetch(text: str = LARGE) -> str:
    return text


async def fetch_and_wait():
    """Catch every error, in a step and around it."""

    @step
    async def browse():
        return [await fetch() == LARGE, await runstate.areceive("ok")]

    try:
        return await browse()
    except Exception as error:
        return repr(error)


@pytest.mark.slow
def test_an_agent_takes_ten_screenshots_of_2_mb(client, name, tmp_path):
    screenshot = step(lambda number: base64.b64encode(os.urandom(1_500_000)).decode(), name="screenshot")
    queue = define(client, name, lambda count: sum(len(screenshot(number)) for number in range(count)))
    with serving(client, check_replay=True):
        assert queue.send(10).result(HANG_SECONDS) == 20_000_000
    assert len(list(tmp_path.iterdir())) == 10


@pytest.mark.parametrize(("extra", "objects"), [("", 0), ("x", 1)])
def test_a_result_is_stored_only_above_64_kib(scene, tmp_path, extra, objects):
    text = "é" * 32_767 + extra

    async def program():
        return await fetch(text) == text

    assert (scene.run(program), len(list(tmp_path.iterdir()))) == (True, objects)


def test_every_wait_gets_a_large_message_and_steps_shows_it(client, name):
    def chat(_):
        texts = [runstate.receive("a"), runstate.receive_any(["b", "c"])[1], runstate.ask("More?")]
        return texts == ["b" * 100_000, LARGE, {"text": LARGE}]

    queue = define(client, name, chat, keep_history="1h")
    job = queue.send("a" * 100_000)
    job.send("a", "b" * 100_000)
    with serving(client):
        [waiting] = wait_for(lambda: job.status().state == "delayed" and queue.waiting())
        waiting.answer(LARGE, topic="c")
        asyncio.run(wait_for(job.questions)[0].aanswer({"text": LARGE}))
        assert job.result(HANG_SECONDS) is True
    assert [each.content.result for each in job.steps(content=True)] == ["b" * 100_000, LARGE, {"text": LARGE}]


def test_small_messages_are_sent_as_they_are_and_none_passes_for_a_reference(scene):
    plain = ["é" * 32_767, {payloads.MARKER: DIGEST}, {payloads.MARKER: {"inline": 1}}, {payloads.MESSAGE_MARKER: 1}]
    messages = [*plain, {payloads.MESSAGE_MARKER: DIGEST}]

    async def program():
        return [await runstate.areceive("chat") for _ in messages]

    scene.start(program)
    for message in messages:
        scene.job.send("chat", message)
    history = run_sync(scene.job._space.request("GET", f"/tasks/{scene.job.id}/steps", query={"bodies": "true"})).body
    assert [each["data"] for each in history["messages"][:-1]] == plain
    assert scene.finish() == messages


def test_an_agent_waits_through_an_outage_at_every_use_and_replays_without_the_store(scene, outage):
    child = scene.client.queue(f"{scene.name} child", lambda text: text + "!")

    @step
    async def render():
        scene.effects.append("render")
        return LARGE

    async def program():
        results = []
        for call in (
            render,
            lambda: scene.job.asend("note", LARGE + "?"),
            lambda: runstate.areceive("note"),
            lambda: child.acall(LARGE),
            lambda: child.agather([LARGE + "."]),
        ):
            outage["left"] = 2
            results.append(await call())
        await runstate.areceive("ok")
        return results == [LARGE, None, LARGE + "?", LARGE + "!", [LARGE + ".!"]]

    scene.start(program, attempts=1, pause_after=None)
    scene.pause()
    assert outage["failed"] == 10
    outage["left"] = 2
    scene.job.send("ok", True)
    assert (scene.finish(), scene.effects, outage["failed"]) == (True, ["render"], 12)


def test_a_slow_read_does_not_reorder_parallel_branches(scene, outage):
    async def program():
        order = []

        @step
        async def small():
            await until(lambda: order)

        async def branch(name, call):
            await call()
            order.append(name)

        await asyncio.gather(branch("small", small), branch("large", fetch))
        await runstate.areceive("ok")
        return order

    scene.start(program)
    scene.pause()
    outage["left"] = 5
    scene.job.send("ok", True)
    assert scene.finish() == ["large", "small"]


@pytest.mark.parametrize("source", ["message", "child"])
def test_a_job_does_not_sleep_through_a_value_whose_read_outlasts_a_pause(scene, outage, source):
    child = scene.client.queue(f"{scene.name} child", lambda _: LARGE).send(1)
    with serving(scene.client):
        child.result(HANG_SECONDS)

    async def read():
        await scene.act(len(await (child.aresult() if source == "child" else runstate.areceive("chat"))))

    async def wait():
        await until(lambda: outage["failed"])
        await runstate.areceive("ok")

    async def program():
        ROUTINE.get().execution.end.closed.add_callback(lambda: outage.pop("left", None))
        await asyncio.gather(read(), wait())

    scene.start(program, pause_after=None, **STUCK)
    scene.job.send("chat", LARGE)
    outage["left"] = math.inf
    with serving(scene.client):
        assert wait_for(lambda: scene.effects) == [len(LARGE)]


def test_a_missing_object_fails_the_job_and_a_retry_resumes_after_its_restore(scene, tmp_path):
    scene.start(fetch_and_wait)
    scene.pause()
    assert scene.job.steps(content=True)[1].content.result == LARGE
    assert scene.client.check_replay(progress=False).passed == 1
    [file] = tmp_path.iterdir()
    backup = file.rename(tmp_path / "backup")
    missing = f"{file.name} from payload_store='{tmp_path}': it does not exist"
    assert missing in scene.job.steps(content=True)[1].content.omitted
    assert missing in scene.client.check_replay(progress=False).unchecked[0].cause
    scene.job.send("ok", "yes")
    assert scene.finish().startswith(f"failed: NotFoundError: failed to read {missing}")
    backup.rename(file)
    scene.job.retry()
    assert scene.finish() == [True, "yes"]


def test_a_replay_does_not_read_the_results_inside_a_finished_step(scene, tmp_path):
    @step
    async def measure():
        return len(await fetch())

    async def program():
        return await measure() + await runstate.areceive("ok")

    scene.start(program)
    scene.pause()
    next(tmp_path.iterdir()).unlink()
    scene.job.send("ok", 1)
    assert scene.finish() == len(LARGE) + 1


def test_a_worker_without_a_store_leaves_the_message_for_one_that_has_it(scene, storeless):
    scene.start(fetch_and_wait)
    storeless.start(fetch_and_wait)
    scene.job.send("ok", LARGE)
    assert storeless.finish().startswith("failed: ConfigError: failed to read a value")
    scene.job.retry()
    assert scene.finish() == [True, LARGE]


def test_error_of_a_large_message_names_the_payload_store(storeless):
    storeless.start(fetch_and_wait)
    with pytest.raises(ResultTooLargeError, match=r"the message: .*RUNSTATE_PAYLOAD_STORE"):
        storeless.job.send("ok", LARGE)
    with pytest.raises(ConfigError, match="Put it inside another object"):
        storeless.job.send("ok", {payloads.MESSAGE_MARKER: DIGEST})


@pytest.mark.parametrize("size", [70_000, 30_000])
def test_a_full_history_names_the_store_where_it_would_help(storeless, monkeypatch, size):
    monkeypatch.setattr(store, "BYTES_MAX", 10_000)
    failure = storeless.run(lambda: fetch(os.urandom(size // 2).hex()))
    assert "history is full" in failure
    assert ("RUNSTATE_PAYLOAD_STORE" in failure) == (size > 65_536)
