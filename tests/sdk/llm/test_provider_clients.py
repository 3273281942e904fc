"""The real openai and anthropic clients, against the loopback provider."""

import asyncio
import os
import pickle  # noqa: TID251  users hand meters and errors to other processes
import re
import socket
import subprocess
import sys
from operator import attrgetter

import pytest

import runstate
from chaos.harness.waiting import HANG_SECONDS
from tests.quiet import MOCK_HOST

pytestmark = pytest.mark.slow

MESSAGES = [{"role": "user", "content": "Name a river."}]
CALLS = {
    "chat.completions": {"model": "gpt-4o-mini", "messages": MESSAGES, "max_completion_tokens": 200},
    "responses": {"model": "gpt-5-mini", "input": "Name a river."},
    "embeddings": {"model": "text-embedding-3-small", "input": ["Nile", "Rhine"]},
    "messages": {"model": "claude-sonnet-4-5", "messages": MESSAGES, "max_tokens": 200},
}
both = pytest.mark.parametrize("sync", [True, False], ids=["sync", "async"])
both_providers = pytest.mark.parametrize("api", ["chat.completions", "messages"])

INSTRUMENTED_AGENT = """\
from threading import Thread

import runstate
from openai import OpenAI

meter = runstate.llm.Meter("openai", rpm=500, tpm=200_000, budget="5")
meter.instrument()
client = OpenAI()


@runstate.agent("answers")
def answer(question: str) -> str:
    return client.responses.create(model="gpt-4o-mini", input=question, max_output_tokens=200).output_text


Thread(target=runstate.serve).start()
print(answer("Name a river."))
runstate.finish()
"""

LEFT_OPEN = """\
import openai, runstate
client = openai.OpenAI(http_client=runstate.llm.Meter("llm", budget=5, provider="openai").client())
stream = client.chat.completions.create(model="gpt-4o", messages=[], stream=True)
next(stream)
"""


def connect(api, provider, http_client, *, sync):
    import anthropic
    import openai

    if api == "messages":
        kind, url = anthropic.Anthropic if sync else anthropic.AsyncAnthropic, provider.url
    else:
        kind, url = openai.OpenAI if sync else openai.AsyncOpenAI, provider.url + "/v1"
    return kind(base_url=url, api_key="test", http_client=http_client, timeout=HANG_SECONDS)


def create(api, provider, meter, *, sync, **fields):
    """Return the response, or the list of a stream's events."""
    arguments = {**CALLS[api], **fields}

    async def call():
        async with connect(api, provider, meter.async_client(verify=False), sync=False) as client:
            result = await attrgetter(api)(client).create(**arguments)
            return [event async for event in result] if fields.get("stream") else result

    if not sync:
        return asyncio.run(call())
    with connect(api, provider, meter.client(verify=False), sync=True) as client:
        result = attrgetter(api)(client).create(**arguments)
        return list(result) if fields.get("stream") else result


@both
@pytest.mark.parametrize("api", CALLS)
def test_the_charge_equals_the_bill(cluster, provider, api, sync):
    meter = cluster.meter(rpm=500, tpm=200_000)
    if api != "embeddings":
        provider.configure(input_tokens=3001, cached_tokens=1024, cache_write_tokens=77 * (api == "messages"))
        assert create(api, provider, meter, sync=sync, stream=True)
    assert create(api, provider, meter, sync=sync).usage
    assert cluster.money() == (provider.bill, 0)
    assert provider.bill > 0


def test_a_chat_stream_shows_its_usage_chunk_only_on_request(cluster, provider):
    chunks = create("chat.completions", provider, cluster.meter(), sync=True, stream=True)
    assert all(chunk.choices for chunk in chunks)
    options = {"stream_options": {"include_usage": True}}
    assert create("chat.completions", provider, cluster.meter(), sync=True, stream=True, **options)[-1].usage


@both_providers
def test_each_retry_is_metered(cluster, provider, api):
    provider.enqueue(status=429, retry_after="0.01")
    provider.enqueue(status=500, retry_after="0.01")
    create(api, provider, cluster.meter(rpm=3), sync=False)
    assert (cluster.quota("rpm")["remaining"], cluster.money()) == (0, (provider.bill, 0))


