"""Replay an exported job without a cluster."""

import asyncio
import json
import os
from contextlib import suppress

import httpx2
import pytest

import runstate
from runstate import ConfigError, DivergedError, NonRetryableError, step
from runstate.testing import areplay, replay
from tests.sdk.durable.scene import Scene, define, opening

LARGE = "Grüße 😀 " * 10_000
KEPT = {"agent": True, "keep_history": "7d"}


@pytest.fixture
def scene(memory_server, name, tmp_path):
    return Scene(memory_server.client(payload_store=tmp_path / "store"), name)


@pytest.fixture
def export(scene, tmp_path):
    def run(queue, input="ticket"):
        scene.job = queue.send(input)
        scene.finish()
        scene.job.export(path := tmp_path / "job.json")
        return path

    return run


def reasons(replayed):
    return [each.reason for each in replayed.missing]


def test_replay_needs_no_settings_and_returns_what_the_provider_was_sent(scene, export, monkeypatch, tmp_path):
    sent = []

    def provide(request):
        sent.append(json.loads(request.content))
        message = {"role": "assistant", "content": f"reply {len(sent)}"}
        return httpx2.Response(200, json={"choices": [{"message": message}], "usage": {"prompt_tokens": 5}})

    def deploy(client):
        http = runstate.llm.Meter(scene.name, rpm=1_000, runstate=client).client(
            transport=httpx2.MockTransport(provide)
        )
        writer = define(client, f"{scene.name} writer", lambda text: f"{text} written", agent=True)
        look_up = client.once(lambda: scene.effects.append("look up") or f"found {LARGE}", name="look_up")
        publish = client.once(lambda text: scene.effects.append("publish") or text, name="publish")
        load = step(lambda: scene.effects.append("load") or LARGE, name="load")

        def ask(text):
            body = {"model": "gpt-4o", "messages": opening("Be brief.", text)}
            return http.post("http://provider.test/v1/chat/completions", json=body).json()["choices"][0]["message"]

        def handle(ticket):
            facts = [look_up()[:5], load()[:5], writer(ticket)[-7:], writer.gather(["a", LARGE])[1][-7:]]
            (job := writer.send("b")).result()
            facts.append(job.status().state)
            client.emit("loaded")
            return [publish(ask(ask(f"{ticket[:5]} {facts}")["content"])["content"]), runstate.context().job_id]

        return define(client, scene.name, handle, **KEPT)

    path = export(deploy(scene.client), LARGE)
    for name in [name for name in os.environ if name.startswith("RUNSTATE_")]:
        monkeypatch.delenv(name)
    monkeypatch.chdir(tmp_path)
    replayed = replay(deploy(runstate.Runstate()), path)
    assert (replayed.result, replayed.error, replayed.missing) == (["reply 2", scene.job.id], None, [])
    assert [each.body for each in replayed.requests] == sent
    assert [each.step for each in replayed.requests] == [each.number for each in scene.job.steps()][-2:]
    assert (len(sent), scene.effects) == (2, ["look up", "load", "publish"])


def test_fork_of_a_customer_is_replayed_with_its_answers_messages_and_sleeps(scene, tmp_path):
    async def program():
        facts = [await runstate.areceive("order"), await runstate.aask("Refund?"), runstate.context().run.key]
        await scene.client.asleep("cool off", 0)
        return await scene.ask(await scene.ask("draft", str(facts)))

    with runstate.use(scene.client.child(key="acme")):
        agent = scene.start(program, **KEPT)
    scene.job.send("order", LARGE)
    scene.pause()
    scene.job.questions()[0].answer(True)
    scene.finish()
    scene.job = scene.job.fork(from_step=scene.job.steps()[-1].number, keep_answers=True)
    result = scene.finish()
    scene.job.export(path := tmp_path / "job.json")
    replayed = replay(agent, path)
    assert (replayed.result, result, replayed.missing) == ("draft-1-3", "draft-1-3", [])
    assert replayed.requests[0].body["messages"] == opening("draft", str([LARGE, True, "acme"]))


