"""Tests for the async and blocking diagnostics API: workers, waiters and explanations."""

import asyncio
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from chaos.harness.waiting import eventually
from runstate import NotFoundError, Runstate
from runstate._core.runtime.loop import run_sync
from runstate.runs.status import fetch_run_details
from runstate.testing import Server


@contextmanager
def held_with_a_waiter(server: Server, holder: Runstate, run_id: str, key: str) -> Iterator[None]:
    """Hold the claim for the block, while a second client waits for it."""

    def wait() -> None:
        server.client(worker="waits").scope(run_id).claim(key).acquire(wait=True).release()

    waiting = threading.Thread(target=wait)
    with holder.scope(run_id).claim(key).acquire(lease_seconds=600):
        waiting.start()
        yield
    waiting.join()


def test_diagnostics_list_workers_and_waiters(memory_server: Server) -> None:
    client = memory_server.client(worker="works")
    run = client.scopes.create()
    with held_with_a_waiter(memory_server, client, run.id, "k"), run.claim("other").acquire(lease_seconds=600):
        eventually(lambda: client.diagnostics.waits()["waitingClaims"], what="in line")
        found = client.diagnostics.run(run.id)
        assert found["run"]["id"] == run.id
        assert [(worker["holder"], sorted(worker["keys"])) for worker in found["workers"]] == [
            ("works", ["k", "other"])
        ]
        assert client.diagnostics.workers(run.id) == found["workers"]
        (place,) = found["waitingClaims"]
        assert (place["holder"], place["key"]) == ("waits", "k")
        why = client.diagnostics.explain(place["waiterId"])
        assert (why["kind"], why["position"], why["reasons"][0]["code"]) == ("claim", 1, "OWNED")

        async def main() -> None:
            async with memory_server.async_client() as other:
                assert await other.diagnostics.run(run.id) == found
                assert await other.diagnostics.workers(run.id) == found["workers"]
                assert await other.diagnostics.waits() == client.diagnostics.waits()
                assert await other.diagnostics.explain(place["waiterId"]) == why

        asyncio.run(main())
    with pytest.raises(NotFoundError):
        client.diagnostics.explain("nobody")


def test_run_details_are_read_across_pages(memory_server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    client: Runstate = memory_server.client(worker="works")
    run = client.scopes.create()
    leases = [run.claim(f"k{number}").acquire(lease_seconds=600 + number) for number in range(7)]
    whole, space = client.diagnostics.run(run.id), client._space
    ask, asked = space.request, 0

    async def ask_for_little(method: str, path: str, query: Any = None) -> Any:
        nonlocal asked
        asked += 1
        return await ask(method, path, query={**(query or {}), "limit": 2})

    monkeypatch.setattr(space, "request", ask_for_little)
    assert run_sync(fetch_run_details(space, run.id)) == whole
    assert asked > 3
    monkeypatch.undo()
    for lease in leases:
        lease.release()
