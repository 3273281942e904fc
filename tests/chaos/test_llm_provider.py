"""The loopback LLM provider's bill and limits, against which the meter is judged."""

import time
from decimal import Decimal

import httpx
import pytest

from chaos.testbed.llm_provider import Provider


@pytest.mark.parametrize("limit", [{"rpm": 2}, {"tpm": 2_500}])
def test_a_request_over_a_limit_gets_429_and_is_not_billed(limit):
    body = {"model": "gpt-4o", "messages": [], "max_tokens": 4_000}
    with Provider(**limit, window_seconds=3_600) as provider, httpx.Client(trust_env=False) as client:
        provider.configure(input_tokens=1_000, cached_tokens=400, output_tokens=100)
        responses = [client.post(f"{provider.url}/v1/chat/completions", json=body) for _ in range(3)]
        stats = client.get(f"{provider.url}/stats").json()
    assert [response.status_code for response in responses] == [200, 200, 429]
    assert 1_000 < int(responses[2].headers["Retry-After"]) <= 1_800
    assert (stats["requests"], stats["rate_limited"], stats["input_tokens"]) == (3, 1, 2_000)
    assert Decimal(stats["bill"]) == 2 * (Decimal("0.0015") + Decimal("0.0005") + Decimal("0.001"))


def test_a_stream_that_is_behind_its_schedule_catches_up():
    body = {"model": "gpt-4o", "messages": [], "stream": True}
    with Provider() as provider, httpx.Client(trust_env=False) as client:
        provider.configure(chunk_delay_seconds=3_600, first_event_at=time.monotonic() - 86_400)
        assert client.post(f"{provider.url}/v1/chat/completions", json=body).text.endswith("data: [DONE]\n\n")
