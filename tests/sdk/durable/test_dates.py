"""`job_started_at`, and the warning about today's date in a request."""

from datetime import UTC, date, datetime, timedelta
from types import SimpleNamespace

import pytest

from runstate import RetryLater, areceive, job_started_at, step
from runstate.durable import warnings
from tests.sdk.durable.model_calls.test_first_run import warned as warned
from tests.sdk.durable.scene import wait_for
from tests.sdk.support.fixtures import cases
from tests.sdk.support.workers import serving

TODAY = "Sat Jan 2, 2027"


@pytest.fixture(autouse=True)
def fixed_day(monkeypatch):
    monkeypatch.setattr(warnings, "datetime", SimpleNamespace(now=lambda zone: datetime(2027, 1, 2, 12, tzinfo=zone)))


def test_the_spellings_of_a_date_are_those_of_the_fixture():
    texts = cases("dates", "2027-01-02") + cases("dates", "others")
    assert list(filter(warnings.spellings(date(2027, 1, 2)).search, texts)) == cases("dates", "2027-01-02")


def test_the_start_time_survives_a_restart_without_records_a_failure_and_a_wait(scene):
    seen = []

    async def program():
        seen.append(job_started_at())
        if scene.first_time("restart"):
            raise RetryLater(0)
        await scene.ask("draft", f"It is {job_started_at()}.")
        if scene.first_time("failure"):
            raise ValueError("a bad reply")
        return await areceive("ok")

    before = job_started_at() - timedelta(milliseconds=1)
    scene.start(program)
    with serving(scene.client):
        wait_for(lambda: any(each.kind == "wait" for each in scene.job.steps()))
    scene.job.send("ok", True)
    assert (scene.finish(), seen, scene.paid) == (True, [seen[0]] * 4, [2, 0])
    assert before <= seen[0] <= datetime.now(UTC)


def test_a_job_that_first_asks_after_a_wait_gets_the_time_of_its_first_record(scene):
    async def program():
        await areceive("ok")
        return job_started_at().isoformat()

    assert datetime.fromisoformat(scene.restart(program, approve=True)) == scene.job.steps()[0].at


@pytest.mark.parametrize("source", ["clock", "input", "step", "once", "message", "job_started_at"])
def test_todays_date_in_a_user_message_is_reported_unless_it_has_a_source(scene, warned, source):
    async def read():
        return "2027-01-02"

    async def handle(_):
        if source in ("step", "once"):
            await (step if source == "step" else scene.client.once)(read)()
        if source == "job_started_at":
            job_started_at()
        await areceive("ok")
        for topic in ("tides", "lakes"):
            await scene.ask("draft", f"Research {topic}. It is {TODAY}.")

    scene.job = scene.client.queue(scene.name, handle, durable=True).send(TODAY if source == "input" else "")
    scene.job.send("ok", TODAY if source == "message" else "")
    assert scene.finish() is None
    assert ["today's date, 'Jan 2, 2027'" in text for text in warned()] == [True] * (source == "clock")


@pytest.mark.parametrize("goes_on", [False, True])
def test_a_date_in_a_step_is_reported_only_if_a_nested_step_follows(scene, warned, goes_on):
    async def agent():
        await scene.ask("draft", TODAY)
        if goes_on:
            await scene.act("publish")

    async def program():
        await scene.ask(f"plan on {TODAY}")  # a system prompt may change
        await step(agent)()

    assert (scene.run(program), len(warned())) == (None, goes_on)