@both
@both_providers
@pytest.mark.parametrize("cause", ["budget", "timeout", "stopped", "model", "unreachable"])
def test_meter_error_reaches_the_caller_without_a_retry(cluster, provider, api, cause, sync):
    attempts, fields = [], {}
    options = {"estimate": lambda body: attempts.append(body) or (1, 1), "rpm": 1, "timeout": 0}
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        if cause == "budget":
            expected = runstate.BudgetExceededError
            options["prices"] = {CALLS[api]["model"]: {"input": 1, "output": 100_000}}
        elif cause == "timeout":
            expected = runstate.TimeoutError
            with cluster.meter(rpm=1).call("gpt-4o", input_tokens=1):
                pass
        elif cause == "stopped":
            expected = runstate.StoppedError
            cluster.rs.run_id()
            cluster.server.client().stop()
        elif cause == "model":
            expected, fields = runstate.ConfigError, {"model": "local-model"}
        else:
            expected, url = runstate.UnavailableError, f"http://127.0.0.1:{unused.getsockname()[1]}"
            options["runstate"] = cluster.server.client(endpoints=url, timeout=0.2, retries=0)
        with pytest.raises(expected) as refusal:
            create(api, provider, cluster.meter(**options), sync=sync, **fields)
    assert (len(attempts), len(provider.requests)) == (1, 0)
    copy = pickle.loads(pickle.dumps(refusal.value))
    assert isinstance(copy, expected)
    assert (copy.code, str(copy)) == (refusal.value.code, str(refusal.value))


@both_providers
def test_break_settles_an_async_stream(cluster, provider, api):
    provider.configure(chunk_delay_seconds=0.01)

    async def main():
        async with connect(api, provider, cluster.meter().async_client(verify=False), sync=False) as client:
            async for _ in await attrgetter(api)(client).create(**CALLS[api], stream=True):
                break
            return await asyncio.to_thread(cluster.settled)

    assert asyncio.run(main()) >= provider.bill > 0


def test_break_at_the_finish_reason_is_charged_the_usage(cluster, provider):
    provider.configure(chunk_delay_seconds=0.01)
    with connect("chat.completions", provider, cluster.meter().client(verify=False), sync=True) as client:
        stream = client.chat.completions.create(**CALLS["chat.completions"], stream=True)
        for chunk in stream:
            if chunk.choices[0].finish_reason:
                break
        assert cluster.money() == (provider.bill, 0)
        stream.close()


def test_a_transport_of_the_older_httpx_is_metered(cluster, provider):
    httpx = pytest.importorskip("httpx")
    http_client = httpx.Client(transport=cluster.meter().transport(httpx.HTTPTransport()))
    with connect("chat.completions", provider, http_client, sync=True) as client:
        assert list(client.chat.completions.create(**CALLS["chat.completions"], stream=True))
    assert cluster.money() == (provider.bill, 0)


def run_program(program, provider):
    environ = {**os.environ, "OPENAI_BASE_URL": provider.url + "/v1", "OPENAI_API_KEY": "test"}
    done = subprocess.run(
        [sys.executable, "-c", program], env=environ, capture_output=True, text=True, timeout=HANG_SECONDS
    )
    assert done.returncode == 0, done.stderr
    return done.stdout, done.stderr


def test_an_instrumented_agent_is_charged_its_bill(cluster, provider):
    provider.configure(text="The Nile.")
    printed, warned = run_program(INSTRUMENTED_AGENT, provider)
    assert printed == "The Nile.\n"
    assert re.fullmatch(f"runstate: {MOCK_HOST}.*\n", warned)
    assert cluster.money("openai") == (provider.bill, 0)


def test_a_process_exits_with_a_stream_left_open_and_is_charged(cluster, provider):
    provider.configure(chunk_delay_seconds=0.05, output_tokens=4000, tokens_per_chunk=1)  # outlasts HANG_SECONDS
    assert run_program(LEFT_OPEN, provider) == ("", "")
    cluster.server.advance(60)
    assert cluster.settled() > 0.00512  # the input, and at least a typical output
