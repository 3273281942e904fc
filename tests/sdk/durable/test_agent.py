"""The defaults of `agent`, and the rules of a durable job for other jobs."""

import asyncio
import secrets

import pytest

import runstate
import runstate.testing
from chaos.harness.waiting import HANG_SECONDS
from runstate import ConfigError, NonRetryableError, TaskFailedError
from runstate._core.runtime.loop import run_sync
from runstate.durable.history import store
from tests.sdk.durable.other_jobs.test_child_replay import cancelled_caller, own_timeout, race
from tests.sdk.durable.scene import until, wait_for
from tests.sdk.support.workers import serving


def invert(number: int) -> int:
    if number == 0:
        raise NonRetryableError("no such topic")
    return 12 // number


# ---------------------------------------------------------------------- defaults


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, (10, True, 10)),
        ({"concurrency": None, "fail_at_cap": None}, (10, True, 10)),
        ({"concurrency": 2, "fail_at_cap": False, "pause_after": None}, (2, False, None)),
    ],
)
def test_options_replace_the_defaults(client, name, options, expected):
    settings = client.agent(name, **options)(invert).settings
    assert (settings.concurrency, settings.fail_at_cap, settings.durable.pause_seconds) == expected


def test_an_agent_takes_no_durable_option(client, name):
    with pytest.raises(ConfigError, match="an agent is always durable"):
        client.agent(name, durable=True)


