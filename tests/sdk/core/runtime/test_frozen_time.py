"""The SDK's timers under freezegun."""

import asyncio

import pytest
from freezegun import freeze_time

from runstate import TaskFailedError, TimeoutError
from tests.sdk.support.workers import serving


@pytest.mark.slow
def test_timeouts_pass_in_real_time(memory_server):
    client = memory_server.client()
    unserved = client.queue("unserved")

    @client.queue("hangs", timeout="50ms", attempts=1)
    async def hang(_):
        await asyncio.Event().wait()

    # If another test has imported these packages, freezegun would load all their lazy modules.
    with freeze_time("2024-01-01", ignore=["openai", "huggingface_hub"]), serving(client):
        with pytest.raises(TimeoutError):
            unserved.send(1).result(timeout="50ms")
        with pytest.raises(TimeoutError):
            unserved.gather([1], timeout="50ms")
        with pytest.raises(TaskFailedError, match="exceeded timeout"):
            hang.send(1).result()