@pytest.mark.usefixtures("short_stall")
def test_edited_prompt_fails_with_the_new_text_and_is_never_shown_as_sent(scene, export):
    prompts = {"system": "draft briefly", "user": "the ticket"}

    async def program():
        await scene.ask("plan", "first")
        await scene.act("check")
        return await scene.ask(**prompts)

    agent = scene.deploy(program, **KEPT)
    path = export(agent)
    prompts["system"] = "draft at length"
    with pytest.raises(DivergedError, match=r"(?s)\(record 4\) has the same messages.*draft at length") as raised:
        replay(agent, path)
    assert "the ticket" not in str(raised.value)

    allowed = asyncio.run(areplay(agent, path, strict=False))
    assert (allowed.result, [each.step for each in allowed.requests], reasons(allowed)) == ("draft-2", [1], ["changed"])
    assert allowed.missing[0].unverified_body["messages"] == opening(**prompts)

    prompts["user"] = "another ticket"
    with pytest.raises(DivergedError, match=r"(?s)\(record 4\).*differs in: message 1 \(user\).*another ticket"):
        replay(agent, path, strict=False)
    assert (scene.paid, scene.effects) == ([2, 0], ["check"])


def test_calls_that_a_replay_cannot_prove_are_missing(scene, export):
    def refuse(request):
        raise httpx2.ConnectError("no route")

    broken = runstate.llm.Meter(scene.name, rpm=100_000, runstate=scene.client).async_client(
        transport=httpx2.MockTransport(refuse)
    )

    @step
    async def research():
        scene.effects.append("research")
        return await scene.ask("research")

    async def program():
        with suppress(httpx2.ConnectError):
            await broken.post("http://provider.test/v1/chat/completions", json={"model": "gpt-4o", "messages": []})
        await research()
        reply = await scene.ask("draft")
        if scene.first_time("parse"):
            raise ValueError(reply)
        return reply

    agent = scene.deploy(program, **KEPT)
    replayed = replay(agent, export(agent))
    assert (replayed.result, len(replayed.requests)) == ("draft-3", 1)
    assert (reasons(replayed), scene.effects) == (["unanswered", "in_step", "discarded"], ["research"])


@pytest.mark.usefixtures("short_stall")
def test_failed_job_is_replayed_up_to_its_last_record(scene, export):
    first = ["plan"]

    async def program():
        await scene.ask(first[0], first[0])
        await scene.act("check")
        raise ValueError(await scene.ask("draft"))

    agent = scene.deploy(program, **KEPT, attempts=1)
    replayed = replay(agent, path := export(agent))
    assert (replayed.result, len(replayed.requests), reasons(replayed)) == (None, 1, ["discarded", "unrecorded"])
    assert "which has no record" in replayed.error
    first[0] = "think"
    with pytest.raises(DivergedError, match="think"):
        replay(agent, path)


def test_unfinished_step_of_a_failed_job_does_not_run(scene, export):
    @step
    async def notify():
        await scene.act("inner")
        scene.effects.append("email")
        raise ValueError("bounced")

    agent = scene.deploy(notify, **KEPT, attempts=1)
    assert "step 'notify'" in replay(agent, export(agent)).error
    assert scene.effects == ["inner", "email"]


def test_new_error_new_read_and_wrong_file_are_refused(scene, export):
    path = export(scene.deploy(lambda: scene.act("check"), **KEPT))

    async def fail():
        raise NonRetryableError(await scene.act("check"))

    async def read():
        await scene.act("check")
        await asyncio.to_thread(scene.client.once(lambda: scene.effects.append("new"), name="new"))

    with pytest.raises(DivergedError, match="raises NonRetryableError") as raised:
        replay(scene.deploy(fail), path)
    assert isinstance(raised.value.__cause__, NonRetryableError)
    with pytest.raises(DivergedError, match="reads /once from the cluster"):
        replay(scene.deploy(read), path)
    with pytest.raises(ConfigError, match="not of 'other'"):
        replay(scene.client.agent("other", lambda _: None), path)
    with pytest.raises(ConfigError, match="needs an agent"):
        replay(fail, path)
    assert scene.effects == ["check"]
