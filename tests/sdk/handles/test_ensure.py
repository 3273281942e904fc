"""Tests for `ensure` on pools, quotas and work limits, and for the documented examples that use them."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.cluster import Cluster, Space
from runstate import AsyncRunstate, AuthError, ConflictError, Runstate, ValidationError
from tests.clients.program import ClientProgram
from tests.sdk.support.settings import options


def settings(client: Runstate, run: str) -> list[tuple[Any, dict[str, Any], dict[str, Any], list[str]]]:
    """Return the `ensure` function, its settings, and a conflicting setting with its name in the cluster."""
    window = {"units_per_window": 100, "window_seconds": 60}
    return [
        (client.pools.ensure, {"capacity": 5}, {"capacity": 6}, ["units"]),
        (client.quotas.ensure, window, window | {"window_seconds": 61}, ["windowSeconds"]),
        (client.quotas.ensure, window, window | {"mode": "SLIDING"}, ["mode"]),
        (
            client.work_limits.ensure,
            {"scope_id": run, "max_outstanding": 3},
            {"scope_id": run, "max_outstanding": 4},
            ["maxOutstanding"],
        ),
    ]


def test_ensure_is_idempotent_and_rejects_other_settings(shared_cluster: Cluster) -> None:
    space = shared_cluster.space("ensure")
    with Runstate(**options(space)) as client:
        run = client.scopes.create().id
        for ensure, wanted, other, differs in settings(client, run):
            made = ensure("größe/1 %", **wanted)
            assert ensure("größe/1 %", **wanted) == made
            with pytest.raises(ConflictError, match=differs[0]) as caught:
                ensure("größe/1 %", **other)
            assert caught.value.details["differs"] == differs
        with pytest.raises(ValidationError, match="units"):
            client.pools.ensure("none", capacity=0)


def test_work_key_can_check_but_not_create_resources(shared_cluster: Cluster) -> None:
    space = shared_cluster.space("permissions")
    made = space.do(shared_cluster.nodes[0], "POST", "/keys", {"permissions": ["work"]})["key"]
    worker = Space(shared_cluster, space.id, made)
    with Runstate(**options(space)) as client, Runstate(**options(worker)) as other:
        run = client.scopes.create().id
        for (ensure, wanted, _, _), (check, _, differing, differs) in zip(
            settings(client, run), settings(other, run), strict=True
        ):
            with pytest.raises(AuthError):
                check("not there", **wanted)
            there = ensure("there", **wanted)
            assert check("there", **wanted) == there
            with pytest.raises(ConflictError) as caught:
                check("there", **differing)
            assert caught.value.details["differs"] == differs


@pytest.mark.slow
def test_work_limit_program_of_released_clients_runs(shared_cluster: Cluster, tmp_path: Path) -> None:
    first, second, _ = shared_cluster.nodes
    space = shared_cluster.space("life", permissions=("work", "resource_config", "read"))
    with ClientProgram("ours", "work_limits.py", space, first, tmp_path, first.url, second.url) as program:
        assert program.finish() == {
            "same": True,
            "made": ["reviews/ü", 3, 0, True],
            "of its own run": True,
            "differs": "CONFLICT",
            "unknown": "NOT_FOUND",
            "none": "VALIDATION_FAILED",
            "stopped": "SCOPE_CANCELLED",
        }


def test_quota_and_pool_guide_runs(shared_cluster: Cluster, capsys: pytest.CaptureFixture[str]) -> None:
    async def search_api(query: str) -> str:
        return query.upper()

    async def render_page(url: str) -> str:
        return f"<{url}>"

    async def main(rs: AsyncRunstate) -> None:
        run = await rs.scopes.create()

        # Once, at setup: 100 units per 60-second window, shared by the whole space.
        await rs.quotas.ensure("search-api", units_per_window=100, window_seconds=60)

        # In every agent, before each call to the provider:
        await run.quota("search-api").take()  # waits up to 30 s by default
        results = await search_api("acme funding rounds")
        assert results == "ACME FUNDING ROUNDS"

        attempt = await run.quota("search-api").try_take(units=2)
        if attempt["kind"] == "exhausted":
            print("search budget for this window is used up, skipping enrichment")
        else:
            print(f"{attempt['consumption']['remaining']} units left in this window")

        seconds = int({"retry-after": "7"}.get("retry-after", "30"))
        await run.quota("search-api").cooldown(seconds, "provider returned 429")

        # Once, at setup: five browser sessions for the whole space.
        await rs.pools.ensure("browser", capacity=5)

        # In every agent:
        async def render(lease):  # type: ignore[no-untyped-def]
            return await render_page("https://example.com/pricing")

        html = await run.pool("browser").run(render, timeout_ms=120_000)  # wait up to two minutes for a slot
        assert html == "<https://example.com/pricing>"

        # At most 3 admitted, unfinished tasks under this run at any time.
        await rs.work_limits.ensure("pipeline", scope_id=run.id, max_outstanding=3)

    async def in_a_client() -> None:
        async with AsyncRunstate(**options(shared_cluster.space("guide"))) as rs:
            await main(rs)

    asyncio.run(in_a_client())
    said = capsys.readouterr().out
    assert said.endswith(" units left in this window\n")
    assert int(said.split()[0]) in (97, 98)
