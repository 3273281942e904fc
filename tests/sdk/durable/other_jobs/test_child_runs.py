"""In a history without facts, a child run without a key is new at each replay, but the jobs in it are not."""

from contextlib import suppress

import pytest

import runstate
from chaos.harness.waiting import HANG_SECONDS
from runstate._core.runtime.loop import run_sync
from runstate.durable.history.upcast import Origin
from runstate.queues.sending import Submission
from tests.sdk.durable.scene import wait_for
from tests.sdk.support.workers import serving

pytestmark = pytest.mark.usefixtures("short_timers")


@pytest.fixture(autouse=True)
def older_history(monkeypatch):
    monkeypatch.setattr(Origin, "lacks_facts", True)


def wait_for_pause(scene, agents):
    wait_for(lambda: agents.started and scene.job.status().state == "delayed")


def get(client, path, **query):
    return run_sync(client._run.space.request("GET", path, query=query)).body


@pytest.mark.parametrize("name_of_gather", [None, "sources"], ids=["unnamed", "named"])
@pytest.mark.parametrize("is_nested", [False, True], ids=["child", "keyed grandchild"])
def test_a_lead_that_has_paused_rejoins_its_gather(scene, agents, is_nested, name_of_gather):
    async def lead():
        part = scene.client.child("research", tags={"agent": "researcher"})
        with runstate.use(part.child(key="web") if is_nested else part):
            return await agents.queue.agather(["slow"], name=name_of_gather)

    scene.start(lead, pause_after=0)
    with serving(scene.client):
        wait_for_pause(scene, agents)
        agents.released.add("slow")
        assert scene.job.result(HANG_SECONDS) == ["slow"]
    assert agents.started == ["slow"]
    assert scene.job.status().attempt == 1


def test_a_send_whose_outcome_was_not_recorded_finds_its_job(scene, agents, monkeypatch):
    submit = Submission._submit

    async def submit_and_restart(submission, *args):
        sent = await submit(submission, *args)
        if submission._queue_name == agents.queue.name and scene.first_time("send"):
            raise runstate.RetryLater(0)
        return sent

    async def lead():
        with runstate.use(scene.client.child("research")):
            return await agents.queue.acall("tides")

    monkeypatch.setattr(Submission, "_submit", submit_and_restart)
    assert scene.run(lead) == "tides"
    assert agents.started == ["tides"]


def test_calls_after_a_replay_share_the_jobs_of_earlier_ones_in_their_child_run(scene, agents):
    async def lead():
        with runstate.use(scene.client.child("research")):
            await agents.queue.acall("tides")
            with suppress(runstate.TimeoutError):
                await agents.queue.agather(["slow"], name="sources", timeout=0.2)
            await runstate.areceive("ok")
            agents.released.add("slow")
            shared = [await agents.queue.acall("tides"), *await agents.queue.agather(["slow"], name="sources")]
        with runstate.use(scene.client.child("research")):
            return [*shared, await agents.queue.acall("tides")]

    scene.start(lead)
    with serving(scene.client):
        wait_for_pause(scene, agents)
        scene.job.send("ok", True)
        assert scene.job.result(HANG_SECONDS) == ["tides", "slow", "tides"]
    assert sorted(agents.started) == ["slow", "tides", "tides"]


def test_a_new_call_works_in_the_new_run_if_the_first_has_ended(scene, agents):
    async def lead():
        part = scene.client.child("research")
        with runstate.use(part):
            first = await agents.queue.acall("tides")
            if not scene.again:
                await part.afinish()
            await runstate.areceive("ok")
            return [first, await agents.queue.acall("moons")]

    assert scene.restart(lead, approve=True, attempts=1) == ["tides", "moons"]


def test_a_gather_fails_with_its_run_and_only_then_moves_to_a_new_one(scene, agents):
    run_ids = []

    async def lead():
        with runstate.use(scene.client.child("research")):
            run_ids.append(await scene.client.arun_id())
            try:
                return await agents.queue.agather(["slow"])
            except runstate.StoppedError:
                scene.effects.append("stopped")
                agents.released.add("slow")
                raise

    scene.start(lead, pause_after=0)
    with serving(scene.client):
        wait_for_pause(scene, agents)
        scene.client.run(id=run_ids[0]).stop()
        assert scene.job.result(HANG_SECONDS) == ["slow"]
    assert scene.effects == ["stopped"]
    assert agents.started == ["slow", "slow"]


def test_a_gather_whose_run_is_gone_names_the_retry_that_sends_it_again(scene, agents):
    parts = []

    async def accept(*_):
        await scene.crash()
        return True

    async def lead():
        parts.append(scene.client.child("research"))
        with runstate.use(parts[-1]):
            return await agents.queue.agather(["tides"], accept=accept)

    scene.start(lead)
    with serving(scene.client, shutdown_timeout=0):
        wait_for(lambda: agents.has_ended("tides"))
    scene.again = True
    parts[0].finish()
    parts[0].purge()
    assert f"`runstate retry {scene.job.id} --from-step 1`" in scene.finish()
    assert agents.started == ["tides"]
    scene.job.retry(from_step=1)
    assert scene.finish() == ["tides"]


@pytest.mark.parametrize(("key", "notes", "markers"), [("research", 0, 0), (None, 2, 1)])
def test_only_a_run_without_a_key_costs_notes_and_a_marker(scene, agents, key, notes, markers):
    async def lead():
        with runstate.use(scene.client.child("research", key=key)):
            await agents.queue.asend("tides")
            await agents.queue.asend("moons")
        await runstate.areceive("ok")

    scene.start(lead)
    scene.pause()
    records = get(scene.client, f"/tasks/{scene.job.id}/steps", bodies="true")["records"]
    (part,) = get(scene.client, "/scopes", parentId=scene.client.run_id())["scopes"]
    assert sum(each["kind"] == "note" for each in records) == notes
    assert len(get(scene.client, "/scopes", parentId=part["id"])["scopes"]) == markers
