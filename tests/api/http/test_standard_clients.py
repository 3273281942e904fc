"""urllib3 and requests parse `Retry-After` strictly, and retry by it."""

from __future__ import annotations

import asyncio

import pytest

from runstate_api.core.limits import ClientLimits
from tests.api.support.server import serving

pytestmark = pytest.mark.slow


def test_requests_waits_out_a_rate_limit() -> None:
    import requests
    from urllib3 import Retry

    def call_until_retried(url: str, key: str) -> requests.Response:
        with requests.Session() as session:
            session.trust_env = False
            session.mount("http://", requests.adapters.HTTPAdapter(max_retries=Retry(total=3)))
            while True:
                response = session.get(url, headers={"Authorization": f"Bearer {key}"})
                if response.raw.retries.history or not response.ok:
                    return response

    async def scenario() -> requests.Response:
        async with serving(limits=ClientLimits(rate_of_key=2)) as api:
            return await asyncio.to_thread(call_until_retried, f"{api.url}/v1/whoami", api.key)

    response = asyncio.run(scenario())
    assert (response.raw.retries.history[0].status, response.status_code) == (429, 200)


def test_urllib3_retries_a_node_that_is_not_ready() -> None:
    import urllib3

    async def scenario() -> urllib3.BaseHTTPResponse:
        async with serving() as api:
            api.replica.led = False
            with urllib3.PoolManager(retries=urllib3.Retry(total=1, raise_on_status=False)) as pool:
                return await asyncio.to_thread(pool.request, "GET", f"{api.url}/readyz")

    response = asyncio.run(scenario())
    assert response.retries is not None
    assert [attempt.status for attempt in (*response.retries.history, response)] == [503, 503]
