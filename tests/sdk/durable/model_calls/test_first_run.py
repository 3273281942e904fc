"""The first run reports what a replay would get wrong."""

import dataclasses
import json
import logging
import os
from types import SimpleNamespace

import httpx2
import pytest

import runstate
from chaos.harness.waiting import HANG_SECONDS
from runstate import ConfigError, TaskFailedError, areceive, step
from runstate._core.identity.keys import work_key
from runstate.durable.history.upcast import Origin
from runstate.limits.once.call_keys import KeyMaker
from runstate.llm.adapters.recording.recorded_form import identify
from tests.sdk.durable.scene import opening
from tests.sdk.durable.test_changed_arguments import run_twice
from tests.sdk.support.fixtures import cases
from tests.sdk.support.workers import serving


@pytest.fixture
def warned(caplog, monkeypatch):
    monkeypatch.setattr("runstate._core.runtime.reporting._reported", set())
    monkeypatch.setattr("runstate.durable.warnings._declared", set())
    return lambda: [each.message for each in caplog.records if each.levelno >= logging.WARNING]


def replying(message):
    def respond(request):
        choices = [{"message": message if b'"tools"' in request.content else {"content": "Done."}}]
        return httpx2.Response(200, json={"choices": choices, "usage": {"prompt_tokens": 5, "completion_tokens": 5}})

    return respond


def metered(scene, respond):
    meter = runstate.llm.Meter(f"{scene.name}-other", runstate=scene.client)
    return meter.async_client(transport=httpx2.MockTransport(respond), base_url="http://provider.test/v1")


@pytest.mark.parametrize("case", cases("first-run", "tools"), ids=lambda case: case["name"])
def test_a_tool_that_is_no_step_is_reported_once(scene, warned, case):
    given = case.get("arguments", "{}")
    calls = [{"id": name, "type": "function", "function": {"name": name, "arguments": given}} for name in case["calls"]]
    reply = {"role": "assistant", "tool_calls": calls}
    http = metered(scene, replying(reply))
    tools = [{"type": "function", "function": {"name": name}} for name in case.get("offered", case["calls"])]
    actions = {
        "step": lambda name: step(scene._act, name=name)("note"),
        "once": lambda name: scene.client.once(scene._act, name=name)("note"),
        "model": scene.ask,
    }
    step(print, name="declared_but_denied")

    async def program():
        for ticket in ("one", "two"):
            messages = opening("support", ticket)
            await http.post("/chat/completions", json={"messages": messages, "tools": tools})
            for kind, name in case.get("between", ()):
                await actions[kind](name)
            messages += [reply, {"role": "tool", "content": "done"}, *case.get("then", ())]
            await http.post("/chat/completions", json={"messages": messages})

    assert scene.run(program, repeatable_tools=case.get("repeatable", ())) is None
    assert [text.split(": ")[1].split(" is not a step")[0] for text in warned()] == case["reported"]


@pytest.mark.parametrize("case", cases("first-run", "requests"), ids=lambda case: case["name"])
def test_a_request_returns_the_results_of_the_calls_at_its_end(case):
    assert identify(case["api"], "/", case["body"]).returns(["create_issue"]) == case["returns"]


def test_a_tool_beside_a_wait_is_reported_when_its_result_is_sent(scene, warned):
    async def program():
        messages = opening("draft", "ticket")
        call = {"id": "1", "function": {"name": "create_issue", "arguments": "{}"}}
        http = metered(scene, replying({"tool_calls": [call]}))
        await http.post("/chat/completions", json={"messages": messages, "tools": [call]})
        await areceive("ok")
        messages += [{"role": "assistant", "tool_calls": [call]}]
        await http.post("/chat/completions", json={"messages": messages, "tools": [call]})

    scene.restart(program, approve=True)
    (text,) = warned()
    assert text.startswith(f"job {scene.job.id}: tool 'create_issue' is not a step")
    assert "repeatable_tools=" in text


async def use_tool(scene, *effects):
    """Run an agent that calls its tool once for each effect. That is a function, or None if it was rejected."""
    call = {"id": "1", "function": {"name": "send_email", "arguments": "{}"}}
    http = metered(scene, replying({"tool_calls": [call]}))
    messages = opening("support", "ticket")
    for effect in effects:
        await http.post("/chat/completions", json={"messages": messages, "tools": [call]})
        if effect is not None:
            await effect("email")
        messages += [{"role": "assistant", "tool_calls": [call]}, {"role": "tool", "content": "done"}]
    await http.post("/chat/completions", json={"messages": messages})


