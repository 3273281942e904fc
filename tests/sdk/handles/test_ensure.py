"""Tests for `ensure` on pools, quotas and work limits."""

from pathlib import Path
from typing import Any

import pytest

from chaos.harness.cluster import Space
from runstate import AuthError, ConflictError, Runstate, ValidationError
from tests.clients.program import ClientProgram
from tests.sdk.support.settings import empty_space, options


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


def test_ensure_is_idempotent_and_rejects_other_settings(shared_space: Space) -> None:
    with Runstate(**options(shared_space)) as client:
        run = client.scopes.create().id
        for ensure, wanted, other, differs in settings(client, run):
            made = ensure("größe/1 %", **wanted)
            assert ensure("größe/1 %", **wanted) == made
            with pytest.raises(ConflictError, match=differs[0]) as caught:
                ensure("größe/1 %", **other)
            assert caught.value.details["differs"] == differs
        with pytest.raises(ValidationError, match="units"):
            client.pools.ensure("none", capacity=0)


def test_work_key_can_check_but_not_create_resources(shared_space: Space) -> None:
    made = shared_space.do(shared_space.cluster.nodes[0], "POST", "/keys", {"permissions": ["work"]})["key"]
    with Runstate(**options(shared_space)) as client, Runstate(**options(shared_space, api_key=made)) as other:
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
def test_work_limit_program_of_released_clients_runs(tmp_path: Path) -> None:
    with (
        empty_space() as (space, node),
        ClientProgram("ours", "work_limits.py", space, node, tmp_path, node.url, node.url) as program,
    ):
        assert program.finish() == {
            "same": True,
            "made": ["reviews/ü", 3, 0, True],
            "of its own run": True,
            "differs": "CONFLICT",
            "unknown": "NOT_FOUND",
            "none": "VALIDATION_FAILED",
            "stopped": "SCOPE_CANCELLED",
        }
