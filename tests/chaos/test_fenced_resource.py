"""The fenced resource rejects stale generations."""

import asyncio

from chaos.testbed.background_loop import BackgroundLoop
from chaos.testbed.fenced_resource import FencedResource, write


def test_rejects_writes_with_a_lower_generation() -> None:
    with BackgroundLoop() as background:
        guard = FencedResource(background)
        asked = [("k", 2, "a"), ("k", 1, "b"), ("k", 2, "a"), ("other", 1, "b"), ("k", 3, "b")]
        accepted = [asyncio.run(write(guard.address, *one)) for one in asked]
    assert accepted == [True, False, True, True, True]
    assert [fact["accepted"] for fact in guard.facts] == accepted