@pytest.mark.parametrize("wrap", [lambda function: function, step], ids=["handler", "unfinished step"])
def test_a_tool_that_is_no_step_fails_a_job_that_would_wait(scene, warned, wrap):
    async def program():
        await use_tool(scene, scene._act)
        await areceive("ok")

    assert "tool 'send_email' is not a step" in scene.run(wrap(program))
    assert (scene.job.status().attempt, scene.effects) == (1, ["email"])


def test_a_tool_that_is_no_step_fails_a_checked_job_before_it_runs_again(scene, warned):
    scene.start(lambda: use_tool(scene, scene._act))
    with serving(scene.client, check_replay=True), pytest.raises(TaskFailedError, match="'send_email' is not a step"):
        scene.job.result(HANG_SECONDS)
    assert (scene.job.status().attempt, scene.effects) == (1, ["email"])


@pytest.mark.parametrize("how", ["finished step", "rejected call", "rejected call of a waiting tool", "earlier format"])
def test_a_job_may_wait_after_a_tool_without_a_record(scene, warned, monkeypatch, how):
    monkeypatch.setattr(Origin, "may_repeat_tools", how == "earlier format")

    async def wait(_=None):
        await areceive("ok")

    async def agent():
        await use_tool(scene, scene._act)

    async def program():
        if how == "rejected call of a waiting tool":
            return await use_tool(scene, None, step(wait))
        if how == "rejected call":
            await use_tool(scene, None, scene.act)
        else:
            await (step(agent) if how == "finished step" else agent)()
        return await wait()

    assert scene.restart(program, approve=True) is None


def test_repeatable_tools_is_a_list_on_a_durable_queue(client):
    with pytest.raises(ConfigError, match="repeatable_tools: has no effect without durable=True"):
        client.queue("tickets", print, repeatable_tools=["search"])
    with pytest.raises(ConfigError, match="repeatable_tools: must be a list of names"):
        client.queue("tickets", print, durable=True, repeatable_tools="search")


def framework_context(package, name, **attributes):
    return type(name, (SimpleNamespace,), {"__module__": package})(**attributes)


class Plain:
    seat = None


def strands_context(state, invocation_state):
    agent = SimpleNamespace(state=SimpleNamespace(get=lambda: state))
    return framework_context("strands", "ToolContext", agent=agent, invocation_state=invocation_state)


def langchain_config(configurable):
    return {"callbacks": Plain(), "configurable": configurable, "recursion_limit": 25}


# The contexts that only `step` leaves out, each around the program's data.
STEP_CONTEXTS = {
    "ToolContext.agent.state": lambda data: strands_context(data, {}),
    "ToolContext.invocation_state": lambda data: strands_context({}, data),
    "RunContext.session_state": lambda data: framework_context("agno", "RunContext", session_state=data),
    "RunContext.dependencies": lambda data: framework_context("agno", "RunContext", dependencies=data),
    "FunctionInvocationContext.session.state": lambda data: framework_context(
        "agent_framework", "FunctionInvocationContext", session=SimpleNamespace(state=data)
    ),
    "FunctionInvocationContext.kwargs": lambda data: framework_context(
        "agent_framework", "FunctionInvocationContext", session=None, kwargs=data
    ),
    "State.data": lambda data: framework_context("haystack", "State", data=data),
    "RunnableConfig": langchain_config,
}


@pytest.mark.parametrize("part", STEP_CONTEXTS)
def test_a_replay_restores_a_write_to_each_context(scene, warned, part):
    @step(ignore="data")
    async def reserve(ctx, data):
        scene.effects.append("reserve")
        data["cart"].append("book")

    async def program():
        data = {"cart": []}
        await reserve(STEP_CONTEXTS[part](data), data)
        return data["cart"]

    assert (run_twice(scene, program), scene.effects, warned()) == ((None, [["book"]] * 2), ["reserve"], [])


@pytest.mark.parametrize("part", STEP_CONTEXTS)
def test_once_refuses_a_context_that_only_step_leaves_out(client, name, part):
    with pytest.raises(ConfigError, match="cannot compute a key") as refusal:
        client.once(lambda ctx: "private", name=name)(STEP_CONTEXTS[part]({"tenant": "acme"}))
    assert "replay" not in str(refusal.value)


