"""Model calls that a history lacks: what the first run, a check and a divergence say about them."""

import http.client
from contextlib import suppress

import httpx2
import pytest

from runstate import ConfigError, areceive, step
from runstate._core.runtime.checking import is_checking
from runstate.llm import Meter
from runstate.llm.adapters import instrument
from tests.sdk.durable.history.old_histories import OldHistory
from tests.sdk.durable.model_calls.test_first_run import warned as warned
from tests.sdk.durable.scene import STUCK, wait_for
from tests.sdk.support.workers import serving

pytestmark = pytest.mark.usefixtures("replay_clock", "short_stall")


@pytest.fixture
def meter(scene, monkeypatch):
    """A meter that the scene's client does not have."""
    monkeypatch.setattr(instrument, "_instrumented", {})
    monkeypatch.setattr(instrument, "_handed_out", set())
    scene.http = httpx2.AsyncClient(transport=httpx2.MockTransport(scene._provide))
    yield (made := Meter(scene.name, runstate=scene.client))
    made.uninstrument()


def park(scene, first_format=None):
    """Start a job that posts to another service's `/messages`, calls a model and acts on its reply."""
    chat = httpx2.AsyncClient(transport=httpx2.MockTransport(lambda _: httpx2.Response(204)))

    async def program():
        await scene.act("begin")
        await chat.post("http://chat.test/channels/17/messages", json={"content": "Working on it."})
        await scene.act(await scene.ask("draft"))
        return await areceive("ok")

    scene.start(program, **STUCK)
    if first_format is not None:
        old = OldHistory(scene, first_format)
        old.step("act", None, note="begin")
        old.store()
    scene.pause()
    scene.job.send("ok", True)


def test_a_check_refuses_a_model_call_without_a_meter_and_the_divergence_names_the_cause(scene, meter):
    park(scene)
    (problem,) = scene.client.check_replay(progress=False).unchecked
    assert ("model call to provider.test that no meter records" in problem.cause, scene.paid) == (True, [1, 0])
    assert "The history has no model call" in scene.finish()


@pytest.mark.parametrize("way", ["instrument", "hidden transport"])
def test_a_call_that_reaches_a_meter_passes_the_check_and_is_replayed(scene, meter, way):
    if way == "instrument":
        meter.instrument("http://provider.test")
    else:
        metered = meter.async_transport(httpx2.MockTransport(scene._provide))
        scene.http = httpx2.AsyncClient(transport=httpx2.MockTransport(metered.handle_async_request))
    park(scene)
    assert (scene.client.check_replay(progress=False).passed, scene.finish(), scene.paid) == (1, True, [1, 0])


def test_a_check_reports_a_job_that_was_parked_before_instrument(scene, meter):
    park(scene)
    meter.instrument("http://provider.test")
    assert (len(scene.client.check_replay(progress=False).diverged), scene.paid) == (1, [1, 0])


@pytest.mark.parametrize("then", ["returns", "step", "wait"])
def test_an_endpoint_in_a_step_is_reported_if_a_step_or_a_wait_follows(scene, meter, warned, then):
    async def agent():
        async with meter.endpoint("http://provider.test", transport=httpx2.MockTransport(scene._provide)):
            if then != "returns":
                await (scene.act("refund") if then == "step" else areceive("ok", timeout=0))

    assert scene.run(step(agent)) is None
    assert sum("does not record meter.endpoint" in text for text in warned()) == (then != "returns")


def test_a_check_refuses_a_model_call_through_another_library(scene, meter):
    async def program():
        if is_checking():
            http.client.HTTPConnection("provider.test").putrequest("POST", "/v1/chat/completions")
        await scene.act("refund")
        await areceive("ok")

    scene.start(program, **STUCK)
    scene.pause()
    (problem,) = scene.client.check_replay(progress=False).unchecked
    assert "model call to provider.test that no meter records" in problem.cause


@pytest.mark.parametrize(("first_format", "is_recorded"), [(3, False), (4, True)])
def test_a_call_to_a_further_server_is_recorded_unless_the_history_lacks_such_calls(
    scene, meter, warned, monkeypatch, first_format, is_recorded
):
    monkeypatch.setenv("ANTHROPIC_FOUNDRY_BASE_URL", "http://provider.test")
    meter.instrument()
    park(scene, first_format)
    assert [each.kind for each in scene.job.steps()].count("model") == is_recorded
    assert sum("or pass its server's URL to instrument()" in text for text in warned()) == (not is_recorded)


@pytest.mark.parametrize("work", ["no call", "a call", "a sub-agent"])
def test_a_job_that_succeeds_before_any_call_has_reached_a_meter_is_reported(scene, agents, meter, warned, work):
    async def program():
        if work == "a call":
            await scene.ask("draft")
        elif work == "a sub-agent":
            await agents.queue("researcher")

    meter.instrument("http://provider.test")
    assert scene.run(program) is None
    assert sum("no model call of this process has reached a meter" in text for text in warned()) == (work == "no call")


def test_a_failure_hook_without_a_model_call_is_not_reported(scene, meter, warned):
    async def program():
        raise ValueError("the card was declined")

    meter.instrument("http://provider.test")
    queue = scene.deploy(program, attempts=1)
    queue.on_failure(lambda failure: scene.effects.append(failure.state), undo=False)
    queue.send("ticket")
    with serving(scene.client):  # which lets the hook's job finish
        wait_for(lambda: scene.effects == ["failed"])
    assert not [text for text in warned() if "has reached a meter" in text]


def test_a_strict_refusal_fails_the_job_at_once_although_its_handler_hides_it(scene, meter):
    async def program():
        scene.effects.append("attempt")
        with suppress(ConfigError):
            await scene.ask("draft")
        return ""

    meter.instrument(strict=True)
    assert "calls to provider.test are refused under strict=True" in scene.run(program)
    assert (scene.effects, scene.paid) == (["attempt"], [0, 0])
