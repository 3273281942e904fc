"""Python and Node meters of one name share their limits and their budget."""

from decimal import Decimal

import pytest

import runstate
import runstate.testing
from chaos.testbed.llm_provider import Provider
from tests.sdk.support.timers import long_timers as long_timers
from tests.typescript.peers import LONG_TIMERS
from tests.typescript.peers import peers as peers

pytestmark = pytest.mark.slow

REQUEST = {"model": "gpt-4o-mini", "messages": [{"role": "user", "content": "Why?"}], "max_tokens": 500}
KEY = {"authorization": "Bearer test"}  # that of the Node peer, because a long pause applies to one credential
LIMITS = {"rpm": 500, "tpm": 200_000, "concurrency": 4, "budget": "0.01", "timeout": 0.2}


def test_both_meters_draw_on_the_same_limits_and_budget(peers):
    with runstate.testing.server() as server, Provider() as provider:
        rs, url = server.client(), f"{provider.url}/v1"
        meter = runstate.llm.Meter("openai", **LIMITS, models={"gpt-4o-mini": {"output_tpm": 9000}}, runstate=rs)
        options = {**LIMITS, "models": {"gpt-4o-mini": {"outputTpm": 9000}}}

        def python(**fields):
            with meter.client() as client:
                return client.post(f"{url}/chat/completions", json={**REQUEST, **fields}, headers=KEY).status_code

        def node(*requests):
            peer = peers.node(server.environ() | LONG_TIMERS, "meter", options=options, url=url, requests=requests)
            return peer.outcome()["result"]

        # The reservation of this request fits the budget only until Python has spent a part of it.
        large = {**REQUEST, "max_tokens": 12_000}
        assert node(large) == ["done"]
        provider.enqueue(output_tokens=6000)
        assert python(max_tokens=6000) == 200
        done, refused = node(REQUEST, large)
        assert done == "done"
        assert "budget" in refused
        assert Decimal(rs.scope(rs.run_id()).budget("openai").status()["spent"]) == provider.bill

        provider.enqueue(status=429, retry_after="600")
        assert python() == 429
        [paused] = node(REQUEST)
        assert "limit 'llm:model:cooldown' is in a cooldown" in paused
        assert provider.stats()["requests"] == 4