@pytest.mark.parametrize(
    ("context_of", "name"),
    [(langchain_config, "__pregel_scratchpad"), (lambda data: strands_context({}, data), "event_loop_cycle_id")],
    ids=["LangGraph", "Strands"],
)
def test_a_replay_leaves_the_values_of_a_framework_alone(scene, context_of, name):
    @step(ignore="data")
    async def delegate(ctx, data):
        data[name] = 1

    async def program():
        await delegate(context_of(data := {}), data)
        return data

    assert run_twice(scene, program) == (None, [{name: 1}, {}])


def test_a_context_that_is_plain_data_keeps_its_place_in_the_key_of_a_step():
    kind = dataclasses.make_dataclass("RunContext", ["run_id", "session_id"])
    kind.__module__ = "agno"
    context = kind("run-1", "chat-7")
    identity, _ = KeyMaker(lambda ctx: None, "tool", None, verb="step").identity((context,), {})
    assert identity == work_key("tool", [{"ctx": {"run_id": "run-1", "session_id": "chat-7"}}])


def test_the_advice_to_ignore_an_argument_says_what_a_replay_loses(scene):
    result = scene.run(lambda: scene.act(Plain()))
    assert 'ignore=["db"]. A replay skips the step, and with it any change to an argument that the key leaves' in result


@pytest.mark.parametrize("case", cases("first-run", "unrecorded"), ids=lambda case: " ".join(case["request"]))
def test_an_unrecorded_request_with_an_effect_is_reported_unless_it_is_in_a_step(scene, warned, case):
    http = metered(scene, lambda _: httpx2.Response(200, json={}))

    async def send():
        await http.request(*case["request"], json={})

    async def program():
        await step(send)()
        assert not any("does not record" in text for text in warned())
        await send()
        await send()

    assert scene.run(program) is None
    found = [text.split("does not record ")[1].split(",")[0] for text in warned() if "does not record" in text]
    assert found == [case["reported"]] * bool(case["reported"])


def embedder(scene, paid):
    def respond(request):
        paid.append(json.loads(request.content)["input"])
        return httpx2.Response(200, json={"data": [{"embedding": [len(paid)]}], "usage": {"prompt_tokens": 1}})

    async def embed(text):
        return (await http.post("/embeddings", json={"model": "small", "input": text})).json()["data"][0]["embedding"]

    http = metered(scene, respond)
    return embed


def test_embeddings_are_recorded_only_outside_steps(scene, warned):
    embed = embedder(scene, paid := [])

    async def program():
        return [await step(embed)("passage"), await embed("question"), await areceive("ok")]

    assert scene.restart(program, approve=True) == [[1], [2], True]
    assert [(each.kind, each.parent) for each in scene.job.steps()] == [("step", None), ("model", None), ("wait", None)]
    assert (paid, warned()) == (["passage", "question"], [])


@pytest.mark.parametrize(
    ("target", "value", "calls"),
    [
        (None, None, 2),
        ("runstate.llm.adapters.exchanges.is_step_embedding", lambda *_: False, 2),
        ("runstate.durable.history.facts.STEP_BYTES_MAX", 100, 3),
        ("runstate.durable.history.store.Store.is_half_full", True, 4),
    ],
    ids=["today", "as by 0.2.0", "beyond the limit", "half full"],
)
def test_embeddings_in_an_unfinished_step_are_replayed_or_else_reported(
    scene, warned, monkeypatch, target, value, calls
):
    embed = embedder(scene, paid := [])

    @step
    async def answer():
        vectors = [await embed("question"), await embed("question")]
        await scene.ask("draft")
        await areceive("ok")
        return vectors

    scene.start(answer)
    with monkeypatch.context() as patch:
        if target:
            patch.setattr(target, value)
        scene.pause()
    assert scene.client.check_replay().ok == (calls == 2)
    scene.job.send("ok", True)
    assert scene.finish() == {2: [[1], [2]], 3: [[1], [3]], 4: [[3], [4]]}[calls]
    assert len(paid) == calls
    assert ["pays again for embeddings" in text for text in warned()] == [True] * (calls > 2)


def test_a_finished_step_frees_the_room_of_its_embeddings(scene, monkeypatch):
    monkeypatch.setattr("runstate.durable.history.store.BYTES_MAX", 100_000)
    http = metered(scene, lambda _: httpx2.Response(200, json={"data": os.urandom(15_000).hex()}))

    @step
    async def index(page):
        await scene.act((await http.post("/embeddings", json={"model": "small", "input": "text"})).text[:30])
        return page == 5 and await areceive("ok")

    async def program():
        return [await index(page) for page in range(6)][-1]

    assert scene.restart(program, approve=True) is True
