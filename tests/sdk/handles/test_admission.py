"""Tests for admission of tasks with requirements, using worker processes, some of which are killed."""

import asyncio
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.cluster import Space
from chaos.harness.processes import Program
from chaos.harness.waiting import eventually
from runstate import AsyncRunstate, NotFoundError, Runstate, ValidationError
from runstate.testing import Server
from tests.sdk.support.pythons import SDK
from tests.sdk.support.settings import options

WORKER = Path(__file__).parents[1] / "programs" / "page_worker.py"


@contextmanager
def page_worker(space: Space, scope_id: str, directory: Path, name: str, **environ: str) -> Iterator[Program]:
    environment = {
        **os.environ,
        **space.environ(),
        "PYTHONPATH": str(SDK),
        "RUNSTATE_SCOPE_ID": scope_id,
        **environ,
    }
    worker = Program(name, [sys.executable, str(WORKER)], directory / name, environ=environment)
    try:
        yield worker
    finally:
        if worker.alive:
            worker.kill()


@pytest.mark.slow
def test_task_and_slot_of_a_killed_worker_go_to_another(
    memory_server: Server, shared_space: Space, tmp_path: Path
) -> None:
    with Runstate(**options(shared_space)) as client:
        client.mailboxes.ensure("pages")
        client.pools.ensure("killed", capacity=1)
        run = client.scopes.create()
        needs: Any = {"pools": [{"name": "killed", "units": 1}]}
        ticket = run.mailbox("pages").submit({"url": "stuck"}, key="k", requirements=needs)
        with page_worker(shared_space, run.id, tmp_path, "killed", LEASE_SECONDS="600") as worker:
            assert ticket.await_admission()["holder"] == "page-worker-1"
            eventually(lambda: b"stuck" in worker.log_path.read_bytes(), what="the work has begun")
            assert run.mailbox("pages").admit() is None
            worker.kill()
        memory_server.advance(601)
        work = run.mailbox("pages").admit(wait_ms=20_000)
        assert work is not None
        assert (work.attempt, work.task.id, work.delivery.task_key) == (2, ticket.id, "k")
        assert len(work.resources["grants"]) == 1
        work.delivery.complete(result={"payload": "by hand"})
        assert ticket.result()["outcome"] == "by hand"
        assert run.pool("killed").status()["unitsAvailable"] == 1


def test_admitted_resources_are_held_as_long_as_the_delivery(memory_server: Server, shared_space: Space) -> None:
    async def main() -> None:
        async with AsyncRunstate(**options(shared_space)) as client:
            await client.mailboxes.ensure("needy")
            await client.pools.ensure("gpu", capacity=2)
            await client.quotas.ensure("calls", units_per_window=2, window_seconds=86_400)
            await client.budgets.ensure("money", limit="1.00", currency="USD", scale=2)
            run = await client.scopes.create()
            needs: Any = {
                "pools": [{"name": "gpu", "units": 2}],
                "quotas": [{"name": "calls", "units": 1}],
                "budgets": [{"name": "money", "reserveMinor": "60"}],
            }
            box = run.mailbox("needy")
            for key in "abc":
                await box.submit(key, key=key, requirements=needs)
            work = await box.admit(lease_seconds=600)
            assert work is not None
            assert [len(ids) for ids in work.resources.values()] == [1, 1, 1]
            async with work.delivery:
                for _ in range(3):  # twice its lease; each step triggers a renewal
                    memory_server.advance(400)
                assert await box.admit() is None
                assert (await run.pool("gpu").status())["unitsAvailable"] == 0
            assert (await run.pool("gpu").status())["unitsAvailable"] == 2
            assert await box.admit() is None, "the money must still be reserved"
            with pytest.raises(NotFoundError, match="unheard"):
                await box.submit(1, key="x", requirements={"pools": [{"name": "unheard", "units": 1}]})
            with pytest.raises(ValidationError, match="gpu"):
                await box.submit(1, key="x", requirements={"pools": [{"name": "gpu", "units": 3}]})

    asyncio.run(main())
