"""Run the recipes for provider clients in `ops/docs/reference/llm.md` with the real packages."""

import io
import json
import os
import socket
import subprocess
import sys
from contextlib import contextmanager
from decimal import Decimal

import pytest

import runstate
from chaos.harness.waiting import HANG_SECONDS
from tests.frameworks import clouds
from tests.frameworks.clouds import TEXT
from tests.frameworks.test_recipes import spend_the_rest, status
from tests.sdk.support.workers import serving

CLAUDE = "claude-haiku-4-5"
BEDROCK_CLAUDE = f"global.anthropic.{CLAUDE}-20251001-v1:0"
CLAUDE_COST = "0.0015"
MESSAGES = [{"role": "user", "content": "Name a river."}]
CONVERSE = {"modelId": BEDROCK_CLAUDE, "messages": [{"role": "user", "content": [{"text": "Name a river."}]}]}


@pytest.fixture(autouse=True)
def cloud(provider, monkeypatch, tmp_path):
    """The packages get dummy credentials and loopback URLs, and neither download anything nor ask for metadata."""
    for name in [*os.environ]:
        if name.startswith(("AWS_", "GOOGLE_", "GEMINI_", "LITELLM_", "CLOUD_ML_")):
            monkeypatch.delenv(name)
    with clouds.serve() as made:
        urls = ("GOOGLE_GEMINI", "GOOGLE_VERTEX", "ANTHROPIC_BEDROCK", "ANTHROPIC_VERTEX")
        keys = ("GEMINI_API_KEY", "GROQ_API_KEY", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
        local = ("MODEL_COST_MAP", "ANTHROPIC_BETA_HEADERS", "BLOG_POSTS", "AUTOROUTER_PRESETS", "POLICY_TEMPLATES")
        environ = {
            **{f"{name}_BASE_URL": made.url for name in urls},
            **dict.fromkeys(keys, "test"),
            **{f"LITELLM_LOCAL_{name}": "True" for name in local},
            "LITELLM_MODE": "PRODUCTION",  # reads no .env file
            "HF_HUB_OFFLINE": "1",
            "HF_HUB_DISABLE_TELEMETRY": "1",
            "AWS_ENDPOINT_URL": made.url,
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_CONFIG_FILE": str(tmp_path / "none"),
            "AWS_SHARED_CREDENTIALS_FILE": str(tmp_path / "none"),
            "NO_GCE_CHECK": "true",
            "CLOUD_ML_REGION": "us-east5",
            "ANTHROPIC_VERTEX_PROJECT_ID": "test",
        }
        for name, value in environ.items():
            monkeypatch.setenv(name, value)
        yield made


@pytest.fixture
def google_credentials(cloud, monkeypatch):
    """A token that never expires, in place of the default credentials."""
    import google.auth
    from google.oauth2.credentials import Credentials

    credentials = Credentials("test")
    monkeypatch.setattr(credentials, "refresh", lambda _: None)
    monkeypatch.setattr(google.auth, "default", lambda **_: (credentials, "test"))
    return credentials


@contextmanager
def charged(recipe, dollars):
    try:
        before = Decimal(status(recipe.meter.name)["spent"])
    except runstate.NotFoundError:
        before = 0
    yield
    after = status(recipe.meter.name)
    assert (Decimal(after["spent"]) - before, Decimal(after["reserved"])) == (Decimal(dollars), 0)


def assert_refused(recipe, cloud, *calls):
    spend_the_rest(recipe.meter.name)
    cloud.paths.clear()
    for call in calls:
        with pytest.raises(runstate.BudgetExceededError):
            call()
    assert not cloud.paths


def test_google_genai_is_metered_on_both_apis(load, cloud, loop, google_credentials):
    recipe, request = load("Gemini"), {"model": "gemini-2.0-flash", "contents": "Name a river."}
    where = {"project": "test", "location": "us-east5", "credentials": google_credentials}
    vertex = recipe.genai.Client(http_options=recipe.options, vertexai=True, **where)

    async def streamed(models):
        return "".join([chunk.text async for chunk in await models.generate_content_stream(**request)])

    for client in (recipe.client, vertex):
        with charged(recipe, 4 * Decimal("0.00014")):
            assert client.models.generate_content(**request).text == TEXT
            assert "".join(chunk.text for chunk in client.models.generate_content_stream(**request)) == TEXT
            assert loop.run_until_complete(client.aio.models.generate_content(**request)).text == TEXT
            assert loop.run_until_complete(streamed(client.aio.models)) == TEXT
        with charged(recipe, "0.00015"):
            client.models.embed_content(model="gemini-embedding-001", contents="Nile")
    assert ["/projects/test/" in path for path in cloud.paths] == [False] * 5 + [True] * 5
    assert_refused(recipe, cloud, lambda: vertex.models.generate_content(**request))


def test_google_genais_interactions_are_metered_on_both_apis(load, cloud, loop, google_credentials):
    recipe, request = load("Gemini"), {"model": "gemini-2.0-flash", "input": "Name a river."}
    where = {"project": "test", "location": "global", "credentials": google_credentials}
    vertex = recipe.genai.Client(http_options=recipe.options, vertexai=True, **where)

    def text_of(events):
        return "".join(event.delta.text for event in events if event.event_type == "step.delta")

    async def streamed(interactions):
        return text_of([event async for event in await interactions.create(**request, stream=True)])

    for client in (recipe.client, vertex):
        with charged(recipe, 4 * Decimal("0.00014")):
            assert client.interactions.create(**request).output_text == TEXT
            assert text_of(client.interactions.create(**request, stream=True)) == TEXT
            assert loop.run_until_complete(client.aio.interactions.create(**request)).output_text == TEXT
            assert loop.run_until_complete(streamed(client.aio.interactions)) == TEXT
    assert_refused(
        recipe,
        cloud,
        lambda: recipe.client.interactions.create(**request),
        lambda: loop.run_until_complete(streamed(vertex.aio.interactions)),
    )


def test_anthropics_clients_are_metered_on_both_clouds(load, cloud, loop, google_credentials, warns):
    import anthropic

    warns.append("'region=us-east5' .* has no known price")
    recipe = load("Claude on Bedrock and Vertex")

    async def streamed(kind, request):
        async with kind(http_client=recipe.meter.async_client()).messages.stream(**request) as stream:
            return await stream.get_final_text()

    for client, kind, model in (
        (recipe.bedrock, anthropic.AsyncAnthropicBedrock, BEDROCK_CLAUDE),
        (recipe.vertex, anthropic.AsyncAnthropicVertex, f"{CLAUDE}@20251001"),
    ):
        request = {"model": model, "messages": MESSAGES, "max_tokens": 200}
        with charged(recipe, 3 * Decimal(CLAUDE_COST)):
            assert client.messages.create(**request).content[0].text == TEXT
            with client.messages.stream(**request) as stream:
                assert stream.get_final_text() == TEXT
            assert loop.run_until_complete(streamed(kind, request)) == TEXT
    assert_refused(recipe, cloud, lambda: recipe.vertex.messages.create(**request))


@pytest.fixture
def boto(load):
    recipe = load("boto3")
    yield recipe
    recipe.client.close()


def test_boto3_is_metered_once_however_often_it_is_attached(boto, cloud):
    client = boto.meter.attach(boto.client)
    body = json.dumps({"anthropic_version": "bedrock-2023-05-31", "messages": MESSAGES, "max_tokens": 200})
    with charged(boto, 4 * Decimal(CLAUDE_COST)):
        assert client.converse(**CONVERSE)["output"]["message"]["content"] == [{"text": TEXT}]
        kinds = [next(iter(event)) for event in client.converse_stream(**CONVERSE)["stream"]]
        assert kinds == ["messageStart", "contentBlockDelta", "messageStop", "metadata"]
        assert TEXT.encode() in client.invoke_model(modelId=BEDROCK_CLAUDE, body=body)["body"].read()
        events = client.invoke_model_with_response_stream(modelId=BEDROCK_CLAUDE, body=body)["body"]
        assert TEXT.encode() in b"".join(event["chunk"]["bytes"] for event in events)
    with charged(boto, CLAUDE_COST):
        next(event for event in client.converse_stream(**CONVERSE)["stream"] if "messageStop" in event)
    with pytest.raises(runstate.ConfigError, match="bedrock-runtime"):
        boto.meter.attach(boto.boto3)
    assert_refused(boto, cloud, lambda: client.converse(**CONVERSE), lambda: client.converse_stream(**CONVERSE))


def test_boto3_charges_failures_as_the_transports_do(boto, cloud):
    from botocore.exceptions import ClientError, EventStreamError

    client, reserved = boto.client, []
    cloud.queued += [
        (400, {"x-amzn-errortype": "ValidationException"}, clouds.plain({})),
        (200, {}, clouds.binary([("validationException", {"message": "too long"})])),
    ]
    with charged(boto, 0):
        with pytest.raises(ClientError):
            client.converse(**CONVERSE)
        with pytest.raises(EventStreamError):
            list(client.converse_stream(**CONVERSE)["stream"])

    def fail_to_sign(**_):
        reserved.append(Decimal(status("bedrock")["reserved"]))
        raise KeyError

    client.meta.events.register("before-sign", fail_to_sign)
    with charged(boto, 0), pytest.raises(KeyError):
        client.converse(**CONVERSE)
    client.meta.events.unregister("before-sign", fail_to_sign)
    assert reserved[0] > 0  # so the wait precedes the signature


def test_boto3_charges_a_closed_stream_an_estimate(boto, cloud):
    prices = {BEDROCK_CLAUDE: {"input": 0, "output": 1000, "max_output_tokens": 4096}}
    meter = runstate.llm.Meter("stopped", budget=5, prices=prices)
    client = meter.attach(boto.boto3.client("bedrock-runtime"))
    client.converse_stream(**CONVERSE)["stream"].close()
    assert Decimal(status("stopped")["spent"]) == Decimal("0.512")  # the reservation is 4.096
    client.close()


def test_boto3_pauses_after_throttling(boto, cloud):
    from botocore.config import Config

    once = boto.boto3.client("bedrock-runtime", config=Config(retries={"total_max_attempts": 1}))
    client = runstate.llm.Meter("impatient", rpm=10, timeout=0).attach(once)
    cloud.queued.append((429, {"x-amzn-errortype": "ThrottlingException", "Retry-After": 60}, clouds.plain({})))
    with pytest.raises(client.exceptions.ThrottlingException):
        client.converse(**CONVERSE)
    with pytest.raises(runstate.TimeoutError, match="cooldown"):
        client.converse(**CONVERSE)
    client.close()


def test_boto3_is_refused_under_a_strict_meter_unless_it_is_attached(boto, cloud, warns):
    from botocore.config import Config

    warns.append("cannot meter requests, urllib or boto3")
    once = Config(retries={"total_max_attempts": 1})
    plain, recording = (boto.boto3.client("bedrock-runtime", config=once) for _ in range(2))
    boto.meter.instrument(cloud.url, strict=True)
    try:
        boto.client.converse(**CONVERSE)
        boto.meter.attach(recording, record=True).converse(**CONVERSE)
        with pytest.raises(Exception, match="refused under strict=True") as raised:
            plain.converse(**CONVERSE)
    finally:
        boto.meter.uninstrument()
        recording.close()
    assert (isinstance(runstate.llm.refusal_of(raised.value), runstate.ConfigError), len(cloud.paths)) == (True, 2)


def test_boto3_with_record_raises_for_a_truncated_body(boto, cloud):
    from botocore.config import Config
    from botocore.exceptions import IncompleteReadError

    once = boto.boto3.client("bedrock-runtime", config=Config(retries={"total_max_attempts": 1}))
    client = boto.meter.attach(once, record=True)
    cloud.queued.append((200, {"content-length": 500, "connection": "close"}, clouds.plain({"content": []})))
    body = json.dumps({"anthropic_version": "bedrock-2023-05-31", "messages": MESSAGES, "max_tokens": 200})
    with pytest.raises(IncompleteReadError):
        client.invoke_model(modelId=BEDROCK_CLAUDE, body=body)["body"].read()
    client.close()


def test_boto3_with_record_replays_responses_streams_and_errors(boto, cloud, warns):
    from botocore.config import Config
    from botocore.exceptions import EndpointConnectionError

    client = boto.meter.attach(boto.boto3.client("bedrock-runtime"), record=True)
    boto.meter.attach(client, record=True)
    with pytest.raises(runstate.ConfigError, match="attached in no other way"):
        boto.meter.attach(client)
    body = json.dumps({"anthropic_version": "bedrock-2023-05-31", "messages": MESSAGES, "max_tokens": 200})
    cloud.queued.append((400, {"x-amzn-errortype": "ValidationException"}, clouds.plain({})))
    warns.append("the call of model .* failed")
    passes = []

    def handle(_):
        with pytest.raises(EndpointConnectionError):
            unreachable.converse(**CONVERSE)
        with pytest.raises(client.exceptions.ValidationException):
            client.converse(**CONVERSE)
        replies = [
            client.converse(**CONVERSE)["output"],
            list(client.converse_stream(**CONVERSE)["stream"]),
            client.invoke_model(modelId=BEDROCK_CLAUDE, body=io.BytesIO(body.encode()))["body"].read(),
            list(client.invoke_model_with_response_stream(modelId=BEDROCK_CLAUDE, body=body)["body"]),
        ]
        passes.append(replies)

    queue = runstate.queue("bedrock", handle, durable=True, attempts=1)
    with (
        socket.socket() as unused,
        charged(boto, 4 * Decimal(CLAUDE_COST)),
        serving(runstate, queues=[queue], check_replay=True),
    ):
        unused.bind(("127.0.0.1", 0))
        closed = f"http://127.0.0.1:{unused.getsockname()[1]}"
        unreachable = boto.boto3.client(
            "bedrock-runtime", endpoint_url=closed, config=Config(retries={"total_max_attempts": 1})
        )
        boto.meter.attach(unreachable, record=True)
        queue.send("ticket").result(HANG_SECONDS)
    first, replayed = passes
    assert (replayed, [TEXT in str(reply) for reply in first], len(cloud.paths)) == (first, [True] * 4, 5)
    assert_refused(boto, cloud, lambda: client.converse(**CONVERSE), lambda: client.converse_stream(**CONVERSE))
    client.close()


def test_boto3_without_record_fails_a_durable_job_before_its_request(boto, cloud, warns):
    warns.append("each replay would pay again")
    queue = runstate.queue("unrecorded", lambda _: boto.client.converse(**CONVERSE), durable=True)
    with serving(runstate, queues=[queue]), pytest.raises(runstate.TaskFailedError, match="pass record=True"):
        queue.send(1).result(HANG_SECONDS)
    assert cloud.paths == []


LITELLM_CALLS = """
import asyncio, contextlib, json, sys

import litellm

import runstate

meter = runstate.llm.Meter("litellm", budget="5")

def ask(model, provider_url, question):
    with meter.endpoint(provider_url) as url:
        reply = litellm.completion(model, [{"role": "user", "content": question}], api_base=url, max_tokens=200)
    return reply.choices[0].message.content

litellm.telemetry, litellm.suppress_debug_info = False, True
complete, acomplete = litellm.completion, litellm.acompletion
url, models, messages, way = json.loads(sys.argv[1])

def budget():
    with runstate.Runstate() as client:
        return client.scope(client.run_id()).budget("litellm").status()

async def calls(model):
    yield ask(model, url, "Name a river.")
    async with meter.endpoint(url) as local:
        meter.instrument(url)
        options = {"api_base": local if way == "endpoint" else url, "max_tokens": 200}
        yield (await acomplete(model, messages, **options)).choices[0].message.content
        chunks = complete(model, messages, stream=True, **options)
        yield "".join(chunk.choices[0].delta.content or "" for chunk in chunks)
        chunks = await acomplete(model, messages, stream=True, **options)
        yield "".join([chunk.choices[0].delta.content or "" async for chunk in chunks])

async def main():
    for model in models:
        print(json.dumps([[text async for text in calls(model)], budget()["spent"]]))
    with runstate.budget("litellm", reserve=budget()["available"]):
        pass
    for model in models:
        with contextlib.suppress(runstate.BudgetExceededError):
            ask(model, url, "Name a river.")
            sys.exit(f"{model} was not refused")

asyncio.run(main())
"""


@pytest.mark.parametrize("way", ["endpoint", "instrument"])
def test_litellm_is_metered_for_each_provider(cloud, monkeypatch, way):
    """It runs in one process of its own, because importing it takes seconds and changes global state."""
    costs = {
        "openai/gpt-4o-mini": "0.00021",
        "openai/responses/gpt-4o-mini": "0.00021",
        f"anthropic/{CLAUDE}": CLAUDE_COST,
        "gemini/gemini-2.0-flash": "0.00014",
        f"bedrock/{BEDROCK_CLAUDE}": CLAUDE_COST,
        "groq/gpt-4o-mini": "0.00021",  # a loopback URL selects no provider, so the model's name does
    }
    monkeypatch.setenv("AWS_BEARER_TOKEN_BEDROCK", "test")
    program = [sys.executable, "-c", LITELLM_CALLS]
    done = subprocess.run([*program, json.dumps([cloud.url, [*costs], MESSAGES, way])], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    total = 0
    for (model, cost), line in zip(costs.items(), done.stdout.splitlines(), strict=True):
        (texts, spent), total = json.loads(line), total + 4 * Decimal(cost)
        assert (texts, Decimal(spent)) == ([TEXT] * 4, total), model
    assert len(cloud.paths) == 4 * len(costs)