@pytest.mark.parametrize(("stored", "declared", "attempts"), [(None, None, 10), (2, None, 2), (None, 3, 3)])
def test_the_default_attempts_give_way_to_any_other_number(client, name, caplog, stored, declared, attempts):
    if stored:
        client.setup(queues={name: {"attempts": stored}})
    job = client.agent(name).send(0)  # a producer, which must not store the default
    client.agent(name, lambda number: 1 // number, attempts=declared, backoff=0)
    with serving(client), pytest.raises(TaskFailedError) as failure:
        job.result(HANG_SECONDS)
    assert failure.value.attempts == attempts
    assert "declares" not in caplog.text


def test_a_worker_whose_key_may_not_configure_serves_an_agent_and_warns(name, caplog):
    with runstate.testing.server() as server:
        client = server.client()
        job = client.queue(name).send(3)
        key = run_sync(client._space.request("POST", "/keys", {"permissions": ["work", "read"]})).body["key"]
        worker = server.client(api_key=key)
        worker.agent(name, invert)
        with serving(worker):
            assert job.result(HANG_SECONDS) == 4
    assert caplog.text.count("has fewer than its 10 attempts") == 1


@pytest.mark.parametrize(("ttl", "longest"), [(0, "15m"), ("1d", "1d")])
def test_refuses_a_ttl_that_would_delete_a_kept_history(client, name, ttl, longest):
    client.agent(name, ttl=ttl, keep_history=longest)
    with pytest.raises(ConfigError, match="before keep_history= has passed"):
        client.agent(name, ttl=ttl, keep_history="7d")


# ---------------------------------------------------------------------- gather


@pytest.mark.parametrize(
    ("options", "length"), [({"need": "all"}, 1), ({"need": 1}, 1), ({"return_exceptions": True}, 2)]
)
def test_a_caller_can_go_on_without_a_failed_input(client, name, caplog, options, length):
    queue = client.agent(name, invert)
    with serving(client):
        results = queue.gather([3, 0], **options)
    assert (results[0], len(results)) == (4, length)
    assert "gather" not in caplog.text


def test_a_failed_sub_agent_fails_its_lead_at_once_and_a_retry_reopens_it(scene, agents):
    readers = scene.client.queue(agents.queue.name)
    agents.failing.add("buggy")
    assert "a bug" in scene.run(lambda: readers.agather(["good", "buggy"]))
    assert scene.job.status().attempt == 1
    agents.failing.clear()
    scene.job.retry()
    assert scene.finish() == ["good", "buggy"]
    assert sorted(agents.started) == ["buggy", "buggy", "good"]


def test_a_gather_that_has_omitted_a_failure_keeps_its_recorded_result(scene):
    readers = scene.client.queue(f"{scene.name} readers", invert)
    options = {"need": "all"}

    async def lead():
        return [await readers.agather([3, 0], **options), await runstate.areceive("ok")]

    scene.start(lead)
    scene.pause()
    options.clear()
    scene.job.send("ok", True)
    assert scene.finish() == [[4], True]


# ---------------------------------------------------------------------- what a lead has acted on


def failing_after_approval(scene, agents, choose):
    async def lead():
        draft = await choose(agents)
        await runstate.areceive("ok")
        scene.effects.append(draft)
        if runstate.context().attempt < 3:
            raise ConnectionError("the database is down")
        return draft

    return lead


def approve_late(scene, agents):
    with serving(scene.client):
        agents.finish("slow")
        scene.job.send("ok", True)
        return scene.job.result(HANG_SECONDS)


@pytest.mark.parametrize("is_half_full", [False, True])
@pytest.mark.parametrize("choose", [own_timeout, cancelled_caller, race])
def test_failed_attempts_after_an_approval_keep_timeouts_and_order(scene, agents, monkeypatch, choose, is_half_full):
    monkeypatch.setattr(store.Store, "is_half_full", is_half_full)
    scene.start(failing_after_approval(scene, agents, choose))
    with serving(scene.client, shutdown_timeout=0):
        wait_for(lambda: scene.job.status().state == "delayed")
    approve_late(scene, agents)
    assert scene.effects == ["fast"] * 3


def test_a_note_that_does_not_fit_fails_the_job_although_its_handler_catches_everything(scene, agents, monkeypatch):
    async def lead():
        job = await agents.queue.asend("fast")
        monkeypatch.setattr(store, "RECORDS_MAX", 2)
        try:
            return await job.aresult()
        except Exception:
            return "own draft"

    assert "history is full" in scene.run(lead)


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_half_full_history_refers_to_a_large_result(scene, memory_server, monkeypatch, is_deleted):
    async def lead():
        scene.effects.append(await writers.acall("tides"))
        return await runstate.areceive("ok")

    monkeypatch.setattr(store.Store, "is_half_full", True)
    monkeypatch.setattr(store, "BYTES_MAX", 20_000)
    writers = scene.client.queue(f"{scene.name} writers", lambda _: secrets.token_urlsafe(37_500), ttl="1h")
    scene.start(lead)
    scene.pause()
    if is_deleted:
        memory_server.advance("2d")
    scene.job.send("ok", True)
    if is_deleted:
        assert "has been deleted since" in scene.finish()
    else:
        assert scene.finish() is True
        assert scene.effects[0] == scene.effects[1]


@pytest.mark.parametrize("is_handled", [False, True])
def test_a_retry_reopens_only_the_failures_that_no_step_or_wait_has_followed(scene, agents, caplog, is_handled):
    async def lead():
        [draft] = await asyncio.gather(agents.queue("buggy"), return_exceptions=is_handled)
        await runstate.areceive("ok")
        if not scene.again:
            raise ConnectionError("the database is down")
        return draft if isinstance(draft, str) else "own draft"

    agents.failing.add("buggy")
    scene.start(lead)
    scene.job.send("ok", True)
    assert scene.finish().startswith("failed")
    assert ("retry with --from-step" in caplog.text) == is_handled
    agents.failing.clear()
    scene.again = True
    scene.job.retry()
    assert scene.finish() == ("own draft" if is_handled else "buggy")


def test_a_retry_keeps_a_handled_failure_that_a_step_had_seen_first(scene, agents):
    async def lead():
        job = await agents.queue.asend("buggy")

        @runstate.step
        async def look():
            await asyncio.gather(job.aresult(), return_exceptions=True)

        await look()
        [draft] = await asyncio.gather(job.aresult(), return_exceptions=True)
        await scene.act("show")
        if not scene.again:
            raise runstate.NonRetryableError("the database is down")
        return draft if isinstance(draft, str) else "own draft"

    agents.failing.add("buggy")
    assert "the database is down" in scene.run(lead)
    agents.failing.clear()
    scene.again = True
    scene.job.retry()
    assert scene.finish() == "own draft"


def test_a_retry_reopens_a_failure_that_was_raised_after_a_step_of_another_branch(scene, agents):
    async def lead():
        draft = asyncio.ensure_future(agents.queue("buggy"))
        await until(lambda: draft.done() or not agents.failing)  # only the first run's timing puts the step later
        await scene.act("other work")
        return [await draft, await runstate.areceive("ok")]

    agents.failing.add("buggy")
    assert "a bug" in scene.run(lead)
    agents.failing.clear()
    scene.job.retry()
    scene.pause()
    scene.job.send("ok", True)
    assert (scene.finish(), scene.effects) == (["buggy", True], ["other work"])


def test_a_step_beside_a_reopened_job_does_not_make_its_old_failure_final(scene, agents):
    async def lead():
        calls = [asyncio.create_task((await agents.queue.asend(name)).aresult()) for name in ("slow", "slow too")]
        return [await next(asyncio.as_completed(calls)), await runstate.areceive("ok")]

    agents.failing.add("slow")
    scene.start(lead)
    with serving(scene.client):
        with pytest.raises(TaskFailedError, match="a bug"):
            scene.job.result(HANG_SECONDS)
        agents.failing.clear()
        scene.job.retry()
        wait_for(lambda: agents.started.count("slow") == 2)
        agents.finish("slow too")
        wait_for(lambda: scene.job.status().state == "delayed")
        agents.released.add("slow")
        scene.job.send("ok", True)
        assert scene.job.result(HANG_SECONDS) == ["slow too", True]
