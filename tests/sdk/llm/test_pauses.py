"""Which calls a provider's 429 holds back."""

import httpx2
import pytest

import runstate
from runstate._runtime.loop import run_sync
from runstate.llm import pauses
from runstate.llm.adapters.metering import demand_of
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


def test_a_meter_that_is_not_instrumented_pauses_its_own_quotas_and_takes_no_keys(cluster, settlements):
    meter = cluster.meter(rpm=100, budget=None, timeout=0)
    meter.instrument("http://a.test")
    meter.uninstrument()
    response = httpx2.Response(429, headers={"retry-after": "600"})
    with meter.client(transport=httpx2.MockTransport(lambda _: response)) as client:
        client.post("http://a.test/v1/chat/completions", json={"model": "large"})
    assert settlements[0]["quotas"] == [{"name": "llm:rpm", "units": 1, "cooldownMs": 600_000}]
    with pytest.raises(runstate.TimeoutError, match="'llm:rpm' is in a cooldown"), meter.call("other", input_tokens=1):
        pass


def test_the_keys_are_those_of_the_fixture():
    demand = demand_of("chat", "https://a.test/v1/chat/completions", {"model": "large"}, b"", FIRST["headers"])
    keys = pauses.keys_for("llm", "spc_1", demand, has_own_quota=False)
    assert [each.key for each in keys] == cases("llm_charges", "pauseKeys")


def test_a_key_that_may_not_create_quotas_pauses_the_whole_meter(cluster):
    cluster.rs.setup(limits={"llm:rpm": {"max": 100, "per": "minute", "mode": "TOKEN_BUCKET"}})
    made = run_sync(cluster.rs._space.request("POST", "/keys", {"permissions": ["work"]}))
    meter = cluster.meter(rpm=100, budget=None, timeout=0, runstate=cluster.server.client(api_key=made.body["key"]))
    assert [waits(meter, FIRST, 60), waits(meter, FIRST | {"server": "b.test"})] == [False, True]
