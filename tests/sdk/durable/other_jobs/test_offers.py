"""`job.offer` sends a message only to a job that can still read it."""

import asyncio
from functools import partial

import pytest
from pydantic import BaseModel

import runstate
import runstate.testing
from runstate import ConfigError, NotFoundError, ResultTooLargeError, areceive
from runstate._core.session.session import Space
from tests.sdk.durable.scene import define, wait_for
from tests.sdk.support.workers import serving

pytestmark = pytest.mark.usefixtures("replay_clock")


class FollowUp(BaseModel):
    text: str


def test_offer_is_taken_until_the_topic_closes_and_a_repeated_one_also_afterwards(scene):
    async def program():
        texts = [await areceive("more", timeout=0, close=True) for _ in range(2)]
        await areceive("ok")
        return texts

    def offer(key):
        return scene.job.offer("more", FollowUp(text="Tuesday"), key=key)

    scene.start(program)
    assert [offer("1"), offer("1")] == [True, True]
    scene.pause()
    assert [offer("1"), offer("2")] == [True, False]
    assert asyncio.run(scene.job.aoffer("ok", True))
    assert scene.finish() == [{"text": "Tuesday"}, None]
    assert [offer("1"), offer("2"), offer(None)] == [True, False, False]


def test_cancelled_job_has_taken_only_what_it_has_read_and_keeps_no_offer_for_its_retry(scene):
    async def program():
        await areceive("more")
        await areceive("ok")
        return [await areceive("more", timeout=0) for _ in range(2)]

    scene.start(program)
    assert all(scene.job.offer("more", key, key=key) for key in ("read", "unread"))
    scene.pause()
    scene.job.cancel()
    assert [scene.job.offer("more", "late", key=key) for key in ("read", "unread", "new", None)] == [True, *[False] * 3]
    scene.job.retry().send("ok", True)
    assert scene.finish() == ["unread", None]


@pytest.mark.parametrize("end", ["stop", "finish"])
def test_running_job_of_an_ended_run_takes_no_offer_and_neither_does_a_missing_job(scene, end):
    queue = scene.deploy(scene.crash)
    run = scene.client.child("chat")
    with runstate.use(run):
        job = queue.send("ticket")
    with serving(scene.client, shutdown_timeout=0):
        wait_for(lambda: job.status().state == "running")
        getattr(run, end)()
        assert not job.offer("more", "late", key="1")
    assert not queue.job("tsk_00000000000000000000").offer("more", "late")


def test_mistakes_raise_even_if_the_job_has_ended(scene):
    scene.start(partial(areceive, "ok"))
    scene.job.cancel()
    with pytest.raises(ConfigError, match="must not be None"):
        scene.job.offer("more", None)
    with pytest.raises(ResultTooLargeError):
        scene.job.offer("more", "x" * 70_000)
    with pytest.raises(NotFoundError, match="belongs to queue"):
        scene.client.queue(f"{scene.name} other", str).job(scene.job.id).offer("more", "text")


def test_replay_gets_the_first_answer_but_a_fake_job_asks_the_cluster(scene):
    other = define(scene.client, f"{scene.name} other", lambda _: runstate.receive("ok")).send("ticket")

    async def program():
        is_taken = await other.aoffer("more", "text")
        await areceive("ok")
        return [is_taken, await other.aoffer("more", "text")]

    scene.start(program)
    scene.pause()
    with runstate.testing.job():
        assert other.offer("more", "text")
    other.cancel()
    scene.job.send("ok", True)
    assert scene.finish() == [True, False]


@pytest.mark.parametrize("client", [8], indirect=True)
def test_offer_is_one_request(scene, monkeypatch):
    scene.start(partial(areceive, "ok"))
    paths = []
    request = Space.request
    monkeypatch.setattr(Space, "request", lambda *call, **options: paths.append(call[2]) or request(*call, **options))
    assert scene.job.offer("more", "text")
    assert paths == [f"/tasks/{scene.job.id}/send"]


def test_job_that_returns_with_an_unread_offer_fails_and_its_retry_can_read_it(scene):
    async def program():
        texts = [await areceive("more", timeout=0)]
        await areceive("ok")
        await runstate.afinish()
        return [*texts, await areceive("more", timeout=0, close=True)] if scene.again else texts

    scene.start(program)
    scene.pause()
    assert scene.job.offer("more", "Make it a train.", key="1")
    scene.job.send("other", "A plain message promises nothing.")
    scene.job.send("ok", True)
    assert "accepted from `offer` on topic 'more'" in scene.finish()
    assert not scene.job.offer("more", "Make it a train.", key="1")
    scene.again = True
    scene.job.retry()
    assert scene.finish() == [None, "Make it a train."]
