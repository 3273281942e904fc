"""Which calls a provider's 429 holds back."""

from urllib.parse import urlsplit

import httpx2
import pytest

import runstate
from runstate._core.runtime.loop import run_sync
from runstate.llm.accounts import pauses
from runstate.llm.usage import Demand
from tests.sdk.support.fixtures import cases

FIRST = {
    "server": "a.test",
    "prefix": "",
    "query": "",
    "model": "large",
    "headers": {"authorization": "Bearer sk-first"},
}
QUOTAS = {"rpm": 100, "tpm": 90_000, "input_tpm": 90_000, "output_tpm": 90_000}
OPTIONS = {**QUOTAS, "models": {"limited": {"rpm": 50}, "full": QUOTAS}, "budget": None, "timeout": 0}


def waits(meter, call, retry_after=None):
    """Make a call while the meter is instrumented, and return whether a pause has held it back."""
    response = httpx2.Response(429, headers={"retry-after": str(retry_after)}) if retry_after else httpx2.Response(500)
    meter.instrument(f"http://{call['server']}")
    with httpx2.Client(transport=httpx2.MockTransport(lambda _: response)) as client:
        url = f"http://{call['server']}{call['prefix']}/v1/chat/completions{call['query']}"
        try:
            client.post(url, json={"model": call["model"]}, headers=call["headers"])
        except runstate.TimeoutError as error:
            return "is in a cooldown" in str(error)
        finally:
            meter.uninstrument()
    return False


@pytest.mark.parametrize("case", cases("llm_charges", "pauses"), ids=lambda case: case["name"])
def test_a_429_pauses_only_the_calls_that_share_its_limit(cluster, case):
    first = FIRST | case.get("first", {})
    waits(cluster.meter(**OPTIONS), first, case["seconds"])
    other_worker = cluster.meter(**OPTIONS, runstate=cluster.server.client())
    assert waits(other_worker, first | case["second"]) == case["waits"]


def test_a_429_through_a_meters_client_pauses_only_that_host(cluster):
    meter = cluster.meter(rpm=100, budget=None, timeout=0)
    response = httpx2.Response(429, headers={"retry-after": "30"})
    with meter.client(transport=httpx2.MockTransport(lambda _: response)) as client:
        client.post("http://a.test/v1/chat/completions", json={"model": "large"})
    assert [waits(meter, FIRST), waits(meter, FIRST | {"server": "b.test"})] == [True, False]
    with meter.call("large", input_tokens=1) as call:
        call.report_usage(input_tokens=1, output_tokens=1)


@pytest.mark.parametrize("quotas", [{"rpm": 100}, {}])
def test_a_rejection_of_a_call_without_a_host_pauses_the_whole_meter(cluster, quotas):
    meter = cluster.meter(**quotas, budget=None, timeout=0)
    with meter.call("large", input_tokens=1) as call:
        call.report_rejection(retry_after=600)
    assert waits(meter, FIRST)


def test_the_keys_are_those_of_the_fixture():
    credential = pauses.credential_of(FIRST["headers"], urlsplit("https://a.test/v1/chat/completions"))
    demand = Demand("large", 1, 1, None, server="a.test", credential=credential)
    keys = pauses.keys_for("llm", "spc_1", demand, has_own_quota=False)
    assert [each.key for each in keys] == cases("llm_charges", "pauseKeys")


def test_a_key_that_may_not_create_quotas_pauses_the_whole_meter(cluster):
    cluster.rs.setup(limits={"llm:rpm": {"max": 100, "per": "minute", "mode": "TOKEN_BUCKET"}})
    made = run_sync(cluster.rs._space.request("POST", "/keys", {"permissions": ["work"]}))
    meter = cluster.meter(rpm=100, budget=None, timeout=0, runstate=cluster.server.client(api_key=made.body["key"]))
    assert [waits(meter, FIRST, 60), waits(meter, FIRST | {"server": "b.test"})] == [False, True]
