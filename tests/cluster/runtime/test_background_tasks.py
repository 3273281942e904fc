"""Background tasks are cancelled with the node, and stop the node if they fail."""

from __future__ import annotations

import asyncio
from typing import Any

from runstate_cluster.runtime.background_tasks import BackgroundTasks


def test_failure_stops_the_node_but_cancellation_does_not() -> None:
    reasons: list[str] = []

    def end(reason: str, error: BaseException | None = None) -> Any:
        reasons.append(reason)

    async def fail() -> None:
        await asyncio.sleep(0)
        raise KeyError("place")

    async def wait() -> None:
        await asyncio.Event().wait()

    async def scenario() -> None:
        tasks = BackgroundTasks(end, "something long")
        await tasks.start(fail)
        assert reasons == ["something long failed: KeyError: 'place'"]
        waiting = [tasks.start(wait) for _ in range(2)]
        await asyncio.sleep(0)
        tasks.cancel()
        await asyncio.wait(waiting)
        assert all(task.cancelled() for task in waiting)
        tasks.start(wait)
        tasks.cancel()  # before it began
        await asyncio.sleep(0)
        assert len(reasons) == 1

    asyncio.run(scenario())
